//! Decisions for many operations at once.

use serde_json::json;
use testkit::desk::{Desk, Job};

use super::Cli;

/// Makes this many operations indeterminate. The first has the reason `timeout`, and the others `KeyError`.
pub(super) async fn indeterminate(name: &str, count: usize) -> (Desk, Cli, Vec<Job>) {
    indeterminate_under(name, count, json!({})).await
}

async fn indeterminate_under(name: &str, count: usize, contract: serde_json::Value) -> (Desk, Cli, Vec<Job>) {
    let desk = Desk::new(name, contract).await;
    let cli = Cli::of(&desk.lane);
    cli.feed("push Q -p P", "{}\n".repeat(count), 0);
    let jobs = desk.reserve_all(count).await;
    let steps = jobs.iter().enumerate().flat_map(|(index, job)| {
        let reason = if index == 0 { "timeout" } else { "KeyError: 'amount'" };
        [json!({"step": "attempt"}), json!({"step": "unknown", "reason": reason})].map(|mut step| {
            (step["operationId"], step["attemptId"]) = (job.id().into(), "1".into());
            job.shown_with(step)
        })
    });
    desk.lane.api.post("/api/v1/operations/batch", &json!({"steps": steps.collect::<Vec<_>>()})).await;
    assert_eq!(cli.rows("operations list -q Q --state indeterminate --all").len(), count);
    (desk, cli, jobs)
}

#[tokio::test]
async fn an_unknown_outcome_is_cancelled_in_one_commit() {
    let (desk, cli, jobs) =
        indeterminate_under("cancelled", 1, json!({"indeterminate": {"order": "park"}})).await;
    let cancel =
        "operations reconcile --by on-call --outcome did-not-happen --terminate --reason withdrawn --yes";
    cli.fails(&format!("{cancel} -q Q"), 2, "exactly one operation id");
    desk.ack(&jobs[0], "retry").await;
    testkit::wait::until(async || desk.operation(jobs[0].id()).await["inLane"] == true).await;
    desk.wait_for_attempt_end(jobs[0].id()).await;
    cli.fails(&format!("{cancel} {} --attempt older", jobs[0].id()), 2, "nothing was recorded");
    assert_eq!(desk.state(jobs[0].id()).await, "effect_indeterminate");
    assert_eq!(cli.json(&format!("{cancel} {}", jobs[0].id()))["verdict"], "failed");
    let found = cli.text(&format!("find {} -q Q", jobs[0].message.transaction_id));
    assert!(found.contains("terminated") && !found.contains("completed"), "{found}");
}

#[tokio::test]
async fn a_filter_selects_the_operations_of_a_decision() {
    let (desk, cli, jobs) = indeterminate("filtered", 131).await;
    for job in &jobs {
        desk.wait_for_attempt_end(job.id()).await;
    }
    let reconcile = "operations reconcile --by on-call --outcome did-not-happen";
    cli.fails(&format!("{reconcile} --yes"), 2, "select the operations");
    cli.fails(&format!("{reconcile} -q Q {} --yes", jobs[0].id()), 2, "cannot be used");
    assert_eq!(cli.json(&format!("{reconcile} -q Q --received-before 1d"))["applied"], 0);
    let line = format!("{reconcile} -q Q --error KeyError");
    assert_eq!(cli.text(&format!("{line} --dry-run")).matches("KeyError").count(), 130);
    let planned = cli.destroy(&line, "operations list -q Q --all")["operations"].take();
    assert_eq!(planned.as_array().unwrap().len(), 130);
    assert!(planned[0]["attemptId"] == "1" && planned[0]["fence"] == jobs[1].fence(), "{planned}");
    assert_eq!(cli.rows("operations list -q Q --state pending-effect --all").len(), 130);
    assert_eq!(desk.state(jobs[0].id()).await, "effect_indeterminate");

    for (step, applied) in
        [("terminate --state pending-effect --limit 5", 5), ("terminate", 1), ("reopen", 6)]
    {
        let summary = cli.json(&format!("operations {step} -q Q --by on-call --reason checked --yes"));
        assert_eq!(json!([summary["applied"], summary["rejected"]]), json!([applied, 0]), "{step}");
    }
}

#[tokio::test]
async fn a_list_is_decided_as_far_as_possible_and_rejections_fail_the_command() {
    let (desk, cli, jobs) = indeterminate("listed", 3).await;
    let [a, b, c] = [0, 1, 2].map(|index| jobs[index].id());
    let happened = "operations reconcile --by on-call --outcome happened --yes";
    cli.fails(&format!("{happened} {a} {b} --result-id ch_1"), 2, "exactly one operation");
    let denial = "operations reconcile --by on-call --outcome did-not-happen --yes -f -";
    assert!(cli.feed(denial, format!("{a} ch_1"), 2).error.contains("contradicts"));
    for entry in [json!({"id": a, "result_id": "ch_1"}), json!({"id": a, "outcome": "happened"})] {
        assert!(cli.feed(denial, entry.to_string(), 2).error.contains("contradicts"));
    }
    let contrary = json!({"id": a, "outcome": "did_not_happen", "resultId": "checked"}).to_string();
    assert!(cli.feed(&format!("{happened} -f -"), contrary, 2).error.contains("contradicts"));
    for word in ["#N/A", "not_found", "-"] {
        assert!(cli.feed(&format!("{happened} -f -"), format!("{a},{word}"), 2).error.contains("no result"));
    }
    assert!(cli.feed(&format!("{happened} -f -"), format!("{a} ch_1\n{a} ch_2"), 2).error.contains("twice"));

    let list = format!("\u{feff}{a},ch_1\r\n{b}\r\n{a},ch_1\r\n{}\r\n", uuid::Uuid::max());
    let summary = cli.feed(&format!("{happened} -f - --json"), list, 1).json();
    let codes: Vec<_> = summary["results"].as_array().unwrap().iter().map(|result| &result["code"]).collect();
    assert_eq!(json!(codes), json!(["no_such_operation", null, "result_required"]), "{summary}");
    assert_eq!(desk.operation(a).await["evidence"]["resultId"], "ch_1");

    // A saved dry run applies only to the attempts that it names.
    let terminate = "operations terminate --by on-call --reason checked";
    let mut saved = cli.json(&format!("{terminate} {b} {c} --dry-run"));
    saved["affected"]["operations"][0]["attemptId"] = json!("0");
    let said = cli.feed(&format!("{terminate} -f - --yes"), saved.to_string(), 1);
    assert!(
        said.out.contains("stale_attempt") && said.out.contains("Applied 1 decision; 1 rejected."),
        "{said:?}"
    );
    assert_eq!([desk.state(b).await, desk.state(c).await], ["effect_indeterminate", "terminal_failure"]);
}

