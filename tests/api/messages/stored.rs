//! Dead letters in tables give the same responses as those in memory.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::api::{Api, Message};
use testkit::cluster::{eventually, metric};
use testkit::lane::Lane;
use testkit::letters::{assert_whole, fail, purge};
use testkit::{Daemon, SMALL_FILES};

use super::{encoded, id, path, replay};

const PAGED: &str = "--memory-partitions=1";

async fn expect_stored(api: &Api, count: u32) {
    eventually(async || (metric(api, "queen_stored_dead_letters").await == f64::from(count)).then_some(()))
        .await;
}

/// Fails 60 messages in each of two groups, spread over three partitions.
async fn fail_twice(lane: &Lane) {
    for n in 0..60 {
        let (lane, name) = (lane.partition(&format!("p{}", n % 3)), format!("m{n}"));
        lane.push(&[&name]).await;
        for group in [lane.group("other"), lane] {
            assert!(group.settle(&group.pop(1).await, &[(&name, "dlq")]).await[0].dlq);
        }
    }
}

async fn get(api: &Api, route: &str) -> Value {
    let response = api.get(route).await;
    assert_eq!(response.status, 200, "{route}: {response:?}");
    response.json()
}

#[tokio::test]
async fn responses_are_the_same_before_and_after_dead_letters_are_stored() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let (lane, long) = (Lane::on(Arc::clone(&daemon), "short"), Lane::on(Arc::clone(&daemon), "long"));
    fail(&long, 0..10).await;
    fail_twice(&lane).await;
    fail(&long, 10..20).await;
    let (api, queue, letters) = (&lane.api, &lane.queue, lane.dead_letters().await);
    let page = get(api, "/api/v1/dlq").await;
    let time = |row: usize| encoded(page["messages"][row]["failedAt"].as_str().unwrap());
    let period = format!("from={}&to={}", time(90), time(30));
    let mut routes = vec![path(&letters[7].partition_id, &letters[7].transaction_id)];
    for filter in [
        "limit=7&offset=110",
        "consumerGroup=other",
        "partition=p1",
        "transactionId=m5",
        "error=cause%201",
        &period,
    ] {
        routes.extend([format!("/api/v1/dlq?{filter}"), format!("/api/v1/dlq?queue={queue}&{filter}")]);
    }
    for filter in ["limit=50", "status=dead_letter", "status=completed", "transactionId=m5"] {
        routes.push(format!("/api/v1/messages?queue={queue}&{filter}"));
    }
    let mut expected = Vec::new();
    for route in &routes {
        expected.push(get(api, route).await);
    }
    daemon.add_flag(PAGED);
    for _ in 0..2 {
        daemon.kill();
        daemon.restart();
        expect_stored(api, 140).await;
        for (route, expected) in routes.iter().zip(&expected) {
            assert_eq!(&get(api, route).await, expected, "{route}");
        }
    }
    assert!(metric(api, "queen_dead_letter_loads_total").await > 140.0);
}

#[tokio::test]
async fn stored_dead_letters_are_replayed_purged_and_deleted_with_their_queue() {
    let daemon = Arc::new(Daemon::start(&[SMALL_FILES, &[PAGED]].concat()));
    let (lane, long) = (Lane::on(Arc::clone(&daemon), "short"), Lane::on(Arc::clone(&daemon), "long"));
    let api = &lane.api;
    let survives = async |count| {
        expect_stored(api, count).await;
        daemon.kill();
        daemon.restart();
        assert_eq!(get(api, "/api/v1/dlq?limit=1").await["total"], count);
        expect_stored(api, count).await;
    };
    tokio::join!(fail_twice(&lane), fail(&long, 0..30));
    survives(150).await;

    let letter = lane.dead_letters().await.into_iter().find(|letter| letter.transaction_id == "m30").unwrap();
    assert_eq!(replay(api, id(&letter), "").await.0, 200);
    assert_eq!(replay(api, id(&letter), "").await.0, 404);
    assert_eq!(purge(&lane, "&partition=p1").await, 40);
    let bulk = format!("/api/v1/dlq/replay?queue={}&error=cause%200.", long.queue);
    assert_eq!(api.post(&bulk, &json!({})).await.json()["replayed"], 10);
    assert_eq!(api.delete("/api/v1/consumer-groups/other").await.status, 200);
    survives(99).await;
    for (filter, total) in [("partition=p0", 39), ("partition=p1", 0), ("consumerGroup=other", 40)] {
        let page = get(api, &format!("/api/v1/dlq?queue={}&{filter}", lane.queue)).await;
        assert_eq!((&page["total"], page["messages"].as_array().unwrap().len()), (&json!(total), total));
    }

    assert_eq!(purge(&lane, "&consumerGroup=other").await, 40);
    assert_eq!(api.delete(&format!("/api/v1/resources/queues/{}", lane.queue)).await.status, 200);
    survives(20).await;
    assert_whole(&long, "", (0..30).filter(|n| n % 3 != 0)).await;
}

