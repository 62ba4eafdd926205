//! Copying messages from and to a running daemon.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use super::Cli;
use crate::ctl::ctl;

/// A queue in which three messages of partition `p` share a transaction id, and two of them their payload.
fn with_repeated_ids(name: &str) -> (Lane, Cli) {
    let lane = Lane::on(Arc::new(Daemon::start(SMALL_FILES)), name);
    let cli = Cli::of(&lane);
    cli.text("queues configure Q dedupWindowSeconds=0");
    for message in ["1 -p p --id a", "2 -p p --id b", "5 -p other --id a", "3 -p p --id a", "3 -p p --id a"] {
        cli.text(&format!("push Q {message}"));
    }
    (lane, cli)
}

pub(super) fn without(fields: &[&str], lines: &str) -> String {
    let strip = |line| {
        let mut line: Value = serde_json::from_str(line).unwrap();
        line.as_object_mut().unwrap().retain(|field, _| !fields.contains(&field.as_str()));
        format!("{line}\n")
    };
    lines.lines().map(strip).collect()
}

#[test]
fn peeked_messages_that_share_an_id_are_all_imported_once() {
    let (_lane, cli) = with_repeated_ids("peeked");
    let peeked = cli.text("peek Q --all --json");
    // Earlier versions print no message id.
    for (into, lines) in [("new", peeked.clone()), ("old", without(&["messageId", "producerSub"], &peeked))] {
        for stored in [5, 0] {
            let said = cli.feed(&format!("import - --json --into {into} --url {}", cli.url), &lines, 0);
            assert_eq!(said.json(), json!({"stored": stored, "duplicates": 5 - stored}));
        }
        assert_eq!(cli.text(&format!("peek {into} -p p --raw")), "1\n2\n3\n3\n");
    }
}

#[test]
fn an_offline_import_takes_a_message_that_exceeds_its_small_segments() {
    let (lane, cli) = with_repeated_ids("large");
    let line =
        |id, bytes| json!({"queue": "q", "transactionId": id, "payload": "x".repeat(bytes)}).to_string();
    let lines = [line("a", 1), line("b", 9 << 20), line("c", 1)].join("\n");
    let import =
        format!("import - --json --to-data {}", lane.api.daemon.data().with_file_name("large").display());
    for stored in [3, 0] {
        assert_eq!(cli.feed(&import, &lines, 0).json(), json!({"stored": stored, "duplicates": 3 - stored}));
    }
}

#[test]
fn a_skipped_message_with_another_payload_fails_the_import() {
    let (lane, cli) = with_repeated_ids("conflicts");
    let import = |into: &str| format!("import - --json --into {into} --url {}", cli.url);
    let bare = without(&["messageId", "offset", "createdAt"], &cli.text("peek Q -p p --limit 3 --json"));
    let said = cli.feed(&import("bare"), &bare, 1);
    assert_eq!(said.json(), json!({"stored": 2, "duplicates": 0, "conflicts": 1}));
    assert!(said.error.contains("line 3 is not stored"), "{said:?}");
    let offline = lane.api.daemon.data().with_file_name("offline");
    cli.feed(&format!("import - --to-data {}", offline.display()), &bare, 1);

    let marked = bare.lines().nth(2).unwrap().replacen('{', "{\"repeatsId\":true,", 1);
    for stored in [1, 0] {
        assert_eq!(cli.feed(&import("bare"), &marked, 0).json()["stored"], stored);
    }

    // The two messages arrive in separate imports.
    cli.feed(&import("parts"), cli.text("peek Q -p p --limit 2 --json"), 0);
    let said = cli.feed(&import("parts"), cli.text("peek Q -p p --last 1 --json"), 1);
    assert_eq!(said.json()["conflicts"], 1);
}

#[test]
fn export_prints_the_same_from_a_daemon_as_from_its_directory() {
    let (lane, cli) = with_repeated_ids("exported");
    cli.feed("push Q -p large", format!("\"{}\"\n", "x".repeat(40_000)).repeat(30), 0);
    let time = cli.json("peek Q -p p --offset 2 --limit 1")["createdAt"].as_str().unwrap().to_owned();
    for (selection, count) in [
        (vec![], 35),
        (vec!["--partition", "p", "--offsets", "2-2"], 1),
        (vec!["--after", "p:2"], 32),
        (vec!["--after", "p:3", "--partition", "other"], 1),
        (vec!["--since", &time], 32),
        (vec!["--before", &time], 3),
    ] {
        let arguments = [&["export", lane.queue.as_str()], &selection[..]].concat();
        let live = cli.text(&format!("{} --url {}", arguments.join(" "), cli.url));
        assert_eq!(live.lines().count(), count, "{selection:?}");
        assert!(live == ctl(&lane.api.daemon.data(), &arguments).out, "{selection:?}");
    }
    assert_eq!(cli.text("export Q --partition p").matches("repeatsId").count(), 2, "COMB_URL is used");
    cli.fails("export typo", 3, "no queue");
    cli.fails("export Q --after typo:1", 3, "no partition");
    cli.fails("export Q --seq 1-", 2, "--data");
}

