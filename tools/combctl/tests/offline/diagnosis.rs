//! What an operator reads: the faulty file, the size of the loss, the next command, and no terminal controls.

use std::fs;
use std::time::Duration;

use serde_json::json;

use crate::ctl::{copy, ctl};
use crate::setups::{SECOND_SEGMENT, consumed, fill_until, filled, small, target};

#[tokio::test]
async fn a_truncated_segment_is_named_and_its_lost_messages_are_counted() {
    for (daemon, lane) in [filled("checkpointed").await, consumed("logged").await] {
        fill_until(&lane, || daemon.data().join(SECOND_SEGMENT).with_extension("idx").exists()).await;
        daemon.terminate(Duration::from_secs(20));
        let count = |data| ctl(data, &["export", &lane.queue]).out.lines().count() as u64;
        let (original, damaged, (_home, saved)) = (daemon.data(), copy(&daemon.data()), target());
        let segment = fs::File::options().write(true).open(damaged.path().join(SECOND_SEGMENT)).unwrap();
        segment.set_len(500_000).unwrap();

        let verified = ctl(damaged.path(), &["--json", "verify"]).json();
        let [finding] = verified["findings"].as_array().unwrap().as_slice() else { panic!("{verified}") };
        assert!(finding["file"] == SECOND_SEGMENT && finding["position"] == 500_000, "{finding}");
        let refusal = verified["refused"].as_str().unwrap();
        assert!([SECOND_SEGMENT, "verify", "salvage"].iter().all(|part| refusal.contains(part)), "{refusal}");

        let salvaged = ctl(damaged.path(), &["--json", "salvage", saved.to_str().unwrap()]).json();
        let lost = count(&original) - count(&saved) - salvaged["messages"].as_u64().unwrap();
        assert!(lost > 0 && salvaged["lostMessages"] == lost, "{lost} lost: {salvaged}");
        assert!(verified["lostMessages"] == lost, "{lost} lost: {verified}");
    }
}

#[tokio::test]
async fn without_a_superblock_the_advice_is_to_salvage() {
    let (daemon, lane) = small("superblock");
    lane.push(&["a"]).await;
    daemon.kill();
    let (data, (home, saved)) = (daemon.data(), target());
    fs::remove_file(data.join("SUPERBLOCK")).unwrap();
    let started = testkit::run(&["--port=0", "--data", data.to_str().unwrap()], home.path());
    for error in [String::from_utf8(started.stderr).unwrap(), ctl(&data, &["verify"]).error] {
        assert!(error.contains("salvage") && !error.contains("empty directory"), "{error}");
    }
    assert_eq!(ctl(&data, &["salvage", saved.to_str().unwrap()]).status, 0);
}

#[tokio::test]
async fn names_cannot_control_the_terminal() {
    const NAME: &str = "q\x1b[31m\nFAKE\u{9b}\u{202e}";
    let (daemon, lane) = small("unused");
    lane.api
        .push_items(json!([{"queue": NAME, "partition": NAME, "transactionId": NAME, "payload": NAME}]))
        .await;
    daemon.kill();
    for command in [&["inspect", "--queue", NAME][..], &["--json", "inspect"], &["dump"], &["import", NAME]] {
        let said = ctl(&daemon.data(), command);
        let text = said.out + &said.error;
        assert!(text.contains(r"q\u001b[31m\nFAKE\u009b\u202e"), "{text:?}");
        assert!(text.is_ascii() && !text.contains('\x1b') && !text.contains("\nFAKE"), "{text:?}");
    }
}
