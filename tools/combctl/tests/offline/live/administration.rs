//! Queues, consumer groups and dead letters.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::sync::Arc;

use serde_json::{Value, json};
use testkit::Daemon;
use testkit::lane::Lane;

use super::Cli;

async fn dead_letter(lane: &Lane, id: &str) {
    lane.push(&[id]).await;
    lane.settle(&lane.pop(1).await, &[(id, "dlq")]).await;
}

#[test]
fn configure_merges_options_and_confirms_retention_changes() {
    let cli = Cli::of(&Lane::new("configure"));
    cli.text("queues configure Q leaseTime=2m --dry-run");
    cli.fails("queues show Q", 3, "queues list");
    cli.text("queues configure Q leaseTime=2m namespace=2026 retryBackoff.initialMs=5s");
    let options = cli.json("queues configure Q retryBackoff.maxMs=5m")["options"].clone();
    assert_eq!(
        json!([options["leaseTime"], options["namespace"], options["retryBackoff"]["initialMs"]]),
        json!([120, "2026", 5000])
    );
    assert_eq!(cli.rows("queues list --namespace 2026").len(), 1);
    let saved = cli.text("queues show Q --json");
    cli.destroy("queues configure Q --replace", "queues show Q");
    assert_eq!(cli.feed("queues configure Q -f - --json", saved, 0).json()["options"], options);
    cli.fails("queues configure Q leasetime=1", 2, "leaseTime");
    assert!(cli.feed("queues configure Q -f -", r#"{"ttl":1,"ttl":2}"#, 2).error.contains("duplicate"));
    cli.text("push Q 1");
    cli.destroy("queues configure Q retentionEnabled=true retentionSeconds=7d", "queues show Q");
    assert!(cli.text("queues configure Q retentionSeconds=168h").contains("unchanged"));
    cli.fails("queues configure Q leasetime=null", 0, "not an option");
}

#[test]
fn every_name_addresses_its_own_queue_partition_and_group() {
    let lane = Lane::on(Arc::new(Daemon::start(&[])), "names");
    for name in ["a/b c+d", "t#1?x=%2F&y", ".", "..", "lagging", "注文", "\x1b[2J\nx\u{9b}\u{202e}"] {
        let cli = Cli { queue: name.into(), partition: name.into(), group: name.into(), ..Cli::of(&lane) };
        cli.text("push Q Q --text -p P --transaction-id Q");
        cli.text("groups seek G -q Q -p P --to-start --create --yes");
        cli.text("contracts set Q G");
        assert_eq!(cli.json("peek Q -p P -g G")["payload"], name);
        assert_eq!(cli.json("groups lag G")[0]["partition"], name);
        for list in ["queues list", "groups list", "groups lag G", "contracts list -q Q"] {
            assert_eq!(cli.text(list).lines().count(), 2, "{list}");
        }
        assert_eq!(cli.text("peek Q").lines().count(), 1);
        cli.destroy("groups delete G -q Q", "peek Q -g G");
        assert_eq!(cli.destroy("queues delete Q", "queues show Q")["messages"]["total"], 1);
    }
}

#[test]
fn deleting_a_group_warns_that_its_workers_start_again() {
    let cli = Cli::of(&Lane::new("returning"));
    cli.text("push Q 1 -p P");
    cli.text("groups seek G -q Q -p P --to-start --create --yes");
    let warning = "still running, or returns, handles all retained messages again";
    cli.fails("groups delete G -q Q", 2, warning);
    cli.fails("groups delete G -q Q", 2, "has not finished 1 message;");
    let preview = cli.text("groups delete G -q Q --dry-run");
    assert!(preview.contains(warning), "{preview}");
}

#[tokio::test]
async fn deleting_a_group_names_its_running_workers() {
    let lane = Lane::new("running");
    let cli = Cli::of(&lane);
    lane.push(&["a"]).await;
    lane.complete(&lane.pop(1).await).await;
    let poll = lane.park().await;
    cli.fails("groups delete G -q Q", 2, "has running workers");
    // A released script still succeeds.
    cli.fails("groups delete G -q Q --yes", 0, "has running workers");
    poll.abort();
}

#[test]
fn tables_align_wide_characters() {
    let cli = Cli::of(&Lane::new("wide"));
    cli.text("push Q 1 -p 注文");
    cli.text("push Q 1 -p abcd");
    let table = cli.text("queues show Q").replace("注文", "wxyz");
    let widths: BTreeSet<_> = table.lines().rev().take(2).map(str::len).collect();
    assert_eq!(widths.len(), 1, "{table}");
}

#[tokio::test]
async fn a_group_is_renamed_with_its_contract() {
    let cli = Cli::of(&Lane::with("rename", &["a"]).await);
    let created = cli.feed("contracts set Q G start=all", "", 0);
    assert!(created.error.contains("begins with the history"), "{}", created.error);
    cli.fails("groups rename typo payments -q Q --yes", 3, "no consumer group");
    let affected = cli.destroy("groups rename G payments -q Q", "contracts list -q Q -g payments");
    assert_eq!(affected["contracts"].as_array().unwrap().len(), 1);
    assert_eq!(cli.json("contracts show Q payments")["version"], 1);
    let is_listed = |row: &serde_json::Value| row["renamedTo"] == "payments";
    assert!(cli.rows("groups renamed G").iter().any(is_listed));
    cli.destroy("groups free G -q Q", "groups renamed G");
    cli.fails("groups free G -q Q --yes", 3, "no such reservation");
}

#[tokio::test]
async fn seek_predicts_what_is_skipped_and_redelivered() {
    let lane = Lane::with("seek", &["a", "b", "c", "d"]).await;
    lane.complete(&lane.pop(1).await).await;
    let cli = Cli::of(&lane);
    cli.fails("groups seek typo -q Q --to-end --yes", 3, "--create");
    cli.fails("groups seek G -q Q -p typo --to-end --yes", 3, "no partition");
    cli.fails("groups seek G -q Q -p P --to-offset 9 --dry-run", 2, "4 (the end)");
    for (target, expected) in [
        ("--to-end", [3, 0, 0]),
        ("--to-time -1h", [0, 4, 4]),
        ("-p P --to-offset 3", [3, 0, 1]),
        ("--to-start", [0, 3, 4]),
    ] {
        let plan = cli.destroy(&format!("groups seek G -q Q {target}"), "peek Q -g G");
        assert_eq!(
            json!([plan["skipped"], plan["redelivered"], cli.json("groups lag G -q Q")[0]["lag"]]),
            json!(expected)
        );
    }
}

#[tokio::test]
async fn seek_names_the_messages_that_no_group_has_finished() {
    let lane = Lane::with("unfinished", &["a", "b", "c", "d"]).await;
    lane.complete(&lane.pop(1).await).await;
    let (cli, successor) = (Cli::of(&lane), lane.group("successor"));
    for (batch, is_warned) in [(2, true), (2, false)] {
        successor.complete(&successor.pop(batch).await).await;
        let said = cli.feed("groups seek G -q Q --to-end --dry-run", "", 0);
        assert_eq!(said.error.contains("2 messages that no other group has finished"), is_warned, "{said:?}");
    }
}

#[tokio::test]
async fn dead_letters_are_shown_replayed_and_purged_by_filter() {
    let lane = Lane::new("dlq");
    for id in ["a", "b", "c", "d", "e"] {
        dead_letter(&lane, id).await;
    }
    let cli = Cli::of(&lane);
    let letter = cli.json("dlq show c -q Q");
    let id = letter["id"].as_str().unwrap();
    assert_eq!(cli.json(&format!("dlq show {id} -q Q")), letter);
    cli.fails("dlq purge Q --group= --yes", 2, "must not be empty");
    cli.fails(&format!("dlq replay Q --id {id} -g G --yes"), 2, "cannot be used");
    cli.fails("dlq list typo", 3, "no queue");
    assert_eq!(cli.json("dlq purge Q --before 1d --yes")["deleted"], 0);
    for (line, expected) in [
        (&*format!("replay Q --id {id}"), "c"),
        ("replay Q --limit 1 --scope group", "a"),
        ("purge Q --transaction-id e", "e"),
    ] {
        let plan = cli.destroy(&format!("dlq {line}"), "dlq list Q");
        assert_eq!(json!([plan["deadLetters"], plan["sample"][0]["transactionId"]]), json!([1, expected]));
        cli.fails(&format!("dlq show {expected} -q Q"), 3, "no dead letter");
    }
    for command in ["replay", "purge"] {
        let said = cli.feed(&format!("dlq {command} Q --group misspelled --yes"), "", 0);
        assert!(said.error.contains("matches none of the 2 dead letters"), "{said:?}");
    }
    assert_eq!(cli.json("dlq replay Q --yes")["replayed"], 2);
    assert_eq!(lane.ids().await.len(), 4);
}

#[tokio::test]
async fn a_replay_that_fails_again_is_selected_by_its_original_id() {
    let lane = Lane::new("replay-again");
    dead_letter(&lane, "other").await;
    dead_letter(&lane, "order-1").await;
    let cli = Cli::of(&lane);
    for _ in 0..3 {
        let id = format!("dlq:{}", cli.json("dlq show order-1 -q Q")["id"].as_str().unwrap());
        assert_eq!(cli.json("dlq replay Q --transaction-id order-1 --yes")["replayed"], 1);
        lane.settle(&lane.pop(1).await, &[(id.as_str(), "dlq")]).await;
    }
    assert!(cli.text("dlq list Q --transaction-id order-1").contains("order-1"));
    for deleted in [1, 0] {
        assert_eq!(cli.json("dlq purge Q --transaction-id order-1 --yes")["deleted"], deleted);
    }
}

#[tokio::test]
async fn a_replay_for_one_group_reaches_only_that_group_unless_a_scope_is_given() {
    let billing = Lane::new("replay-group").group("billing");
    let (mail, cli) = (billing.group("mail"), Cli::of(&billing));
    for (id, options, for_mail) in [("a", "-g G", 0), ("b", "-g G --scope queue", 1), ("c", "-p P", 0)] {
        dead_letter(&billing, id).await;
        mail.complete(&mail.pop(9).await).await;
        cli.text(&format!("dlq replay Q {options} --yes"));
        for (lane, expected) in [(&billing, 1), (&mail, for_mail)] {
            assert_eq!(lane.pop_with(&[("autoAck", "true")]).await.messages.len(), expected, "{options}");
        }
    }
}

#[tokio::test]
async fn long_lists_are_paged_without_gaps() {
    const COUNT: usize = 1100;
    let lane = Lane::on(Arc::new(Daemon::start(&[])), "paging");
    let item = |n: usize| json!({"queue": lane.queue, "partition": n.to_string(), "payload": n});
    lane.api.push_items((0..COUNT).map(item).collect()).await;
    for _ in 0..COUNT / 50 {
        let popped = lane.api.get(&format!("/api/v1/pop/queue/{}?partitions=50", lane.queue)).await.json();
        let ack = |message: &Value| {
            let [id, partition, lease] =
                ["transactionId", "partitionId", "leaseId"].map(|key| message[key].clone());
            json!({"transactionId": id, "partitionId": partition, "leaseId": lease, "status": "dlq"})
        };
        let acks: Value = popped["messages"].as_array().unwrap().iter().map(ack).collect();
        lane.api.post("/api/v1/ack/batch", &json!({"acknowledgments": acks})).await;
    }
    let cli = Cli::of(&lane);
    let mut peeked: Vec<usize> =
        cli.text("peek Q --all --raw --since 1h").lines().map(|n| n.parse().unwrap()).collect();
    let mut listed: Vec<_> =
        cli.rows("dlq list --all").iter().map(|row| row["data"].as_u64().unwrap() as usize).collect();
    for numbers in [&mut peeked, &mut listed] {
        numbers.sort_unstable();
        assert!(numbers.iter().copied().eq(0..COUNT));
    }
    for (line, rows) in [("dlq list", 101), ("peek Q", 10)] {
        let said = cli.feed(line, "", 0);
        assert_eq!((said.out.lines().count(), said.error.contains("--all")), (rows, true));
    }
    assert_eq!(
        cli.json("groups seek __QUEUE_MODE__ -q Q --to-start --dry-run")["affected"]["redelivered"],
        COUNT
    );
    assert_eq!(cli.json("dlq replay Q --yes")["replayed"], COUNT);
}

#[tokio::test]
#[ignore = "needs script from util-linux"]
async fn a_prompt_defaults_to_no_and_purges_only_what_it_showed() {
    let lane = Lane::new("prompt");
    dead_letter(&lane, "first").await;
    let cli = Cli::of(&lane);
    for (reply, status, remaining) in [("", 1, 2), ("y", 0, 1)] {
        let meanwhile = dead_letter(&lane, if status == 0 { "during-yes" } else { "during-no" });
        let (prompt, code, _) = confirm(&cli, "dlq purge $QUEUE", meanwhile, reply).await;
        assert!(prompt.contains("first"));
        assert_eq!(code, status);
        assert_eq!(lane.dead_letters().await.len(), remaining);
    }
}

#[tokio::test]
#[ignore = "needs script from util-linux"]
async fn a_prompt_confirms_nothing_that_has_changed_behind_it() {
    for (prepare, command, interference) in [
        ("queues show Q", "queues delete $QUEUE", "push Q 1"),
        ("push Q 1 --partition eu", "queues delete-partition $QUEUE eu", "push Q 2 --partition eu"),
        ("queues show Q", "queues configure $QUEUE maxWaitTimeSeconds=1d", "queues configure Q leaseTime=9"),
        ("policies set Q --queues Q", "policies delete $QUEUE", "policies set Q priority=2"),
        ("schedules set Q s --every 1h", "schedules delete $QUEUE s", "schedules set Q s --every 2h --yes"),
        (
            "timers schedule Q k 1 --delay 1h",
            "timers cancel $QUEUE k",
            "timers schedule Q k 2 --delay 1h --yes",
        ),
        (
            "groups seek g --queue Q --to-end --create --yes",
            "groups delete g --queue $QUEUE",
            "groups pause g --queue Q",
        ),
        (
            "groups seek g --queue Q --to-end --create --yes",
            "groups seek g --queue $QUEUE --to-end",
            "groups seek g --queue Q --to-start --yes",
        ),
        (
            "groups seek Q --queue Q --to-end --create --yes",
            "groups delete $QUEUE",
            "contracts set Q Q requiredEffect=a",
        ),
        (
            "groups seek Q --queue Q --to-end --create --yes",
            "groups rename $QUEUE $QUEUE.2",
            "contracts set Q Q requiredEffect=a",
        ),
        (
            "contracts set Q g requiredEffect=a",
            "contracts delete $QUEUE g",
            "contracts set Q g requiredEffect=b --yes",
        ),
        (
            "contracts set Q g requiredEffect=a",
            "contracts set $QUEUE g requiredEffect=c",
            "contracts set Q g requiredEffect=b --yes",
        ),
        ("timers schedule Q k 1 --delay 1h", "timers purge $QUEUE", "timers schedule Q k 2 --delay 1h --yes"),
        (
            "timers schedule Q k 1 --delay 1h",
            "timers schedule $QUEUE k 3 --delay 1h",
            "timers schedule Q k 2 --delay 1h --yes",
        ),
    ] {
        let cli = Cli::of(&Lane::with("prompt", &["a"]).await);
        cli.text(prepare);
        let (_, code, output) = confirm(&cli, command, async { drop(cli.text(interference)) }, "y").await;
        assert!(code == 2 && output.contains("precondition_failed"), "{command}: {code} {output}");
        let (_, code, output) = confirm(&cli, command, async {}, "y").await;
        assert_eq!(code, 0, "{command}: {output}");
    }
}

#[tokio::test]
#[ignore = "needs script from util-linux"]
async fn a_prompt_to_skip_the_backlog_spares_later_messages() {
    let lane = Lane::with("prompt", &["a", "b"]).await;
    lane.complete(&lane.pop(1).await).await;
    let command = format!("groups seek {} --queue $QUEUE --to-end", lane.group);
    let (prompt, code, _) =
        confirm(&Cli::of(&lane), &command, async { drop(lane.push(&["c"]).await) }, "y").await;
    assert!(code == 0 && prompt.contains("skipping 1 message"), "{prompt}");
    assert_eq!(lane.ids().await, ["c"]);
}

#[tokio::test]
#[ignore = "needs script from util-linux"]
async fn a_prompt_for_a_file_does_not_revert_a_change_behind_it() {
    let cli = Cli::of(&Lane::with("prompt", &["a"]).await);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("[queues.{}]\nmaxWaitTimeSeconds = 9000\n", cli.queue)).unwrap();
    let command = format!("config apply {}", file.path().display());
    let (_, code, output) =
        confirm(&cli, &command, async { drop(cli.text("queues configure Q retryLimit=9")) }, "y").await;
    assert!(code == 2 && output.contains("precondition_failed"), "{code} {output}");
    assert_eq!(confirm(&cli, &command, async {}, "y").await.1, 0);
}

#[tokio::test]
#[ignore = "needs script from util-linux"]
async fn a_prompt_changes_no_shard_if_one_has_changed_behind_it() {
    let (cli, _lanes) = super::sharded::deploy().await;
    let push = |partition| drop(cli.text(&format!("push orders 1 --partition {partition}p")));
    (0..8).for_each(push);
    for partition in 0..8 {
        let (_, code, output) = confirm(&cli, "queues delete orders", async { push(partition) }, "y").await;
        assert!(code == 2 && output.contains("precondition_failed"), "{code} {output}");
        assert_eq!(cli.json("queues show orders")["totals"]["total"], 9 + partition);
    }
    assert_eq!(confirm(&cli, "queues delete orders", async {}, "y").await.1, 0);
}

/// Runs a command in a terminal, and replies to its prompt after `meanwhile`. Returns the prompt, the exit status and
/// the further output.
async fn confirm(
    cli: &Cli,
    command: &str,
    meanwhile: impl Future<Output = ()>,
    reply: &str,
) -> (String, i32, String) {
    // util-linux's `script` provides the terminal.
    let mut child = Command::new("script")
        .args(["-qec", &format!(r#""$COMBCTL" {command}"#), "/dev/null"])
        .envs([
            ("COMBCTL", env!("CARGO_BIN_EXE_combctl")),
            ("COMB_URL", &cli.url),
            ("QUEUE", &cli.queue),
            ("SHELL", "/bin/sh"),
        ])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut output, mut prompt) = (BufReader::new(child.stdout.take().unwrap()), Vec::new());
    while !prompt.ends_with(b"[y/N]") {
        assert!(output.read_until(b']', &mut prompt).unwrap() > 0, "{}", String::from_utf8_lossy(&prompt));
    }
    meanwhile.await;
    let mut keyboard = child.stdin.take().unwrap();
    writeln!(keyboard, "{reply}").unwrap();
    let rest = std::io::read_to_string(output).unwrap();
    (String::from_utf8(prompt).unwrap(), child.wait().unwrap().code().unwrap(), rest)
}

#[tokio::test]
async fn unsubscribe_frees_a_groups_subscriptions() {
    let lane = Lane::new("unsubscribe");
    let (cli, group) = (Cli::of(&lane), testkit::unique("waiting"));
    lane.api.pop(&format!("/queue/{}/partition/p", lane.queue), &[("consumerGroup", &group)]).await;
    cli.fails("groups unsubscribe --yes", 2, "--unused-since");
    let affected =
        cli.destroy(&format!("groups unsubscribe {group}"), &format!("groups subscriptions {group}"));
    assert_eq!(affected["subscriptions"], 1);
}
