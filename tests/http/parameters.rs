//! Unambiguous input is accepted. Input that would be misread with lasting effect never reaches the broker.

use comb_broker::config::Config;
use comb_broker::delivery::ExtendLease;
use comb_broker::runtime::PopTask;
use testkit::Daemon;

use crate::harness::{Client, items, start};

#[tokio::test]
async fn every_administrative_change_rejects_an_unsupported_dry_run() {
    let mut server = start(Config::defaults()).await;
    let mut client = server.client().await;
    let document = client.get("/openapi.json").await.json();
    let lenient =
        ["push", "ack", "ack-and-pop", "lease", "transaction", "traces", "fetch", "partitions", "stats"];
    let traffic =
        ["/ephemeral/push", "/ephemeral/ack", "/kv/list", "/v1/claim", "/state/get", "/state/partitions"];
    let mut checked = 0;
    for (path, methods) in document["paths"].as_object().unwrap() {
        let is_traffic = traffic.iter().any(|end| path.ends_with(end));
        if is_traffic || path.split('/').nth(3).is_none_or(|family| lenient.contains(&family)) {
            continue;
        }
        let path = path.replace("{id}", "0193aaaa-0000-4000-8000-000000000002").replace(['{', '}'], "");
        for (method, operation) in methods.as_object().unwrap().iter().filter(|(name, _)| *name != "get") {
            let mut body = operation["requestBody"]["content"]["application/json"]["example"].clone();
            body["simulate"] = true.into();
            for (query, body) in [("?simulate=true", String::new()), ("", body.to_string())] {
                let response = client.request(&method.to_uppercase(), &format!("{path}{query}"), body).await;
                assert_eq!(response.status, 400, "{method} {path}{query}: {}", response.text());
                let takes_no_query = path.starts_with("/api/v1/kv") && !query.is_empty();
                let cause = if takes_no_query { "no query string" } else { "simulate" };
                assert!(response.text().contains(cause), "{method} {path}: {}", response.text());
            }
            checked += 1;
        }
    }
    assert!(checked >= 24, "{checked}");
    server.assert_untouched("an unknown parameter");
}

#[tokio::test]
async fn a_filter_that_would_be_dropped_deletes_nothing() {
    let mut server = start(Config::defaults()).await;
    let mut client = server.client().await;
    for filter in ["before=2020-01-01", "dryRun", "group=x", "consumerGroup=", "to=", "queue=other"] {
        let response = client.request("DELETE", &format!("/api/v1/dlq?queue=q&{filter}"), "").await;
        response.fault(400, "bad_request");
        assert_eq!(response.json()["invalid"].as_str(), filter.split('=').next());
    }
    for body in [r#"{"consumerGroup":"x"}"#, "consumerGroup=x", "[1]"] {
        assert_eq!(client.request("DELETE", "/api/v1/dlq?queue=q", body).await.status, 400, "{body}");
    }
    server.assert_untouched("a dropped filter");
    assert_eq!(client.request("DELETE", "/api/v1/dlq?queue=q&to=2020-01-01", "{}").await.status, 200);
}

