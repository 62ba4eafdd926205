//! `combctl migrate` with prepared query results. `tools/referee/migration.py` tests the queries on a real broker.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::keys::{KeyFile, SECRET, files_containing, key};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES, wait};
use uuid::Uuid;

use super::{Cli, finish};
use crate::ctl::Said;

const PSQL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/offline/live/psql.sh");

/// A source with one queue, partition and group.
struct Source {
    lane: Lane,
    cli: Cli,
    directory: TempDir,
}

/// A message whose transaction id repeats every five offsets.
fn frame(offset: u64, flags: u8, payload: &str) -> Vec<u8> {
    let mut body = vec![flags];
    body.extend(u128::from(offset + 1).to_be_bytes());
    body.extend(format!("\x02\0t{}{payload}", offset % 5).bytes());
    [&(body.len() as u32).to_le_bytes(), body.as_slice()].concat()
}

impl Source {
    fn new(lane: Lane, options: Value) -> Source {
        let source = Source { cli: Cli::of(&lane), lane, directory: TempDir::new().unwrap() };
        source.write("queues", json!({"id": "q", "name": source.lane.queue, "options": options}));
        source.write("groups", json!({"name": source.lane.group, "conflation": false}));
        source.write("omissions", "");
        source
    }

    fn write(&self, file: &str, rows: impl ToString) {
        fs::write(self.directory.path().join(file), rows.to_string()).unwrap();
    }

    fn segment(&self, id: &str, Range { start, end }: Range<u64>, next: u64, frames: &[u8]) {
        let cursors = json!({&self.lane.group: {"next": next, "leased": false, "retrying": false}});
        let name = &self.lane.partition;
        self.write(
            "partitions",
            json!({"id": id, "name": name, "start": start, "end": end, "cursors": cursors}),
        );
        let blob = STANDARD.encode(zstd::encode_all(frames, 1).unwrap());
        self.write("segments", json!({"partition": id, "base": start, "end": end, "blob": blob}));
    }

    /// Sets the partition's id, its messages, whose payloads are their offsets, and the group's position.
    fn retain(&self, id: &str, offsets: Range<u64>, next: u64) {
        let frames: Vec<_> =
            offsets.clone().flat_map(|offset| frame(offset, 0, &offset.to_string())).collect();
        self.segment(id, offsets, next, &frames);
    }

    fn migrate(&self, flags: &[&str], status: i32) -> Said {
        let mut command = self.cli.command("migrate --from dbname=source --json --psql");
        command.arg(PSQL).args(flags).env("PATH", std::env::var("PATH").unwrap());
        finish(command.current_dir(&self.directory), status)
    }

    fn payloads(&self, selection: &str) -> Vec<Value> {
        self.cli.feed(&format!("peek {selection} --all --raw"), "", 0).lines()
    }
}

/// A proxy that closes the connection instead of responding to the nth write. Returns its address, and a receiver of
/// that request, which it does not forward.
fn interrupt(daemon: SocketAddr, nth: usize) -> (String, std::sync::mpsc::Receiver<Vec<u8>>) {
    intercept(daemon, &["/transaction ", "/import ", "/seek "], nth)
}

/// Like `interrupt`, for the nth request to one of these routes.
pub(super) fn intercept(
    daemon: SocketAddr,
    routes: &'static [&str],
    nth: usize,
) -> (String, std::sync::mpsc::Receiver<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, receiver) = std::sync::mpsc::channel();
    let writes = Arc::new(AtomicUsize::new(0));
    let serve = move |client: TcpStream| -> io::Result<()> {
        let mut upstream = TcpStream::connect(daemon)?;
        let (mut responses, mut to_client) = (upstream.try_clone()?, client.try_clone()?);
        thread::spawn(move || io::copy(&mut responses, &mut to_client));
        let mut requests = BufReader::new(&client);
        loop {
            let mut head = String::new();
            while requests.read_line(&mut head)? > 2 {}
            if head.is_empty() {
                return upstream.shutdown(Shutdown::Both);
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let mut request = head.clone().into_bytes();
            requests.by_ref().take(length.unwrap_or(0)).read_to_end(&mut request)?;
            let is_write = routes.iter().any(|route| head.contains(route));
            if is_write && writes.fetch_add(1, Ordering::Relaxed) == nth {
                sender.send(request).unwrap();
                return client.shutdown(Shutdown::Both);
            }
            upstream.write_all(&request)?;
        }
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let serve = serve.clone();
            thread::spawn(move || serve(client));
        }
    });
    (address, receiver)
}