#[test]
fn requests_that_are_too_large_are_split() {
    let payloads: Vec<String> = (0..60).map(|number| format!("\"{number:01000}\"\n")).collect();
    let line = |(id, payload): (usize, &String)| {
        format!("{{\"queue\":\"q\",\"transactionId\":\"{id}\",\"payload\":{}}}\n", payload.trim())
    };
    let lines: String = payloads.iter().enumerate().map(line).collect();
    for limit in ["--limits-body-bytes=8KiB", "--limits-atomic-group-bytes=8KiB"] {
        let cli = Cli::of(&Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, &[limit]].concat())), "split"));
        let import = format!("import - --url {}", cli.url);
        let oversized = line((60, &format!("\"{}\"", "x".repeat(9000))));
        let error = cli.feed(&import, lines.clone() + &oversized, 2).error;
        assert!(["line 61:", "nothing was stored"].iter().all(|part| error.contains(part)), "{error}");
        cli.feed(&import, &lines, 0);
        cli.feed("push pushed", payloads.concat(), 0);
        for queue in ["q", "pushed"] {
            assert!(cli.text(&format!("peek {queue} --all --raw")) == payloads.concat(), "{limit} {queue}");
        }
    }
}

#[test]
fn a_copy_does_not_resume_in_a_partition_that_was_created_again() {
    let lane = Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "resumed");
    let (cli, data) = (Cli::of(&lane), lane.api.daemon.data());
    for partition in ["a", "b", "c"] {
        cli.text(&format!("push Q 1 -p {partition}"));
    }
    let (file, all) = (data.with_file_name("resumed.ndjson"), cli.text("export Q"));
    let resume = |status| {
        [format!("--url {}", cli.url), format!("--data {}", data.display())].map(|source| {
            std::fs::write(&file, format!("{}\n", all.lines().next().unwrap())).unwrap();
            let said = cli.feed(&format!("export Q --resume -o {} {source}", file.display()), "", status);
            (said.error.contains("cannot resume"), std::fs::read_to_string(&file).unwrap() == all)
        })
    };
    assert_eq!(resume(0), [(false, true); 2]);
    cli.text("queues delete-partition Q a --yes");
    cli.text("push Q 2 -p a");
    assert_eq!(resume(2), [(true, false); 2]);
    let replay = format!("--data {} replay Q --into other --to {} --after a:0@1", data.display(), cli.url);
    cli.fails(&replay, 2, "cannot resume");
}

#[test]
fn an_import_of_deleted_messages_names_the_way_to_store_them() {
    let lane = Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "undone");
    let cli = Cli::of(&lane);
    cli.feed("push Q -p p --id-field id", "{\"id\":1}\n{\"id\":2}", 0);
    let (lines, import) = (cli.text("export Q"), format!("import - --json --url {}", cli.url));
    cli.text("queues delete-partition Q p --yes");
    let said = cli.feed(&import, &lines, 1);
    assert_eq!(said.json(), json!({"stored": 0, "duplicates": 0, "conflicts": 2}));
    assert!(said.error.contains("dedupWindowSeconds"), "{said:?}");
    cli.text("queues configure Q dedupWindowSeconds=0");
    assert_eq!(cli.feed(&format!("{import} --again"), &lines, 0).json()["stored"], 2);
}

#[test]
fn an_import_into_a_directory_does_not_take_a_deleted_message_for_present() {
    let lane = Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "undone");
    let cli = Cli::of(&lane);
    cli.text("push Q 1 -p kept");
    cli.text("push Q 2 -p deleted");
    let lines = cli.text("export Q");
    cli.text("queues delete-partition Q deleted --yes");
    lane.api.daemon.kill();
    let said =
        cli.feed(&format!("import - --json --to-data {}", lane.api.daemon.data().display()), &lines, 1);
    assert_eq!(said.json(), json!({"stored": 0, "duplicates": 1, "conflicts": 1}));
}

#[test]
fn a_file_whose_ids_repeat_with_other_contents_is_not_pushed() {
    let cli = Cli::of(&Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "repeats"));
    let said = cli.feed("push Q --csv --id-field id", "id,total\n7,1\n8,1\n7,1\n8,2\n", 2);
    assert!(
        said.error.contains("line 3 and line 5") && said.error.contains("nothing was pushed"),
        "{said:?}"
    );
    cli.feed("push Q --csv --id-field id --partition-field total", "id,total\n7,1\n7,1\n7,2\n", 0);
}

#[test]
fn a_copy_counts_what_it_leaves_behind_and_find_names_a_delayed_message() {
    let lane = Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "behind");
    let (cli, data) = (Cli::of(&lane), format!("--data {}", lane.api.daemon.data().display()));
    for line in [
        "push Q 1",
        "pop Q -g G --start all --ack",
        "push Q 2 --id later --delay 1h",
        "groups limit G -q Q --rate 5",
    ] {
        cli.text(line);
    }
    for source in [format!("--url {}", cli.url), data] {
        let said = cli.feed(&format!("export Q {source}"), "", 0);
        assert!(said.error.contains("1 group limit") && !said.error.contains("timer"), "{said:?}");
        assert_eq!(said.lines()[1]["transactionId"], "later");
    }
    assert!(cli.text("find later").contains("delayed until"));
}

#[tokio::test]
async fn an_export_reads_many_partitions_at_once_and_looking_keeps_none() {
    let lane = Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "jobs");
    let (cli, data) = (Cli::of(&lane), lane.api.daemon.data());
    cli.text("queues configure Q autoPartitions=each");
    cli.feed("push Q", "1\n".repeat(1200), 0);
    let exported = cli.text("export Q");
    assert_eq!((exported.lines().count(), &exported), (1200, &ctl(&data, &["export", &lane.queue]).out));
    cli.text("peek Q");
    let is_marked = || ctl(&data, &["dump"]).out.contains("firstOffset");
    assert!(!is_marked());
    let entries = json!({"entries": [{"queue": lane.queue, "partition": cli.json("peek Q --limit 1")["partition"], "offset": 0}]});
    assert_eq!(lane.api.post("/api/v1/fetch", &entries).await.status, 200);
    assert!(is_marked());
}
