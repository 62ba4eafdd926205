//! The lag of one partition, and the options that are in force.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::api::Api;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES, wait};

use super::Cli;
use super::sharded::deploy;
use crate::tables::{PAGED, fill};

/// The group, lag and reason of each row.
fn lags(cli: &Cli, arguments: &str) -> Value {
    let rows = cli.rows(&format!("groups lag {arguments}"));
    rows.iter().map(|row| json!([row["group"], row["lag"], row["reason"]])).collect()
}

async fn register(lane: &Lane, group: &str, mode: &str) {
    let route = format!("/api/v1/pop/queue/{}/partition/other", lane.queue);
    let response = lane.api.get(&format!("{route}?consumerGroup={group}&subscriptionMode={mode}")).await;
    assert!(response.status.is_success(), "{response:?}");
}

#[tokio::test]
async fn a_partition_beyond_the_listed_ones_has_a_lag_an_age_and_a_reason_for_each_group() {
    let lane = Lane::on(Arc::new(Daemon::start(&[])), "orders");
    let cli = Cli::of(&lane);
    let others: String = (0..1200).map(|n| format!("{}\n", json!({"p": format!("p{}", n % 600)}))).collect();
    cli.feed("push Q --partition-field p", others, 0);
    cli.text("push Q 1 -p alice");
    for (group, mode) in [("billing", "all"), ("late", "new"), ("mail", "all")] {
        register(&lane, group, mode).await;
    }
    cli.text("groups pause mail -q Q");
    lane.api.get(&format!("/api/v1/pop/queue/{}/partition/alice?consumerGroup=billing", lane.queue)).await;

    let expected = json!([["billing", 1, "leased"], ["mail", 1, "paused"], ["late", 0, "caught_up"]]);
    assert_eq!(lags(&cli, "-q Q -p alice"), expected);
    assert_eq!(lags(&cli, "late -q Q -p alice"), json!([["late", 0, "caught_up"]]));
    wait::block_until(|| cli.rows("groups lag mail -q Q -p alice")[0]["lagSeconds"].as_u64() > Some(0));
    assert!(cli.text("groups lag -q Q -p alice").starts_with("GROUP"));
    cli.fails("groups lag -q Q -p bob", 3, "Partition not found");
    cli.fails("groups lag typo -q Q -p alice", 3, "group not found");
    cli.fails("groups lag -q typo -p alice", 3, "Queue not found");
    cli.fails("groups lag billing -p alice", 2, "--queue");
}

#[tokio::test]
async fn a_partition_on_disk_has_its_own_lag() {
    let lane = Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, PAGED].concat())), "orders");
    fill(&lane).await;
    register(&lane, "billing", "all").await;
    lane.api.daemon.kill();
    lane.api.daemon.restart_in_place();
    let cli = Cli::of(&lane);
    for number in [0, 7, 299] {
        let rows = cli.rows(&format!("groups lag -q Q -p order-{number}"));
        assert_eq!((rows.len(), &rows[0]["lag"], &rows[0]["headOffset"]), (1, &json!(1), &json!(0)));
    }
    let route = format!("/api/v1/console/queue?queue={}&partition=order-9", lane.queue);
    let detail = Api::of(lane.api.daemon.clone()).get(&route).await.json();
    assert_eq!([&detail["queue"]["stored"], &detail["partitions"][0]["pending"]], [1, 1]);
    cli.fails("groups lag -q Q -p order-300", 3, "Partition not found");
}

#[tokio::test]
async fn the_shard_of_a_partition_gives_its_lag_and_the_other_names_that_shard() {
    let (cli, lanes) = deploy().await;
    cli.text("queues configure orders maxBacklog.messages=101");
    let payloads: String = (0..8).map(|number| format!("{}\n", json!({"p": format!("{number}p")}))).collect();
    cli.feed("push orders --partition-field p", payloads, 0);
    cli.text("groups seek billing -q orders --to-start --create --yes");
    let mut owners = Vec::new();
    for number in 0..8 {
        assert_eq!(lags(&cli, &format!("-q orders -p {number}p"))[0][1], 1);
        let route = format!("/api/v1/console/queue?queue=orders&partition={number}p");
        let response = lanes[0].api.get(&route).await;
        owners.push(response.status == 200);
        assert!(response.status == 200 || response.json()["code"] == "wrong_shard", "{response:?}");
    }
    assert!(owners.contains(&true) && owners.contains(&false));
    assert_eq!(cli.json("queues show orders")["effectiveOptions"]["maxBacklog"]["value"]["messages"], 101);
}

#[test]
fn a_queue_shows_the_options_that_are_in_force() {
    let cli = Cli::of(&Lane::new("in-force"));
    let shown = |name: &str| {
        let text = cli.text("queues show Q");
        let line = text.lines().find(|line| line.split(' ').next() == Some(name));
        line.unwrap_or_else(|| panic!("no {name} in {text}")).get(name.len()..).unwrap().trim().to_owned()
    };
    cli.text("queues configure Q retryDelay=5s windowBuffer=3");
    assert_eq!(
        ["retryDelay", "windowBufferMax", "partitionIdleSeconds"].map(shown),
        ["5000", "6", "2592000"]
    );
    assert!(shown("maxDeliveries").starts_with("20 (the default"));
    cli.text("queues configure Q retryBackoff.maxMs=1m");
    assert_eq!(shown("retryDelay"), "5000 (no effect: retryBackoff applies instead)");
    assert_eq!(shown("retryBackoff.maxMs"), "60000");
}
