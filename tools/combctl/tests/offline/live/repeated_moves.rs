//! A replay that is repeated after its source or its target has changed.

use serde_json::json;
use testkit::wait::until;

use super::Cli;
use super::moves::{fresh, half_consumed, popped, replay};
use crate::ctl::ctl;
use crate::setups::target;

#[tokio::test]
async fn a_copy_is_recognized_after_its_window_even_if_earlier_messages_have_none() {
    let ((source, _), (moved, cli)) = (fresh(), fresh());
    moved.configure(json!({"dedupWindowSeconds": 0})).await;
    source.push(&["old", "copied", "new"]).await;
    replay(&source, &cli, &format!(" --partition {} --offsets 1", source.partition), 0);
    let said = cli.feed("import -", Cli::of(&source).text("export q"), 0);
    assert!(said.out.contains("stored: 2, there already: 1"), "{said:?}");
}

#[tokio::test]
async fn a_partition_that_has_only_timers_is_replayed() {
    let ((source, from), (_moved, cli)) = (fresh(), fresh());
    source.push(&["a"]).await;
    from.text("push Q 1 --id reminder --partition waiting --delay 5h");
    replay(&source, &cli, " --partition waiting", 0);
    assert_eq!(cli.rows("timers list Q").len(), 1);
}

#[test]
fn a_queue_that_has_only_timers_can_be_deleted() {
    let (_lane, cli) = fresh();
    cli.text("push Q 1 --id reminder --delay 5h");
    cli.text("queues delete Q --yes");
    assert_eq!(cli.rows("timers list Q").len(), 0);
}

#[tokio::test]
async fn a_move_copies_its_timers_again_after_the_target_queue_was_deleted() {
    let ((source, from), (_moved, cli)) = (fresh(), fresh());
    source.push(&["a"]).await;
    from.text("push Q 1 --id reminder --delay 5h");
    replay(&source, &cli, "", 0);
    cli.text("queues delete Q --yes");
    replay(&source, &cli, "", 0);
    assert_eq!(cli.rows("timers list Q").len(), 1);
}

#[tokio::test]
async fn a_repeated_move_brings_no_cancelled_timer_back() {
    for has_messages in [false, true] {
        let ((source, from), (_moved, cli)) = (fresh(), fresh());
        if has_messages {
            source.push(&["a"]).await;
        }
        from.text("push Q 1 --id reminder --delay 5h");
        replay(&source, &cli, "", 0);
        cli.text("timers cancel Q --id reminder --yes");
        from.text("push Q 1 --id later --delay 4h");
        for (flags, timers) in [("", 1), (" --again", 2)] {
            replay(&source, &cli, flags, 0);
            assert_eq!(cli.rows("timers list Q").len(), timers);
        }
    }
}

#[tokio::test]
async fn a_timer_fires_once_although_it_shares_its_id_with_a_message_and_fires_in_the_source_too() {
    let ((source, from), (_moved, cli)) = (fresh(), fresh());
    // The full queue keeps the timer pending.
    source.configure(json!({"dedupWindowSeconds": 0, "maxBacklog": {"messages": 1}})).await;
    from.text("push Q 1 --id same");
    from.text("push Q 2 --id same --delay 1s");
    assert_eq!(replay(&source, &cli, " --json", 0).json()["stored"], 2);
    for cli in [&from, &cli] {
        cli.text("queues configure Q maxBacklog=false");
        until(async || cli.text("peek Q --raw") == "1\n2\n").await;
    }
    assert_eq!(replay(&source, &cli, " --json", 0).json(), json!({"stored": 0, "duplicates": 2}));
}

#[tokio::test]
async fn a_timer_whose_key_is_taken_is_named_by_every_run_until_it_is_stored() {
    let ((source, from), (_moved, cli)) = (fresh(), fresh());
    from.text("push Q 1 --id taken --delay 5h");
    cli.text("push Q 2 --id taken --delay 9h");
    assert!(replay(&source, &cli, "", 1).error.contains("another message or timer"));
    cli.text("timers cancel Q --id taken --yes");
    assert!(replay(&source, &cli, "", 1).error.contains("--again"));
    assert_eq!(replay(&source, &cli, " --again --json", 0).json()["stored"], 1);
}

#[tokio::test]
async fn a_second_pass_adds_new_messages_but_stops_if_the_source_has_finished_or_cancelled_work() {
    for (is_cancelled, is_file) in [(false, false), (true, false), (false, true), (true, true)] {
        let (source, (moved, cli)) = (half_consumed().await, fresh());
        let (from, reader) = (Cli::of(&source), source.partition("a").group("billing"));
        let copy = |flags: &str, status| match is_file {
            true => cli.feed(&format!("import -{flags}"), from.text("export q"), status),
            false => replay(&source, &cli, flags, status),
        };
        from.text("push q 1 --id reminder --delay 1h");
        copy("", 0);
        reader.push(&["a3"]).await;
        assert_eq!(copy(" --json", 0).json(), json!({"stored": 1, "duplicates": 5}));
        if is_cancelled {
            from.text("timers cancel q --id reminder --yes");
        } else {
            reader.complete(&reader.pop(1).await).await;
        }
        // A later millisecond, because a line has no finer time.
        crate::point_in_time::now().await;
        reader.push(&["a4"]).await;
        let error = copy("", 2).error;
        assert!(
            error.contains("finished, cancelled or removed work") && !error.contains("delete"),
            "{error}"
        );
        assert_eq!(copy(" --json --without groups", 0).json()["stored"], 1);
        assert_eq!(popped(&moved, "billing").await, ["a1", "a2", "a3", "a4"]);
    }
}

#[tokio::test]
async fn another_export_of_a_queue_is_rejected_if_the_target_may_have_forgotten_the_first() {
    let ((source, from), (_moved, cli)) = (fresh(), fresh());
    from.text("queues configure q dedupWindowSeconds=0 retentionEnabled=true completedRetentionSeconds=1h");
    source.push(&["a"]).await;
    cli.feed("import -", from.text("export q"), 0);
    source.push(&["b"]).await;
    assert!(cli.feed("import -", from.text("export q"), 2).error.contains("from another input"));
    assert_eq!(cli.feed("import - --again --json", from.text("export q"), 0).json()["stored"], 1);
}

#[tokio::test]
async fn an_older_backup_adds_the_messages_that_a_copied_source_had_lost() {
    let ((source, from), (_moved, cli), (_home, backup)) = (fresh(), fresh(), target());
    for partition in ["a", "b"] {
        source.partition(partition).push(&["1"]).await;
    }
    assert_eq!(ctl(&source.api.daemon.data(), &["backup", backup.to_str().unwrap()]).status, 0);
    from.text("queues delete-partition q a --yes");
    source.partition("b").push(&["2"]).await;
    replay(&source, &cli, "", 0);
    assert_eq!(
        cli.json(&format!("--data {} replay q", backup.display())),
        json!({"stored": 1, "duplicates": 1})
    );
}

#[tokio::test]
async fn a_later_message_with_the_id_and_payload_of_a_copy_is_stored() {
    let ((source, from), (_copy, cli)) = (fresh(), fresh());
    from.text("queues configure q dedupWindowSeconds=0");
    for _ in 0..2 {
        source.push(&["tick"]).await;
        assert_eq!(replay(&source, &cli, " --json", 0).json()["stored"], 1);
        from.text(&format!("queues delete-partition q {} --yes", source.partition));
    }
}