#[tokio::test]
async fn an_unclear_subscription_registers_no_group_and_is_ignored_for_a_registered_one() {
    let daemon = Daemon::start(&[]);
    let mut client = Client::connect(daemon.address()).await;
    client.get("/api/v1/pop/queue/q?consumerGroup=known").await;
    for rest in
        ["From=yesterday", "From=01/02/2020", "Mode=nwe", "Mode=timestamp", "Mode=nwe&subscriptionFrom=now"]
    {
        let response = client.get(&format!("/api/v1/pop/queue/q?consumerGroup=g&subscription{rest}")).await;
        assert_eq!(response.status, 400, "{rest}");
        assert!(response.text().contains(&format!("subscription{}", &rest[..4])), "{}", response.text());
        client.push(items(r#"{"queue":"q","payload":1}"#)).await;
        let query = format!("consumerGroup=known&autoAck=true&subscription{rest}");
        assert_eq!(client.get(&format!("/api/v1/pop/queue/q?{query}")).await.status, 200, "{rest}");
        assert_eq!(client.get(&format!("/api/v1/pop/queue/other?{query}")).await.status, 400, "{rest}");
        assert_eq!(client.get(&format!("/api/v1/pop?namespace=n&{query}")).await.status, 400, "{rest}");
    }
    let groups = client.get("/api/v1/consumer-groups").await.json();
    assert_eq!(groups.as_array().unwrap().len(), 1, "{groups}");
}

#[tokio::test]
async fn only_destructive_requests_reject_unrelated_parameters() {
    let daemon = Daemon::start(&[]);
    let mut client = Client::connect(daemon.address()).await;
    for (method, path, body, status) in [
        ("POST", "configure?trace=1", r#"{"queue":"q"}"#, 200),
        ("PUT", "contracts/q/g?trace=1", r#"{"requiredEffect":"charge"}"#, 200),
        ("POST", "operations/ID/claim?trace=1", "{}", 404),
        ("POST", "messages/1/a/retry?trace=1", r#"{"reason":"fixed"}"#, 404),
        ("POST", "dlq/ID/replay?trace=1", "", 404),
        ("POST", "dlq/ID/replay?scope=group", "", 400),
        ("POST", "dlq/ID/replay", r#"{"dry_run":true}"#, 400),
        ("POST", "dlq/replay?queue=q&trace=1", "", 400),
        ("POST", "operations/ID/terminate?trace=1", r#"{"by":"ops","reason":"void"}"#, 400),
        ("POST", "consumer-groups/g/queues/q/seek?trace=1", r#"{"toEnd":true}"#, 400),
        ("DELETE", "resources/queues/q?trace=1", "", 400),
        ("DELETE", "resources/queues/q", "null", 200),
    ] {
        let path = format!("/api/v1/{}", path.replace("ID", "0193aaaa-0000-4000-8000-000000000002"));
        let response = client.request(method, &path, body).await;
        assert_eq!(response.status, status, "{method} {path}: {}", response.text());
    }
}

#[tokio::test]
async fn a_pop_takes_capitalized_booleans_and_units_and_is_not_cacheable() {
    let mut server = start(Config::defaults()).await;
    let path = "/api/v1/pop/queue/q?wait=True&autoAck=FALSE&timeout=2s&leaseSeconds=5m";
    let response = server.client().await.get(path).await;
    assert_eq!(response.header("cache-control"), Some("no-store"));
    let pop = server.task::<PopTask>().await.0;
    assert_eq!((pop.wait_us, pop.auto_ack, pop.lease_seconds), (2_000_000, false, Some(300)));
}

#[tokio::test]
async fn a_byte_order_mark_before_a_body_is_ignored() {
    let mut server = start(Config::defaults()).await;
    let mut client = server.client().await;
    client.post("/api/v1/lease/l/extend", "\u{feff}{\"seconds\":600}").await;
    assert_eq!(server.task::<ExtendLease>().await.seconds, 600);
    let body = format!("\u{feff}{}\r\n", items(r#"{"queue":"q","payload":1}"#));
    assert_eq!(client.push(body).await.status, 201);
}

#[tokio::test]
async fn the_largest_header_limit_takes_effect() {
    let mut config = Config::defaults();
    config.limits.header_bytes = 1 << 20;
    let server = start(config).await;
    let mut client = server.client().await;
    let request = |bytes| format!("GET /health/live HTTP/1.1\r\nHost: x\r\nX: {}\r\n\r\n", "a".repeat(bytes));
    client.write(request(1_000_000)).await;
    assert_eq!(client.answer().await.unwrap().status, 200);
    client.write(request(1 << 20)).await;
    assert!(client.answer().await.unwrap().fault(431, "headers_too_large").contains("limits.header_bytes"));
}

#[tokio::test]
async fn a_syntax_error_names_its_likely_cause() {
    let server = start(Config::defaults()).await;
    let mut client = server.client().await;
    for (body, cause) in [
        (items(r#"{"queue":"é","payload":{"a":NaN}}"#), "no NaN"),
        (items("{\r\n\"payload\":-Infinity}"), "or Infinity"),
        (items("{'queue':'q'}"), "double quotes"),
        ("// orders\n{}".to_owned(), "no comments"),
        ("```json\n{}\n```".to_owned(), "Markdown"),
        ("{\0}\0".to_owned(), "UTF-16"),
        (String::new(), "empty"),
    ] {
        let error = client.push(body).await.fault(400, "bad_body");
        assert!(error.contains(cause), "{error}");
    }
}
