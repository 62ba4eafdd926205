//! `--reserve` against the real daemon.

use std::process::Command;

use serde_json::json;
use testkit::api::Api;

use crate::keyed::run;

#[tokio::test]
async fn every_consumer_sends_the_attempts_that_its_contract_requires() {
    let api = Api::shared();
    run(&api, "push --queue reserved --messages-max 20 --batch 10 --partitions 1 --connections 1");
    // Each count includes the pop that finds the queue empty.
    let cases = [
        ("drain", json!({}), 7),
        ("drain", json!({"attempt": "optional"}), 5),
        ("drain --ack-and-pop", json!({}), 6),
        ("ack", json!({}), 25),
        ("transact", json!({}), 25),
    ];
    for (group, (command, contract, requests)) in cases.into_iter().enumerate() {
        api.put(&format!("/api/v1/contracts/reserved/g{group}"), &contract).await;
        let flags = format!("--queue reserved --group g{group} --reserve --batch 10 --connections 1");
        let report = run(&api, &format!("{command} {flags}"));
        let outcome = json!([report["messages"], report["requests"], report["errors"]]);
        assert_eq!(outcome, json!([20, requests, {}]), "{command} with {contract}");
    }
}

#[tokio::test]
async fn a_group_without_a_contract_is_an_error() {
    let api = Api::shared();
    let arguments = format!("--address {} drain --group plain --reserve", api.daemon.address());
    let output = Command::new(env!("CARGO_BIN_EXE_combload")).args(arguments.split(' ')).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("no contract"), "{output:?}");
}
