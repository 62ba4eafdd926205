//! Changes of the map, and the shard that a client expects.

use std::time::{Duration, Instant};

use super::*;

fn with_rule(map: &Value, prefix: &str) -> Value {
    let mut map = map.clone();
    map["version"] = json!(map["version"].as_u64().unwrap() + 1);
    map["rules"].as_array_mut().unwrap().push(json!({"prefix": prefix, "shards": [1]}));
    map
}

#[tokio::test]
async fn shard_zero_gives_up_a_prefix_only_if_it_holds_nothing_under_it() {
    let Deployment { shards: [zero, _], map } = &Deployment::start().await;
    let operations = |operation: Value| json!({"operations": [operation]});
    ok(push(zero, "a.queue", "p", "1").await);
    ok(zero.put("/api/v1/kv/b.keys/k", &json!({"value": 1, "forever": true})).await);
    ok(zero
        .post("/api/v1/locks", &operations(json!({"op": "acquire", "name": "c.lock", "ttlSeconds": 600})))
        .await);
    let timer = json!({"op": "push", "queue": "d.timers", "txn": "1", "data": 1, "delayMs": 600_000});
    ok(zero.post("/api/v1/timers", &operations(timer)).await);
    ok(zero
        .post("/api/v1/ephemeral/push", &json!({"queue": "e.memory", "messages": [{"payload": 1}]}))
        .await);
    ok(zero.put("/api/v1/contracts/f.gone/g", &json!({"requiredEffect": "charged"})).await);
    ok(push(zero, "f.gone", "p", "1").await);
    lease(zero, "f.gone").await;
    ok(zero.delete("/api/v1/resources/queues/f.gone?force=true").await);
    let stream = json!({"name": "s", "source_queue": "source", "sink_queue": "g.sink", "config_hash": "1"});
    ok(zero.post("/streams/v1/queries", &stream).await);
    for name in ["a.queue", "b.keys", "c.lock", "d.timers", "e.memory", "f.gone", "g.sink"] {
        let error = rejected(assign(zero, 0, &with_rule(map, &name[..2])).await, 409, "shard_map_rejected");
        assert!(error["error"].as_str().unwrap().contains(name), "{error}");
    }
    // The namespace of the locks has this prefix.
    assert_eq!(ok(assign(zero, 0, &with_rule(map, "q")).await)["map"]["version"], 2);
}

#[tokio::test]
async fn an_interrupted_change_leaves_a_name_without_an_owner() {
    let Deployment { shards: [zero, one], map } = &Deployment::start().await;
    let next = with_rule(map, "new");
    ok(assign(zero, 0, &next).await);
    zero.daemon.kill();
    zero.daemon.restart();
    misdirected(push(zero, "new", "p", "1").await, 1);
    misdirected(push(one, "new", "p", "1").await, 0);
    for _ in 0..2 {
        ok(assign(zero, 0, &next).await);
        ok(assign(one, 1, &next).await);
    }
    ok(push(one, "new", "p", "1").await);
}

#[tokio::test]
async fn a_map_that_could_give_a_name_two_owners_is_rejected() {
    let Deployment { shards: [zero, one], map } = &Deployment::start().await;
    let changed = |pointer: &str, value: Value| {
        let mut map = with_rule(map, "new");
        *map.pointer_mut(pointer).unwrap() = value;
        map
    };
    for map in [
        changed("/rules/0/shards", json!([1, 0])),
        changed("/rules/1/autoPartitions", json!(false)),
        changed("/rules", json!([])),
        changed("/deployment", json!("other")),
        changed("/version", json!(1)),
        changed("/version", json!(3)),
        changed("/shards/0/id", json!("other")),
    ] {
        rejected(assign(zero, 0, &map).await, 409, "shard_map_rejected");
    }
    rejected(assign(one, 0, map).await, 409, "shard_map_rejected");
    for map in [
        with_rule(map, "orders.eu"),
        with_rule(map, "o"),
        with_rule(map, ""),
        changed("/rules/3/shards", json!([2])),
        changed("/shards/1/urls/0", json!("http://user@host")),
        changed("/shards/1/urls", map["shards"][0]["urls"].clone()),
    ] {
        rejected(assign(zero, 0, &map).await, 400, "bad_request");
    }
    assert_eq!(ok(zero.get("/api/v1/shards").await)["map"], *map);

    let used = daemon();
    ok(push(&used, "mine", "p", "1").await);
    let error = rejected(
        assign(&used, 1, &changed("/shards/1", entry(&used).await)).await,
        409,
        "shard_map_rejected",
    );
    assert!(error["error"].as_str().unwrap().contains("must be empty"), "{error}");
}

#[tokio::test]
async fn a_running_node_becomes_shard_zero_and_keeps_its_ids() {
    let api = daemon();
    ok(push(&api, "orders", "p", "1").await);
    let ack = lease(&api, "orders").await;
    let map = json!({"deployment": "test", "version": 1, "shards": [entry(&api).await],
        "rules": [{"prefix": "orders", "shards": [0]}]});
    ok(assign(&api, 0, &map).await);
    assert_eq!(ok(api.post("/api/v1/ack", &ack).await)[0]["success"], true);
    ok(push(&api, "orders", "q", "2").await);
    assert_eq!(lease(&api, "orders").await["partitionId"], "2");
    assert!(
        api.get("/metrics/prometheus")
            .await
            .text
            .lines()
            .all(|line| line.starts_with('#') || line.contains("shard=\"0\""))
    );
}

#[tokio::test]
async fn a_client_that_expects_another_shard_or_an_older_map_changes_nothing() {
    let (Deployment { shards: [zero, _], map }, empty) = (&Deployment::start().await, daemon());
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let send = async |api: &Api, expected: String| {
        let request = client.post(format!("{}/api/v1/push", api.daemon.url())).header("Comb-Shard", expected);
        let response = request.json(&json!({"items": [message("plain", "p", "1")]})).send().await.unwrap();
        (response.status().as_u16(), response.json::<Value>().await.unwrap())
    };
    let header =
        |shard: usize, version| format!("{}/{version}", map["shards"][shard]["id"].as_str().unwrap());
    for expected in ["none".to_owned(), header(1, 1), header(0, 0)] {
        let (status, body) = send(zero, expected).await;
        assert_eq!((status, &body["shard"], &body["map"]), (421, &json!(0), map));
    }
    let (status, body) = send(&empty, header(0, 1)).await;
    assert_eq!((status, &body["map"]), (421, &Value::Null));
    assert_eq!(send(zero, "0".to_owned()).await.0, 400);
    for (api, expected) in [(zero, header(0, 2)), (&empty, "none".to_owned())] {
        assert_eq!(send(api, expected).await.1[0]["status"], "queued");
    }
}

#[tokio::test]
async fn a_shard_that_learns_of_its_replacement_refers_every_request_to_a_map() {
    let (Deployment { shards: [zero, one], mut map }, successor) = (Deployment::start().await, daemon());
    map["version"] = 2.into();
    map["shards"][1] = entry(&successor).await;
    ok(assign(&zero, 0, &map).await);
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let (url, started) = (format!("{}/api/v1/resources/queues", one.daemon.url()), Instant::now());
    // There is no pause between the requests, because storing the newer map takes only a commit or two.
    loop {
        let response = client.get(&url).header("Comb-Shard", "none").send().await.unwrap();
        let (status, body) = (response.status().as_u16(), response.json::<Value>().await.unwrap());
        assert_eq!(status, 421, "{body}");
        if body["map"] == map {
            break;
        }
        assert!(started.elapsed() < Duration::from_secs(60), "{body}");
    }
}
