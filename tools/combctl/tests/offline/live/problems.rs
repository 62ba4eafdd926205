//! Provokes problems, and checks the API, `/health`, the metrics and `combctl status`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::sync::Arc;

use serde_json::{Value, json};
use testkit::cluster::eventually;
use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::problems::expect_none;
use testkit::{Daemon, SMALL_FILES};

use super::Cli;

fn start(flags: &[&str]) -> Lane {
    Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, flags].concat())), "orders")
}

/// Waits until every view of the daemon shows a problem, and checks that `combctl status` does too.
pub(crate) async fn expect(lane: &Lane, code: &str) -> Value {
    let problem = testkit::problems::expect(&lane.api, code).await;
    let line = match problem["severity"].as_str().unwrap() {
        "critical" => "status".to_owned(),
        severity => format!("status --fail-on {severity}"),
    };
    let said = Cli::of(lane).feed(&line, "", 1);
    assert!(said.out.contains(code) && said.error.contains(problem["runbook"].as_str().unwrap()), "{said:?}");
    problem
}

#[tokio::test]
async fn problems_of_a_queue_come_and_go_and_an_intended_delay_is_not_lag() {
    let lane = start(&["--metrics-lag-seconds=1", "--log-consumed-warning-bytes=1"]);
    for option in ["delayedProcessing", "windowBuffer"] {
        let delayed = Lane::on(lane.api.daemon.clone(), option);
        delayed.configure(json!({option: 3600})).await;
        delayed.push(&["later"]).await;
        assert!(delayed.ids().await.is_empty());
    }
    lane.push(&["a", "b"]).await;
    assert_eq!(expect(&lane, "no_consumer").await["count"], 2);
    let popped = lane.pop(2).await;
    // The delayed messages are older, so they would come first.
    let behind = expect(&lane, "consumer_behind").await;
    assert_eq!((&behind["queue"], &behind["group"]), (&json!(lane.queue), &json!(lane.group)));
    lane.settle(&popped, &[("a", "completed"), ("b", "dlq")]).await;
    expect_none(&lane.api, "consumer_behind").await;
    expect(&lane, "dead_letters").await;
    expect(&lane, "no_retention").await;
    let cli = Cli::of(&lane);
    let status = cli.json("status");
    assert_eq!((&status["state"], &status["overview"]["lag"]["time"]["max"]), (&json!("ready"), &json!(0)));
    cli.text("dlq purge Q --yes");
    expect_none(&lane.api, "dead_letters").await;
}

#[tokio::test]
async fn health_finds_problems_of_queues_by_itself_and_the_list_is_bounded() {
    let lane = start(&[]);
    let items = (0..130).chain([77]).map(|n| json!({"queue": format!("q{n}"), "payload": 1}));
    lane.api.push_items(items.collect()).await;
    let names_the_worst = async || lane.api.get("/health").await.text.contains("q77").then_some(());
    testkit::cluster::eventually(names_the_worst).await;
    assert_eq!(lane.api.get("/api/v1/problems").await.json()["omitted"], 30);
    assert!(Cli::of(&lane).feed("status", "", 0).error.contains("120 more problems"));
}

#[tokio::test]
async fn unknown_and_overdue_outcomes_are_problems() {
    let desk =
        Desk::on(start(&[]).api.daemon.clone(), "pay", json!({"indeterminate": {"maxAgeSeconds": 1}})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    for step in ["attempt", "unknown"] {
        desk.take(&job, step, json!({"attemptId": "a"})).await;
    }
    expect(&desk.lane, "operations_indeterminate").await;
    expect(&desk.lane, "operations_overdue").await;
}

#[tokio::test]
async fn late_timers_and_full_tables_are_problems() {
    let lane = start(&["--metrics-late-seconds=1", "--kv-memory-bytes=20000"]);
    let cli = Cli::of(&lane);
    lane.configure(json!({"maxBacklog": {"messages": 1}})).await;
    lane.push(&["a"]).await;
    let popped = lane.pop(1).await;
    cli.text("timers schedule Q reminder 1 --in 1s");
    expect(&lane, "timers_late").await;
    lane.complete(&popped).await;
    expect_none(&lane.api, "timers_late").await;

    let put =
        |key, bytes| cli.command(&format!("kv put n {key} {} --text --forever", "x".repeat(bytes))).output();
    assert!(!put("oversized", 30_000).unwrap().status.success());
    assert!(put("a", 18_200).unwrap().status.success());
    assert_eq!(expect(&lane, "table_low").await["subject"], "kv");
    assert!(!put("b", 5000).unwrap().status.success());
    assert!(expect(&lane, "table_full").await["remedy"].to_string().contains("kv.memory_bytes"));
    cli.text("kv delete n a --yes");
    expect_none(&lane.api, "table_full").await;
}

#[tokio::test]
async fn a_full_disk_fails_health_but_stays_ready_for_consumers() {
    let lane = start(&[]);
    lane.push(&["a"]).await;
    lane.api.daemon.kill();
    lane.api.daemon.add_flag("--log-reserve-bytes=1125899906842624");
    lane.api.daemon.restart();
    let large = json!({"items": [{"queue": "large", "payload": "x".repeat(100_000)}]});
    while lane.api.post("/api/v1/push", &large).await.status == 201 {}
    expect(&lane, "disk_low").await;
    expect(&lane, "disk_full").await;
    assert_eq!(lane.api.get("/health").await.status, 503);
    assert_eq!(lane.api.get("/health/ready").await.status, 200);
    assert_eq!(lane.ids().await, ["a"]);
}

#[tokio::test]
async fn a_failing_archive_fails_status_but_not_the_probes() {
    let home = tempfile::tempdir().unwrap();
    let [archive, away] = ["archive", "away"].map(|name| home.path().join(name));
    let lane = start(&[&format!("--archive={}", archive.display()), "--metrics-late-seconds=1"]);
    testkit::cluster::eventually(async || {
        (lane.api.health().await["archive"]["state"] == "ok").then_some(())
    })
    .await;
    std::fs::rename(&archive, &away).unwrap();
    lane.push(&["a"]).await;
    expect(&lane, "archive_failing").await;
    expect(&lane, "archive_behind").await;
    assert_eq!(lane.api.get("/health").await.status, 200);
    let cli = Cli::of(&lane);
    assert_eq!(cli.json("status --wait 1m")["state"], "degraded");
    std::fs::rename(&away, &archive).unwrap();
    assert_eq!(cli.json("status --wait 1m --fail-on critical")["state"], "ready");
}

#[tokio::test]
async fn status_explains_missing_token_keys_without_a_token() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("--auth-jwks-url=http://{}", silent.local_addr().unwrap());
    let lane = start(&[&url, "--auth-jwks-timeout-ms=10"]);
    testkit::cluster::eventually(async || (lane.api.get("/health").await.status == 503).then_some(())).await;
    let said = Cli::of(&lane).feed("status", "", 1);
    assert!(said.out.contains("token keys unavailable") && said.error.contains("auth.jwks_url"), "{said:?}");
}

