//! Files and arguments as people write them, and transaction ids that occur more than once.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::ctl::ctl;
use crate::setups::{small, target};

fn exported(data: &Path, queue: &str) -> Value {
    ctl(data, &["export", queue])
        .lines()
        .iter()
        .map(|line| json!([line["transactionId"], line["payload"]]))
        .collect()
}

#[tokio::test]
async fn messages_that_share_an_id_are_all_transferred_once_and_in_order() {
    let (daemon, lane) = small("repeated");
    lane.api.configure(&lane.queue, json!({"dedupWindowSeconds": 0})).await;
    let messages = [("a", 1), ("b", 2), ("a", 3), ("a", 3), ("c", 4)];
    for (id, payload) in messages {
        lane.api.push_items(json!([{"queue": lane.queue, "transactionId": id, "payload": payload}])).await;
    }
    let (data, url) = (daemon.data(), daemon.url());
    let (_home, file) = target();
    // Version 0.1.0 exports no marks.
    fs::write(&file, ctl(&data, &["export", &lane.queue]).out.replace("\"repeatsId\":true,", "")).unwrap();
    let (replay, import) = (["replay", &lane.queue], ["import", file.to_str().unwrap()]);
    for (command, into, selection, stored) in [
        (replay, "whole", "--offsets=0-", 5),
        (replay, "whole", "--offsets=0-", 0),
        (import, "whole", "--skip=0", 0),
        (replay, "resumed", "--offsets=0-1", 2),
        (replay, "resumed", "--after=Default:1", 3),
        (replay, "skipped", "--offsets=0-1", 2),
        (import, "skipped", "--skip=2", 3),
    ] {
        let said = ctl(&data, &[&command[..], &["--json", "--to", &url, "--into", into, selection]].concat());
        assert_eq!(said.json()["stored"], stored, "{into} {selection}: {said:?}");
    }
    for queue in ["whole", "resumed", "skipped"] {
        assert_eq!(exported(&data, queue), json!(messages), "{queue}");
    }
}

#[tokio::test]
async fn an_import_of_hundreds_of_messages_with_one_id_can_be_repeated() {
    let ((daemon, _), (_home, file)) = (small("unused"), target());
    let line = |n| json!({"queue": "q", "transactionId": "a", "messageId": uuid::Uuid::from_u128(n).to_string(), "payload": 1});
    fs::write(&file, (1..=600).map(|n| line(n).to_string() + "\n").collect::<String>()).unwrap();
    for stored in [600, 0] {
        let said = ctl(&daemon.data(), &["--json", "import", file.to_str().unwrap(), "--to", &daemon.url()]);
        assert_eq!(said.json()["stored"], stored, "{said:?}");
    }
}

#[tokio::test]
async fn import_accepts_byte_order_marks_and_blank_lines() {
    let (daemon, _) = small("unused");
    let (_home, file) = target();
    let import = |queue: &str, bytes: &[u8]| {
        fs::write(&file, bytes).unwrap();
        ctl(
            &daemon.data(),
            &["import", file.to_str().unwrap(), "--to", &daemon.url(), "--into", queue, "--batch=1"],
        )
    };
    let line = |id| json!({"queue": "q", "transactionId": id, "payload": "größe"});
    let text = format!("\u{feff}{}\r\n\r\n \t\n\u{feff}{}\n\n", line("a"), line("b"));
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (queue, bytes) in [("utf8", text.as_bytes()), ("utf16", &utf16)] {
        assert_eq!(import(queue, bytes).status, 0);
        assert_eq!(exported(&daemon.data(), queue), json!([["a", "größe"], ["b", "größe"]]));
    }
    let error = import("latin1", &[text.as_bytes(), b"\"gr\xf6\xdfe\""].concat()).error;
    assert!(["line 6", "UTF-8", "nothing was stored"].iter().all(|part| error.contains(part)), "{error}");
}

#[tokio::test]
async fn times_and_paths_accept_common_spellings() {
    let (daemon, lane) = small("spellings");
    lane.push(&["a"]).await;
    daemon.kill();
    for time in ["2020-12-24", "2020-12-24 23:07:50", "1h", "2 days ago"] {
        for (flag, messages) in [("--since", 1), ("--before", 0)] {
            let said = ctl(&daemon.data(), &["export", &lane.queue, flag, time]);
            assert_eq!((said.status, said.lines().len()), (0, messages), "{flag} {time}");
        }
    }
    assert_eq!(ctl(&daemon.data(), &["export", &lane.queue, "--since", "01/02/2026"]).status, 2);
    let home = daemon.data().parent().unwrap().to_owned();
    let mut backup = Command::new(env!("CARGO_BIN_EXE_combctl"));
    backup.env("HOME", &home).current_dir(&home).args(["--data=~/data", "backup", "~/copy"]);
    assert!(backup.output().unwrap().status.success() && home.join("copy/SUPERBLOCK").exists());
}

#[tokio::test]
async fn an_import_splits_a_batch_that_exceeds_the_backlog_limit() {
    let ((daemon, lane), (_home, file)) = (small("bounded"), target());
    lane.api.configure(&lane.queue, json!({"maxBacklog": {"messages": 2}})).await;
    let line = |id| {
        json!({"queue": lane.queue, "partition": lane.partition, "transactionId": id, "payload": 1})
            .to_string()
    };
    fs::write(&file, ["a", "b", "c"].map(line).join("\n")).unwrap();
    let import = std::thread::spawn(move || {
        ctl(&daemon.data(), &["import", file.to_str().unwrap(), "--to", &daemon.url()])
    });
    let mut received = Vec::new();
    while received.len() < 3 {
        let is_finished = import.is_finished();
        let popped = lane.pop_with(&[("autoAck", "true"), ("wait", "true"), ("timeout", "200")]).await;
        assert!(!is_finished || !popped.messages.is_empty(), "{:?}", import.join());
        received.extend(popped.ids().into_iter().map(str::to_owned));
    }
    assert_eq!(received, ["a", "b", "c"]);
    assert_eq!(import.join().unwrap().status, 0);
}

#[test]
fn a_message_id_counts_although_it_has_blanks_or_is_no_uuid() {
    let ((home, file), (_other, data)) = (target(), target());
    let id = uuid::Uuid::from_u128(7).to_string();
    let line =
        |id: &str| json!({"queue": "q", "transactionId": "a", "messageId": id, "payload": 1}).to_string();
    fs::write(&file, [&format!(" {id} "), "m1", "m2", "m2"].map(line).join("\n")).unwrap();
    let said =
        ctl(home.path(), &["--json", "import", file.to_str().unwrap(), "--to-data", data.to_str().unwrap()]);
    assert_eq!(said.json(), json!({"stored": 3, "duplicates": 1}));
    assert_eq!(ctl(&data, &["export", "q"]).lines()[0]["messageId"], id);
}
