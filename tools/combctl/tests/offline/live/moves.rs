//! A copy of a queue neither loses nor repeats work in its target.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;
use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use super::Cli;
use crate::ctl::{Said, ctl};
use crate::setups::{lane_on, target};

pub(super) fn fresh() -> (Lane, Cli) {
    let lane = Lane { queue: "q".to_owned(), ..Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "unused") };
    let cli = Cli::of(&lane);
    (lane, cli)
}

pub(super) fn replay(source: &Lane, target: &Cli, flags: &str, status: i32) -> Said {
    target.feed(&format!("--data {} replay q{flags}", source.api.daemon.data().display()), "", status)
}

/// The ids that a pop with the default start gets.
pub(super) async fn popped(lane: &Lane, group: &str) -> Vec<String> {
    let path = format!("/api/v1/pop/queue/{}?consumerGroup={group}&batch=100&partitions=9", lane.queue);
    let response = lane.api.get(&path).await;
    if response.status == 204 {
        return Vec::new();
    }
    let messages = response.json()["messages"].as_array().unwrap().clone();
    let mut ids: Vec<_> =
        messages.iter().map(|it| it["transactionId"].as_str().unwrap().to_owned()).collect();
    ids.sort();
    ids
}

/// `billing` has finished `a0` and `b0`, and `late` has started after those.
pub(super) async fn half_consumed() -> Lane {
    let (source, _) = fresh();
    for (partition, id) in [("a", "a0"), ("b", "b0")] {
        let reader = source.partition(partition).group("billing");
        reader.push(&[id]).await;
        reader.complete(&reader.pop(1).await).await;
    }
    assert!(popped(&source, "late").await.is_empty());
    source.partition("a").push(&["a1", "a2"]).await;
    source
}

