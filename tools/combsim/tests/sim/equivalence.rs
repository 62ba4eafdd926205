//! Where state is stored changes no response, and little of its cost.

use std::ops::Range;

use combsim::equivalence::{Broker, Placement, run, run_wide};
use serde_json::{Value, json};

const POP: &str = "GET pop/queue/q?consumerGroup=g&subscriptionMode=all&autoAck=true";

/// `combsim equivalence` runs more seeds.
#[test]
fn random_histories() {
    let (mut paged, mut offloaded) = (0, 0);
    for seed in 0..12 {
        let mut broker = run(seed).unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        paged += u32::from(metric(&mut broker, "queen_partition_loads_total") > 0);
        offloaded += u32::from(broker.segments(b"CbRm") > 0);
    }
    assert!(paged >= 6 && offloaded >= 3, "{paged} histories loaded partitions, and {offloaded} offloaded");
}

fn assert_equivalent(seeds: &[u64]) {
    for seed in seeds {
        run(*seed).unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
    }
}

#[test]
fn a_full_backlog_names_the_same_group() {
    assert_equivalent(&[6686, 8957, 10802, 14394, 17958]);
}

#[test]
fn a_replay_counts_only_for_the_group_that_failed() {
    assert_equivalent(&[10459, 12347, 12706]);
}

#[test]
fn a_batch_that_the_maximum_window_releases_is_whole() {
    assert_equivalent(&[13203]);
}

/// After a restart, only an index file tells where the group `h` begins.
#[test]
fn messages_that_expire_before_a_group_has_a_cursor_are_reported() {
    let mut broker = paged(4, 64 << 10);
    push(&mut broker, 0..1);
    broker.settle(10);
    broker
        .call("GET pop/queue/q/partition/other?consumerGroup=h&subscriptionMode=new", &Value::Null)
        .unwrap();
    broker.settle(20);
    push(&mut broker, 0..1);
    for (second, partitions) in [(30, 1..10), (40, 10..20)] {
        push(&mut broker, partitions.clone());
        for partition in partitions {
            broker
                .call(
                    &format!("GET pop/queue/q/partition/p{partition}?consumerGroup=h&autoAck=true"),
                    &Value::Null,
                )
                .unwrap();
        }
        broker.settle(second);
    }
    drain(&mut broker);
    configure(&mut broker, &json!({"retentionEnabled": true, "retentionSeconds": 100}));
    broker.settle(50);
    broker.restart(comb_storage::io::sim::Crash::Kill).unwrap();
    (20..24).for_each(|round| broker.settle(round * 10));
    let listed = broker.call("GET problems", &Value::Null).unwrap();
    let mut problems = listed["problems"].as_array().unwrap().iter();
    assert!(problems.any(|it| it["code"] == "expired_unread" && it["group"] == "h"), "{listed}");
}

/// A broker with the group `g` and memory for this many partitions.
fn paged(partitions: usize, segment_bytes: u64) -> Broker {
    let placement = Placement {
        partitions: Some(partitions),
        segment_bytes: Some(segment_bytes),
        ..Placement::default()
    };
    let mut broker = Broker::new(1, placement).unwrap();
    assert_eq!(drain(&mut broker), 0);
    broker
}

fn configure(broker: &mut Broker, options: &Value) {
    broker.call("POST configure", &json!({"queue": "q", "options": options})).unwrap();
}

fn push(broker: &mut Broker, partitions: Range<u64>) {
    let item = |number| json!({"queue": "q", "partition": format!("p{number}"), "payload": number});
    broker.call("POST push", &json!({"items": partitions.map(item).collect::<Value>()})).unwrap();
}

/// The number of messages before the first empty response.
fn drain(broker: &mut Broker) -> usize {
    std::iter::from_fn(|| broker.call(POP, &Value::Null).unwrap()["messages"].as_array().map(Vec::len))
        .take_while(|messages| *messages > 0)
        .sum()
}

fn metric(broker: &mut Broker, name: &str) -> u64 {
    let text = broker.call("GET /metrics/prometheus", &Value::Null).unwrap();
    let line = text.as_str().unwrap().lines().find(|line| line.starts_with(name));
    line.unwrap().rsplit(' ').next().unwrap().trim_end_matches(".0").parse().unwrap()
}

#[test]
fn a_shorter_delay_releases_every_partition() {
    for (before, after) in [
        (json!({"delayedProcessing": 3600}), json!({"delayedProcessing": 0})),
        (json!({"windowBuffer": 3600}), json!({"windowBuffer": 0})),
        (json!({"windowBuffer": 3600}), json!({"windowBufferMax": 1})),
    ] {
        let mut broker = paged(12, 64 << 10);
        configure(&mut broker, &before);
        push(&mut broker, 0..40);
        broker.settle(10);
        configure(&mut broker, &after);
        assert_eq!(drain(&mut broker), 40, "{after}");
    }
}

