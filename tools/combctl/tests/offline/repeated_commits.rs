//! One damaged block loses no definition, because the next commit repeats it.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameHeader, body_hash, chain_after};
use comb_storage::format::record::Record;
use comb_storage::types::FileNumber;
use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::{copy, ctl};
use crate::live::Cli;
use crate::setups::{lane_on, small, target, write};

/// Damages a cursor frame, and makes the copy in the next commit unreadable, as if an earlier release had written them.
pub(crate) fn damage_with_copy(data: &Path, file: &str, position: u64) {
    let layout = comb_storage::engine::Layout::new(data);
    let log = comb_storage::engine::superblock::read(&comb_storage::io::OsFs::buffered(), &layout)
        .unwrap()
        .unwrap()
        .0
        .log;
    let number = Path::new(file).file_stem().unwrap().to_str().unwrap();
    let number = FileNumber(u64::from_str_radix(number, 16).unwrap());
    let (mut bytes, mut at, mut previous) = (fs::read(data.join(file)).unwrap(), position as usize, None);
    let damaged = FrameHeader::decode(&bytes[at..at + FRAME_HEADER_BYTES], number).unwrap().seq;
    while let Ok(mut header) = FrameHeader::decode(&bytes[at..at + FRAME_HEADER_BYTES], number) {
        let (head, rest) = bytes[at..].split_first_chunk_mut::<FRAME_HEADER_BYTES>().unwrap();
        let body = &mut rest[..header.body_bytes as usize];
        let records = comb_storage::cursor::read_body(body).ok().filter(|_| header.seq == damaged.next());
        if let Some(Ok(Record::Attribute(last))) = records.and_then(|it| it.1.last())
            && last.name() == "previousCommit"
        {
            let mut encoded = Vec::new();
            last.encode(&mut encoded);
            let value_bytes =
                encoded.len() - encoded.windows(4).position(|it| it == [0, 0, 0, 1]).unwrap() - 4;
            body[header.body_bytes as usize - value_bytes..].fill(0);
            header.body_hash = body_hash(log, number, header.seq, body);
        }
        header.chain = previous.unwrap_or(header.chain);
        header.encode(head);
        (previous, at) = (Some(chain_after(head)), at + header.frame_bytes() as usize);
    }
    fs::write(data.join(file), bytes).unwrap();
    write(data, file, position, b"damage");
}

/// The queues, groups, partitions and settings of a directory, without their progress.
fn definitions(data: &Path, lane: &Lane) -> Vec<Value> {
    let new = lane_on(Daemon::start_on(data, SMALL_FILES), lane);
    let cli = Cli::of(&new);
    let pick = |command: &str, fields: &[&str]| {
        let row = |row: &Value| fields.iter().map(|field| row.get(field).unwrap().clone()).collect::<Value>();
        let mut rows: Vec<Value> = cli.rows(command).iter().map(row).collect();
        rows.sort_by_key(Value::to_string);
        Value::from(rows)
    };
    vec![
        cli.text("config export").into(),
        pick("groups list", &["name", "queueName"]),
        pick("dlq list Q", &["id", "partition", "consumerGroup", "errorMessage", "transactionId"]),
        cli.text("export Q").into(),
    ]
}

#[tokio::test]
async fn no_block_of_a_cursor_file_is_the_only_one_with_a_definition() {
    let (daemon, lane) = small("defined");
    let (cli, default) = (Cli::of(&lane), lane.group("__QUEUE_MODE__"));
    lane.push(&["a", "b"]).await;
    default.complete(&default.pop(1).await).await;
    assert!(lane.settle(&lane.pop(1).await, &[("a", "dlq")]).await[0].success);
    cli.text("groups rename G renamed --yes");
    // The next commit is the first of another process.
    daemon.kill();
    daemon.restart();
    lane.configure(json!({"retryLimit": 9, "autoPartitions": 4})).await;
    lane.partition("second").push(&["c"]).await;
    lane.group("idle").pop(1).await;
    lane.partition("second").push(&["last"]).await;
    daemon.terminate(Duration::from_secs(20));

    let lines = ctl(&daemon.data(), &["--json", "dump"]).lines();
    let kinds = ["queue", "group", "partition", "deadLetter"];
    let defining = lines.iter().filter(|line| kinds.iter().any(|kind| line["kind"] == *kind));
    let mut frames: Vec<_> =
        defining.map(|it| (it["file"].as_str().unwrap(), it["position"].as_u64().unwrap())).collect();
    frames.dedup();
    assert!(frames.len() >= 7, "{frames:?}");
    let whole = definitions(copy(&daemon.data()).path(), &lane);
    for (file, position) in frames {
        let (damaged, (_home, saved)) = (copy(&daemon.data()), target());
        write(damaged.path(), file, position, &[0; 4096]);
        let said = ctl(damaged.path(), &["--json", "salvage", saved.to_str().unwrap()]);
        assert_eq!(definitions(&saved, &lane), whole, "{position}: {said:?}");
    }
}

