//! Schedules, alone and in configuration files, and delayed pushes.

use std::sync::Arc;

use serde_json::json;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use super::Cli;

/// Parsing would reorder, round or reject its parts.
const EXACT: &str = r#"{"z":1.10,"a":123456789012345678901234567890,"e":1e999}"#;

const FILE: &str = r#"
[queues."shop.reports"]

[schedules."shop.reports".nightly]
cron = "30  2 * * *"
timezone = "Europe/Rome"
payload = { report = "sales", "a.b" = [1.5, {}], after = 120 }
headers."x.tenant" = "acme"

[schedules."shop.reports".poll]
everySeconds = "10m"
catchUp = "None"
payloadJson = '{"id": 123456789012345678901234567890, "cursor": null}'
"#;

fn fresh() -> Cli {
    Cli::of(&Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "schedules"))
}

#[test]
fn a_schedule_is_set_controlled_and_deleted() {
    let cli = Cli::of(&Lane::new("schedules").partition("eu").group("..\u{202e}?%41"));
    cli.fails("schedules set Q G", 2, "--cron");
    cli.fails("schedules set Q G --cron 0\t0\t30\t2\t*", 2, "never fires");
    cli.fails("schedules set Q G --every 1500ms", 2, "whole seconds");
    cli.fails("schedules set Q G --every 1h --timezone UTC", 2, "--timezone");
    cli.text("schedules set Q G --every 1h --dry-run");
    cli.fails("schedules set Q G --every 1h --skip-if-unfinished false", 2, "takes no value");
    for action in ["show", "pause", "resume", "run", "delete"] {
        cli.fails(&format!("schedules {action} Q G"), 3, "schedules list");
    }
    let set = format!("schedules set Q G {EXACT} --cron @yearly --timezone Asia/Tokyo -p P --header a=b");
    assert_eq!(cli.text(&set).matches("-12-31T15:00:00").count(), 3);
    assert!(cli.text(&set).contains("unchanged"));
    assert!(cli.text("schedules show Q G --json").contains(EXACT));
    cli.text("schedules run Q G");
    assert!(cli.text("peek Q --partition P").contains(EXACT));

    cli.destroy("schedules set Q G --every 300d --catch-up all --skip-if-unfinished", "schedules show Q G");
    let paused = cli.json("schedules pause Q G");
    let fields = ["paused", "everySeconds", "payload", "catchUp", "skipIfUnfinished"].map(|key| &paused[key]);
    assert_eq!(json!(fields), json!([true, 300 * 86_400, {}, "all", true]));
    let listed = cli.text("schedules list Q");
    assert!(listed.contains(paused["lastRun"]["at"].as_str().unwrap()) && listed.contains("yes"), "{listed}");
    assert_eq!(cli.json("schedules resume Q G")["paused"], false);
    cli.destroy("schedules delete Q G", "schedules list Q");

    for name in ["a", "b"] {
        cli.text(&format!("schedules set Q {name} --cron @yearly"));
    }
    assert_eq!(cli.rows("schedules list Q --limit 1").len(), 1);
    cli.fails("queues delete Q", 2, "2 schedules");
    assert_eq!(cli.destroy("queues delete Q", "schedules list Q")["schedules"][1]["name"], "b");
}

#[test]
fn a_schedule_is_described_in_words_with_its_warnings() {
    let cli = fresh();
    for line in [
        "set q s --cron 0\t*/20\t*\t*\t*\tAsia/Tokyo --dry-run",
        "set q s --cron 0\t*/20\t*\t*\t*\tAsia/Tokyo",
        "show q s",
    ] {
        let said = cli.feed(&format!("schedules {line}"), "", 0);
        assert!(said.out.contains("hour 0 and 20 (Asia/Tokyo)"), "{said:?}");
        assert_eq!(said.error.matches("does not mean every 20 hours").count(), 1, "{said:?}");
    }
    assert!(cli.text("schedules list").contains("hour 0 and 20 (Asia/Tokyo)"));
}