#[tokio::test]
async fn a_replay_and_a_deep_page_read_few_of_the_stored_dead_letters() {
    const LETTERS: usize = 4096;
    let lane =
        Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, &["--memory-partitions=512"]].concat())), "many");
    let (api, queue) = (&lane.api, &lane.queue);
    // Every second one has the error "odd". The list has the newest failure first.
    let mut all = Vec::new();
    for first in (0..LETTERS).step_by(64) {
        let item = |n| json!({"queue": queue, "partition": format!("p{}", n % 64), "transactionId": format!("m{n}"), "payload": n});
        api.push_items((first..first + 64).map(item).collect()).await;
        let query = [
            ("partitions", "64"),
            ("batch", "64"),
            ("consumerGroup", &*lane.group),
            ("subscriptionMode", "all"),
        ];
        let popped = api.pop(&format!("/queue/{queue}"), &query).await.messages;
        let ack = |it: &Message| {
            let error = ["even", "odd"][it.data.as_u64().unwrap() as usize % 2];
            json!({"transactionId": it.transaction_id, "partitionId": it.partition_id, "leaseId": it.lease_id, "status": "dlq", "error": error})
        };
        assert_eq!(
            lane.ack_raw(popped.iter().map(ack).collect()).await.iter().filter(|it| it.dlq).count(),
            64
        );
        all.extend(popped.iter().map(|it| json!(it.transaction_id)));
    }
    all.reverse();
    eventually(async || (metric(api, "queen_stored_dead_letters").await > 3900.0).then_some(())).await;
    let ids = |page: &Value| {
        Vec::from_iter(page["messages"].as_array().unwrap().iter().map(|it| it["transactionId"].clone()))
    };
    // The metric lags, so some reads can count towards the next request. No expensive request may precede these.
    let cheaply = async |route: String| {
        let before = metric(api, "queen_dead_letter_loads_total").await;
        let is_replay = route.contains("replay");
        let body = if is_replay { api.post(&route, &json!({})).await.json() } else { get(api, &route).await };
        let loads = metric(api, "queen_dead_letter_loads_total").await - before;
        assert!(loads < LETTERS as f64 / 2.0, "{route} read {loads} dead letters");
        body
    };
    for offset in [700, 2047, 4090] {
        let page =
            cheaply(format!("/api/v1/dlq?queue={queue}&to=2100-01-01T00:00:00Z&limit=5&offset={offset}"))
                .await;
        assert_eq!((&page["total"], &*ids(&page)), (&json!(LETTERS), &all[offset..offset + 5]));
    }
    let first = cheaply(format!("/api/v1/dlq/replay?queue={queue}&limit=64")).await;
    assert_eq!([&first["matched"], &first["replayed"], &first["remaining"]], [LETTERS, 64, LETTERS - 64]);
    let oldest = get(api, &format!("/api/v1/dlq?queue={queue}&offset={}", LETTERS - 65)).await;
    assert_eq!(ids(&oldest), [all[LETTERS - 65].clone()]);

    let (mut from, mut replayed) = (first["nextFrom"].clone(), 0);
    while let Some(time) = from.as_str() {
        let part =
            cheaply(format!("/api/v1/dlq/replay?queue={queue}&error=odd&limit=200&from={}", encoded(time)))
                .await;
        assert_eq!(part["remaining"] == 0, part["nextFrom"].is_null());
        replayed += part["replayed"].as_u64().unwrap() as usize;
        from = part["nextFrom"].clone();
    }
    assert_eq!(replayed, (LETTERS - 64) / 2);
    assert_eq!(get(api, &format!("/api/v1/dlq?queue={queue}&error=odd")).await["total"], 0);
}