#[tokio::test]
async fn an_operator_lists_and_records_failure_steps() {
    let desk = Desk::new("failure-step", json!({"failureStep": "required"})).await;
    let cli = Cli::of(&desk.lane);
    cli.feed("push Q -p P", "{}\n".repeat(3), 0);
    let jobs = desk.reserve_all(3).await;
    let decide = |step, what: &str| format!("operations {step} {what} --by on-call --reason stop --yes");
    for job in &jobs[..2] {
        assert!(cli.text(&decide("terminate", job.id())).contains("still has to run its failure step"));
    }
    let awaiting = "operations list -q Q --awaiting failure-step";
    assert_eq!(cli.rows(awaiting).len(), 2);
    cli.fails(&decide("conclude", jobs[2].id()), 2, "no_failure_step");
    cli.text(&decide("conclude", jobs[0].id()));
    assert!(cli.text(&format!("operations show {}", jobs[0].id())).contains("failure step was recorded"));
    assert_eq!(cli.json(&decide("conclude", "-q Q"))["applied"], 1);
    assert!(cli.rows(awaiting).is_empty());
}

#[tokio::test]
async fn reopening_cancelled_work_warns_of_its_effect() {
    let desk = Desk::new("reopen-cancelled", json!({"failureStep": "required"})).await;
    let cli = Cli::of(&desk.lane);
    cli.feed("push Q -p P", "{}\n".repeat(2), 0);
    let jobs = desk.reserve_all(2).await;
    let decide = |step: &str, what: &str| format!("operations {step} {what} --by on-call --reason checked");
    for (step, job) in [("terminate", &jobs[0]), ("terminate", &jobs[1]), ("conclude", &jobs[0])] {
        let said = cli.feed(&format!("{} --yes", decide(step, job.id())), "", 0);
        assert!(!said.error.contains("repeats the effect"), "{said:?}");
    }
    let single = cli.text(&format!("{} --dry-run", decide("reopen", jobs[1].id())));
    assert!(single.contains("Warning: an operator terminated 1 operation. A replay"), "{single}");

    let reopen = decide("reopen", "-q Q");
    let warning = "an operator terminated 2 operations, and the failure step has run for 1 operation. \
                   A replay or redelivery then runs or repeats the effect";
    let preview = cli.text(&format!("{reopen} --dry-run"));
    assert!(preview.contains(warning), "{preview}");
    cli.fails(&reopen, 2, warning);
    cli.fails(&format!("{reopen} --yes"), 0, warning);
}

#[tokio::test]
async fn reopening_work_that_only_failed_gives_no_warning() {
    let desk = Desk::new("reopen-failed", json!({})).await;
    desk.push("order-1", json!({})).await;
    let job = desk.reserve().await;
    desk.ack(&job, "dlq").await;
    let preview = Cli::of(&desk.lane).text("operations reopen -q Q --by on-call --reason fixed --dry-run");
    assert!(preview.contains("reopen 1 operation") && !preview.contains("Warning"), "{preview}");
}

#[tokio::test]
async fn an_operator_lists_and_records_local_commits() {
    let desk = Desk::new("local-commit", json!({"localCommit": "required"})).await;
    let cli = Cli::of(&desk.lane);
    cli.feed("push Q -p P", "{}\n".repeat(4), 0);
    let jobs = desk.reserve_all(4).await;
    for job in &jobs[..3] {
        desk.take(job, "attempt", json!({"attemptId": "1"})).await;
        desk.take(job, "confirm", json!({"resultId": "ch_1"})).await;
    }
    let (awaiting, commit) =
        ("operations list -q Q --awaiting local-commit", "operations commit --by on-call --reason paid");
    assert_eq!(cli.rows(awaiting).len(), 3);
    cli.fails(&format!("{commit} {} --yes", jobs[3].id()), 2, "not_confirmed");
    cli.fails(&format!("{commit} {} --result-id ch_2 --yes", jobs[0].id()), 2, "result_differs");
    cli.destroy(&format!("{commit} {} --result-id ch_1", jobs[0].id()), awaiting);
    assert!(cli.text(&format!("operations show {}", jobs[0].id())).contains("localCommittedAt"));
    assert_eq!(cli.json(&format!("{commit} -q Q --yes"))["applied"], 2);
    assert!(cli.rows(awaiting).is_empty());
}
