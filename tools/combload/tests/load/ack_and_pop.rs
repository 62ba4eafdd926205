//! `drain --ack-and-pop` against the real daemon.

use std::process::Command;

use serde_json::Value;
use testkit::{Daemon, SMALL_FILES};

#[test]
fn a_drain_with_ack_and_pop_sends_one_request_per_batch() {
    let daemon = Daemon::start(SMALL_FILES);
    let run = |arguments: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_combload"));
        command
            .args(["--address", &daemon.address().to_string()])
            .args(arguments.split(' '))
            .output()
            .unwrap()
    };
    assert!(run("push --messages-max 200 --partitions 1 --connections 1").status.success());
    assert_eq!(run("ack --ack-and-pop").status.code(), Some(2));
    let output = run("drain --ack-and-pop --batch 10 --connections 1");
    assert!(output.status.success(), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    // The first pop, 20 batches, and the pop that finds the queue empty.
    assert_eq!((report["messages"].as_u64(), report["requests"].as_u64()), (Some(200), Some(22)));
}
