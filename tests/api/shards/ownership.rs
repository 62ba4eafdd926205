//! Every partition, key, lock, timer and schedule has one owner.

use super::*;

async fn transact(api: &Api, body: Value) -> Value {
    ok(api.post("/api/v1/transaction", &body).await)
}

fn pushes(messages: &[Value]) -> Value {
    json!({"type": "push", "items": messages})
}

fn put(namespace: &str, key: &str) -> Value {
    json!({"op": "put", "ns": namespace, "key": key, "value": 1, "forever": true})
}

#[tokio::test]
async fn a_misdirected_request_names_the_owner_and_changes_nothing() {
    let Deployment { shards: [zero, one], .. } = &Deployment::start().await;
    let mixed = json!({"items": [message("orders", "eu", "1"), message("orders", "ca", "2")]});
    let error = rejected(zero.post("/api/v1/push", &mixed).await, 421, "wrong_shard");
    assert_eq!(error["owner"], json!({"shard": 1, "urls": [one.daemon.url()]}));
    assert_eq!(zero.get("/api/v1/pop/queue/orders").await.status, 204);

    let operations = |operation: Value| json!({"operations": [operation]});
    let import = json!({"queue": "orders", "partition": "ca", "transactionId": "1", "payload": 1,
        "messageId": "0193aaaa-0000-7000-8000-000000000001"});
    for (path, body) in [
        ("push", json!({"items": [message("orders", "eu-{ca}", "1")]})),
        ("push", json!({"items": [message("jobs", "", "c9")]})),
        ("push", json!({"items": [message("one.a", "eu", "1")]})),
        ("push/check", mixed),
        ("import", import),
        ("configure", json!({"queue": "one.b"})),
        ("kv", operations(put("orders", "{ca}k"))),
        ("kv", operations(put("plain", "comb-shard-1:k"))),
        ("kv", operations(put("queen-locks", "one#0"))),
        ("locks", operations(json!({"op": "acquire", "name": "orders{ca}", "ttlSeconds": 5}))),
        (
            "timers",
            operations(
                json!({"op": "push", "queue": "orders", "partition": "ca", "txn": "1", "data": 1, "delayMs": 1}),
            ),
        ),
        ("ephemeral/push", json!({"queue": "one.c", "messages": [{"payload": 1}]})),
        ("ack-and-pop/queue/one.d", json!({})),
    ] {
        let path = format!("/api/v1/{path}");
        misdirected(zero.post(&path, &body).await, 1);
        if path != "/api/v1/push/check" {
            ok(one.post(&path, &body).await);
        }
    }
    for path in [
        "pop/queue/one",
        "pop/queue/orders/partition/ca",
        "dlq?queue=one",
        "kv/orders/%7Bca%7Dk",
        "timers/orders/ca",
    ] {
        misdirected(zero.get(&format!("/api/v1/{path}")).await, 1);
    }
    // The partition is "ca".
    misdirected(zero.get("/api/v1/pop/queue/orders/partition/~base64~Y2E").await, 1);
    misdirected(push(one, "plain", "p", "1").await, 0);
    misdirected(one.put("/api/v1/kv/orders/untagged", &json!({"value": 1, "forever": true})).await, 0);
    let queues = ok(zero.get("/api/v1/resources/queues").await);
    assert_eq!(queues["queues"].as_array().unwrap().len(), 2, "{queues}");
}