#[tokio::test]
async fn a_rename_that_no_request_follows_gets_its_copy_in_a_pause_and_at_a_stop() {
    for is_stopped in [false, true] {
        let flags = if is_stopped { &["--log-noop-idle-ms=60000"][..] } else { &[] };
        let lane = Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, flags].concat())), "last");
        let (daemon, data) = (&lane.api.daemon, lane.api.daemon.data());
        lane.push(&["done", "waiting"]).await;
        lane.complete(&lane.pop(1).await).await;
        Cli::of(&lane).text("groups rename G renamed --yes");
        let rename = || {
            let lines = ctl(&data, &["--json", "dump"]).lines();
            let rename = lines.iter().rfind(|line| line["kind"] == "group").unwrap();
            let is_followed = lines.iter().any(|line| line["seq"].as_u64() > rename["seq"].as_u64());
            is_followed.then(|| rename.clone())
        };
        if is_stopped {
            daemon.terminate(Duration::from_secs(20));
        } else {
            testkit::wait::until(async || rename().is_some()).await;
            daemon.kill();
        }
        let (rename, (_home, saved)) = (rename().unwrap(), target());
        write(&data, rename["file"].as_str().unwrap(), rename["position"].as_u64().unwrap(), &[0; 4096]);
        let said = ctl(&data, &["salvage", saved.to_str().unwrap()]);
        let new = lane_on(Daemon::start_on(&saved, SMALL_FILES), &lane).group("renamed");
        assert_eq!(new.pop(9).await.ids(), ["waiting"], "{said:?}");
    }
}

#[tokio::test]
async fn a_group_without_any_copy_of_its_name_keeps_its_backlog_and_can_become_the_default_group_again() {
    let (daemon, lane) = small("nameless");
    let default = lane.group("__QUEUE_MODE__");
    lane.push(&["done", "waiting"]).await;
    default.complete(&default.pop(1).await).await;
    lane.push(&["last"]).await;
    let (_home, saved) = target();
    let report = crate::later_commits::salvage_without(&daemon, &saved, "group", |_| true);
    let name = report["renamed"][0].as_str().unwrap().split('"').nth(1).unwrap();

    let new = lane_on(Daemon::start_on(&saved, SMALL_FILES), &default);
    assert_eq!(
        new.api.pop(&format!("/queue/{}", new.queue), &[("consumerGroup", "late")]).await.ids()[0],
        "waiting"
    );
    Cli::of(&new).text(&format!("groups rename {name} __QUEUE_MODE__ --yes"));
    assert_eq!(new.group(&default.group).pop(9).await.ids(), ["waiting", "last"]);
}

#[tokio::test]
async fn dead_letters_of_a_damaged_commit_do_not_return_after_their_removal() {
    // The reasons of the last case are too large to be repeated whole.
    for (letters, has_copy, is_whole) in [(60, true, true), (60, false, false), (300, true, false)] {
        let lane = Lane::on(Arc::new(Daemon::start(&[])), "large");
        let item = |number| json!({"queue": lane.queue, "partition": format!("p{number}"), "payload": 1});
        lane.api.push_items((0..letters).map(item).collect()).await;
        let (pop, mut acks) = (format!("/api/v1/pop/queue/{}?partitions=60", lane.queue), Vec::new());
        while acks.len() < letters {
            for message in lane.api.get(&pop).await.json()["messages"].as_array().unwrap() {
                acks.push(json!({"type": "ack", "status": "dlq", "error": "x".repeat(8000), "leaseId": message["leaseId"],
                    "transactionId": message["transactionId"], "partitionId": message["partitionId"]}));
            }
        }
        assert_eq!(
            lane.api.post("/api/v1/transaction", &json!({"operations": acks})).await.json()["success"],
            true
        );
        Cli::of(&lane).text(if has_copy { "dlq purge Q --partition p7 --yes" } else { "dlq purge Q --yes" });
        lane.api.daemon.terminate(Duration::from_secs(20));
        let (data, (_home, saved)) = (lane.api.daemon.data(), target());
        let lines = ctl(&data, &["--json", "dump"]).lines();
        let line = lines.iter().find(|line| line["kind"] == "deadLetter").unwrap();
        let (file, position) = (line["file"].as_str().unwrap(), line["position"].as_u64().unwrap());
        match has_copy {
            // A parity would repair a single block.
            true => write(&data, file, position, &[0; 8192]),
            false => damage_with_copy(&data, file, position),
        }
        let report = ctl(&data, &["--json", "salvage", saved.to_str().unwrap()]).json();
        assert_eq!(report["groupsBehind"], u8::from(!is_whole), "{report}");
        let left = if has_copy { letters - 1 } else { 0 };
        assert_eq!(ctl(&saved, &["--json", "inspect"]).json()["queues"][0]["deadLetters"], left, "{report}");
    }
}

