//! Traces against the real daemon over HTTP: kept across kills, found again, gone in time, refused by name.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::api::{Answer, Api};
use testkit::{Daemon, SMALL_FILES, unique, wait};

fn fresh(flags: &[&str]) -> Api {
    Api::of(Arc::new(Daemon::start(flags)))
}

async fn record(api: &Api, trace: &Value) -> String {
    let answer = api.post("/api/v1/traces", trace).await;
    assert_eq!(answer.status, 201, "{answer:?}");
    assert_eq!(answer.json()["success"], true);
    answer.json()["traceId"].as_str().unwrap().to_owned()
}

async fn page(api: &Api, path: &str) -> Value {
    let answer = api.get(&format!("/api/v1/traces/{path}")).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.json()
}

fn data(page: &Value) -> Vec<&Value> {
    page["traces"].as_array().unwrap().iter().map(|trace| &trace["data"]).collect()
}

#[tokio::test]
async fn an_answered_trace_survives_a_kill_and_comes_back_as_it_was_sent() {
    let api = fresh(&[]);
    let pushed = api.push_items(json!([{"queue": "orders", "partition": "eu", "payload": 1}])).await;
    let popped = api.pop("/queue/orders", &[]).await;
    let (partition, message) = (&popped.partition_id, &pushed[0].transaction_id);
    let id = record(
        &api,
        &json!({
            "transactionId": message, "partitionId": partition, "consumerGroup": "billing", "eventType": "step",
            "data": {"a": [1.0, null, "ü"]}, "traceNames": ["b", "customer/9 x", "b"],
        }),
    )
    .await;
    let second =
        json!({"transactionId": message, "partitionId": partition, "data": null, "traceNames": null});
    record(&api, &second).await;
    api.daemon.kill();
    api.daemon.restart();
    let found = page(&api, &format!("{partition}/{message}")).await;
    let first = &found["traces"][0];
    assert!(first["created_at"].as_str().unwrap().ends_with('Z'));
    let expected = json!({
        "id": id, "event_type": "step", "data": {"a": [1.0, null, "ü"]}, "consumer_group": "billing",
        "worker_id": null, "created_at": first["created_at"], "trace_names": ["b", "customer/9 x"],
        "transaction_id": message, "partition_id": partition, "queue_name": "orders", "partition_name": "eu",
        "message_payload": null,
    });
    assert_eq!(first, &expected);
    let second = &found["traces"][1];
    assert_eq!(
        (&second["event_type"], &second["consumer_group"]),
        (&json!("info"), &json!("__QUEUE_MODE__"))
    );
    assert_eq!((&second["data"], &second["trace_names"]), (&json!(null), &json!([])));
    let by_name = page(&api, "by-name/customer%2F9%20x").await;
    assert_eq!(by_name["traces"][0], expected);
    assert_eq!((&by_name["total"], &by_name["pagination"]), (&json!(1), &json!({"limit": 100, "offset": 0})));
}

#[tokio::test]
async fn names_are_listed_with_what_they_hold_and_the_newest_first() {
    let api = fresh(&[]);
    for (message, names) in [("m1", json!("old")), ("m1", json!(["new", "old"])), ("m2", json!("new"))] {
        let trace = json!({"transactionId": message, "partitionId": "7", "data": 0, "traceNames": names});
        record(&api, &trace).await;
    }
    let found = page(&api, "names").await;
    let rows: Vec<_> = found["trace_names"].as_array().unwrap().iter().collect();
    let row =
        |row: &Value| (row["trace_name"].clone(), row["trace_count"].clone(), row["message_count"].clone());
    assert_eq!(row(rows[0]), (json!("new"), json!(2), json!(2)));
    assert_eq!(row(rows[1]), (json!("old"), json!(2), json!(1)));
    assert!(rows[0]["last_seen"].is_string());
    assert_eq!((&found["total"], &found["pagination"]), (&json!(2), &json!({"limit": 50, "offset": 0})));
    let second = page(&api, "names?limit=1&offset=1").await;
    assert_eq!((&second["trace_names"][0], &second["total"]), (rows[1], &json!(2)));
}

#[tokio::test]
async fn a_fixed_path_wins_over_a_message_and_a_message_without_traces_has_none() {
    let api = Api::shared();
    let name = unique("names");
    let trace = json!({"transactionId": name, "partitionId": "1", "data": 1, "traceNames": [name]});
    record(&api, &trace).await;
    assert!(page(&api, "names").await["trace_names"].is_array());
    assert_eq!(data(&page(&api, &format!("by-name/{name}")).await), [&json!(1)]);
    assert_eq!(page(&api, "1/nobody").await["traces"], json!([]));
    assert_eq!(page(&api, "by-name/nobody").await["total"], 0);
}