#[tokio::test]
async fn a_spread_queue_is_never_created_implicitly() {
    let Deployment { shards: [zero, _], .. } = &Deployment::start().await;
    let timer = json!({"operations": [{"op": "push", "queue": "orders.new", "partition": "eu", "txn": "1", "data": 1, "delayMs": 1}]});
    for response in [
        push(zero, "orders.new", "eu", "1").await,
        zero.put("/api/v1/contracts/orders.new/g", &json!({"requiredEffect": "charged"})).await,
        zero.put(
            "/api/v1/schedules/orders.new/%7Beu%7Dnightly",
            &json!({"everySeconds": 60, "partition": "eu"}),
        )
        .await,
        zero.post("/api/v1/timers", &timer).await,
        zero.post("/api/v1/consumer-groups/g/queues/orders.new/register", &json!({"start": "all"})).await,
        zero.post("/api/v1/consumer-groups/g/queues/orders.new/register", &json!({"worker": {}})).await,
    ] {
        rejected(response, 409, "queue_not_configured");
    }
    assert_eq!(zero.get("/api/v1/pop/queue/orders.new?consumerGroup=early").await.status, 204);
    assert_eq!(zero.get("/api/v1/resources/queues/orders.new").await.status, 404);

    ok(push(zero, "plain.new", "eu", "1").await);
    let options = async |queue: &str| {
        ok(zero.post("/api/v1/configure", &json!({"queue": queue})).await)["options"].take()
    };
    let (spread, mut plain) = (options("orders.new").await, options("plain.new").await);
    plain["namespace"] = json!("orders");
    assert_eq!(spread, plain);
    ok(push(zero, "orders.new", "eu", "1").await);
    assert_eq!(zero.get("/api/v1/pop/queue/orders.new?consumerGroup=early").await.status, 200);
}

#[tokio::test]
async fn an_ack_or_an_extension_that_reaches_another_shard_is_rejected() {
    let Deployment { shards: [zero, one], .. } = &Deployment::start().await;
    ok(push(zero, "orders", "eu", "1").await);
    one.daemon.kill();
    one.daemon.restart();
    ok(push(one, "orders", "ca", "1").await);
    let acks = [lease(zero, "orders").await, lease(one, "orders").await];
    assert_eq!(acks.each_ref().map(|ack| &ack["partitionId"]), ["1", "281474976710657"]);
    for (owner, other, ack) in [(0, one, &acks[0]), (1, zero, &acks[1])] {
        misdirected(other.post("/api/v1/ack", ack).await, owner);
        misdirected(other.post("/api/v1/transaction", &json!({"operations": [ack]})).await, owner);
        let path = format!("/api/v1/lease/{}/extend", ack["leaseId"].as_str().unwrap());
        misdirected(other.post(&path, &json!({})).await, owner);
    }
    assert_eq!(ok(one.post("/api/v1/ack", &acks[1]).await)[0]["success"], true);
}

#[tokio::test]
async fn a_transaction_fails_if_its_names_only_happen_to_share_a_shard() {
    let Deployment { shards: [zero, one], .. } = &Deployment::start().await;
    ok(push(one, "orders", "ca", "first").await);
    let ack = lease(one, "orders").await;
    let (ca, c9) = (message("orders", "ca", "1"), message("orders", "c9", "2"));
    for body in [
        json!({"operations": [pushes(&[ca.clone(), c9.clone()])]}),
        json!({"operations": [pushes(&[ca.clone(), message("one", "ca", "3")])]}),
        json!({"operations": [pushes(&[message("one", "p", "3"), message("plain", "p", "4")])]}),
        json!({"operations": [ack, pushes(std::slice::from_ref(&c9))]}),
        json!({"operations": [ack], "kv": [put("orders", "{c9}k")]}),
        json!({"operations": [ack], "timers": [{"op": "withdraw", "queue": "orders", "txn": "1"}]}),
        json!({"operations": [ack], "positions": [{"queue": "orders", "consumerGroup": "h", "partition": "c9", "offset": 0}]}),
    ] {
        let result = transact(one, body).await;
        assert_eq!(
            (&result["success"], &result["reason"]),
            (&json!(false), &json!("cross_shard")),
            "{result}"
        );
    }
    let tagged = json!({"operations": [ack, pushes(&[message("jobs", "invoices-{ca}", "1")])], "kv": [put("orders", "{ca}k")]});
    assert_eq!(transact(one, tagged).await["success"], true);

    let split = json!({"shardLocal": true, "operations": [pushes(&[ca, c9])], "kv": [put("outbox", "comb-shard-1:k")]});
    misdirected(zero.post("/api/v1/transaction", &split).await, 1);
    assert_eq!(transact(one, split).await["success"], true);
}

