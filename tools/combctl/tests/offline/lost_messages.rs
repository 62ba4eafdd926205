//! After a salvage, or `compact --accept-loss` on a running daemon, lost messages are recorded facts and nothing is corrupt.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::wait::until;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::{Said, ctl};
use crate::live::Cli;
use crate::setups::{FIRST_SEGMENT, fill, fill_until, lane_on, small, target, write};

const MESSAGES: usize = 1000;
const BLOCK: u64 = 20 * 4096;

fn id(number: usize) -> String {
    format!("m{number}")
}

async fn push(lane: &Lane, numbers: impl Iterator<Item = usize>) -> Vec<String> {
    let item = |number| json!({"queue": lane.queue, "partition": lane.partition, "transactionId": id(number), "payload": "x".repeat(200)});
    lane.api.push_items(numbers.map(item).collect()).await.into_iter().map(|it| it.status).collect()
}

/// A queue without dead letters. The group `done` has finished it, and `charge` has a contract.
async fn prepared(name: &str) -> Lane {
    let (_, lane) = small(name);
    lane.configure(json!({"deadLetterQueue": false, "dlqAfterMaxRetries": false})).await;
    assert!(lane.ids().await.is_empty());
    for first in (0..MESSAGES).step_by(100) {
        push(&lane, first..first + 100).await;
    }
    assert_eq!(drain(&lane.group("done")).await.len(), MESSAGES);
    Cli::of(&lane).text(&format!("contracts set {} charge --yes", lane.queue));
    lane
}

async fn drain(lane: &Lane) -> Vec<String> {
    let mut ids = Vec::new();
    loop {
        let popped = lane.pop(200).await;
        if popped.messages.is_empty() {
            return ids;
        }
        ids.extend(popped.messages.iter().map(|it| it.transaction_id.clone()));
        lane.complete(&popped).await;
    }
}

/// The only range of lost offsets in a report.
fn lost_in(report: &Value) -> std::ops::Range<usize> {
    let [row] = report["unreadable"].as_array().unwrap().as_slice() else { panic!("{report}") };
    let lost =
        row["firstOffset"].as_u64().unwrap() as usize..row["lastOffset"].as_u64().unwrap() as usize + 1;
    assert!(report["lostMessages"] == lost.len() && (15..=18).contains(&lost.len()), "{report}");
    lost
}

fn assert_valid(data: &Path) {
    let said = ctl(data, &["verify"]);
    assert_eq!(said.status, 0, "{said:?}");
}

/// `delivered` is what the lane's group has finished before.
async fn check_groups(lane: &Lane, mut delivered: Vec<String>, lost: std::ops::Range<usize>) {
    let (cli, queue) = (Cli::of(lane), &lane.queue);
    delivered.extend(drain(lane).await);
    assert_eq!(delivered, (0..MESSAGES).filter(|it| !lost.contains(it)).map(id).collect::<Vec<_>>());
    assert_eq!(cli.text(&format!("export {queue}")).lines().count(), delivered.len());
    let letters = lane.dead_letters().await;
    assert_eq!(letters.len(), lost.len());
    for letter in letters {
        assert!(
            letter.error_message.contains("lost") && letter.rest["consumerGroup"] == *lane.group,
            "{letter:?}"
        );
    }
    cli.fails("dlq replay Q --yes", 1, "cannot be replayed");
    assert_eq!((lane.dead_letters().await.len(), lane.ids().await.len()), (lost.len(), 0));
    until(async || {
        let problems = lane.api.get("/api/v1/status/problems").await.json()["problems"].to_string();
        !["corrupt", "compression_failing", "unreadable_message"]
            .iter()
            .any(|it| problems.contains(&format!("\"{it}\"")))
    })
    .await;

    let seek = |offset| {
        format!(
            "groups seek charge --queue {queue} --partition {} --to-offset {offset} --skip --yes",
            lane.partition
        )
    };
    cli.text(&seek(lost.start));
    assert!(lane.group("charge").ids().await.is_empty());
    assert!(
        cli.json(&format!("groups lag charge --queue {queue}")).to_string().contains(r#""reason":"lost""#)
    );
    assert_eq!(lane.dead_letters().await.len(), lost.len());
    cli.text(&seek(lost.end));

    assert_eq!(push(lane, [lost.start, lost.end].into_iter()).await, ["queued", "duplicate"]);
}

#[tokio::test]
async fn a_salvage_ends_with_valid_files_and_a_dead_letter_for_each_lost_message() {
    let lane = prepared("salvaged").await;
    lane.api.daemon.kill();
    let (data, (_home, saved)) = (lane.api.daemon.data(), target());
    write(&data, FIRST_SEGMENT, BLOCK, &[0xAB; 4096]);
    let verified = ctl(&data, &["--json", "verify"]).json();
    let salvaged = ctl(&data, &["--json", "salvage", saved.to_str().unwrap()]).json();
    assert_eq!(verified["unreadable"], salvaged["unreadable"]);
    assert_eq!(
        (lost_in(&verified), &verified["unreadable"][0]["queue"]),
        (lost_in(&salvaged), &json!(lane.queue))
    );
    assert_valid(&saved);
    assert_eq!(ctl(&saved, &["export", &lane.queue]).lines().len(), MESSAGES - lost_in(&salvaged).len());
    let (_other, moved) = target();
    let said = ctl(&saved, &["replay", &lane.queue, "--to-data", moved.to_str().unwrap()]);
    let lost = format!("{} lost messages", lost_in(&salvaged).len());
    assert!(said.status == 2 && said.error.contains(&lost), "{said:?}");
    let new = Lane {
        group: lane.group.clone(),
        partition: lane.partition.clone(),
        ..lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane)
    };
    check_groups(&new, Vec::new(), lost_in(&salvaged)).await;
}