#[tokio::test]
async fn what_is_wrong_is_refused_by_name_and_not_kept() {
    let api = Api::shared();
    let message = unique("refused");
    let with = |key: &str, value: Value| {
        let mut trace = json!({"transactionId": message, "partitionId": "1", "data": 1});
        trace[key] = value;
        trace
    };
    let long = "n".repeat(512);
    let cases: Vec<(Value, u16, &str)> = vec![
        (json!({"partitionId": "1", "data": 1}), 400, "transactionId"),
        (json!({"transactionId": message, "data": 1}), 400, "partitionId"),
        (json!({"transactionId": message, "partitionId": "1"}), 400, "data"),
        (with("partitionId", json!("0198d0de-0000-7000-8000-000000000001")), 400, "partitionId"),
        (with("partitionId", json!("x")), 400, "partitionId"),
        (with("partitionId", json!(1)), 400, "partitionId"),
        (with("transactionId", json!("")), 400, "transactionId"),
        (with("transactionId", json!(long)), 400, "name_too_long"),
        (with("traceNames", json!([long])), 400, "name_too_long"),
        (with("traceNames", json!(long)), 400, "name_too_long"),
        (with("traceNames", json!(["a", ""])), 400, "traceNames: [1]"),
        (with("traceNames", json!(["a", 5])), 400, "traceNames: [1]"),
        (with("traceNames", json!({"a": 1})), 400, "traceNames"),
        (with("traceNames", json!((0..65).collect::<Vec<_>>())), 400, "traceNames"),
        (with("traceNames", json!((0..65).map(|n| n.to_string()).collect::<Vec<_>>())), 400, "65"),
        (with("eventType", json!(7)), 400, "eventType"),
        (with("data", json!("x".repeat(40_000))), 413, "limits.trace_bytes"),
        (with("consumerGroup", json!(long)), 413, "name_too_long"),
    ];
    for (trace, status, word) in cases {
        let answer = api.post("/api/v1/traces", &trace).await;
        assert_eq!(answer.status, status, "{trace}: {answer:?}");
        assert!(answer.text.contains(word), "{word}: {answer:?}");
    }
    let nothing: Answer = api.post_text("/api/v1/traces", String::new()).await;
    assert_eq!(nothing.status, 400);
    assert_eq!(page(&api, &format!("1/{message}")).await["traces"], json!([]));
    for path in ["/api/v1/traces/x/y", "/api/v1/traces/names?limit=-1", "/api/v1/traces/names?offset=x"] {
        assert_eq!(api.get(path).await.status, 400, "{path}");
    }
    // The longest that there may be, to the byte.
    let longest = with("traceNames", json!("n".repeat(511)));
    record(&api, &longest).await;
    assert_eq!(page(&api, &format!("by-name/{}", "n".repeat(511))).await["total"], 1);
}

#[tokio::test]
async fn traces_go_when_their_time_is_over_and_stay_gone() {
    let api = fresh(&["--log-trace-retention-seconds=1", "--log-retention-sweep-ms=50"]);
    let begun = Instant::now();
    record(&api, &json!({"transactionId": "m1", "partitionId": "1", "data": 1, "traceNames": "a"})).await;
    wait::until(async || page(&api, "by-name/a").await["total"] == 0).await;
    assert!(begun.elapsed() > Duration::from_millis(800));
    api.daemon.kill();
    api.daemon.restart();
    assert_eq!(page(&api, "names").await["total"], 0);
    assert_eq!(page(&api, "1/m1").await["traces"], json!([]));
}

/// More traces than are kept, over many cursor files and checkpoints: the newest are there after a kill, whole and in
/// order, and nothing came back that was gone.
#[tokio::test]
async fn the_newest_traces_are_kept_across_checkpoints_and_kills() {
    let mut flags = SMALL_FILES.to_vec();
    flags.push("--limits-traces-kept-bytes=1048576");
    let api = fresh(&flags);
    let filler = "f".repeat(20_000);
    let first_kept = |page: &Value| page["traces"][0]["data"]["n"].as_u64().unwrap();
    let mut first = 0;
    for round in 0..3 {
        for n in round * 150..(round + 1) * 150 {
            let trace = json!({
                "transactionId": n.to_string(), "partitionId": "1", "traceNames": "all",
                "data": {"n": n, "filler": filler},
            });
            record(&api, &trace).await;
        }
        let before = page(&api, "by-name/all?limit=1000").await;
        api.daemon.kill();
        api.daemon.restart();
        let after = page(&api, "by-name/all?limit=1000").await;
        assert_eq!(before, after, "round {round}");
        let kept = after["total"].as_u64().unwrap();
        assert!((30..=52).contains(&kept), "{kept}");
        assert_eq!(first_kept(&after) + kept, (round + 1) * 150);
        assert!(first_kept(&after) > first || round == 0);
        first = first_kept(&after);
    }
    let checkpoints = std::fs::read_dir(api.daemon.data().join("checkpoints")).unwrap().count();
    assert!(checkpoints > 0);
}
