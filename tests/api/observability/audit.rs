//! The audit log.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::desk::Desk;
use testkit::{Daemon, SMALL_FILES, wait};

const SECRET: &str = "the PRIVATE secret of the audit tests";

struct Server {
    daemon: Daemon,
    client: reqwest::blocking::Client,
}

impl Server {
    fn start(through: &[&str], flags: &[&str]) -> Server {
        Server {
            daemon: Daemon::start_through(through, None, &[SMALL_FILES, flags].concat()),
            client: reqwest::blocking::Client::builder().no_proxy().build().unwrap(),
        }
    }

    /// Sends `METHOD path`, with a path relative to `/api/v1/`.
    fn call(&self, token: &str, request: &str, body: &Value) -> (u16, Value) {
        let (method, path) = request.split_once(' ').unwrap();
        let url = format!("{}/api/v1/{path}", self.daemon.url());
        let response = self
            .client
            .request(method.parse().unwrap(), url)
            .bearer_auth(token)
            .body(body.to_string())
            .send()
            .unwrap();
        (response.status().as_u16(), serde_json::from_reader(response).unwrap_or_default())
    }

    fn ok(&self, token: &str, request: &str, body: &Value) -> Value {
        let (status, response) = self.call(token, request, body);
        assert!(status < 300, "{response}");
        response
    }
}

fn token(subject: &str, role: &str) -> String {
    comb_broker::auth::Signer::from_secret(SECRET)
        .unwrap()
        .sign(&json!({"sub": subject, "role": role}))
        .unwrap()
}

const QUIET_JSON: &[&str] = &["--log-json", "--log-filter=off"];

fn lines(daemon: &Daemon) -> Vec<Value> {
    let log = daemon.log_tail();
    log.lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .map(|line| line["fields"].clone())
        .collect()
}

fn summaries(daemon: &Daemon) -> Value {
    lines(daemon)
        .iter()
        .map(|line| json!([line["action"], line["outcome"], line["subject"], line["target"]]))
        .collect()
}

#[test]
fn changes_and_denied_attempts_are_logged_before_the_response_without_secrets() {
    let server = Server::start(&["env", "JWT_ENABLED=true", &format!("JWT_SECRET={SECRET}")], QUIET_JSON);
    let (admin, reader) = (token("root", "admin"), token("eve", "read-only"));
    let options = json!({"queue": "q", "options": {"leaseTime": 7}});
    server.ok(&admin, "POST configure?token=PRIVATE", &options);
    server.ok(&admin, "POST push", &json!({"items": [{"queue": "q", "payload": "PRIVATE"}]}));
    server.ok(&admin, "GET pop/queue/q", &Value::Null);
    server.call(
        &admin,
        "POST configure",
        &json!({"queue": "q", "PRIVATE": 1, "options": {"leaseTime": "PRIVATE", "password": "PRIVATE"}}),
    );
    server.ok(&admin, "DELETE dlq?queue=q&error=PRIVATE", &Value::Null);
    let url = format!("{}/api/v1/resources/queues/q", server.daemon.url());
    server.client.delete(url).header("origin", "https://example.com").send().unwrap();
    for token in ["PRIVATE", &reader, &admin] {
        server.call(token, "DELETE resources/queues/q", &Value::Null);
    }
    server.daemon.kill();
    let queue = json!({"queue": "q"});
    let expected = json!([
        ["queue.configure", "ok", "root", queue],
        ["queue.configure", "rejected", "root", queue],
        ["dlq.purge", "ok", "root", queue],
        ["queue.delete", "denied", null, queue],
        ["queue.delete", "denied", null, queue],
        ["queue.delete", "denied", "eve", queue],
        ["queue.delete", "ok", "root", queue],
    ]);
    assert_eq!(summaries(&server.daemon), expected);
    let (lines, log) = (lines(&server.daemon), server.daemon.log_tail());
    assert_eq!(
        (&lines[0]["parameters"], &lines[2]["result"]),
        (&json!({"options": {"leaseTime": 7}}), &json!({"deleted": 0}))
    );
    assert!(lines.iter().all(|line| line["peer"].as_str().unwrap().starts_with("127.0.0.1:")));
    assert!(!log.contains("PRIVATE") && !log.contains(&admin));
}