#[tokio::test]
async fn a_lost_audit_line_is_a_problem() {
    let daemon = Daemon::start_through(&["sh", "-c", "exec \"$0\" \"$@\" 2>/dev/full"], None, SMALL_FILES);
    let lane = Lane::on(Arc::new(daemon), "orders");
    lane.configure(json!({})).await;
    expect(&lane, "audit_log_failing").await;
}

#[tokio::test]
async fn id_maps_that_cannot_be_written_are_a_problem_and_no_duplicate_is_missed() {
    let lane = start(&[]);
    let (daemon, maps) = (&lane.api.daemon, lane.api.daemon.data().join("ids"));
    // A segment holds two large messages.
    let push = async |numbers: std::ops::Range<u32>, bytes: usize, status: &str| {
        for number in numbers {
            let item = json!({"queue": lane.queue, "transactionId": number.to_string(), "payload": "x".repeat(bytes)});
            assert_eq!(lane.api.push_items(json!([item])).await[0].status, status, "{number}");
        }
    };
    std::fs::write(&maps, "not a directory").unwrap();
    push(0..72, 400_000, "queued").await;
    assert!(expect(&lane, "dedup_slow").await["cause"].to_string().contains("cannot be written"));
    std::fs::remove_file(&maps).unwrap();
    push(72..74, 400_000, "queued").await;
    expect_none(&lane.api, "dedup_slow").await;

    let has_maps = async || maps.read_dir().is_ok_and(|files| files.count() == 2);
    testkit::wait::until(has_maps).await;
    daemon.kill();
    daemon.restart();
    push(0..74, 1, "duplicate").await;
    std::fs::remove_dir_all(&maps).unwrap();
    push(0..74, 1, "duplicate").await;
    testkit::wait::until(async || lane.push(&["0"]).await[0].status == "duplicate" && has_maps().await).await;
}

/// The address of a mock daemon that finds a warning after this many requests for its problems.
fn checks_slowly(mut requests: u32) -> std::net::SocketAddr {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut socket in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&socket).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            requests = requests.saturating_sub(head.contains("/problems").into());
            let problems = Vec::from_iter(
                (requests == 0).then(|| json!({"code": "consumer_behind", "severity": "warning"})),
            );
            let body =
                json!({"phase": "ready", "problems": problems, "queuesChecked": requests == 0}).to_string();
            let response = format!(
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            socket.write_all(response.as_bytes()).unwrap();
        }
    });
    address
}

#[test]
fn status_waits_for_the_check_of_the_queues() {
    let cli = Cli::of(&Lane::new("unchecked"));
    for (flags, requests, status, message) in [
        ("", 5, 0, "consumer_behind"),
        (" --fail-on warning", 5, 1, "consumer_behind"),
        (" --fail-on warning --wait 1s", u32::MAX, 1, "not been checked"),
        (" --wait 1h", u32::MAX, 0, "not been checked"),
    ] {
        cli.fails(&format!("status --url {}{flags}", checks_slowly(requests)), status, message);
    }
}

#[tokio::test]
async fn status_of_many_queues_has_their_totals_and_the_worst_of_their_problems() {
    const QUEUES: usize = 4000;
    let lane = start(&[]);
    for first in (0..QUEUES).step_by(500) {
        let item = |n| json!({"queue": format!("q{n:04}"), "payload": 1});
        lane.api.push_items((first..first + 500).map(item).collect()).await;
    }
    lane.api.push_items(json!([{"queue": "q3999", "payload": 2}])).await;
    let cli = Cli::of(&lane);
    let is_counted = |status: &Value| status["overview"]["messages"]["pending"] == QUEUES + 1;
    let status = eventually(async || Some(cli.json("status")).filter(is_counted)).await;
    assert_eq!(status["overview"]["queues"], QUEUES);
    let is_listed = |list: &Value| list["problems"][0]["count"] == 2;
    let list =
        eventually(async || Some(lane.api.get("/api/v1/problems").await.json()).filter(is_listed)).await;
    let queues = [0, 1, 99].map(|row| &list["problems"][row]["queue"]);
    assert_eq!(json!([queues, list["omitted"]]), json!([["q3999", "q0000", "q0098"], QUEUES - 100]));
    // Without `recent`, the counts are always new.
    lane.push(&["new"]).await;
    let exact = lane.api.get("/api/v1/resources/overview").await.json();
    assert_eq!([&exact["messages"]["pending"], &exact["statsAge"]], [QUEUES + 2, 0]);
}
