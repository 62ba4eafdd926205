//! Contracts and operations.

use serde_json::json;
use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::wait;

use super::Cli;

#[test]
fn a_contract_is_edited_saved_and_ended() {
    let cli = Cli::of(&Lane::new("contract"));
    cli.feed("contracts set Q G -f - attemptMaxSeconds=2m", r#"{"evidence":{"source":"bank"}}"#, 0);
    let saved = cli.json("contracts show Q G");
    let plan = cli.destroy("contracts set Q G evidence.requireResultId=true", "contracts show Q G");
    assert_eq!(plan["changes"], json!([{"key": "evidence.requireResultId", "from": false, "to": true}]));
    let contract = &cli.json("contracts list -q Q")[0]["contract"];
    assert_eq!(json!([contract["evidence"]["source"], contract["attemptMaxSeconds"]]), json!(["bank", 120]));
    cli.fails("contracts set Q G typo=1 --yes", 2, "typo");
    cli.destroy("contracts delete Q G", "contracts show Q G");
    assert_eq!(
        cli.feed("contracts set Q G -f - --json", saved.to_string(), 0).json()["contract"],
        saved["contract"]
    );
    assert_eq!(cli.json("contracts release Q G --by me --reason checked --yes")["releasedOperations"], 0);
}

#[tokio::test]
async fn an_unknown_outcome_is_listed_terminated_reopened_and_reconciled() {
    let desk = Desk::new("decisions", json!({})).await;
    desk.push("order-1", json!({})).await;
    let job = desk.reserve().await;
    for step in ["attempt", "unknown"] {
        desk.take(&job, step, json!({"attemptId": "1"})).await;
    }
    let (cli, id) = (Cli::of(&desk.lane), job.id());
    assert_eq!(cli.json("operations list -q Q --state indeterminate")[0]["id"], id);
    assert_eq!(cli.json(&format!("operations show {id}"))["statement"]["complete"], false);
    cli.fails("operations show order-1", 2, "operations find");
    cli.fails("queues delete Q --dry-run", 2, "--force");
    cli.fails("groups seek G -q Q --to-end --dry-run", 2, "--skip");
    let denial = format!("operations reconcile {id} --outcome did-not-happen --yes");
    cli.fails(&denial, 2, "--by");
    cli.fails(&format!("{denial} --result-id ch_1"), 2, "--outcome happened");
    cli.fails(&format!("{denial} --by on-call --attempt 0"), 2, "stale_attempt");
    for step in ["terminate", "reopen", "reconcile --outcome happened --result-id ch_1"] {
        cli.destroy(&format!("operations {step} {id} --by on-call --reason checked"), "operations list -q Q");
    }
    let operation = desk.operation(id).await;
    assert_eq!(
        json!([operation["evidence"]["resultId"], operation["decidedBy"]]),
        json!(["ch_1", "on-call"])
    );
    let second = format!("operations reconcile {id} --outcome happened --result-id ch_2 --by ann --yes");
    cli.fails(&second, 2, "--contrary");
    assert_eq!(desk.operation(id).await, operation);
    assert!(cli.text(&format!("{second} --contrary")).contains("Its verdict is double_effect."));
}

#[tokio::test]
async fn operations_without_an_owner_are_paged_and_reconciled() {
    let desk = Desk::new("many", json!({})).await;
    let cli = Cli::of(&desk.lane);
    cli.feed("push Q -p P", "{}\n".repeat(1010), 0);
    desk.lane.pop(1010).await;
    let operations = cli.rows("operations list -q Q --all");
    assert_eq!((operations.len(), cli.rows("operations list -q Q --limit 3").len()), (1010, 3));
    let id = operations[0]["id"].as_str().unwrap();
    let line = format!("operations reconcile {id} --outcome happened --result-id ch_1 --by on-call --yes");
    assert_eq!(cli.json(&line)["state"], "effect_confirmed");
    assert!(cli.text("queues delete Q --force --dry-run").contains("terminate 1010 open operations"));
    let exported = || {
        let lines = cli.feed("operations export -q Q", "", 0).lines();
        (
            lines.len(),
            lines.iter().map(|line| line["id"].as_str()).collect::<std::collections::BTreeSet<_>>().len(),
        )
    };
    assert_eq!(exported(), (1010, 1010));
    assert_eq!(cli.json("queues delete Q --force --yes")["existed"], true);
    assert_eq!(exported(), (1010, 1010), "evidence outlives its queue");
}

#[tokio::test]
async fn open_and_archived_operations_are_found_filtered_and_exported() {
    let desk = Desk::new(
        "search",
        json!({"operationKey": "/order", "attempt": "optional", "retentionHorizonSeconds": 1}),
    )
    .await;
    // The open operation's message keeps the archive beyond its horizon.
    for (transaction, order) in [("charged", 4711), ("failed", 4712), ("4713", 4713)] {
        desk.push(transaction, json!({"order": order})).await;
    }
    let charged = desk.reserve().await;
    desk.ack_proven(&charged, "ch_1").await;
    desk.refused(&charged, "confirm", json!({"resultId": "ch_2"})).await;
    let failed = desk.reserve().await;
    desk.ack(&failed, "dlq").await;
    desk.reserve().await;
    let cli = Cli::of(&desk.lane);
    wait::block_until(|| cli.rows("operations list -q Q").len() == 1);
    for (command, expected) in [
        ("find 4711", "4711"),
        ("find failed", "4712"),
        ("find 4713", "4713"),
        ("list --open", "4713"),
        ("list --settled", "4711 4712"),
        ("list --since 1h", "4711 4712"),
        ("list --before 1h", ""),
        ("list --state terminal-failure", "4712"),
        ("list --verdict double-effect", "4711"),
        ("list --state reserved --verdict in-progress", "4713"),
    ] {
        let rows = cli.rows(&format!("operations {command} -q Q"));
        assert_eq!(
            rows.iter().map(|row| row["key"].as_str().unwrap()).collect::<Vec<_>>().join(" "),
            expected,
            "{command}"
        );
    }
    cli.fails("operations find 4714 -q Q", 3, "no operation has");
    for (options, count) in [("--keys", 3), ("--state reserved", 1), ("--since 1h", 2)] {
        let lines = cli.feed(&format!("operations export -q Q {options}"), "", 0).lines();
        assert!(
            lines.len() == count && lines.iter().all(|line| line["key"].is_string() == (options == "--keys")),
            "{lines:?}"
        );
    }
    let show = format!("operations show {}", failed.id());
    cli.destroy(&format!("operations compensate {} --result-id re_1 --by ann", failed.id()), &show);
    assert!(["dead_lettered", r#"resultId="re_1""#].iter().all(|word| cli.text(&show).contains(word)));
    let reopen = format!("operations reopen {} --by ann --reason fixed --yes", failed.id());
    assert!(cli.text(&reopen).contains("combctl dlq replay"));
}