#[tokio::test]
async fn later_runs_catch_up_across_expired_messages_and_a_recreated_partition() {
    let source = Source::new(Lane::new("migrate"), json!({"leaseTime": 77, "dedupWindowSeconds": 0}));
    source.retain("p", 10..17, 12);
    assert_eq!(source.migrate(&["--dry-run"], 0).json()["queues"][0]["new"], 7);
    source.cli.fails("queues show Q", 3, "no queue");
    assert_eq!(source.migrate(&[], 0).json()["copied"], 7);
    assert_eq!(source.payloads("Q --group G"), [12, 13, 14, 15, 16]);
    let options = &source.cli.json("queues show Q")["options"];
    assert_eq!([&options["leaseTime"], &options["dedupWindowSeconds"]], [77, 0]);
    let unchanged = source.migrate(&[], 0).json();
    assert_eq!([&unchanged["copied"], &unchanged["positionsMoved"]], [0, 0]);

    for (id, offsets, next, unread) in
        [("p", 20..23, 22, vec![22]), ("p", 20..23, 14, vec![20, 21, 22]), ("new", 0..2, 1, vec![1])]
    {
        source.retain(id, offsets, next);
        source.migrate(&[], 0);
        assert_eq!(source.payloads("Q --group G"), unread);
    }
    assert_eq!(source.payloads("Q"), [10, 11, 12, 13, 14, 15, 16, 20, 21, 22, 0, 1]);
    assert_eq!(source.lane.pop(1).await.messages[0].id, Uuid::from_u128(2).to_string());
}

#[test]
fn a_run_resumes_whether_its_last_request_is_lost_applied_or_delayed() {
    let daemon = Daemon::shared();
    let deliver = |request: &[u8]| {
        let mut connection = TcpStream::connect(daemon.address()).unwrap();
        connection.write_all(request).unwrap();
        connection.read_exact(&mut [0]).unwrap();
    };
    // The writes are a batch, a rejected batch of repeated ids, two imports and a seek.
    for (write, is_applied) in (0..5).flat_map(|write| [(write, true), (write, false)]) {
        let source = Source::new(Lane::new("resume"), json!({"dedupWindowSeconds": 3600}));
        source.retain("p", 3..10, 8);
        let (url, held) = interrupt(daemon.address(), write);
        source.migrate(&["--url", &url], 5);
        let request = held.try_recv().unwrap();
        if is_applied {
            deliver(&request);
        }
        let journal = source.directory.path().join("comb-migration/q.ndjson");
        fs::File::options().append(true).open(journal).unwrap().write_all(b"[\"torn").unwrap();
        source.retain("p", 3..11, 8);
        source.migrate(&[], 0);
        assert_eq!(source.payloads("Q --group G"), [8, 9, 10], "write {write}");
        deliver(&request);
        assert_eq!(source.payloads("Q"), [3, 4, 5, 6, 7, 8, 9, 10], "write {write}");
    }
}

#[tokio::test]
async fn a_run_after_the_cut_over_neither_rewinds_nor_appends() {
    let source = Source::new(Lane::new("cut-over"), json!({}));
    source.retain("p", 0..4, 1);
    source.migrate(&[], 0);
    assert!(source.migrate(&["--state", "other"], 2).error.contains("--state"));
    source.lane.complete(&source.lane.pop(2).await).await;
    assert_eq!(source.migrate(&[], 1).json()["notCarriedOver"][0]["kind"], "positionsAhead");
    source.cli.text("push Q 99 --partition P");
    source.retain("p", 0..6, 1);
    assert!(source.migrate(&[], 2).error.contains("cut-over"));
    assert_eq!(source.payloads("Q --group G"), [3, 99]);
    source.cli.text("queues delete Q --yes");
    source.migrate(&[], 0);
    assert_eq!(source.payloads("Q --group G"), [1, 2, 3, 4, 5]);
}