#[tokio::test]
async fn a_moved_configuration_names_the_options_that_the_target_turns_on() {
    let (source, cli) = fresh();
    source.push(&["a"]).await;
    let file = cli.text("config export");
    let flags =
        [SMALL_FILES, &[r#"--queues-defaults={"autoPartitions":4,"completedRetentionBytes":2}"#]].concat();
    let target = Cli::of(&Lane::on(Arc::new(Daemon::start(&flags)), "unused"));
    let said = target.feed("config diff -", &file, 1).error;
    assert!(
        said.contains("get autoPartitions = 4") && said.contains("add completedRetentionBytes = 0"),
        "{said}"
    );
    let said = target.feed("config apply - --yes", format!("{file}\nautoPartitions = 0\n"), 0).error;
    assert!(!said.contains("autoPartitions") && said.contains("get completedRetentionBytes = 2"), "{said}");
    assert!(
        !target
            .feed("config diff -", format!("{file}\nautoPartitions = 0\n"), 0)
            .error
            .contains("new queues")
    );
}

#[test]
fn an_imported_message_does_not_cancel_a_delayed_one() {
    let ((_, source), (lane, cli)) = (fresh(), fresh());
    source.text("push q 1 --id old");
    for id in ["old", "fired", "other"] {
        cli.text(&format!("push q 1 --id {id} --delay 1h"));
    }
    source.text("push q 1 --id fired");
    source.text("push q 2 --id other");
    let lines = source.text("export q");
    let said = cli.feed("import - --json", &lines, 1);
    assert_eq!(said.json(), json!({"stored": 0, "duplicates": 2, "conflicts": 1}));
    assert!(said.error.contains("line 3 is not stored"), "{said:?}");
    lane.api.daemon.kill();
    let offline = format!("import - --json --again --to-data {}", lane.api.daemon.data().display());
    assert_eq!(cli.feed(&offline, &lines, 1).json()["conflicts"], 1);
    lane.api.daemon.restart_in_place();
    assert_eq!(cli.rows("timers list q").len(), 3);
}

#[tokio::test]
async fn a_copy_is_not_repeated_in_a_queue_that_does_not_deduplicate() {
    let ((source, from), (copy, cli)) = (fresh(), fresh());
    for cli in [&from, &cli] {
        cli.text("queues configure q dedupWindowSeconds=0");
    }
    for (partition, id) in [("a", "1"), ("a", "2"), ("b", "1"), ("b", "1")] {
        source.partition(partition).push(&[id]).await;
    }
    replay(&source, &cli, " --offsets 0", 0);
    assert_eq!(replay(&source, &cli, " --json", 0).json(), json!({"stored": 2, "duplicates": 2}));
    let (lines, none) = (from.text("export q"), json!({"stored": 0, "duplicates": 4}));
    assert_eq!(cli.feed("import - --json", &lines, 0).json(), none);
    copy.api.daemon.kill();
    let offline = format!("import - --json --to-data {}", copy.api.daemon.data().display());
    assert_eq!(cli.feed(&offline, &lines, 0).json(), none);
    assert_eq!(replay(&source, &from, " --json", 0).json(), none, "the source has them too");
}

#[tokio::test]
async fn a_copy_that_undoes_a_deletion_does_not_repeat_the_other_partitions() {
    for (deleted, command) in
        [("a", "import - --json"), ("c", "import - --json"), ("b", "offline"), ("b", "replay")]
    {
        let ((lane, cli), (_home, backup)) = (fresh(), target());
        cli.text("queues configure q dedupWindowSeconds=0");
        for partition in ["a", "b", "c"] {
            lane.partition(partition).push(&["1", "2"]).await;
        }
        let (lines, data) = (cli.text("export q"), lane.api.daemon.data());
        assert_eq!(ctl(&data, &["backup", backup.to_str().unwrap()]).status, 0);
        cli.text(&format!("queues delete-partition q {deleted} --yes"));
        let (command, input) = match command {
            "offline" => {
                lane.api.daemon.kill();
                (format!("import - --json --to-data {}", data.display()), &*lines)
            }
            "replay" => (format!("--data {} replay q --json", backup.display()), ""),
            command => (command.to_owned(), &*lines),
        };
        assert_eq!(cli.feed(&command, input, 0).json(), json!({"stored": 2, "duplicates": 4}), "{command}");
        assert_eq!(cli.feed(&command, input, 0).json(), json!({"stored": 0, "duplicates": 6}), "{command}");
    }
}

/// The URL of a proxy that loses the response to the first request that stores messages.
fn lossy_proxy(daemon: &Daemon) -> String {
    let (listener, address) = (TcpListener::bind("127.0.0.1:0").unwrap(), daemon.address().to_string());
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let has_lost = Arc::new(AtomicBool::new(false));
        for client in listener.incoming() {
            let (mut client, mut server) = (client.unwrap(), TcpStream::connect(&address).unwrap());
            let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            let (is_push, has_lost) = (Arc::new(AtomicBool::new(false)), has_lost.clone());
            let mark = is_push.clone();
            std::thread::spawn(move || -> io::Result<()> {
                let mut bytes = [0; 4096];
                while let count @ 1.. = from.read(&mut bytes)? {
                    mark.fetch_or(bytes[..count].windows(9).any(|it| it == b"\"copyId\":"), Ordering::SeqCst);
                    to.write_all(&bytes[..count])?;
                }
                Ok(())
            });
            std::thread::spawn(move || {
                let mut bytes = [0; 4096];
                while let count @ 1.. = server.read(&mut bytes)?
                    && (!is_push.load(Ordering::SeqCst) || has_lost.swap(true, Ordering::SeqCst))
                {
                    client.write_all(&bytes[..count])?;
                }
                client.shutdown(Shutdown::Both)
            });
        }
    });
    url
}

#[tokio::test]
async fn a_request_whose_response_is_lost_is_stored_once_without_deduplication() {
    let ((source, _), (copy, cli)) = (fresh(), fresh());
    source.push(&["a", "b"]).await;
    cli.text("queues configure q dedupWindowSeconds=0");
    let said = replay(&source, &cli, &format!(" --to {}", lossy_proxy(&copy.api.daemon)), 0);
    assert!(said.error.contains("retrying"), "{said:?}");
    assert_eq!(cli.text("export q").lines().count(), 2);
}