#[test]
fn a_shorter_delay_wakes_the_long_poll_of_a_stored_partition() {
    let mut broker = paged(12, 64 << 10);
    configure(&mut broker, &json!({"delayedProcessing": 3600}));
    push(&mut broker, 0..40);
    let poll =
        broker.send("GET pop/queue/q/partition/p30?consumerGroup=g&wait=true&timeout=30000", &Value::Null);
    broker.settle(0);
    configure(&mut broker, &json!({"delayedProcessing": 0}));
    broker.settle(0);
    broker.settle(60);
    assert_eq!(broker.receive(&poll).unwrap().1["messages"][0]["data"], 30);
}

#[test]
fn a_longer_window_does_not_hide_quiet_partitions() {
    let mut broker = paged(4, 64 << 10);
    push(&mut broker, 0..40);
    broker.settle(1000);
    push(&mut broker, 0..39);
    broker.settle(1010);
    configure(&mut broker, &json!({"windowBuffer": 500, "windowBufferMax": 5000}));
    assert_eq!(drain(&mut broker), 1);
}

#[test]
fn the_lag_of_unread_partitions_needs_no_index_lookups() {
    let mut broker = paged(100, 256 << 10);
    (0..3).for_each(|batch| push(&mut broker, batch * 100..batch * 100 + 100));
    broker.settle(10);
    let before = metric(&mut broker, "queen_index_lookups_total");
    let lag = broker.call("GET consumer-groups/g", &Value::Null).unwrap();
    assert_eq!(lag["q"]["partitions"].as_array().unwrap().len(), 300);
    assert_eq!(metric(&mut broker, "queen_index_lookups_total"), before);
}

#[test]
fn few_segments_are_sealed_early_and_the_partitions_still_leave_memory() {
    let mut broker = paged(4, 8 << 20);
    for batch in 0..20 {
        push(&mut broker, batch * 5..batch * 5 + 5);
        broker.settle(0);
    }
    assert!(broker.segments(b"") <= 8, "{} segments", broker.segments(b""));
    broker.settle(10);
    assert_eq!(metric(&mut broker, "queen_stored_partitions"), 100);
}

#[test]
fn idle_partitions_do_not_keep_memory_low() {
    let placement =
        Placement { memory_bytes: Some(16 << 20), segment_bytes: Some(1 << 20), ..Placement::default() };
    let mut broker = Broker::new(1, placement).unwrap();
    // This also charges the 8 MiB of an idle daemon.
    let memory = |broker: &mut Broker| broker.call("GET status/memory", &Value::Null).unwrap();
    memory(&mut broker);
    (0..15).for_each(|batch| push(&mut broker, batch * 100..batch * 100 + 100));
    (1..5).for_each(|round| broker.settle(round * 10));
    let memory = memory(&mut broker);
    assert!(memory["fullness"].as_f64().unwrap() < 0.8, "{memory}");
}

/// Makes 40 partitions of `noisy` stuck, and one of `quiet`.
fn with_stuck_partitions(memory_bytes: Option<u64>) -> Broker {
    let mut broker =
        Broker::new(1, Placement { partitions: Some(8), memory_bytes, ..Placement::default() }).unwrap();
    for (queue, partitions) in [("noisy", 40), ("quiet", 1)] {
        for partition in 0..partitions {
            let item = json!({"queue": queue, "partition": format!("p{partition}"), "payload": 1});
            broker.call("POST push", &json!({"items": [item]})).unwrap();
            let popped = broker
                .call(&format!("GET pop/queue/{queue}?consumerGroup=g&subscriptionMode=all"), &Value::Null)
                .unwrap();
            let mut ack = json!({"consumerGroup": "g", "status": "failed", "retryAfterMs": 3_600_000});
            for key in ["transactionId", "partitionId", "leaseId"] {
                ack[key] = popped["messages"][0][key].clone();
            }
            broker.call("POST ack", &ack).unwrap();
        }
    }
    push(&mut broker, 0..40);
    (1..4).for_each(|round| broker.settle(round * 10));
    broker
}

/// The number of stuck partitions of each listed group.
fn stuck(broker: &mut Broker) -> Vec<Value> {
    let listed = broker.call("GET group-controls", &Value::Null).unwrap();
    listed["groups"].as_array().unwrap().iter().map(|row| row["stuckPartitions"].clone()).collect()
}

