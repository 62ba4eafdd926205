//! The copy of a replayed dead letter is stored once, and reaches only the groups that it reached in its source.

use serde_json::json;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use super::Cli;
use super::moves::{fresh, popped, replay};
use crate::ctl::ctl;
use crate::setups::{lane_on, target};

/// Pushes a message that `other` completes, and whose dead letter is replayed only to `failing`.
async fn fail_and_replay(source: &Lane) {
    let (failing, other) = (source.group("failing"), source.group("other"));
    source.push(&["a"]).await;
    other.complete(&other.pop(1).await).await;
    assert!(failing.settle(&failing.pop(1).await, &[("a", "dlq")]).await[0].success);
    Cli::of(source).text("dlq replay q --group failing --yes");
    source.push(&["b"]).await;
}

/// The ids that a group gets from the start, with `dlq` for that of a replay.
async fn received(lane: &Lane, group: &str) -> Vec<String> {
    let (lane, mut ids) = (lane.group(group), Vec::new());
    loop {
        let batch = lane.pop(9).await;
        if batch.messages.is_empty() {
            return ids;
        }
        ids.extend(batch.ids().iter().map(|id| id.split(':').next().unwrap().to_owned()));
        lane.complete(&batch).await;
    }
}

#[tokio::test]
async fn every_export_and_import_keeps_a_replay_from_the_other_groups() {
    let (source, from) = fresh();
    fail_and_replay(&source).await;
    let (data, lines) = (source.api.daemon.data(), from.text("export q"));
    assert_eq!(lines.matches(r#""onlyForGroup":"failing""#).count(), 1, "{lines}");
    for flags in [&[][..], &["--order", "log"]] {
        assert_eq!(ctl(&data, &[&["export", "q"], flags].concat()).out, lines, "{flags:?}");
    }
    let ((copy, cli), (_home, path)) = (fresh(), target());
    cli.feed("import -", &lines, 0);
    assert_eq!(cli.feed("import - --json", &lines, 0).json(), json!({"stored": 0, "duplicates": 3}));
    cli.feed(&format!("import - --to-data {}", path.display()), &lines, 0);
    copy.api.daemon.kill_and_restart_in_place();
    for copy in [lane_on(Daemon::start_on(&path, SMALL_FILES), &source), copy] {
        assert_eq!(received(&copy, "newcomer").await, ["a", "b"]);
        assert_eq!(received(&copy, "failing").await, ["dlq", "b"]);
    }
}

#[tokio::test]
async fn a_move_keeps_a_replay_from_the_other_groups() {
    let ((source, _), (moved, cli)) = (fresh(), fresh());
    fail_and_replay(&source).await;
    replay(&source, &cli, "", 0);
    assert_eq!(received(&moved, "other").await, ["b"]);
    assert_eq!(received(&moved, "failing").await, ["dlq", "b"]);
}

#[tokio::test]
async fn a_replay_reaches_every_group_of_another_queue_that_its_group_does_not_read() {
    let (source, cli) = fresh();
    fail_and_replay(&source).await;
    let (lines, queue) =
        (cli.text("export q"), |name: &str| Lane { queue: name.to_owned(), ..source.clone() });
    cli.feed("import - --into unread --without groups", &lines, 0);
    assert_eq!(received(&queue("unread"), "other").await, ["a", "dlq", "b"]);
    cli.feed("import - --into read", &lines, 0);
    assert_eq!(received(&queue("read"), "other").await, ["a", "b"]);
}

#[tokio::test]
async fn a_replay_whose_failure_is_lost_is_named_if_nothing_shows_that_its_group_gets_the_failed_message() {
    for is_offline in [false, true] {
        let ((source, from), (_home, restored)) = (fresh(), target());
        source.partition("earlier").push(&["kept"]).await;
        assert_eq!(ctl(&source.api.daemon.data(), &["restore", restored.to_str().unwrap()]).status, 0);
        fail_and_replay(&source).await;
        let (lines, start) =
            (from.text("export q"), || lane_on(Daemon::start_on(&restored, SMALL_FILES), &source));
        let running = (!is_offline).then(start);
        let said = match &running {
            // Only a group with pending messages is created, and it would get the failed one.
            Some(new) => {
                Cli::of(new).feed("import -", lines.replace(r#""pending":true"#, r#""pending":false"#), 1)
            }
            None => from.feed(&format!("import - --to-data {}", restored.display()), lines, 1),
        };
        assert!(said.error.contains("the restore has undone that failure"), "{said:?}");
        let new = running.unwrap_or_else(start);
        assert_eq!(
            [received(&new, "failing").await, received(&new, "other").await],
            [["a", "b"], ["a", "b"]]
        );
    }
}

#[tokio::test]
async fn a_lost_replay_of_a_dead_letter_is_repeated_as_a_replay() {
    for (is_offline, is_import) in [(false, false), (true, false), (false, true)] {
        let ((source, from), (_home, restored)) = (fresh(), target());
        from.text("queues configure q dedupWindowSeconds=0");
        let (failing, other) = (source.group("failing"), source.group("other"));
        source.push(&["a"]).await;
        other.complete(&other.pop(1).await).await;
        assert!(failing.settle(&failing.pop(1).await, &[("a", "dlq")]).await[0].success);
        let data = source.api.daemon.data();
        assert_eq!(ctl(&data, &["restore", restored.to_str().unwrap()]).status, 0);
        from.text("dlq replay q --group failing --yes");
        if is_offline {
            let said = ctl(&data, &["replay", "q", "--to-data", restored.to_str().unwrap()]);
            assert!(said.out.contains("stored: 1,"), "{said:?}");
        }
        let new = lane_on(Daemon::start_on(&restored, SMALL_FILES), &source);
        let copied = match is_import {
            true => Cli::of(&new).feed("import - --json", from.text("export q"), 0),
            false => replay(&source, &Cli::of(&new), " --json", 0),
        };
        assert_eq!(copied.json()["stored"], u8::from(!is_offline));
        assert!(new.dead_letters().await.is_empty());
        assert_eq!((popped(&new, "failing").await.len(), popped(&new, "other").await.len()), (1, 0));
    }
}

#[tokio::test]
async fn a_group_gets_a_message_once_if_its_failures_and_their_replays_are_lost() {
    for (failures_before, scope, expected) in [(0, "group", "a"), (1, "group", "dlq"), (0, "queue", "a")] {
        let ((source, from), (_home, restored)) = (fresh(), target());
        let failing = source.group("failing");
        failing.pop(1).await;
        source.push(&["a"]).await;
        let restore = || ctl(&source.api.daemon.data(), &["restore", restored.to_str().unwrap()]).status;
        for failures in 0..3 {
            assert!(failures + failures_before > 0 || restore() == 0);
            let batch = failing.pop(1).await;
            assert!(failing.settle(&batch, &[(batch.ids()[0], "dlq")]).await[0].success);
            assert!(failures + 1 != failures_before || restore() == 0);
            from.text(&format!("dlq replay q --scope {scope} --yes"));
        }
        let new = lane_on(Daemon::start_on(&restored, SMALL_FILES), &source);
        let said = Cli::of(&new).feed("import -", from.text("export q"), (scope == "queue").into());
        assert_eq!(said.error.contains("the restore has undone"), scope == "queue", "{said:?}");
        assert_eq!(received(&new, "failing").await, [expected]);
    }
}

#[tokio::test]
async fn a_lost_replay_that_an_operator_has_repeated_differently_is_named() {
    let (group, queue) = ("--scope group", "--scope queue");
    for (lost, repeated, named) in [
        (group, group, ""),
        (queue, group, "one group instead of all"),
        (group, queue, "all groups instead of one"),
        (group, "--scope group --into-partition other", "another place"),
    ] {
        let ((source, from), (_home, restored)) = (fresh(), target());
        let failing = source.group("failing");
        source.push(&["a"]).await;
        assert!(failing.settle(&failing.pop(1).await, &[("a", "dlq")]).await[0].success);
        assert_eq!(ctl(&source.api.daemon.data(), &["restore", restored.to_str().unwrap()]).status, 0);
        from.text(&format!("dlq replay q {lost} --yes"));
        let cli = Cli::of(&lane_on(Daemon::start_on(&restored, SMALL_FILES), &source));
        cli.text(&format!("dlq replay q {repeated} --yes"));
        let said = cli.feed("import -", from.text("export q"), (!named.is_empty()).into());
        assert!(said.error.contains(named), "{said:?}");
        assert_eq!(cli.text("export q").matches("dlq:").count(), 1, "{repeated}");
    }
}

#[tokio::test]
async fn a_copy_says_if_its_range_is_empty_or_its_directory_is_a_url() {
    let (source, cli) = fresh();
    source.push(&["a"]).await;
    assert!(cli.feed("export q --since 1h --before 2h", "", 2).error.contains("no message is selected"));
    assert!(cli.feed("import - --to-data http://127.0.0.1:1", "", 2).error.contains("use --to"));
}

#[tokio::test]
async fn a_replay_whose_failure_is_lost_is_withheld_wherever_it_went_and_however_it_is_copied() {
    for (flags, is_whole_copy) in [("--scope queue --into-partition other", false), ("--scope group", true)] {
        let ((source, from), (_home, restored)) = (fresh(), target());
        let failing = source.group("failing");
        source.push(&["finished", "a"]).await;
        failing.complete(&failing.pop(1).await).await;
        assert_eq!(ctl(&source.api.daemon.data(), &["restore", restored.to_str().unwrap()]).status, 0);
        assert!(failing.settle(&failing.pop(1).await, &[("a", "dlq")]).await[0].success);
        from.text(&format!("dlq replay q {flags} --yes"));
        let cli = Cli::of(&lane_on(Daemon::start_on(&restored, SMALL_FILES), &source));
        let said = match is_whole_copy {
            true => replay(&source, &cli, "", 0),
            false => cli.feed("import -", from.text("export q"), 1),
        };
        assert!(is_whole_copy || said.error.contains("the restore has undone that failure"), "{said:?}");
        assert!(!cli.text("export q").contains("dlq:"), "{flags}");
    }
}

#[tokio::test]
async fn a_move_into_a_restored_daemon_keeps_the_replays_of_a_queue_that_it_lacks() {
    let ((source, _), (_home, restored)) = (fresh(), target());
    Lane { queue: "earlier".to_owned(), ..source.clone() }.push(&["kept"]).await;
    assert_eq!(ctl(&source.api.daemon.data(), &["restore", restored.to_str().unwrap()]).status, 0);
    fail_and_replay(&source).await;
    let new = lane_on(Daemon::start_on(&restored, SMALL_FILES), &source);
    replay(&source, &Cli::of(&new), "", 0);
    assert_eq!(received(&new, "other").await, ["b"]);
    assert_eq!(received(&new, "failing").await, ["dlq", "b"]);
}
