//! A name that is nearly right is rejected with the right one, and an unrelated name is ignored.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::Daemon;
use testkit::api::Api;
use testkit::openapi::OpenApi;

/// A daemon of its own, so that its queues and problems show what the requests have changed.
pub(crate) struct Probe {
    pub(crate) api: Api,
    http: reqwest::Client,
}

impl Probe {
    pub(crate) fn new() -> Probe {
        let http = reqwest::Client::builder().tls_built_in_root_certs(false).no_proxy().build().unwrap();
        Probe {
            api: Api::of(Arc::new(Daemon::start(&["--limits-poll-ms-max=1", "--limits-poll-ms-default=1"]))),
            http,
        }
    }

    async fn request(&self, method: &str, target: &str, body: &Value) -> reqwest::Response {
        let url = format!("{}{target}", self.api.daemon.url());
        let mut request = self.http.request(method.to_uppercase().parse().unwrap(), url);
        if !body.is_null() {
            request = request.json(body);
        }
        request.send().await.unwrap()
    }

    /// The body of a response that must be a 400, with its quotes unescaped.
    pub(crate) async fn rejection(&self, method: &str, target: &str, body: &Value) -> String {
        let response = self.request(method, target, body).await;
        let (status, text) = (response.status(), response.text().await.unwrap());
        assert_eq!(status, 400, "{target} {body}: {text}");
        text.replace(r#"\""#, "\"").replace(r"\\", r"\")
    }

    async fn assert_is_empty(&self) {
        for path in ["resources/queues", "consumer-groups", "resources/timers", "ephemeral/queues"] {
            let text = self.api.get(&format!("/api/v1/{path}")).await.text;
            assert!(!text.contains(r#""q""#), "{path}: {text}");
        }
    }

    /// The warnings of a response, and its body.
    pub(crate) async fn send(&self, method: &str, target: &str, body: &Value) -> (Vec<String>, String) {
        let response = self.request(method, target, body).await;
        let warnings = response.headers().get_all("comb-warning").iter();
        let warnings = warnings.map(|warning| warning.to_str().unwrap().to_owned()).collect();
        (warnings, response.text().await.unwrap())
    }

    pub(crate) async fn warnings(&self, method: &str, target: &str, body: &Value) -> Vec<String> {
        self.send(method, target, body).await.0
    }
}

fn push_with(name: &str, value: impl Into<Value>) -> Value {
    json!({"items": [{"queue": "q", "payload": 1, name: value.into()}]})
}

#[tokio::test]
async fn usual_and_misplaced_names_are_rejected_with_the_right_remedy_and_change_nothing() {
    let probe = Probe::new();
    let ack = json!({"transactionId": "t", "partitionId": "1"});
    let timer =
        json!({"op": "push", "queue": "q", "txn": "t", "data": 1, "delayMs": 60_000, "partitionKey": "p"});
    let nack =
        json!({"type": "ack", "transactionId": "t", "partitionId": "1", "status": "retry", "delay": 5});
    let repeated =
        json!({"op": "push", "queue": "q", "txn": "r", "data": 1, "delayMs": 60_000, "cron": "@daily"});
    let push = push_with("partition", "p");
    for (method, target, body, remedy) in [
        (
            "post",
            "push",
            push_with("transaction_id", "x"),
            r#""transaction_id" is not supported; use "transactionId""#,
        ),
        (
            "post",
            "push",
            json!({"items": [{"queue": "q", "payload": 1, "transactionId": null, "txn": "x"}]}),
            r#"use "transactionId""#,
        ),
        ("post", "push?dryRun=true", push.clone(), "no dry run"),
        (
            "post",
            "ephemeral/push",
            json!({"queue": "q", "messages": [{"payload": 1, "delayMs": 5}]}),
            "no such option",
        ),
        (
            "post",
            "transaction",
            json!({"operations": [{"type": "push", "items": push["items"]}], "timers": [timer]}),
            r#"use "partition""#,
        ),
        (
            "post",
            "ack",
            json!({"transactionId": "t", "partitionId": "1", "status": null, "success": false}),
            r#"use "status""#,
        ),
        ("get", "pop/queue/q?where=a", Value::Null, "does not filter"),
        ("get", "pop?namespace=n&queue=q", Value::Null, "/queue/QUEUE"),
        ("get", "dlq?group=g", Value::Null, r#"use "consumerGroup""#),
        ("post", "ack-and-pop/queue/q", json!({"acknowledgments": [{"consumerGroup": "g"}]}), "query string"),
        ("post", "push", push_with("delay", 5), "/api/v1/timers"),
        (
            "post",
            "push",
            json!({"items": [{"queue": "q", "payload": 1}], "timers": []}),
            "/api/v1/transaction",
        ),
        ("post", "push", push_with("timezone", "Europe/Rome"), "UTC offset"),
        ("post", "push", push_with("delayMs", 5), "/api/v1/timers"),
        ("post", "push", push_with("at", "2030-01-01"), "/api/v1/timers"),
        ("post", "push", push_with("id", "x"), r#"use "transactionId""#),
        ("post", "push", push_with("partiton", "x"), r#"use "partition""#),
        (
            "post",
            "push",
            push_with("h\u{e9}aders", json!({})),
            r#""h\u{e9}aders" is not supported; use "headers""#,
        ),
        ("post", "push", json!({"items": push["items"], "partition": "p"}), r#"in the elements of "items""#),
        ("post", "push?transactionId=x", push.clone(), r#"in the elements of "items""#),
        ("get", "pop/queue/q?group=billing", Value::Null, r#"use "consumerGroup""#),
        ("get", "pop/queue/q?conflation=true&group=billing", Value::Null, r#"use "consumerGroup""#),
        ("post", "ack-and-pop/queue/q?group=billing", json!({}), r#"use "consumerGroup""#),
        ("get", "ephemeral/pop?queue=q&consumerGroup=billing", Value::Null, r#"use "group""#),
        ("post", "ack?consumerGroup=billing", ack.clone(), "top level of the JSON body"),
        ("post", "ack", json!({"acknowledgments": [{"consumerGroup": "g"}]}), "top level of the JSON body"),
        ("post", "ack", json!({"acknowledgments": [ack], "status": "failed"}), "on each element"),
        ("post", "transaction", json!({"operations": [nack]}), r#"use "retryAfterMs""#),
        (
            "post",
            "transaction",
            json!({"operations": [{"type": "push", "items": [{"queue": "q", "payload": 1}], "partition": "p"}]}),
            "on each element",
        ),
        ("post", "timers", json!([timer]), r#"use "partition""#),
        ("post", "lease/1/extend", json!({"leaseSeconds": 600}), r#"use "seconds""#),
        ("post", "lease/1/extend", json!({"secs": 600}), r#"use "seconds""#),
        ("post", "lease/1/extend", json!({"durationMs": 600}), r#"use "seconds""#),
        ("post", "push", push_with("delayMillis", 5), "to delay a message"),
        ("post", "push", push_with("initial_delay", 5), "to delay a message"),
        ("post", "push", push_with("processAt", 5), "to delay a message"),
        ("post", "push", push_with("visibleAt", 5), "to delay a message"),
        ("post", "push", push_with("in", "5m"), "to delay a message"),
        ("post", "push", push_with("when", 5), "to delay a message"),
        (
            "post",
            "ack",
            json!({"transactionId": "x", "partitionId": "1", "status": "failed", "requeue": false}),
            "dlq",
        ),
        ("post", "push", push_with("opts", json!({"delay": 5})), "no options"),
        ("post", "push", push_with("repeat", json!({"every": 5})), "/api/v1/schedules"),
        ("post", "timers", json!([repeated]), "/api/v1/schedules"),
        ("get", "pop/queue/q?partition=eu", Value::Null, "/partition/NAME"),
        ("get", "pop/queue/q?batch=1&amp;wait=false", Value::Null, "with & alone"),
        ("post", "ack/batch", json!({"acknowledgments": [ack], "retryAfterMs": 5}), "set the status retry"),
        ("post", "dlq/1/replay", json!({"into": "other"}), r#"use "queue""#),
        ("post", "dlq/1/replay", json!({"intoPartition": "other"}), r#"use "partition""#),
        ("post", "messages/1/t/retry", json!({"group": "g"}), r#"set "scope""#),
        (
            "post",
            "timers",
            json!([{"op": "schedule", "queue": "t", "timerKey": "k", "txn": "k", "payload": "e30=", "delayMs": 0, "at": "2100-01-01"}]),
            "use the op push",
        ),
        ("get", "pop/queue/q?fromBeginning=true", Value::Null, r#"use "subscriptionMode""#),
        ("post", "configure", json!({"queue": "q", "options": {"dedupWindowSeconds": -1}}), "turns it off"),
        (
            "post",
            "operations/00000000-0000-4000-8000-000000000001/reconcile",
            json!({"outcome": "did_not_happen", "resultId": "ch_1", "reconciler": "on-call"}),
            "allows another attempt",
        ),
        ("get", "pop/queue/q?start=all", Value::Null, r#"use "subscriptionMode""#),
        ("get", "pop/queue/q", json!({"consumerGroup": "g"}), "in the query string"),
        ("post", "ack", json!({"acknowledgments": [ack], "error": "why"}), "on each element"),
    ] {
        let said = probe.rejection(method, &format!("/api/v1/{target}"), &body).await;
        assert!(said.contains(remedy), "{target} {body}: {said}");
    }
    probe.assert_is_empty().await;
}

#[tokio::test]
async fn a_doubtful_value_that_the_protocol_allows_gets_a_warning() {
    let probe = Probe::new();
    let late = "queue/q?consumerGroup=late&subscriptionFrom=2100-01-01";
    for (method, target, body, text) in [
        ("post", "lease/1/extend".to_owned(), json!("seconds=600"), "counts as 60"),
        ("get", "pop/queue/q?batch=1&batch=2".to_owned(), Value::Null, "several values"),
        ("get", format!("pop/{late}"), Value::Null, "in the future"),
        ("post", format!("ack-and-pop/{late}"), json!({}), "in the future"),
    ] {
        let warnings = probe.warnings(method, &format!("/api/v1/{target}"), &body).await;
        assert!(matches!(&warnings[..], [warning] if warning.contains(text)), "{target}: {warnings:?}");
    }
}

#[tokio::test]
async fn an_ack_that_suggests_a_failure_without_a_status_is_rejected_with_its_whole_request() {
    let probe = Probe::new();
    probe.send("post", "/api/v1/push", &push_with("transactionId", "t")).await;
    let popped = probe.api.get("/api/v1/pop/queue/q").await.json();
    let valid = json!({"type": "ack", "transactionId": "t", "partitionId": popped["partitionId"], "leaseId": popped["leaseId"]});
    for (name, value) in [
        ("success", json!(false)),
        ("error", json!("why")),
        ("failed", json!(true)),
        ("nack", json!(true)),
        ("lastError", json!("timeout")),
        ("disposition", json!("failed")),
        ("options", json!({"status": "failed"})),
        ("requeue", json!(true)),
        ("ok", json!(false)),
        ("completed", json!(false)),
    ] {
        let mut ack = valid.clone();
        ack[name] = value;
        for (route, body) in [
            ("ack", ack.clone()),
            ("ack/batch", json!({"acknowledgments": [valid, ack]})),
            ("ack-and-pop/queue/q", json!({"acknowledgments": [valid, ack]})),
            ("transaction", json!({"operations": [valid, ack]})),
        ] {
            let said = probe.rejection("post", &format!("/api/v1/{route}"), &body).await;
            assert!(said.contains(name) && said.contains(r#"use "status""#), "{body}: {said}");
        }
    }
    let result = probe.api.post("/api/v1/ack", &valid).await.json()[0].take();
    assert_eq!([&result["success"], &result["noop"]], [true, false], "{result}");
}

#[tokio::test]
async fn harmless_names_are_ignored() {
    let probe = Probe::new();
    let accept = async |method: &str, target: &str, body: &Value| {
        let response = probe.request(method, &format!("/api/v1/{target}"), body).await;
        let is_silent = response.status().is_success() && !response.headers().contains_key("comb-warning");
        let text = response.text().await.unwrap();
        assert!(is_silent, "{target} {body}: {text}");
        text
    };
    let both = json!({"items": [{"queue": "q", "payload": {"delay": 1}, "transactionId": "x", "transaction_id": "x"}]});
    for body in [push_with("zebra", 1), push_with("createdAt", 1), push_with("delay", Value::Null), both] {
        accept("post", "push?key=secret", &body).await;
    }
    // The published clients send `namespace`, `task` and a start with any pop.
    let target = "pop/queue/q?namespace=a&task=b&subscriptionMode=new&_=1&batch=1&batch=1&requestId=7";
    let popped = accept("get", target, &Value::Null).await;
    let delivered = serde_json::from_str::<Value>(&popped).unwrap()["messages"][0].take();
    let mut forwarded = delivered.clone();
    (forwarded["queue"], forwarded["payload"]) = ("other".into(), delivered["data"].clone());
    for (target, body) in [
        ("ack/batch", json!({"acknowledgments": [delivered]})),
        ("ack", delivered),
        ("push", json!({"items": [forwarded]})),
        ("transaction", json!({"operations": [{"type": "push", "items": [forwarded]}]})),
        ("ack", json!({"transactionId": "t", "partitionId": "1", "error": null})),
        (
            "ack",
            json!({"transactionId": "t", "partitionId": "1", "status": "failed", "error": "why", "ok": false}),
        ),
        ("ephemeral/ack", json!({"queue": "q", "acks": [{"id": "1", "status": "failed", "error": "why"}]})),
        ("lease/1/extend", json!({"seconds": 5, "leaseId": "1", "consumerGroup": "g"})),
        ("configure", json!({"queue": "q", "leaseTime": 5, "options": {"retryLimit": 1, "namespace": "a"}})),
    ] {
        accept("post", target, &body).await;
    }
    for target in ["resources/queues?search=q&limit=1&stats=cached", "consumer-groups?limit=5&offset=0"] {
        accept("get", target, &Value::Null).await;
    }
}

#[tokio::test]
async fn a_mistake_is_found_after_many_unrelated_names() {
    let probe = Probe::new();
    let item = |name: String| json!({"queue": "q", "payload": 1, name: "p"});
    let items = |count: usize| (0..count).map(|number| item(format!("zebra{number}")));
    let body = json!({"items": items(1000).chain([item("partiton".into())]).collect::<Value>()});
    assert!(probe.rejection("post", "/api/v1/push", &body).await.contains(r#"use "partition""#));
    let body = json!({"items": items(5000).collect::<Value>()});
    assert!(probe.rejection("post", "/api/v1/push", &body).await.contains("too many unknown names"));
    probe.assert_is_empty().await;
    let body = json!({"items": vec![item("zebra".into()); 5000]});
    assert_eq!(probe.api.post("/api/v1/push", &body).await.status, 201);
}

/// The pointer of each object in an example whose fields the schema lists, with the name of one field.
fn objects(schema: &Value, example: &Value, pointer: &str, found: &mut Vec<(String, String)>) {
    if let Some(name) = schema["$ref"].as_str() {
        return objects(OpenApi::get().document.pointer(&name[1..]).unwrap(), example, pointer, found);
    }
    for variant in schema["anyOf"].as_array().into_iter().flatten() {
        objects(variant, example, pointer, found);
    }
    if let Some(first) = example.get(0) {
        objects(&schema["items"], first, &format!("{pointer}/0"), found);
    }
    if let (Some(fields), Some(members)) = (schema["properties"].as_object(), example.as_object()) {
        let sent = members.iter().find(|(_, value)| !value.is_null());
        found.extend(sent.map(|(name, _)| (pointer.to_owned(), name.clone())));
        for (name, value) in members {
            objects(fields.get(name).unwrap_or(&Value::Null), value, &format!("{pointer}/{name}"), found);
        }
    }
}

/// Each route rejects a misspelled name, in its query and in each object of its example.
#[tokio::test]
async fn no_route_ignores_a_misspelled_name() {
    let (probe, mut silent, mut checked) = (Probe::new(), Vec::new(), 0);
    for (path, methods) in OpenApi::get().document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let (mut target, mut query, mut wrong) = (path.clone(), String::new(), "QUEUE".to_owned());
            for parameter in operation["parameters"].as_array().unwrap() {
                let (name, example) = (parameter["name"].as_str().unwrap(), &parameter["example"]);
                let text = example.as_str().map_or_else(|| example.to_string(), str::to_owned);
                if parameter["in"] == "path" {
                    let text = if example.is_null() { "0193aaaa-0000-4000-8000-000000000001" } else { &text };
                    target = target.replace(&format!("{{{name}}}"), text);
                } else if parameter["in"] == "query" && !example.is_null() {
                    query += &format!("{name}={text}&");
                    wrong = name.to_uppercase();
                }
            }
            let content = &operation["requestBody"]["content"]["application/json"];
            let example = &content["example"];
            let mut fields = Vec::new();
            objects(&content["schema"], example, "", &mut fields);
            // These examples would make the daemon part of a deployment.
            if operation["tags"][0] != "shards" && operation["tags"][0] != "cluster" {
                let mut warnings = probe.warnings(method, &format!("{target}?{query}"), example).await;
                // An example can name a group that no other example has created.
                warnings.retain(|it| !it.contains("has no cursor there"));
                assert_eq!(warnings, [""; 0], "{path}");
            }

            let mut requests = vec![(format!("{target}?{wrong}=1"), example.clone(), wrong)];
            // A read without parameters has none that could be misspelled.
            if query.is_empty()
                && (method == "get"
                    || operation["x-comb-level"] == "read-only"
                    || operation["x-comb-level"] == "public")
            {
                requests.clear();
            }
            for (pointer, name) in fields {
                let (mut body, wrong) = (example.clone(), name.to_uppercase());
                let object = body.pointer_mut(&pointer).unwrap().as_object_mut().unwrap();
                let value = object.remove(&name).unwrap();
                object.insert(wrong.clone(), value);
                requests.push((format!("{target}?{query}"), body, wrong));
            }
            for (target, body, wrong) in requests {
                let response = probe.request(method, &target, &body).await;
                let (status, text) = (response.status(), response.text().await.unwrap());
                if !status.is_client_error() || !(text.contains(&wrong) || text.contains("no query string")) {
                    silent.push(format!("{method} {target} {wrong}: {text:.100}"));
                }
                checked += 1;
            }
        }
    }
    assert!(silent.is_empty() && checked > 200, "{checked} were checked: {silent:#?}");
}

#[tokio::test]
async fn a_header_that_protects_a_write_elsewhere_is_rejected() {
    let probe = Probe::new();
    for (method, target, body, header, remedy) in [
        ("POST", "/api/v1/push", push_with("partition", "p"), "Idempotency-Key", "transactionId"),
        ("POST", "/api/v1/push", push_with("partition", "p"), "X-Delay", "delayMs"),
        ("POST", "/api/v1/ephemeral/push", json!({"queue": "q", "messages": []}), "X-Delay", "delayMs"),
        ("PUT", "/api/v1/kv/n/k", json!({"value": 1, "forever": true}), "If-None-Match", "expect"),
    ] {
        let url = format!("{}{target}", probe.api.daemon.url());
        let request = probe.http.request(method.parse().unwrap(), url).header(header, "*").json(&body);
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), 400, "{target}");
        let said = response.text().await.unwrap();
        assert!(said.contains(&header.to_lowercase()) && said.contains(remedy), "{said}");
    }
    probe.assert_is_empty().await;
    // A browser or a cache makes a read conditional.
    let url = format!("{}/api/v1/pop/queue/q", probe.api.daemon.url());
    assert_eq!(probe.http.get(url).header("If-None-Match", "*").send().await.unwrap().status(), 204);
}
