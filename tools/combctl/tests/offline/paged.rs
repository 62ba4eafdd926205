//! Commands that leave stored partitions on disk, and exports in log order.

use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};
use testkit::cluster::{eventually, metric};
use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::ctl;
use crate::setups::{FIRST_SEGMENT, lane_on, small, target, write};
use crate::tables::{PAGED, PARTITIONS, backed_up, fill, push_round, run, table};

/// Each exported message as `partition:offset`, with a `!` if it repeats an id.
fn places(data: &Path, lane: &Lane, flags: &[&str]) -> Vec<String> {
    let place = |line: &str| {
        let line: Value = serde_json::from_str(line).unwrap();
        let mark = if line["repeatsId"] == true { "!" } else { "" };
        format!("{}:{}{mark}", line["partition"].as_str().unwrap(), line["offset"])
    };
    run(data, &[&["export", &lane.queue], flags].concat()).lines().map(place).collect()
}

#[tokio::test]
async fn selections_and_listings_cover_stored_partitions() {
    let lane = Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, PAGED].concat())), "orders");
    lane.configure(json!({"dedupWindowSeconds": 0})).await;
    push_round(&lane, 0).await;
    let first = lane.partition("order-7");
    first.complete(&first.pop(1).await).await;
    fill(&lane).await;
    lane.api.daemon.kill();
    let data = lane.api.daemon.data();
    let round = |suffix| (0..PARTITIONS).map(move |number| format!("order-{number}:{suffix}"));
    let all: Vec<_> = round("0").zip(round("1!")).flat_map(<[_; 2]>::from).collect();
    assert_eq!(places(&data, &lane, &[]), all);
    assert_eq!(places(&data, &lane, &["--partition=order-280"]), all[560..562]);
    assert_eq!(places(&data, &lane, &["--after=order-10:0"]), all[21..]);
    assert_eq!(places(&data, &lane, &["--after=order-10:0", "--partition=order-9"]), all[..0]);
    assert_eq!(places(&data, &lane, &["--offsets=1"]), Vec::from_iter(round("1!")));
    assert_eq!(places(&data, &lane, &["--order=log"]), Vec::from_iter(round("0").chain(round("1"))));
    assert_eq!(ctl(&data, &["export", &lane.queue, "--partition=order-300"]).status, 2);

    let report = ctl(&data, &["--json", "inspect", "--queue", &lane.queue]).json();
    let column = |list: &str, field: &str| -> Vec<u64> {
        report[list].as_array().unwrap().iter().map(|row| row[field].as_u64().unwrap()).collect()
    };
    assert_eq!(column("partitions", "next"), [2; PARTITIONS]);
    assert_eq!(
        column("cursors", "next"),
        Vec::from_iter((0..PARTITIONS).map(|number| u64::from(number == 7)))
    );
    assert_eq!((column("queues", "messages"), column("groups", "waiting")), (vec![600], vec![599]));
    assert_eq!(column("queues", "bytes"), [column("partitions", "bytes").iter().sum::<u64>()]);
    assert_eq!(run(&data, &["inspect", "--queue", &lane.queue]).matches("\norder-").count(), 2 * PARTITIONS);
}

#[tokio::test]
async fn salvage_keeps_the_tables_and_names_later_messages_of_stored_partitions() {
    let (lane, data) = backed_up().await;
    let lane = lane_on(Daemon::start_on(data.path(), SMALL_FILES), &lane);
    for partition in ["order-1", "new-partition", "order-2", "order-3"] {
        lane.partition(partition).push(&["later"]).await;
    }
    lane.api.daemon.kill();
    let (data, (_home, saved)) = (lane.api.daemon.data(), target());
    for path in testkit::fixtures::children(&data.join("cursors")) {
        if let Some(at) = std::fs::read(&path).unwrap().windows(13).position(|it| it == b"new-partition") {
            write(&data, path.to_str().unwrap(), at as u64, b"damage");
        }
    }
    let said = ctl(&data, &["salvage", saved.to_str().unwrap()]);
    assert_eq!((said.status, table(&saved)), (1, table(&data)), "{said:?}");
    assert_eq!(places(&saved, &lane, &[]).len(), PARTITIONS + 1);
    let later = std::fs::read_to_string(saved.with_extension("ndjson")).unwrap();
    assert!(later.contains(r#""partition":"order-2""#), "{later}");
}

#[tokio::test]
async fn evidence_links_a_stored_dead_letter() {
    let desk = Desk::on(Arc::new(Daemon::start(&[SMALL_FILES, PAGED].concat())), "paid", json!({})).await;
    let api = &desk.lane.api;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    assert!(desk.ack_with(&job, "dlq", json!({"error": "declined"})).await.dlq);
    let letters = api.get(&format!("/api/v1/dlq?queue={}", desk.lane.queue)).await.json();
    testkit::letters::fail(&Lane::on(Arc::clone(&api.daemon), "failed"), 0..19).await;
    eventually(async || (metric(api, "queen_stored_dead_letters").await == 20.0).then_some(())).await;
    fill(&Lane::on(Arc::clone(&api.daemon), "orders")).await;
    let said = ctl(&api.daemon.data(), &["--json", "evidence", job.id()]);
    assert!(said.out.contains(letters["messages"][0]["id"].as_str().unwrap()), "{said:?}");
}

#[tokio::test]
async fn log_order_keeps_the_order_of_a_partition_whose_oldest_message_was_moved() {
    let (daemon, lane) = small("moved");
    lane.api.configure("filler", json!({"dedupWindowSeconds": 0})).await;
    lane.push(&["oldest"]).await;
    for queue in ["filler", "filler", &lane.queue, &lane.queue, &lane.queue] {
        let item = json!({"queue": queue, "partition": lane.partition, "payload": "x".repeat(450_000)});
        lane.api.push_items(json!([item])).await;
    }
    assert_eq!(lane.api.delete("/api/v1/resources/queues/filler").await.status, 200);
    let data = daemon.data();
    eventually(async || (!data.join(FIRST_SEGMENT).exists()).then_some(())).await;
    let expected = Vec::from_iter((0..4).map(|offset| format!("{}:{offset}", lane.partition)));
    assert_eq!(places(&data, &lane, &["--order", "log"]), expected);
    let (_home, file) = target();
    for flags in [["--after", &expected[0]], ["--output", file.to_str().unwrap()]] {
        let said = ctl(&data, &[&["export", &lane.queue, "--order=log"], &flags[..]].concat());
        assert!(said.status == 2 && said.error.contains("cannot be resumed") && !file.exists(), "{said:?}");
    }
}