#[tokio::test]
async fn a_new_message_does_not_get_the_offset_of_a_lost_replay_to_another_group() {
    let lane = Lane::on(Arc::new(Daemon::start(&[])), "replayed");
    let lanes: Vec<_> = (0..40).map(|number| lane.partition(&format!("p{number}"))).collect();
    for lane in &lanes {
        let item = json!({"queue": lane.queue, "partition": lane.partition, "transactionId": "a", "payload": "x".repeat(600)});
        lane.api.push_items(json!([item])).await;
        assert!(lane.settle(&lane.pop(1).await, &[("a", "dlq")]).await[0].success);
    }
    Cli::of(&lane).text("dlq replay Q --scope group --yes");
    lane.api.daemon.terminate(Duration::from_secs(20));
    let (data, (_home, saved)) = (lane.api.daemon.data(), target());
    let lines = ctl(&data, &["--json", "dump"]).lines();
    let first =
        lines.iter().find(|line| line["kind"] == "message" && line.to_string().contains("dlq:")).unwrap();
    write(
        &data,
        first["file"].as_str().unwrap(),
        first["position"].as_u64().unwrap() / 4096 * 4096,
        &[0; 4096],
    );
    assert_eq!(ctl(&data, &["salvage", saved.to_str().unwrap()]).status, 1);
    let new = lane_on(Daemon::start_on(&saved, &[]), &lane).group("other");
    for lane in &lanes {
        let lane = new.partition(&lane.partition);
        lane.push(&["new"]).await;
        lane.complete(&lane.pop(1).await).await;
        assert_eq!(lane.pop(1).await.ids(), ["new"], "{}", lane.partition);
    }
}

#[tokio::test]
async fn any_damaged_block_of_a_commit_with_many_timers_is_repaired_from_its_parity() {
    for has_message in [false, true] {
        let (daemon, lane) = small("delayed");
        lane.push(&["first"]).await;
        // The copy of a message frame precedes the records in their frame.
        let item = json!({"queue": lane.queue, "partition": lane.partition, "payload": "y".repeat(5_000)});
        let pushes = Vec::from_iter(has_message.then(|| json!({"type": "push", "items": [item]})));
        let body = json!({"operations": pushes, "timers": crate::setups::many_timers()});
        assert_eq!(lane.api.post("/api/v1/transaction", &body).await.json()["success"], true);
        daemon.terminate(Duration::from_secs(20));
        let (data, lines) = (daemon.data(), ctl(&daemon.data(), &["--json", "dump"]).lines());
        let last = lines.iter().rfind(|line| line.to_string().contains("push:t29")).unwrap();
        let tables = |data: &Path| ctl(data, &["--json", "inspect"]).json()["tables"].take();
        let first = last["position"].as_u64().unwrap() / 4096;
        for block in first..first + 4 {
            let (damaged, (_home, saved)) = (crate::ctl::copy(&data), target());
            write(damaged.path(), last["file"].as_str().unwrap(), block * 4096, &[0xAB; 4096]);
            let said = ctl(damaged.path(), &["salvage", saved.to_str().unwrap()]);
            assert!(said.out.contains("a copy of all its changes"), "block {block}: {said:?}");
            assert_eq!(tables(&saved), tables(&data), "block {block}");
        }
    }
}

#[tokio::test]
async fn a_damaged_commit_does_not_bring_back_a_withdrawn_timer_or_a_deleted_key() {
    let timer = |op: &str| json!({"op": op, "queue": "later", "txn": "t"});
    let mut set_timer = timer("push");
    (set_timer["data"], set_timer["delayMs"]) = (1.into(), 3_600_000.into());
    let put = json!({"op": "put", "ns": "n", "key": "k", "value": 1, "forever": true});
    let delete = json!({"op": "delete", "ns": "n", "key": "k"});
    for (path, changes) in [("/api/v1/timers", [set_timer, timer("withdraw")]), ("/api/v1/kv", [put, delete])]
    {
        let (daemon, lane) = small("removed");
        for change in changes {
            assert_eq!(lane.api.post(path, &json!({"operations": [change]})).await.status, 200);
        }
        lane.push(&["next"]).await;
        daemon.terminate(Duration::from_secs(20));
        let (data, (_home, saved)) = (daemon.data(), target());
        let tables = |data: &Path| ctl(data, &["--json", "inspect"]).json()["tables"].take();
        let (expected, lines) = (tables(&data), ctl(&data, &["--json", "dump"]).lines());
        let removal = lines.iter().rfind(|line| line["kind"] == "rowRemoved").unwrap();
        let block = removal["position"].as_u64().unwrap() / 4096 * 4096;
        write(&data, removal["file"].as_str().unwrap(), block, &[0xAB; 4096]);
        let said = ctl(&data, &["salvage", saved.to_str().unwrap()]);
        assert!(said.out.contains("a copy of all its changes"), "{path}: {said:?}");
        assert_eq!(tables(&saved), expected, "{path}");
    }
}
