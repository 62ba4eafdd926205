//! Daemons of other releases. A proxy in front of a real daemon reports their versions.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use super::Cli;

const OWN: &str = env!("CARGO_PKG_VERSION");
const OLDER: &str = "0.5.0";

/// A status and a body.
pub(super) type Canned = (u16, String);

/// The URL of a proxy that itself responds to the paths for which `canned` has a response.
pub(super) fn proxy(lane: &Lane, canned: impl Fn(&str) -> Option<Canned> + Send + Sync + 'static) -> String {
    let (listener, daemon) = (TcpListener::bind("127.0.0.1:0").unwrap(), lane.api.daemon.address());
    let url = format!("http://{}", listener.local_addr().unwrap());
    let serve = Arc::new(move |mut client: TcpStream| -> io::Result<()> {
        let (mut reader, mut head) = (BufReader::new(client.try_clone()?), String::new());
        while reader.read_line(&mut head)? > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut request = head.replacen("\r\n", "\r\nconnection: close\r\n", 1).into_bytes();
        reader.take(length.unwrap_or(0)).read_to_end(&mut request)?;
        if let Some((status, body)) = canned(head.split(' ').nth(1).unwrap_or_default()) {
            let length = body.len();
            return write!(
                client,
                "HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
            );
        }
        let mut upstream = TcpStream::connect(daemon)?;
        upstream.write_all(&request)?;
        io::copy(&mut upstream, &mut client).map(drop)
    });
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let serve = Arc::clone(&serve);
            std::thread::spawn(move || serve(client));
        }
    });
    url
}

fn health(version: &str, leader: Option<&str>) -> Canned {
    let body = json!({"engine": "comb", "phase": "ready", "version": version, "leaderVersion": leader});
    (200, body.to_string())
}

fn status(version: &str) -> Canned {
    (200, json!({"engine": "comb", "version": version}).to_string())
}

fn page(status: u16) -> Canned {
    (status, "<html>nginx/0.1.0</html>".to_owned())
}

fn error(status: u16, code: &str) -> Canned {
    (status, json!({"code": code, "error": "rejected"}).to_string())
}

/// A proxy with these responses to `/health` and `/status`.
fn reporting(lane: &Lane, health: Canned, status: Canned) -> String {
    proxy(lane, move |path| match path {
        "/health" => Some(health.clone()),
        "/status" => Some(status.clone()),
        _ => None,
    })
}

fn fresh() -> Lane {
    Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "releases")
}

fn assert_stops(cli: &Cli, line: &str, daemon: &str) {
    let said = cli.feed(line, r#"{"queue": "imported", "transactionId": "a", "payload": 1}"#, 2);
    let expected = format!(
        "combctl: {daemon} runs Comb {OLDER}, which is older than this combctl ({OWN}); upgrade the daemon, or use combctl {OLDER}."
    );
    let mut errors = said.error.lines().filter(|it| !it.starts_with("combctl: sending to "));
    assert!(errors.next().unwrap().starts_with(&expected) && errors.next().is_none(), "{line}: {said:?}");
}

#[test]
fn an_older_daemon_stops_every_command_but_status_and_cluster() {
    let (lane, source) = (fresh(), fresh());
    let (cli, url) = (Cli::of(&lane), reporting(&lane, health(OLDER, None), status(OLDER)));
    Cli::of(&source).text("push copied 1");
    let data = source.api.daemon.data();
    for line in [
        "push Q 1 --url",
        "queues configure Q --url",
        "queues list --shard 0 --url",
        "pop Q --wait 1h --url",
        "tail Q --url",
        "config export --url",
        "export Q --url",
        "import - --to",
        &format!("--data {} replay copied --to", data.display()),
        "shards init",
        "shards status --url",
    ] {
        assert_stops(&cli, &format!("{line} {url}"), &url);
    }
    assert_eq!(cli.rows("queues list"), Vec::<Value>::new());
    cli.fails("shards status", 2, "is not a shard");
    assert_eq!(cli.json(&format!("status --url {url}"))["health"]["version"], OLDER);
    cli.fails(&format!("cluster status --url {url}"), 2, "is a single node");
}

#[test]
fn an_older_leader_stops_a_command() {
    let lane = fresh();
    let cli = Cli::of(&lane);
    for (health, status) in
        [(health(OWN, Some(OLDER)), error(403, "forbidden")), (health(OWN, None), status(OLDER))]
    {
        let url = reporting(&lane, health, status);
        assert_stops(&cli, &format!("push Q 1 --url {url}"), &format!("the leader of the cluster at {url}"));
    }
    assert_eq!(cli.rows("queues list"), Vec::<Value>::new());
}

#[test]
fn only_a_reported_older_version_counts() {
    let lane = fresh();
    let cli = Cli::of(&lane);
    let patched = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"), ".99");
    let foreign = (200, json!({"version": OLDER}).to_string());
    for (health, status, exit_status) in [
        (health(patched, Some("10.0.0")), page(500), 0),
        (health(OWN, None), error(403, "forbidden"), 0),
        (page(404), page(404), 0),
        (page(503), status(OWN), 0),
        (foreign.clone(), foreign, 0),
        (page(502), page(502), 5),
        ((503, health(OWN, None).1), error(503, "no_leader"), 5),
    ] {
        let line = format!("push Q 1 --url {}", reporting(&lane, health, status));
        let said = cli.feed(&line, "", exit_status);
        assert!(!said.error.contains("older"), "{said:?}");
    }
    // No request was sent during the two outages.
    assert_eq!(cli.json("queues show Q")["totals"]["total"], 5);
}

#[test]
fn a_daemon_that_was_down_is_checked_when_it_is_back() {
    let (lane, requests) = (fresh(), AtomicUsize::new(0));
    let url = proxy(&lane, move |path| match requests.fetch_add(1, Ordering::Relaxed) {
        0..4 => Some(page(502)),
        _ => (path == "/health").then(|| health(OLDER, None)),
    });
    let cli = Cli::of(&lane);
    let said =
        cli.feed(&format!("import - --to {url}"), r#"{"queue": "q", "transactionId": "a", "payload": 1}"#, 2);
    assert!(said.error.contains("older than this combctl"), "{said:?}");
    assert_eq!(cli.rows("queues list"), Vec::<Value>::new());
}

#[tokio::test]
async fn one_older_shard_keeps_a_change_from_all_shards() {
    let lanes = [fresh(), fresh()];
    let urls = [lanes[0].api.daemon.url(), reporting(&lanes[1], health(OLDER, None), status(OLDER))];
    let mut shards = Vec::new();
    for (lane, url) in lanes.iter().zip(&urls) {
        shards.push(json!({"id": lane.api.get("/api/v1/shards").await.json()["id"], "urls": [url]}));
    }
    let rules = json!([{"prefix": "orders", "shards": [0, 1]}]);
    let map = json!({"deployment": "test", "version": 1, "shards": shards, "rules": rules});
    for (shard, lane) in lanes.iter().enumerate() {
        assert_eq!(lane.api.put("/api/v1/shards", &json!({"shard": shard, "map": map})).await.status, 200);
    }
    let cli = Cli::of(&lanes[0]);
    for line in [
        "queues configure orders",
        "push orders 1",
        "import -",
        "queues list",
        "groups list",
        "queues list --shard 1",
        "shards sync",
    ] {
        assert_stops(&cli, line, &urls[1]);
    }
    assert_eq!(cli.rows("queues list --shard 0"), Vec::<Value>::new());
    assert_eq!(cli.json("status")["shards"][1]["health"]["version"], OLDER);
}