#[test]
fn every_stuck_partition_is_counted_while_there_is_memory() {
    assert_eq!(stuck(&mut with_stuck_partitions(Some(1 << 30))), [40, 1]);
}

#[test]
fn a_queue_is_stuck_until_its_stored_partitions_are_dealt_with_and_hides_no_other() {
    let mut broker = with_stuck_partitions(None);
    assert!(metric(&mut broker, "queen_stored_partitions") > 70);
    for partition in 0..30 {
        let route = format!("POST consumer-groups/g/queues/noisy/partitions/p{partition}/dead-letter");
        broker.call(&route, &json!({"offset": 0})).unwrap();
    }
    broker.settle(40);
    assert_eq!(stuck(&mut broker), [10, 1]);
    broker.restart(comb_storage::io::sim::Crash::Kill).unwrap();
    assert_eq!(stuck(&mut broker).last().unwrap(), 1);
}

#[test]
fn a_subscribed_group_does_not_lag_by_the_messages_before_its_start() {
    let mut broker = Broker::new(1, Placement { partitions: Some(4), ..Placement::default() }).unwrap();
    broker.call("GET pop?namespace=n&consumerGroup=h&subscriptionMode=new", &Value::Null).unwrap();
    broker.call("POST configure", &json!({"queue": "q", "namespace": "n"})).unwrap();
    broker.call("GET pop?namespace=n&consumerGroup=h&subscriptionMode=new", &Value::Null).unwrap();
    push(&mut broker, 0..2);
    broker.call("DELETE consumer-groups/h/queues/q", &Value::Null).unwrap();
    push(&mut broker, 0..20);
    (1..4).for_each(|round| broker.settle(round * 10));
    let groups = broker.call("GET consumer-groups", &Value::Null).unwrap();
    let lags: Vec<_> = groups.as_array().unwrap().iter().map(|row| &row["totalLag"]).collect();
    assert_eq!(lags, [20], "{groups}");
}

#[test]
fn expired_messages_on_disk_do_not_fill_the_backlog_until_the_next_sweep() {
    let mut broker = paged(4, 64 << 10);
    push(&mut broker, 0..40);
    (1..4).for_each(|round| broker.settle(round * 100));
    assert_eq!(metric(&mut broker, "queen_stored_partitions"), 40);
    configure(&mut broker, &json!({"maxWaitTimeSeconds": 100, "maxBacklog": {"messages": 40}}));
    push(&mut broker, 40..80);
    assert_eq!(drain(&mut broker), 40);
}

#[test]
fn a_full_backlog_finds_expired_messages_after_many_unexpired_partitions() {
    let mut broker = paged(4, 64 << 10);
    for (second, partitions) in [(100, 0..40), (200, 40..50), (300, 0..40)] {
        push(&mut broker, partitions);
        broker.settle(second);
    }
    configure(&mut broker, &json!({"maxWaitTimeSeconds": 250}));
    (31..34).for_each(|round| broker.settle(round * 10));
    configure(&mut broker, &json!({"maxWaitTimeSeconds": 180, "maxBacklog": {"messages": 50}}));
    let attempt = broker.send("POST push", &json!({"items": [{"queue": "q", "payload": 1}]}));
    let is_stored = broker.receive(&attempt).unwrap().0 != 429;
    // The next regular sweep is not due yet.
    broker.settle(330);
    push(&mut broker, 50..59);
    assert_eq!(drain(&mut broker), 49 + usize::from(is_stored));
}

#[test]
fn wide_histories() {
    for seed in 0..4 {
        run_wide(seed).unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
    }
}

#[test]
fn postponed_partitions_on_disk_are_not_behind() {
    let mut broker = paged(8, 64 << 10);
    push(&mut broker, 0..200);
    while let Some([message]) = broker.call("GET pop/queue/q?consumerGroup=g&batch=1", &Value::Null).unwrap()
        ["messages"]
        .as_array()
        .map(Vec::as_slice)
    {
        let mut ack = json!({"consumerGroup": "g", "status": "retry", "retryAfterMs": 3_600_000});
        ["transactionId", "partitionId", "leaseId"].iter().for_each(|key| ack[key] = message[key].clone());
        broker.call("POST ack", &ack).unwrap();
    }
    let mut is_behind = |second: u64| {
        (0..20).for_each(|step| broker.settle(second + 10 * step));
        assert!(metric(&mut broker, "queen_stored_partitions") > 100);
        broker.list("problems").unwrap().1.to_string().contains("consumer_behind")
    };
    assert_eq!([1800, 9000].map(&mut is_behind), [false, true]);
}