#[tokio::test]
async fn a_resent_keyless_message_is_a_duplicate_after_the_number_of_partitions_changes() {
    let Deployment { shards: [zero, one], .. } = &Deployment::start().await;
    assert!(ok(push(one, "jobs", "", "c9").await)[0]["partition"].as_str().unwrap().starts_with("Default-"));
    for api in [zero, one] {
        api.configure("jobs", json!({"autoPartitions": 999})).await;
    }
    misdirected(push(zero, "jobs", "", "c9").await, 1);
    misdirected(push(zero, "jobs", "Default-3", "c9").await, 1);
    assert_eq!(ok(push(one, "jobs", "", "c9").await)[0]["status"], "duplicate");
    for (queue, count) in [("jobs", 0), ("orders", 4)] {
        let body = json!({"queue": queue, "options": {"autoPartitions": count}});
        rejected(zero.post("/api/v1/configure", &body).await, 422, "cross_shard");
    }
}

#[tokio::test]
async fn a_timer_or_a_schedule_cannot_move_to_another_shard() {
    let Deployment { shards: [zero, one], .. } = &Deployment::start().await;
    let timer = |key: &str, partition: &str| {
        json!({"operations": [{"op": "reschedule", "queue": "orders", "timerKey": key, "partition": partition,
            "txn": "1", "delayMs": 600_000, "payload": "MQ=="}]})
    };
    ok(zero.post("/api/v1/timers", &timer("{eu}remind", "eu")).await);
    rejected(one.post("/api/v1/timers", &timer("{eu}remind", "ca")).await, 422, "cross_shard");
    misdirected(one.delete("/api/v1/timers/orders/%7Beu%7Dremind").await, 0);

    let schedule = |partition: &str| json!({"everySeconds": 3600, "partition": partition});
    ok(one.put("/api/v1/schedules/orders/nightly", &schedule("Default")).await);
    rejected(zero.put("/api/v1/schedules/orders/nightly", &schedule("eu")).await, 422, "cross_shard");
    ok(zero.put("/api/v1/schedules/orders/%7Beu%7Dnightly", &schedule("eu")).await);
    misdirected(zero.get("/api/v1/schedules/orders/nightly").await, 1);
}

#[tokio::test]
async fn features_that_need_one_shard_reject_a_spread_name() {
    let Deployment { shards: [zero, _], .. } = &Deployment::start().await;
    let stream = |source: &str, sink: &str| json!({"name": "s", "source_queue": source, "sink_queue": sink, "config_hash": "1"});
    for (path, body) in [
        ("/api/v1/ephemeral/push", json!({"queue": "orders.live", "messages": [{"payload": 1}]})),
        ("/api/v1/kv", json!({"operations": [{"op": "getPrefix", "ns": "orders", "prefix": "a"}]})),
        ("/streams/v1/queries", stream("orders", "plain")),
        ("/streams/v1/queries", stream("plain", "one")),
    ] {
        rejected(zero.post(path, &body).await, 422, "cross_shard");
    }
}

#[tokio::test]
async fn a_group_that_reaches_a_shard_late_starts_at_the_same_time_there() {
    let Deployment { shards: [zero, one], .. } = &Deployment::start().await;
    let register = async |api: &Api, body: Value| {
        ok(api.post("/api/v1/consumer-groups/g/queues/orders/register", &body).await)
    };
    ok(push(one, "orders", "ca", "before").await);
    let start = register(zero, json!({"start": "new"})).await;
    ok(push(one, "orders", "ca", "after").await);
    assert_eq!(register(one, json!({})).await, json!({"start": null}));
    assert_eq!(register(one, start.clone()).await, start);
    assert_eq!(register(one, json!({"start": "all"})).await, start);
    assert_eq!(lease(one, "orders").await["transactionId"], "after");
}

#[tokio::test]
async fn a_shard_without_a_consumer_reports_it() {
    let Deployment { shards: [zero, one], .. } = &Deployment::start().await;
    ok(push(zero, "orders", "eu", "1").await);
    ok(push(one, "orders", "ca", "1").await);
    lease(zero, "orders").await;
    testkit::problems::expect(one, "no_consumer").await;
}
