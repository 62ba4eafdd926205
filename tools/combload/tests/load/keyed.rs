//! `put`, `schedule` and `transact` against the real daemon.

use std::process::Command;

use serde_json::{Value, json};
use testkit::api::Api;

/// Runs combload and returns its report, whose errors must agree with the exit status.
pub(crate) fn run(api: &Api, arguments: &str) -> Value {
    let arguments = format!("--address {} {arguments}", api.daemon.address());
    let output = Command::new(env!("CARGO_BIN_EXE_combload")).args(arguments.split(' ')).output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(output.status.success(), report["errors"] == json!({}), "{output:?}");
    report
}

#[tokio::test]
async fn put_cycles_through_its_keys_and_counts_rejections() {
    let api = Api::shared();
    let report = run(&api, "put --namespace cycle --keys 20 --count 50 --batch 7 --payload 30 --seconds 600");
    assert_eq!((&report["messages"], &report["requests"]), (&json!(50), &json!(8)));
    let page = api.ask("/api/v1/resources/kv/list", &json!({"namespace": "cycle"})).await;
    let sizes: Vec<_> =
        page["rows"].as_array().unwrap().iter().map(|row| row["value"].to_string().len()).collect();
    assert_eq!(sizes, [30; 20]);

    let report = run(&api, "put --namespace UPPER --count 2 --seconds 600");
    assert_eq!((&report["messages"], &report["errors"]), (&json!(0), &json!({"status_400": 2})));
}

#[tokio::test]
async fn schedule_creates_distinct_timers() {
    let api = Api::shared();
    let due = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 3600;
    let report =
        run(&api, &format!("schedule --queue later --due-at {due} --count 25 --batch 10 --seconds 600"));
    assert_eq!(report["messages"], 25);
    assert_eq!(api.get("/api/v1/timers/later").await.json()["rows"].as_array().unwrap().len(), 25);
}

#[tokio::test]
async fn transact_moves_every_message_and_records_the_last() {
    let api = Api::shared();
    run(&api, "push --queue input --messages-max 30 --batch 30 --partitions 1 --connections 1");
    assert_eq!(run(&api, "transact --queue input --batch 7 --connections 1")["messages"], 30);
    let moved = api.read_all("input.out", "p0000000", 0).await;
    assert_eq!(moved, api.read_all("input", "p0000000", 0).await);
    assert_eq!(api.get("/api/v1/kv/load/p0000000").await.json()["value"], moved[29].1);
}