#[tokio::test]
async fn decisions_are_logged_whichever_route_carries_them() {
    let daemon = Arc::new(Daemon::start(&[SMALL_FILES, QUIET_JSON].concat()));
    let desk = Desk::on(daemon.clone(), "orders", json!({})).await;
    let ack_and_pop = format!("ack-and-pop/queue/{}?consumerGroup={}", desk.lane.queue, desk.lane.group);
    for (number, route) in ["operations/batch", "transaction", &ack_and_pop].into_iter().enumerate() {
        let (desk, before) = (desk.partition(&number.to_string()), lines(&daemon).len());
        desk.push(&format!("order-{number}"), json!(number)).await;
        let job = desk.reserve().await;
        desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
        let unknown = job.shown_with(json!({"operationId": job.id(), "step": "unknown", "attemptId": "a"}));
        let reconcile = json!({"operationId": job.id(), "step": "reconcile", "outcome": "happened", "resultId": "r", "reconciler": "ann"});
        let reopen = json!({"operationId": job.id(), "step": "reopen", "by": "ann", "reason": "PRIVATE"});
        for steps in [json!([unknown, reconcile]), json!([reopen])] {
            desk.lane.api.post(&format!("/api/v1/{route}"), &json!({"steps": steps})).await;
        }
        desk.ask(job.id(), "reopen", &json!({"by": "ann", "reason": "PRIVATE"})).await;
        let expected = [("reconcile", "ok"), ("reopen", "rejected"), ("reopen", "rejected")]
            .map(|(step, outcome)| json!([format!("operation.{step}"), outcome, null, {"id": job.id()}]));
        assert_eq!(summaries(&daemon).as_array().unwrap()[before..], expected, "{route}");
    }
    assert!(!daemon.log_tail().contains("PRIVATE"));
}

#[test]
fn a_client_that_resets_its_connection_is_logged_once() {
    let server = Server::start(&[], QUIET_JSON);
    for number in 0..20 {
        let body = json!({"queue": format!("q{number}")}).to_string();
        let mut socket = TcpStream::connect(server.daemon.address()).unwrap();
        socket.set_nodelay(true).unwrap();
        write!(socket, "POST /api/v1/configure HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: {}\r\n\r\n", body.len()).unwrap();
        // Closing with most of "100 Continue" unread resets the connection.
        socket.read_exact(&mut [0]).unwrap();
        socket.write_all(body.as_bytes()).unwrap();
        std::thread::sleep(Duration::from_micros(50 * number));
    }
    wait::block_until(|| lines(&server.daemon).len() == 20);
    let lines = lines(&server.daemon);
    for queue in server.ok("", "GET resources/queues", &Value::Null)["queues"].as_array().unwrap() {
        let line = lines.iter().find(|line| line["target"]["queue"] == queue["name"]).unwrap();
        assert!(
            line["outcome"] == "ok" || (line["outcome"] == "unknown" && line["code"] == "disconnected"),
            "{line}"
        );
    }
}

#[test]
fn a_name_cannot_forge_a_line() {
    let server = Server::start(&[], &["--log-filter=error"]);
    server.call("", "DELETE resources/queues/a%22%0A%1B%E2%80%AE", &Value::Null);
    assert!(server.daemon.log_tail().contains(r#" target={"queue":"a\"\n\u001b\u202e"} status="#));
}

#[test]
fn a_blocked_log_rejects_audited_requests_and_loses_no_line() {
    let files = tempfile::tempdir().unwrap();
    let pipe = files.path().join("log");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let redirect = format!("exec \"$0\" \"$@\" 2<>'{}'", pipe.display());
    let server = Server::start(&["sh", "-c", &redirect], &[]);
    // Each of these characters takes six bytes in the log.
    let long = "\u{1}".repeat(512);
    let body = json!({"queue": long, "namespace": long, "task": long, "mode": long});
    let admitted = (0..5000).position(|_| server.call("", "POST configure", &body).0 == 429).unwrap();
    server.ok("", "POST push", &json!({"items": [{"queue": "q", "payload": 1}]}));
    assert_eq!(server.call("", "DELETE resources/queues/q", &Value::Null).0, 429);

    let log = BufReader::new(std::fs::File::open(pipe).unwrap());
    let reader =
        std::thread::spawn(|| log.lines().filter(|line| line.as_ref().unwrap().contains(" audit: ")).count());
    wait::block_until(|| server.call("", "DELETE resources/queues/q", &Value::Null).1["existed"] == true);
    let written = format!("queen_audit_requests_total{{outcome=\"written\"}} {}.0", admitted + 1);
    wait::block_until(|| {
        server
            .client
            .get(server.daemon.url() + "/metrics/prometheus")
            .send()
            .unwrap()
            .text()
            .unwrap()
            .contains(&written)
    });
    server.daemon.kill();
    assert_eq!(reader.join().unwrap(), admitted + 1);
}