#[test]
fn a_live_export_continues_after_a_partition_that_was_removed_meanwhile() {
    let (_lane, cli) = fresh();
    let line = |number| format!("{}\n", json!({"p": format!("p{number}"), "text": "x".repeat(40_000)}));
    cli.feed("push q --partition-field p --batch 1", (0..42).map(line).collect::<String>(), 0);
    // The first response has only some partitions, and does not fit into the pipe, so the export waits there.
    let mut export = cli.command("export q").stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(export.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    cli.text("queues delete-partition q p40 --yes");
    assert_eq!((lines.count(), export.wait().unwrap().code()), (40, Some(0)));
}

#[test]
fn a_live_read_fails_if_its_partition_is_created_again_meanwhile() {
    let (_lane, cli) = fresh();
    let lines = format!("{}\n", json!({"text": "x".repeat(40_000)})).repeat(42);
    cli.feed("push q -p p --batch 1", &lines, 0);
    for command in ["export q", "peek q --all"] {
        // The first response does not fit into the pipe, so the command waits there.
        let mut reader = cli.command(command).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut output = BufReader::new(reader.stdout.take().unwrap()).lines();
        output.next().unwrap().unwrap();
        cli.text("queues delete-partition q p --yes");
        cli.feed("push q -p p --batch 1", &lines, 0);
        assert!(output.count() < 41);
        assert_eq!(reader.wait().unwrap().code(), Some(2), "{command}");
    }
}

#[test]
fn a_typed_position_in_a_partition_that_was_created_again_is_not_trusted() {
    let (lane, cli) = fresh();
    for line in ["push q 1 -p a", "push q 1 -p b", "queues delete-partition q a --yes", "push q 2 -p a"] {
        cli.text(line);
    }
    let said = ctl(&lane.api.daemon.data(), &["export", "q", "--after", "a:0"]);
    assert!(said.status == 2 && said.error.contains("created again"), "{said:?}");
    cli.fails("export q --after a:0", 0, "passes over: 2");
}

#[test]
fn a_push_of_a_file_fails_if_the_queue_has_an_id_with_other_contents() {
    let (_lane, cli) = fresh();
    for push in ["push q --csv --id-field id", "push later --csv --id-field id --delay 1h"] {
        for _ in 0..2 {
            cli.feed(push, "id,total\n7,1\n8,1\n", 0);
        }
        let error = cli.feed(push, "id,total\n7,1\n8,2\n9,1\n", 1).error;
        assert!(error.contains("contents: 1, the first of them \"8\""), "{error}");
    }
}

#[test]
fn a_push_names_the_id_of_a_delayed_message_with_other_contents() {
    let (_lane, cli) = fresh();
    let push = "push q --csv --id-field id";
    cli.feed(&format!("{push} --delay 1h"), "id,total\n7,1\na:b,1\n", 0);
    assert!(cli.feed(push, "id,total\n9,1\n7,2\n", 1).error.contains("the first of them \"7\""));
    assert_eq!(cli.feed(push, "id,total\n9,1\n7,1\n", 0).error, "");
    cli.fails("push q 2 --id a:b", 0, "with other contents");
    assert_eq!(cli.rows("timers list q").len(), 2);
    cli.feed("push q --id c --delay 1h", "1", 0);
    cli.fails("push q 2 --id c --delay 1h", 0, "with other contents");
}

#[test]
fn messages_from_before_auto_partitions_keep_their_order() {
    let ((source, from), (_lane, cli)) = (fresh(), fresh());
    from.feed("push q", "1\n2\n3\n", 0);
    for (cli, queue) in [(&from, "q"), (&cli, "q"), (&cli, "other")] {
        cli.text(&format!("queues configure {queue} autoPartitions=8"));
    }
    for stored in [3, 0] {
        assert_eq!(replay(&source, &cli, " --json", 0).json()["stored"], stored);
    }
    assert_eq!(cli.text("peek q -p Default --raw"), "1\n2\n3\n");
    cli.feed("import - --into other", from.text("export q"), 0);
    assert_eq!(cli.text("peek other -p Default --raw"), "1\n2\n3\n");
}

#[tokio::test]
async fn a_resumed_copy_notices_a_late_message_although_as_many_were_removed() {
    let (source, cli) = fresh();
    for partition in ["a", "b", "c"] {
        source.partition(partition).push(&["old"]).await;
    }
    let (home, data) = (target().0, format!("--data {}", source.api.daemon.data().display()));
    let lines = [("live", ""), ("offline", &*format!(" {data}"))]
        .map(|(name, from)| format!("export q --resume -o {}{from}", home.path().join(name).display()));
    lines.iter().for_each(|line| drop(cli.text(line)));
    cli.text("queues delete-partition q a --yes");
    source.partition("b").push(&["late"]).await;
    lines.iter().for_each(|line| cli.fails(line, 1, "that no run has copied: at least 1"));
}

#[tokio::test]
async fn copied_timers_keep_their_order_and_fire_once() {
    let ((source, _), (moved, cli)) = (fresh(), fresh());
    // The full queue keeps the due timers pending in the source.
    source.configure(json!({"maxBacklog": {"messages": 1}})).await;
    moved.configure(json!({"dedupWindowSeconds": 0})).await;
    source.push(&["first"]).await;
    let timer = |id| json!({"op": "push", "queue": "q", "partition": source.partition, "txn": id, "data": 1, "delayMs": 0});
    assert_eq!(source.api.post("/api/v1/timers", &json!(["z", "y", "x"].map(timer))).await.status, 200);
    for stored in [4, 0] {
        assert_eq!(replay(&source, &cli, " --json", 0).json()["stored"], stored);
        testkit::wait::until(async || {
            moved.api.get("/api/v1/timers/q?mode=count").await.json()["count"] == 0
        })
        .await;
    }
    assert_eq!(moved.partition(&source.partition).ids().await, ["first", "z", "y", "x"]);
}

#[tokio::test]
async fn a_replay_into_a_restored_daemon_adds_only_what_it_lacks() {
    let ((source, from), (_home, restored)) = (fresh(), target());
    from.text("queues configure q dedupWindowSeconds=0");
    source.partition("kept").push(&["a", "b"]).await;
    let data = source.api.daemon.data();
    assert_eq!(crate::ctl::ctl(&data, &["restore", restored.to_str().unwrap()]).status, 0);
    source.partition("kept").push(&["c"]).await;
    let new = lane_on(Daemon::start_on(&restored, SMALL_FILES), &source);
    assert_eq!(replay(&source, &Cli::of(&new), " --json", 0).json(), json!({"stored": 1, "duplicates": 2}));
    assert_eq!(new.partition("kept").ids().await, ["a", "b", "c"]);
}

#[tokio::test]
async fn a_move_gives_cursors_to_a_group_whose_worker_was_waiting_in_the_empty_target() {
    let (source, (moved, cli)) = (half_consumed().await, fresh());
    cli.text("queues configure q leaseTime=30s");
    assert!(popped(&moved, "billing").await.is_empty());
    let first = testkit::wait::eventually(async || {
        Some(popped(&moved, "billing").await).filter(|ids| !ids.is_empty())
    });
    let copy = tokio::task::spawn_blocking(move || replay(&source, &cli, "", 0));
    let (first, copy) = tokio::join!(first, copy);
    copy.unwrap();
    assert_eq!(first, ["a1", "a2"]);
}

#[tokio::test]
async fn a_move_passes_the_finished_messages_although_one_is_unreadable() {
    let ((source, _), (moved, cli)) = (fresh(), fresh());
    for (id, letter) in [("first", "a"), ("damaged", "b"), ("done", "c"), ("open", "d")] {
        let item = json!({"queue": "q", "partition": source.partition, "transactionId": id, "payload": letter.repeat(20_000)});
        source.api.push_items(json!([item])).await;
    }
    source.complete(&source.pop(3).await).await;
    crate::setups::fill(&Lane::on(Arc::clone(&source.api.daemon), "filler")).await;
    source.api.daemon.terminate(std::time::Duration::from_secs(20));
    let (data, segment) = (source.api.daemon.data(), crate::setups::FIRST_SEGMENT);
    let at =
        std::fs::read(data.join(segment)).unwrap().windows(100).position(|it| it == [b'b'; 100]).unwrap();
    crate::setups::write(&data, segment, at as u64, b"damage");
    replay(&source, &cli, "", 1);
    assert_eq!(popped(&moved, &source.group).await, ["open"]);
}

#[tokio::test]
async fn a_live_export_fails_if_its_queue_is_created_again() {
    let (source, cli) = fresh();
    let item = |number| json!({"queue": "q", "partition": format!("p{number}"), "payload": "x".repeat(300)});
    source.api.push_items((0..1500).map(item).collect()).await;
    // The first page is larger than the pipe, so the export waits there.
    let mut child = cli.command("export q").stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let (mut output, mut lines) = (BufReader::new(child.stdout.take().unwrap()), String::new());
    output.read_line(&mut lines).unwrap();
    cli.text("queues delete q --yes");
    source.push(&["new"]).await;
    output.read_to_string(&mut lines).unwrap();
    assert!(lines.lines().count() < 1500 && !child.wait().unwrap().success());
    assert!(fresh().1.feed("import -", lines, 2).error.contains("lacks its last line"));
}

#[tokio::test]
async fn a_replay_skips_what_a_restored_daemon_has_stored_again_before_its_window() {
    let ((source, from), (_home, restored)) = (fresh(), target());
    from.text("queues configure q dedupWindowSeconds=0");
    assert_eq!(ctl(&source.api.daemon.data(), &["restore", restored.to_str().unwrap()]).status, 0);
    source.push(&["lost", "resent", "also-lost"]).await;
    let new = lane_on(Daemon::start_on(&restored, SMALL_FILES), &source);
    new.push(&["resent"]).await;
    assert_eq!(replay(&source, &Cli::of(&new), " --json", 0).json(), json!({"stored": 2, "duplicates": 1}));
}

#[tokio::test]
async fn every_way_of_moving_keeps_the_options_the_cursors_and_the_timers() {
    let source = half_consumed().await;
    let from = Cli::of(&source);
    from.text("queues configure q retryLimit=7 maxBacklog.messages=2 --yes");
    from.text("timers schedule q reminder 1 --in 1h -p a");
    from.text("groups pause late --queue q");
    let (data, lines) = (source.api.daemon.data(), from.text("export q"));
    assert_eq!(ctl(&data, &["export", "q"]).out, lines);
    let replay = format!("--data {} replay q", data.display());
    for (command, is_offline) in
        [("import -", false), ("import -", true), (&*replay, false), (&*replay, true)]
    {
        let ((mut moved, cli), (_home, path)) = (fresh(), target());
        if is_offline {
            cli.feed(&format!("{command} --to-data {}", path.display()), &lines, 0);
            moved = lane_on(Daemon::start_on(&path, SMALL_FILES), &source);
        } else {
            assert_eq!(cli.feed(&format!("{command} --json"), &lines, 0).json()["stored"], 5);
        }
        let cli = Cli::of(&moved);
        assert_eq!(cli.json("config export")["queues"], from.json("config export")["queues"], "{command}");
        assert_eq!(cli.rows("timers list q")[0]["timerKey"], "reminder");
        assert!(popped(&moved, "late").await.is_empty());
        cli.text("groups resume late --queue q");
        for group in ["billing", "late"] {
            assert_eq!(popped(&moved, group).await, ["a1", "a2"], "{command} {group}");
        }
    }
}

#[tokio::test]
async fn a_move_keeps_the_options_that_the_target_has_set_itself() {
    let ((source, from), (_moved, cli)) = (fresh(), fresh());
    from.text("queues configure q retryLimit=7 leaseTime=11");
    cli.text("queues configure q leaseTime=22");
    replay(&source, &cli, "", 0);
    let options = cli.json("queues show q")["options"].take();
    assert_eq!([&options["retryLimit"], &options["leaseTime"]], [7, 22]);
}

#[tokio::test]
async fn a_copy_that_is_no_move_delivers_its_messages_again() {
    let (source, (copy, cli)) = (half_consumed().await, fresh());
    replay(&source, &cli, " --into other", 0);
    assert_eq!(
        popped(&Lane { queue: "other".to_owned(), ..copy.clone() }, "late").await,
        ["a0", "a1", "a2", "b0"]
    );
    replay(&source, &cli, " --into part --offsets 1", 0);
    assert!(cli.rows("groups list").iter().all(|group| group["queueName"] == "other"));
    assert!(!replay(&source, &cli, " --partition a", 0).error.contains("not copied"));
    assert_eq!(popped(&copy, "billing").await, ["a0", "a1", "a2"]);
}

#[tokio::test]
async fn a_filtered_export_hides_no_line_of_the_whole_one() {
    let (source, (moved, cli)) = (half_consumed().await, fresh());
    cli.text("queues configure q dedupWindowSeconds=0");
    let lines = Cli::of(&source).text("export q");
    let last: String = lines.split_inclusive('\n').filter(|line| line.contains(r#""b0""#)).collect();
    assert!(cli.feed("import -", &last, 2).error.contains("first line"));
    for group in ["billing", "late"] {
        assert!(popped(&moved, group).await.is_empty());
    }
    for (input, stored) in [(&last, 1), (&lines, 3), (&last, 0)] {
        let flags = if input == &lines { " --without groups" } else { "" };
        assert_eq!(cli.feed(&format!("import - --json{flags}"), input, 0).json()["stored"], stored);
    }
    assert_eq!(popped(&moved, "billing").await, ["a0", "a1", "a2"]);
}

#[tokio::test]
async fn a_file_of_an_earlier_release_skips_the_copies_that_it_has_made() {
    let ((source, from), (copy, cli)) = (fresh(), fresh());
    cli.text("queues configure q dedupWindowSeconds=0");
    source.push(&["a", "b", "c"]).await;
    // That release gave each copy a new message id, and its files have no description.
    copy.partition(&source.partition).push(&["a"]).await;
    let lines = super::transfer::without(&["source"], &from.text("export q"));
    for stored in [2, 0] {
        assert_eq!(
            cli.feed("import - --json", &lines, 0).json(),
            json!({"stored": stored, "duplicates": 3 - stored})
        );
    }
}

#[tokio::test]
async fn a_move_that_would_repeat_or_lose_work_stops_before_it_writes() {
    let source = half_consumed().await;
    let (from, reader) = (Cli::of(&source), source.partition("a").group("billing"));
    reader.settle(&reader.pop(1).await, &[("a1", "dlq")]).await;
    source.partition("a").group("prices").pop_with(&[("conflation", "true")]).await;
    from.text("schedules set q nightly --every 1h");
    let replay = format!("--data {} replay q", source.api.daemon.data().display());
    for command in ["import -", &replay] {
        let ((copy, cli), lines) = (fresh(), from.text("export q"));
        copy.partition("a").push(&["own"]).await;
        let before = cli.text("export q");
        let error = cli.feed(command, &lines, 2).error;
        for part in [
            "other messages",
            "1 dead letter",
            "1 schedule",
            "conflation=true",
            "--without dead-letters,groups,schedules",
        ] {
            assert!(error.contains(part), "{part}: {error}");
        }
        assert_eq!(cli.text("export q"), before);
        cli.feed(&format!("{command} --without dead-letters,groups,schedules"), &lines, 0);
        assert_eq!(cli.text("export q").lines().count(), 5);
    }
}

#[tokio::test]
async fn every_group_gets_a_copy_without_the_progress_of_the_groups() {
    let (source, (copy, cli)) = (half_consumed().await, fresh());
    replay(&source, &cli, " --without groups", 0);
    for partition in ["a", "b"] {
        let reader = copy.partition(partition).group("billing");
        reader.complete(&reader.pop(9).await).await;
    }
    assert_eq!(popped(&copy, "late").await, ["a0", "a1", "a2", "b0"]);
}

#[tokio::test]
async fn a_move_keeps_a_timed_pause() {
    let source = half_consumed().await;
    let from = Cli::of(&source);
    from.text("groups pause late --queue q --until 30m");
    let end = |cli: &Cli| {
        cli.rows("groups list").iter().find_map(|it| it["pausedUntil"].as_str().map(str::to_owned))
    };
    let replay = format!("--data {} replay q", source.api.daemon.data().display());
    for command in ["import -", &replay] {
        let (_moved, cli) = fresh();
        cli.feed(command, from.text("export q"), 0);
        assert_eq!(end(&cli).unwrap(), end(&from).unwrap());
    }
}

#[tokio::test]
async fn a_move_into_a_queue_in_use_stops_at_the_options_that_it_cannot_carry() {
    let ((source, from), (_copy, cli)) = (fresh(), fresh());
    source.push(&["old"]).await;
    from.text("queues configure q retryLimit=9");
    cli.text("push q 1 --id new");
    assert!(replay(&source, &cli, " --without groups", 2).error.contains("set retryLimit=9 there"));
    cli.text("queues configure q retryLimit=9");
    replay(&source, &cli, " --without groups", 0);
}

#[tokio::test]
async fn a_move_stops_if_a_group_with_a_contract_has_finished_messages() {
    let desk = Desk::on(Arc::new(Daemon::start(SMALL_FILES)), "advanced", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let from = Cli::of(&desk.lane);
    from.text("groups seek G --queue Q --to-end --skip --yes");
    let replay = format!("--data {} replay {}", desk.lane.api.daemon.data().display(), desk.lane.queue);
    for command in ["import -", &replay] {
        let ((_moved, cli), lines) = (fresh(), from.text("export Q"));
        cli.text("contracts declare-restore --reason moved --by on-call --yes");
        assert!(cli.feed(command, &lines, 2).error.contains("--without contract-progress"), "{command}");
        assert!(cli.rows("queues list").is_empty());
        cli.feed(&format!("{command} --without contract-progress"), &lines, 0);
    }
}

#[tokio::test]
async fn a_move_stops_at_expired_messages() {
    let ((source, from), (_copy, cli)) = (fresh(), fresh());
    from.text("queues configure q maxWaitTimeSeconds=1");
    source.push(&["old"]).await;
    source.api.daemon.kill();
    testkit::wait::block_until(|| {
        ctl(&source.api.daemon.data(), &["export", "q"]).out.contains("\"expired\":1")
    });
    assert!(replay(&source, &cli, "", 2).error.contains("1 expired message"));
    replay(&source, &cli, " --without expiry", 0);
}

#[tokio::test]
async fn a_move_under_a_contract_needs_a_target_that_holds_its_work() {
    let desk = Desk::on(Arc::new(Daemon::start(SMALL_FILES)), "moved", json!({})).await;
    desk.push("order-1", json!(1)).await;
    crate::lost_work::charge(&desk).await;
    let (from, data) = (Cli::of(&desk.lane), desk.lane.api.daemon.data());
    let (queue, lines) = (&desk.lane.queue, from.text("export Q"));
    let replay = format!("--data {} replay {queue}", data.display());
    let earlier_release = super::transfer::without(&["source"], &lines);
    for (command, input, has_contract) in
        [(&*replay, "", false), ("import -", &*lines, false), ("import -", &earlier_release, true)]
    {
        let (_moved, cli) = fresh();
        if has_contract {
            cli.feed("config apply - --yes", from.text("config export"), 0);
        }
        assert!(cli.feed(command, input, 2).error.contains("contracts declare-restore"), "{command}");
        assert_eq!(cli.rows("queues list").len(), usize::from(has_contract));
        cli.text("contracts declare-restore --reason moved --by on-call --yes");
        cli.feed(command, input, 0);
    }

    let (_home, restored) = target();
    assert_eq!(ctl(&data, &["restore", restored.to_str().unwrap()]).status, 0);
    desk.push("order-2", json!(2)).await;
    let cli = Cli::of(&lane_on(Daemon::start_on(&restored, SMALL_FILES), &desk.lane));
    let said = cli.feed(&format!("{replay} --since 1h --to {}", cli.url), "", 0);
    assert_eq!((&*said.out, &*said.error), ("stored: 1, there already: 1\n", ""));
}

#[test]
fn no_command_guesses_its_source() {
    let ((source, cli), (stale, home)) = (fresh(), (fresh(), target().0));
    stale.1.text("push q 1 --id stale");
    cli.text("push q 1 --id current");
    std::os::unix::fs::symlink(stale.0.api.daemon.data(), home.path().join("data")).unwrap();
    let run = |line: &str, status| super::finish(cli.command(line).current_dir(&home), status);
    assert!(run("export q", 0).out.contains("current"));
    assert!(run("replay q", 2).error.contains("--data"));
    assert!(run(&format!("export q --data data --url {}", cli.url), 2).error.contains("only one"));
    let both = super::finish(cli.command("export q").env("COMB_DATA", source.api.daemon.data()), 2);
    assert!(both.error.contains("name the source"), "{both:?}");
}

#[test]
fn the_output_of_sqs_is_not_pushed_as_one_message() {
    let (_lane, cli) = fresh();
    let output =
        format!("{:#}", json!({"Messages": [{"MessageId": "1", "ReceiptHandle": "h", "Body": "{}"}]}));
    assert!(cli.feed("push q", &output, 2).error.contains(".Messages[].Body"));
    assert_eq!(cli.feed("push q --array whole --json", &output, 0).json()["stored"], 1);
}
