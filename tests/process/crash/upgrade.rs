//! Data directories written by released daemons open completely, and the work in them can be finished.
//!
//! `write_data.py` and `write_ledger.py` in `tools/compat` write the fixtures. They are never regenerated; each release
//! adds its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::api::{Api, Popped};
use testkit::cluster::{Authority, Node};
use testkit::fixtures::{children, decompress};
use testkit::{Daemon, SMALL_FILES};

/// The format version of the last release.
const RELEASED_FORMAT: u16 = 6;

fn release(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/release").join(path)
}

/// Unpacks a directory as if it were upgraded in place. Its file `ORIGIN` would show the daemon that it is a copy.
fn unpack(files: &Path, data: &Path) {
    decompress(files, data);
    if files.join("ORIGIN.zst").exists() {
        fs::remove_file(data.join("ORIGIN")).unwrap();
    }
}

fn fixtures() -> Vec<PathBuf> {
    let versions = children(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/upgrade"));
    for format in 1..=RELEASED_FORMAT {
        let has_format =
            |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().starts_with(&format!("v{format}"));
        assert!(versions.iter().any(has_format), "format version {format} has no fixture");
    }
    versions.iter().flat_map(|version| [version.join("stopped"), version.join("killed")]).collect()
}

/// Asserts that every field of a released response is unchanged. New fields are allowed.
fn assert_contains(actual: &Value, released: &Value, path: &str) {
    match released {
        // Deadlines are extended by the downtime, so they depend on when the test runs.
        _ if path.ends_with("/ownedUntil") || path.ends_with("/callBefore") => {
            assert!(actual.is_string(), "{path}")
        }
        // 0.5.0 put this prefix before the reason of a held operation, which also has the field `held`. A statement
        // quotes the reason.
        Value::String(text)
            if (path.ends_with("/reason") || path.ends_with("/missing"))
                && *actual == text.replacen("restored: ", "", 1) => {}
        Value::Object(fields) => {
            fields
                .iter()
                .for_each(|(key, value)| assert_contains(&actual[key], value, &format!("{path}/{key}")));
        }
        Value::Array(items) => {
            assert_eq!(actual.as_array().map(Vec::len), Some(items.len()), "{path}");
            items.iter().enumerate().for_each(|(n, item)| assert_contains(&actual[n], item, path));
        }
        _ => assert_eq!(actual, released, "{path}"),
    }
}

async fn pop(api: &Api, queue: &str, partition: &str) -> Popped {
    let query = [("consumerGroup", "workers"), ("subscriptionMode", "all"), ("wait", "false")];
    api.pop(&format!("/queue/{queue}/partition/{partition}"), &query).await
}

async fn ack(api: &Api, body: &Value) {
    let verdicts = api.ack("/api/v1/ack", body).await;
    assert!(verdicts[0].success && !verdicts[0].noop, "{body}: {verdicts:?}");
}

async fn check_backlog(api: &Api, expected: &Value) {
    let configured = api.post("/api/v1/configure", &json!({"queue": "backlog", "options": {}})).await.json();
    assert_contains(&configured["options"], &expected["options"], "options");
    let ids = expected["backlog"].as_array().unwrap();
    for (first, partition) in ["p0", "p1", "p2"].into_iter().enumerate() {
        let item =
            |id: &str| json!({"queue": "backlog", "partition": partition, "transactionId": id, "payload": 1});
        let pushed = api.push_items(json!([item(&format!("m{first}")), item("new")])).await;
        assert_eq!([&pushed[0].status, &pushed[1].status], ["duplicate", "queued"]);
        let mut messages = pop(api, "backlog", partition).await.messages;
        assert_eq!(messages.pop().unwrap().transaction_id, "new");
        assert_eq!(messages.len(), ids.len() / 3);
        for (n, message) in (first..).step_by(3).zip(messages) {
            assert_eq!(ids[n], message.id);
            assert!(message.data == json!({"n": n, "padding": "x".repeat(20_000)}), "payload of m{n}");
        }
    }
}

/// Checks the state that format version 2 added.
async fn check_attributes(api: &Api, queue: &str, options: &Value) {
    let configured = api.post("/api/v1/configure", &json!({"queue": queue, "options": {}})).await.json();
    assert_contains(&configured["options"], options, "options");
    assert_eq!(pop(api, queue, "replayed").await.messages[0].offset, 1);
    let found = api.get(&format!("/api/v1/messages?queue={queue}&transactionId=replayed")).await.json();
    assert_contains(
        &found["messages"],
        &json!([{"status": "processing", "replays": [{"offset": 1}]}]),
        "search",
    );
    let other_group = [("consumerGroup", "others"), ("subscriptionMode", "all"), ("autoAck", "true")];
    for ids in [&["replayed"][..], &[]] {
        assert_eq!(api.pop(&format!("/queue/{queue}/partition/replayed"), &other_group).await.ids(), ids);
    }
}

/// Repeats the recorded reads of keys, timers, locks and stream state. Older fixtures have none.
async fn check_rows(api: &Api, reads: &Value) {
    for read in reads.as_array().into_iter().flatten() {
        let (path, body) = (read["path"].as_str().unwrap(), &read["body"]);
        let response = if body.is_null() { api.get(path).await } else { api.post(path, body).await };
        assert_contains(&response.json(), &read["response"], path);
    }
}

async fn finish_operation(api: &Api, operation: &Value) {
    let path = operation["path"].as_str().unwrap();
    assert_contains(&api.get(path).await.json(), &operation["record"], path);
    let steps: &[&str] = match operation["record"]["state"].as_str().unwrap() {
        "reserved" => &["attempt", "confirm"],
        "effect_confirmed" => &[],
        _ => &["confirm"],
    };
    for &step in steps {
        let mut body = operation["owner"].clone();
        body[if step == "attempt" { "attemptId" } else { "resultId" }] = json!("1");
        let response = api.post(&format!("{path}/{step}"), &body).await;
        assert_eq!(response.status, 200, "{response:?}");
    }
    ack(api, &operation["ack"]).await;
}

/// An operation of any version is found by its key, and an older one says what was not recorded.
async fn check_record(api: &Api, operation: &Value) {
    let key = operation["ack"]["transactionId"].as_str().unwrap();
    let found = &api.get(&format!("/api/v1/operations?key={key}")).await.json()["operations"][0];
    assert_eq!(found["id"], operation["record"]["id"]);
    let missing =
        operation["record"]["history"].is_null().then_some(["history", "subject", "ackAttemptedAt"]);
    assert_eq!(found["notRecorded"], json!(missing));
    assert_eq!(found["history"][2]["event"], "attempted", "{found}");
}

/// Checks the state, finishes the work in progress, and checks the result after a crash.
async fn check_and_continue(daemon: Arc<Daemon>, restart: fn(&Daemon), fixture: &Path) {
    eprintln!("checking {}", fixture.display());
    let expected: Value = serde_json::from_slice(&fs::read(fixture.join("expected.json")).unwrap()).unwrap();
    let api = Api::of(daemon);
    check_backlog(&api, &expected).await;
    for work in expected["work"].as_array().unwrap() {
        if let Some(queue) = work["attributes"]["queue"].as_str() {
            check_attributes(&api, queue, &work["attributes"]["options"]).await;
        }
        let while_leased = pop(&api, "jobs", work["partition"].as_str().unwrap()).await;
        assert_eq!(while_leased.ids(), [""; 0]);
        ack(&api, &work["ack"]).await;
        for operation in work["operations"].as_array().unwrap() {
            finish_operation(&api, operation).await;
        }
    }
    api.daemon.kill();
    restart(&api.daemon);
    let api = Api::of(Arc::clone(&api.daemon));
    assert_contains(
        &api.get("/api/v1/dlq?queue=jobs").await.json()["messages"],
        &expected["deadLetters"],
        "dlq",
    );
    for work in expected["work"].as_array().unwrap() {
        assert_eq!(pop(&api, "jobs", work["partition"].as_str().unwrap()).await.ids(), ["waiting"]);
        check_rows(&api, &work["rows"]).await;
        for operation in work["operations"].as_array().unwrap() {
            let statement =
                api.get(&format!("{}/statement", operation["path"].as_str().unwrap())).await.json();
            assert_eq!(statement["complete"], true, "{statement}");
            check_record(&api, operation).await;
        }
    }
}

fn start(fixture: &Path) -> Daemon {
    let scratch = TempDir::new().unwrap();
    unpack(&fixture.join("files"), &scratch.path().join("data"));
    Daemon::start_on(&scratch.path().join("data"), SMALL_FILES)
}

#[tokio::test]
async fn released_directories_open_and_their_work_continues() {
    for fixture in fixtures() {
        check_and_continue(Arc::new(start(&fixture)), Daemon::restart, &fixture).await;
    }
}

#[tokio::test]
async fn released_directories_survive_kills_during_the_first_start() {
    const KILLS: u32 = 16;
    for fixture in fixtures() {
        let begun = Instant::now();
        let daemon = start(&fixture);
        let startup = begun.elapsed().min(Duration::from_millis(300));
        daemon.kill();
        fs::remove_dir_all(daemon.data()).unwrap();
        unpack(&fixture.join("files"), &daemon.data());
        (1..=KILLS).for_each(|n| daemon.start_and_kill(startup * n / KILLS));
        daemon.restart();
        check_and_continue(Arc::new(daemon), Daemon::restart, &fixture).await;
    }
}

#[tokio::test]
async fn the_directory_of_a_released_cluster_member_opens_and_its_cluster_is_upgraded() {
    for version in ["0.2.0", "0.3.0", "0.4.0", "0.5.0"] {
        let fixture = release(&format!("{version}/member"));
        let node = Node::new(&Authority::default(), &[]);
        unpack(&fixture.join("files"), &node.daemon.data());
        node.rejoin().await;
        node.wait_for(|status| status["formatVersion"] == comb_storage::format::FORMAT_VERSION).await;
        check_and_continue(Arc::clone(&node.daemon), Daemon::restart_in_place, &fixture).await;
    }
}

#[tokio::test]
async fn a_copy_of_a_released_directory_is_recognized() {
    let scratch = TempDir::new().unwrap();
    decompress(&release("0.5.0/ledger/data"), &scratch.path().join("data"));
    let api = Api::of(Arc::new(Daemon::start_on(&scratch.path().join("data"), SMALL_FILES)));
    assert_eq!(api.get("/api/v1/lost-interval").await.json()["lookupPeriod"]["cause"], "copy");
}

/// The transcript has the responses of the release to reads of all the state, to further steps of every operation, and
/// to the same reads after a kill.
#[tokio::test]
async fn released_operations_contracts_and_queues_respond_as_in_their_release() {
    let (fixture, scratch) = (release("0.5.0/ledger"), TempDir::new().unwrap());
    let transcript = zstd::decode_all(fs::File::open(fixture.join("transcript.json.zst")).unwrap()).unwrap();
    let runs: Vec<Vec<Value>> = serde_json::from_slice(&transcript).unwrap();
    assert_eq!(runs.len(), 2);
    unpack(&fixture.join("data"), &scratch.path().join("data"));
    let daemon = Arc::new(Daemon::start_on(&scratch.path().join("data"), SMALL_FILES));
    for (run, exchanges) in runs.iter().enumerate() {
        if run > 0 {
            daemon.kill_and_restart_in_place();
        }
        let api = Api::of(Arc::clone(&daemon));
        for (number, exchange) in exchanges.iter().enumerate() {
            let path = exchange["path"].as_str().unwrap();
            let released = &exchange["response"]["operation"];
            if exchange["status"] == 409 && released["inLane"] == true {
                // The move to the review queue follows an earlier step in the background.
                let record = format!("/api/v1/operations/{}", released["id"].as_str().unwrap());
                testkit::wait::until(async || api.get(&record).await.json()["inLane"] == true).await;
            }
            let response = match exchange["method"].as_str().unwrap() {
                "GET" => api.get(path).await,
                "DELETE" => api.delete(path).await,
                _ => api.post(path, &exchange["body"]).await,
            };
            let place = format!("run {run}, request {number}: {path} ");
            assert_eq!(exchange["status"], response.status.as_u16(), "{place}{response:?}");
            assert_contains(&response.json(), &exchange["response"], &place);
        }
    }
}