#[tokio::test]
async fn a_delayed_push_is_deduplicated_cancelled_and_delivered() {
    let lane = Lane::new("delays").partition("eu");
    let cli = Cli::of(&lane);
    cli.fails("push Q 1 --at 1h", 2, "--delay");
    let tomorrow = jiff::Timestamp::from_second(jiff::Timestamp::now().as_second() + 86_400).unwrap();
    let pushed = cli.json(&format!("push Q 1 --at {tomorrow} --id a:%"));
    assert_eq!(pushed["last"]["deliverAt"], format!("{tomorrow:.6}"));
    assert_eq!(cli.json("push Q 1 --delay 1h --id a:%")["duplicates"], 1);
    cli.text("push Q 1 --delay 1h --id a:% -p P");
    cli.fails("timers cancel Q --id a --yes", 3, "may have fired");
    cli.fails("timers cancel Q --id a:% --yes", 2, "--partition");
    cli.destroy("timers cancel Q --id a:% -p P", "timers list Q");
    cli.destroy("timers cancel Q --id a:%", "timers list Q");

    let soon = "push Q 1 --delay 1ms --id fired -p P --header a=b";
    cli.text(soon);
    assert_eq!(lane.pop_with(&[("wait", "true"), ("autoAck", "true")]).await.ids(), ["fired"]);
    assert_eq!(cli.json("peek Q")["headers"], json!({"a": "b"}));
    assert_eq!(cli.json(soon)["duplicates"], 1);
    assert_eq!(cli.feed("push Q --delay 1h --batch 1000 --json", "1\n".repeat(300), 0).json()["stored"], 300);
    assert_eq!(cli.rows("timers list Q --all").len(), 300);
}

#[test]
fn a_file_with_schedules_is_validated_applied_and_exported_exactly() {
    let (cli, copy) = (fresh(), fresh());
    for (good, bad, hint) in [
        ("30  2", "30 25", "schedule \"nightly\""),
        ("Rome", "Roma", "timezone"),
        ("catchUp", "catchup", "catchup"),
        ("10m", "soon", "everySeconds"),
        ("null}", "null", "payloadJson"),
        ("120", "2026-01-01", "quote it"),
        ("catchUp", "payload = 1\ncatchUp", "either"),
        ("\"shop.reports\".poll", "shop.reports.poll", "quote names"),
    ] {
        let said = cli.feed("config apply -", FILE.replace(good, bad), 2);
        assert!(said.error.contains(hint), "{said:?}");
    }
    assert!(cli.feed("config diff -", FILE, 1).out.contains("3 changes"));
    assert!(cli.rows("queues list").is_empty() && cli.json("config export").get("schedules").is_none());
    cli.feed("config apply -", FILE, 0);
    cli.text("schedules pause shop.reports poll");
    let exported = cli.text("config export");
    for file in [FILE, &exported, &cli.text("config export --json")] {
        assert_eq!(cli.feed("config apply - --prune-schedules", file, 0).out, "No changes.\n");
    }
    copy.feed("config apply -", &exported, 0);
    assert_eq!(copy.text("config export"), exported);
    assert!(copy.text("schedules show shop.reports poll").contains("123456789012345678901234567890"));
    for (old, new) in [("890,", "891,"), ("120", "\"2m\""), ("{}]", "[]]"), ("acme", "other")] {
        assert!(cli.feed("config apply -", FILE.replace(old, new), 2).error.contains("--yes"), "{new}");
    }
    cli.feed("config apply - --yes", FILE.replace("10m", "20m"), 0);
    let changed = cli.json("schedules show shop.reports poll");
    assert_eq!(json!([changed["everySeconds"], changed["paused"]]), json!([1200, true]));
}

#[test]
fn pruning_keeps_schedules_unless_it_names_them() {
    let cli = fresh();
    cli.text("schedules set shop.reports of-a-worker --cron @yearly");
    assert!(cli.feed("config apply - --prune --yes", FILE, 0).error.contains("--prune-schedules"));
    cli.feed("config diff - --prune", FILE, 0);
    assert!(cli.feed("config apply - --prune-schedules", FILE, 2).error.contains("of-a-worker"));
    assert_eq!(cli.rows("schedules list").len(), 3);
    cli.feed("config apply - --prune-schedules --yes", FILE, 0);
    assert_eq!(cli.rows("schedules list").len(), 2);
}

#[test]
fn a_file_can_raise_the_quota_that_its_schedules_need() {
    let cli = fresh();
    let policy =
        |bytes: &str| format!("[policies.shop]\nqueues = ['shop.*']\nquotas.timerBytes = '{bytes}'\n");
    cli.feed("config apply -", policy("1B"), 0);
    assert!(cli.feed("config apply -", policy("1B") + FILE, 5).error.contains("quota_exceeded"));
    assert!(cli.rows("queues list").is_empty());
    cli.feed("config apply -", policy("1MiB") + FILE, 0);
    assert_eq!(cli.rows("schedules list").len(), 2);
}
