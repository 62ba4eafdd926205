//! `combctl pop` and `ack`.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};

use serde_json::json;

use super::Cli;
use super::migrate::intercept;
use crate::setups::small;

impl Cli {
    /// Starts a command, and waits for its first warning.
    pub(super) fn start_until(&self, line: &str, warning: &str) -> Child {
        let mut child = self.command(line).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut first = String::new();
        BufReader::new(child.stderr.as_mut().unwrap()).read_line(&mut first).unwrap();
        assert!(first.contains(warning), "{first}");
        child
    }
}

#[tokio::test]
async fn a_receipt_completes_fails_or_is_rejected() {
    let (_daemon, lane) = small("popped");
    let cli = Cli::of(&lane);
    cli.fails("pop Q", 3, "popped");
    cli.feed("push Q --file -", "{\"total\":19.990}\n2\n1e400\n4\n", 0);
    let first = cli.feed("pop Q", "", 0);
    assert!(first.out.ends_with("  {\"total\":19.990}\n"), "{first:?}");
    cli.fails("pop Q", 1, "lease");
    let receipt = first.error.trim().rsplit(' ').next().unwrap();
    cli.fails(&format!("ack {receipt} failed"), 2, "nothing was acknowledged");
    assert!(cli.text(&format!("ack {receipt} --status retry")).ends_with(": returned\n"));
    let again = cli.text("pop Q --json");
    cli.fails(&format!("ack {receipt}"), 1, "rejected");
    assert!(cli.feed("ack", &again, 0).out.ends_with(": completed\n"));

    let second = cli.text("pop Q --json --wait 1m");
    assert!(cli.feed("ack - --error declined", &second, 2).error.contains("--status"));
    assert!(cli.feed("ack - --status dlq --error declined", &second, 0).out.contains("dead letter"));
    assert!(cli.text("dlq list Q").contains("declined"));
    let odd = cli.text("pop Q --json").replace(",\"", ",\n  \"");
    assert!(odd.contains("1e400") && cli.feed("ack", &odd, 0).out.ends_with(": completed\n"));
    let (_, closed) = std::io::pipe().unwrap();
    assert_eq!(cli.command("pop Q --ack").stdout(closed).output().unwrap().status.code(), Some(2));
    // This is what a program finds in place of a descriptor that was closed.
    let null = std::fs::File::options().read(true).write(true).open("/dev/null").unwrap();
    assert_eq!(cli.command("pop Q --ack").stdout(null).output().unwrap().status.code(), Some(2));
    assert_eq!(cli.text("pop Q --ack --raw --wait 1m"), "4\n");
    cli.fails("pop Q --wait 10ms", 1, "no message");
    cli.fails("pop Q --wait 0", 1, "no message");
    cli.fails("ack order-1", 2, "not a receipt");
    cli.fails("ack", 1, "nothing to acknowledge");
}

#[tokio::test]
async fn a_pop_creates_a_group_only_on_request() {
    let (_daemon, lane) = small("grouped");
    let cli = Cli::of(&lane);
    cli.text("push Q 1");
    cli.fails("pop Q --group billing", 3, "--start all");
    assert_eq!(cli.text("pop Q --group billing --start all --ack --raw"), "1\n");
    cli.fails("pop Q --group late --start new", 1, "no message");
    cli.fails("pop Q", 2, "--group");
    let names: Vec<_> = cli.rows("groups list").iter().map(|row| row["name"].clone()).collect();
    assert!(!names.contains(&json!("__QUEUE_MODE__")), "{names:?}");
    cli.text("push Q 2");
    assert_eq!(cli.text("pop Q --group late --ack --raw"), "2\n");
    cli.text("contracts set Q billing");
    cli.fails("pop Q --group billing", 2, "has a contract");
}

#[tokio::test]
async fn a_first_group_cannot_skip_a_backlog_that_retention_would_then_remove() {
    let (_daemon, lane) = small("retained");
    let cli = Cli::of(&lane);
    cli.text("queues configure Q retentionEnabled=true completedRetentionSeconds=1h");
    cli.text("push Q 1");
    cli.fails("pop Q --group look --start new", 2, "no group has read (1)");
    assert!(cli.rows("groups list").is_empty());
    cli.text("pop Q --group real --start all");
    cli.fails("pop Q --group look --start new", 1, "no message");
}

#[tokio::test]
async fn the_help_leads_with_the_everyday_commands_and_lists_all_others() {
    let (_daemon, lane) = small("unused");
    let cli = Cli::of(&lane);
    let help = cli.text("--help");
    let everyday = help.split_once("Everyday commands:\n").unwrap().1.split_once("\n\n").unwrap().0;
    assert!(everyday.lines().count() == 12 && everyday.contains("\n  pop "), "{help}");
    assert!(
        ["kv", "salvage", "token", "--url"].iter().all(|name| help.contains(&format!("  {name} "))),
        "{help}"
    );
    cli.fails("pek", 2, "peek");
}