#[test]
fn a_rewind_to_messages_that_expired_in_comb_is_reported() {
    let daemon = Daemon::start(&[SMALL_FILES, &["--log-retention-sweep-ms=100"]].concat());
    let options = json!({"retentionEnabled": true, "completedRetentionSeconds": 1});
    let source = Source::new(Lane::on(daemon.into(), "rewind"), options);
    source.retain("p", 0..3, 3);
    source.migrate(&[], 0);
    wait::block_until(|| source.cli.json("queues show Q")["totals"]["total"] == 0);
    source.retain("p", 0..4, 1);
    let omitted = &source.migrate(&[], 1).json()["notCarriedOver"][0];
    assert_eq!(json!([omitted["kind"], omitted["count"]]), json!(["expiredInComb", 2]));
    assert_eq!(source.payloads("Q --group G"), [3]);
}

#[test]
fn omissions_are_reported_and_invalid_input_is_rejected() {
    let source = Source::new(Lane::new("omissions"), json!({"leaseTime": "never", "retryLimit": 9}));
    source.retain("p", 0..2, 0);
    source.write("omissions", json!(["timers", source.lane.queue, 3]));
    let omitted = &source.migrate(&[], 1).json()["notCarriedOver"];
    assert_eq!([&omitted[0]["kind"], &omitted[1]["kind"]], ["options", "timers"]);
    assert_eq!(source.cli.json("queues show Q")["options"]["retryLimit"], 9);
    for (frames, error) in [(&frame(2, 0, "2")[..9], "corrupt"), (&frame(2, 0, "{"), "not JSON")] {
        source.segment("p", 2..3, 0, frames);
        assert!(source.migrate(&[], 2).error.contains(error));
    }
    source.retain("p", 0..1, 0);
    assert!(source.migrate(&[], 2).error.contains("older copy"));
    source.migrate(&["--queue", "unknown"], 3);
    source.cli.fails(&format!("migrate --from {}", source.cli.url), 2, "postgresql://");
    source.cli.fails("migrate --from dbname=source --psql /nonexistent", 2, "postgresql-client");
    assert_eq!(source.payloads("Q"), [0, 1]);
}

#[test]
fn encrypted_messages_need_a_key_on_both_sides() {
    let mut ciphertext = json!(SECRET).to_string().into_bytes();
    let tag = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &[0x77; 32]).unwrap())
        .seal_in_place_separate_tag(Nonce::assume_unique_for_key([1; 12]), Aad::empty(), &mut ciphertext)
        .unwrap();
    let [encrypted, iv, tag] = [&ciphertext[..], &[1; 16], tag.as_ref()].map(|bytes| STANDARD.encode(bytes));
    let envelope = json!({"encrypted": encrypted, "iv": iv, "authTag": tag}).to_string();
    let (daemon, keys) = (Arc::new(Daemon::start(SMALL_FILES)), KeyFile::new(&[1]));
    let mut source = Source::new(Lane::on(Arc::clone(&daemon), "encrypted"), json!({}));
    source.segment("p", 0..2, 0, &[frame(0, 4, &envelope), frame(1, 4, &envelope)].concat());
    source.write("keys", format!("{}\r\nQUEEN_ENCRYPTION_KEY='{}'\n", key(6), key(7)));
    assert!(source.migrate(&[], 2).error.contains("--source-key-file"));
    assert!(source.migrate(&["--source-key-file=keys"], 2).error.contains("--encryption-key-file"));
    daemon.kill();
    daemon.add_flag(&keys.flag());
    daemon.restart();
    source.cli = Cli::of(&source.lane);
    source.migrate(&["--source-key-file=keys"], 0);
    assert_eq!(source.payloads("Q"), [SECRET, SECRET]);
    daemon.kill();
    assert!(files_containing(&daemon.data(), SECRET).is_empty());
}