#[tokio::test]
async fn one_command_gives_a_running_daemon_the_same_end() {
    let lane = prepared("running").await;
    fill(&Lane { queue: "filler".into(), ..lane.clone() }).await;
    let (data, cli) = (lane.api.daemon.data(), Cli::of(&lane));
    cli.fails("compact --accept-loss --yes", 2, "no local segment is corrupt");
    write(&data, FIRST_SEGMENT, BLOCK, &[0xAB; 4096]);
    let lost = lost_in(&ctl(&data, &["--json", "verify"]).json());
    let mut delivered = Vec::new();
    while delivered.len() < lost.start {
        let popped = lane.pop(200).await;
        delivered.extend(popped.messages.iter().map(|it| it.transaction_id.clone()));
        lane.complete(&popped).await;
    }
    cli.text("compact --accept-loss --yes");
    check_groups(&lane, delivered, lost).await;
    lane.api.daemon.terminate(Duration::from_secs(20));
    assert_valid(&data);
}

#[tokio::test]
async fn the_command_finds_corruption_that_no_read_has_met() {
    let daemon = Daemon::start(&[SMALL_FILES, &["--log-scrub-bytes-per-second=0"]].concat());
    let lane = Lane::on(daemon.into(), "unmet");
    let (daemon, data) = (&lane.api.daemon, lane.api.daemon.data());
    fill(&lane).await;
    fill_until(&lane, || data.join("segments/0000000000000004.idx").exists()).await;
    daemon.terminate(Duration::from_secs(20));
    daemon.restart();
    for segment in [FIRST_SEGMENT, "segments/0000000000000003.seg"] {
        write(&data, segment, 2 * 4096, &[0xAB; 4096]);
    }
    assert_eq!(ctl(&data, &["verify"]).status, 1);
    Cli::of(&lane).text("compact --accept-loss --yes");
    assert_valid(&data);
}

#[tokio::test]
async fn a_replay_passes_the_dead_letters_of_lost_messages() {
    let lane = prepared("mixed").await;
    fill(&Lane { queue: "filler".into(), ..lane.clone() }).await;
    let cli = Cli::of(&lane);
    write(&lane.api.daemon.data(), FIRST_SEGMENT, BLOCK, &[0xAB; 4096]);
    cli.text("compact --accept-loss --yes");
    let lost = MESSAGES - drain(&lane).await.len();
    lane.configure(json!({"deadLetterQueue": true})).await;
    lane.push(&["failed"]).await;
    lane.settle(&lane.pop(1).await, &[("failed", "dlq")]).await;
    for replayed in [1, 0] {
        let said = cli.feed("dlq replay Q --yes --json", "", 1);
        assert_eq!(said.json(), json!({"replayed": replayed, "duplicates": 0, "lost": lost}));
        assert!(said.error.contains("purge") && !said.error.contains("repeat"), "{said:?}");
    }
    let mut purge = cli.command("dlq purge Q --yes --error");
    crate::live::finish(purge.arg("lost to disk corruption"), 0);
    assert!(lane.dead_letters().await.is_empty());
}

#[tokio::test]
async fn an_export_or_a_replay_of_an_unrepaired_queue_lacks_only_the_messages_that_verify_names() {
    let lane = prepared("unrepaired").await;
    fill(&Lane { queue: "filler".into(), ..lane.clone() }).await;
    lane.api.daemon.terminate(Duration::from_secs(20));
    let (data, (_home, moved)) = (lane.api.daemon.data(), target());
    write(&data, FIRST_SEGMENT, BLOCK, &[0xAB; 4096]);
    let lost = lost_in(&ctl(&data, &["--json", "verify"]).json());
    let kept: Vec<_> = (0..MESSAGES).filter(|it| !lost.contains(it)).map(id).collect();
    let ids = |said: &Said| said.lines().iter().map(|it| it["transactionId"].clone()).collect::<Vec<_>>();
    let exported = ctl(&data, &["export", &lane.queue]);
    assert_eq!(ids(&exported), kept);
    let replayed =
        ctl(&data, &["replay", &lane.queue, "--to-data", moved.to_str().unwrap(), "--without=evidence"]);
    assert_eq!(ids(&ctl(&moved, &["export", &lane.queue])), kept, "{replayed:?}");
    for said in [exported, replayed] {
        let named = format!("messages {} to {} of partition", lost.start, lost.end - 1);
        assert!(said.status == 1 && said.error.matches(&named).count() == 1, "{}", said.error);
    }
}