#[tokio::test]
async fn an_ack_takes_the_status_that_a_script_has_added_to_the_message() {
    let (_daemon, lane) = small("edited");
    let cli = Cli::of(&lane);
    // The queue does not exist until this is due.
    cli.text("push Q 1 --delay 200ms");
    let popped = cli.text("pop Q --json --wait 1m");
    let with = |fields: &str| popped.replacen('{', &format!("{{{fields},"), 1);
    assert!(cli.feed("ack", with(r#""status":"done""#), 2).error.contains("not a status"));
    assert!(
        cli.feed("ack --status completed", with(r#""status":"failed""#), 2).error.contains("another status")
    );
    for field in [
        r#""retryAfterMs":1000"#,
        r#""Status":"failed""#,
        r#""success":false"#,
        r#""retry_after_ms":5"#,
        r#""verdict":"bad""#,
        r#""status":null"#,
    ] {
        assert!(cli.feed("ack", with(field), 2).error.contains("--status"), "{field}");
    }
    let list = format!("[{}]", with(r#""status":"dlq","error":"declined","note":1"#));
    assert!(cli.feed("ack", list, 0).out.contains("dead letter"));
    assert!(cli.text("dlq list Q").contains("declined"));
}

#[tokio::test]
async fn a_new_group_that_waits_for_its_queue_gets_the_first_message() {
    let (_daemon, lane) = small("awaited");
    let cli = Cli::of(&lane);
    let pop = cli.start_until("pop Q --group g --start new --wait 1m --ack --raw", "waiting for");
    cli.text("push Q 2");
    assert_eq!(pop.wait_with_output().unwrap().stdout, b"2\n");
}

#[tokio::test]
async fn neither_a_postponed_nor_an_unprinted_message_uses_up_its_deliveries() {
    let (_daemon, lane) = small("returned");
    let cli = Cli::of(&lane);
    cli.text("queues configure Q maxDeliveries=2");
    cli.text("push Q 1");
    for _ in 0..3 {
        let (_, closed) = std::io::pipe().unwrap();
        assert_eq!(cli.command("pop Q --wait 1m").stdout(closed).output().unwrap().status.code(), Some(2));
    }
    let postponed =
        cli.text("pop Q --json --wait 1m").replacen('{', r#"{"status":"retry","retryAfterMs":3600000,"#, 1);
    cli.feed("ack", postponed, 0);
    cli.fails("pop Q", 1, "no message");
    assert!(cli.rows("dlq list Q").is_empty());
}

#[tokio::test]
async fn a_pop_that_a_deletion_overtakes_does_not_create_its_group_again() {
    for (option, group) in [(" --group G --start all", "G"), ("", "__QUEUE_MODE__")] {
        let (_daemon, lane) = small("overtaken");
        let (cli, address) = (Cli::of(&lane), lane.api.daemon.address());
        cli.text("push Q 1");
        cli.text(&format!("pop Q --ack{option}"));
        let (proxy, intercepted) = intercept(address, &["/pop/"], 0);
        cli.command(&format!("--url http://{proxy} pop Q{option}")).output().unwrap();
        cli.text(&format!("groups delete {group} --yes"));

        let (mut connection, mut status) = (TcpStream::connect(address).unwrap(), String::new());
        connection.write_all(&intercepted.try_recv().unwrap()).unwrap();
        BufReader::new(connection).read_line(&mut status).unwrap();
        assert!(status.contains(" 400 "), "{status}");
        assert!(cli.rows("groups list").is_empty());
    }
}

#[tokio::test]
async fn a_deletion_of_its_group_ends_a_waiting_pop() {
    let (_daemon, lane) = small("ended");
    let cli = Cli::of(&lane);
    cli.text("push Q 1");
    cli.text("pop Q --group G --start all --ack");
    let pop = cli.start_until("pop Q --group G --start all --wait 5m", "the group exists");
    cli.text("groups delete G --yes");
    let output = pop.wait_with_output().unwrap();
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(3), &b""[..]));
    assert!(cli.rows("groups list").is_empty());
}

#[tokio::test]
async fn a_waiting_pop_outlasts_a_restart() {
    let (daemon, lane) = small("restarted");
    let cli = Cli::of(&lane);
    cli.text("queues configure Q");
    daemon.kill();
    cli.fails("pop Q", 5, "cannot reach");
    let pop = cli.start_until("pop Q --wait 5m --ack --raw", "still waiting");
    daemon.restart_in_place();
    cli.text("push Q 1");
    assert_eq!(pop.wait_with_output().unwrap().stdout, b"1\n");
}

#[tokio::test]
async fn a_group_continues_in_a_queue_that_was_created_again_and_under_its_new_name() {
    let (_daemon, lane) = small("again");
    let cli = Cli::of(&lane);
    cli.text("push Q 1");
    cli.text("pop Q --group G --start all --ack");
    cli.text("queues delete Q --yes");
    cli.text("push Q 2");
    assert_eq!(cli.text("pop Q --group G --ack --raw"), "2\n");
    cli.text("groups rename G successor --yes");
    cli.fails("pop Q --group G", 2, "successor");
}

#[tokio::test]
async fn the_daemon_lists_the_groups_of_one_queue() {
    let (_daemon, lane) = small("listed");
    let cli = Cli::of(&lane);
    for queue in ["one", "two"] {
        cli.text(&format!("push {queue} 1"));
        cli.text(&format!("pop {queue} --ack"));
    }
    for (query, rows) in [("", 2), ("?queue=", 2), ("?queue=two", 1), ("?queue=three", 0)] {
        let listed = lane.api.get(&format!("/api/v1/consumer-groups{query}")).await.json();
        assert_eq!(listed.as_array().unwrap().len(), rows, "{query}");
    }
}

#[tokio::test]
async fn an_ack_does_not_wait_for_the_end_of_its_input() {
    let (_daemon, lane) = small("streamed");
    let cli = Cli::of(&lane);
    cli.feed("push Q --file -", "1\n2\n3\n4\n", 0);
    for is_json in [true, false] {
        let mut ack = cli.command("ack").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut input, mut lines) =
            (ack.stdin.take().unwrap(), BufReader::new(ack.stdout.take().unwrap()).lines());
        for _ in 0..2 {
            let message = cli.json("pop Q");
            writeln!(input, "{}", if is_json { &message } else { &message["receipt"] }).unwrap();
            assert!(lines.next().unwrap().unwrap().ends_with(": completed"));
        }
        writeln!(input, "{{}}").unwrap();
        assert_eq!(ack.wait().unwrap().code(), Some(2));
    }
}

#[tokio::test]
async fn an_ack_prints_its_array_of_results_while_it_reads() {
    let (_daemon, lane) = small("listed");
    let cli = Cli::of(&lane);
    cli.feed("push Q --file -", "1\n2\n", 0);
    let mut ack = cli.command("ack --json").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut input, mut output) = (ack.stdin.take().unwrap(), BufReader::new(ack.stdout.take().unwrap()));
    let mut printed = String::new();
    for _ in 0..2 {
        writeln!(input, "{}", cli.json("pop Q")).unwrap();
        output.read_line(&mut printed).unwrap();
    }
    drop(input);
    output.read_line(&mut printed).unwrap();
    let results: Vec<serde_json::Value> = serde_json::from_str(&printed).unwrap();
    assert!(results.len() == 2 && results.iter().all(|result| result["success"] == true), "{printed}");
    assert!(ack.wait().unwrap().success());
}

#[tokio::test]
async fn an_ack_that_loses_its_connection_is_sent_again_if_there_are_several_urls() {
    let (daemon, lane) = small("resent");
    let cli = Cli::of(&lane);
    cli.text("push Q 1");
    let (proxy, intercepted) = intercept(daemon.address(), &["/ack"], 0);
    let said = cli.feed(&format!("--url http://{proxy},{} ack", daemon.url()), cli.text("pop Q --json"), 0);
    assert!(intercepted.try_recv().is_ok() && said.out.ends_with(": completed\n"), "{said:?}");

    cli.feed("push Q --file -", "2\n3\n", 0);
    let (proxy, intercepted) = intercept(daemon.address(), &["/ack"], 0);
    assert_eq!(cli.text(&format!("--url http://{proxy},{} pop Q --ack --raw", daemon.url())), "2\n");
    assert!(intercepted.try_recv().is_ok());
    // With one URL, the error has the command that completes the message.
    let (proxy, _intercepted) = intercept(daemon.address(), &["/ack"], 0);
    let error = cli.feed(&format!("--url http://{proxy} pop Q --ack"), "", 5).error;
    let receipt = error.split_once("`combctl ack ").unwrap().1.split_once('`').unwrap().0;
    assert!(cli.text(&format!("ack {receipt}")).ends_with(": completed\n"));
}

#[tokio::test]
async fn an_ack_that_cannot_reach_its_daemon_ends_its_pipe() {
    let (daemon, lane) = small("unreached");
    let cli = Cli::of(&lane);
    cli.text("push Q 1");
    let message = cli.json("pop Q");
    daemon.kill();
    let mut ack = cli.command("ack").stdin(Stdio::piped()).spawn().unwrap();
    let mut input = ack.stdin.take().unwrap();
    writeln!(input, "{message}").unwrap();
    assert_eq!(ack.wait().unwrap().code(), Some(5));
}

#[tokio::test]
async fn a_new_group_keeps_its_start_when_its_wait_for_the_queue_ends() {
    let (_daemon, lane) = small("expired");
    let cli = Cli::of(&lane);
    cli.fails("pop Q --group g --start new --wait 10ms", 1, "creates it now");
    cli.text("push Q 1");
    assert_eq!(cli.text("pop Q --group g --start new --ack --raw"), "1\n");
}
