//! Decisions and releases that a change has overtaken, and decisions that add nothing to the record.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use serde_json::json;
use testkit::Daemon;
use testkit::desk::Desk;

use super::Cli;
use super::decisions::indeterminate;

#[tokio::test]
async fn a_saved_list_is_not_applied_to_operations_that_were_decided_meanwhile() {
    let (desk, cli, jobs) = indeterminate("overtaken", 3).await;
    let [a, b, c] = [0, 1, 2].map(|index| jobs[index].id());
    let happened = "operations reconcile --by on-call --outcome happened";
    let mut saved = cli.json(&format!("{happened} {a} {b} {c} --dry-run"));
    saved["affected"]["operations"]
        .as_array_mut()
        .unwrap()
        .iter_mut()
        .for_each(|it| it["resultId"] = json!("ch_2"));
    cli.text(&format!("{happened} {a} --result-id ch_1 --yes"));
    desk.wait_for_attempt_end(b).await;
    cli.text(&format!("operations reconcile {b} --by on-call --outcome did-not-happen --yes"));

    let history = async |id| desk.operation(id).await["history"].take();
    let before = [history(a).await, history(b).await];
    let summary = cli.feed(&format!("{happened} -f - --yes --json"), saved.to_string(), 1).json();
    let codes: Vec<_> = summary["results"].as_array().unwrap().iter().map(|result| &result["code"]).collect();
    assert_eq!(json!(codes), json!(["precondition_failed", "precondition_failed", null]), "{summary}");
    assert_eq!([history(a).await, history(b).await], before);

    let said = cli.feed(&format!("{happened} -f - --yes"), format!("{a} ch_1\n{b} ch_3"), 0).out;
    assert!(said.contains("Applied 1 decision; 0 rejected. Nothing was recorded for 1 operation"), "{said}");
    assert_eq!(desk.state(b).await, "effect_confirmed");
}

#[tokio::test]
async fn a_repeated_decision_says_that_nothing_was_recorded() {
    let (_desk, cli, jobs) = indeterminate("repeated", 1).await;
    for step in ["terminate --reason cancelled", "compensate --result-id re_1"] {
        let line = format!("operations {step} {} --by on-call --yes", jobs[0].id());
        assert!(!cli.text(&line).contains("Nothing was recorded"), "{step}");
        assert!(cli.text(&line).contains("Nothing was recorded"), "{step}");
    }
}

#[tokio::test]
#[ignore = "needs script from util-linux"]
async fn a_prompt_releases_only_the_held_work_that_it_showed() {
    let desk = Desk::on(Daemon::start(testkit::SHARED).into(), "prompted", json!({})).await;
    let cli = Cli::of(&desk.lane);
    desk.push("order-1", json!(1)).await;
    cli.text("contracts declare-restore --by on-call --reason restored --yes");
    let line = format!(
        "{} contracts release {} {} --by on-call --reason checked --url {}",
        env!("CARGO_BIN_EXE_combctl"),
        cli.queue,
        cli.group,
        cli.url
    );
    for is_overtaken in [true, false] {
        let mut script = Command::new("script");
        script.args(["-qec", &line, "/dev/null"]).env("SHELL", "/bin/sh");
        let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(child.stdout.as_mut().unwrap()).read_until(b'?', &mut Vec::new()).unwrap();
        if is_overtaken {
            desk.pop(1, 60).await;
        }
        let mut keyboard = child.stdin.take().unwrap();
        writeln!(keyboard, "y").unwrap();
        assert_eq!(child.wait().unwrap().success(), !is_overtaken);
        assert_eq!(cli.rows("operations list -q Q --awaiting release").len(), usize::from(is_overtaken));
    }
}
