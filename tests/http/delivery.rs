//! Claims and the clients they are for: whatever goes wrong between them, the claims go back; delivered, they stay.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use comb_broker::config::Config;
use comb_broker::delivery::CancelPoll;
use comb_broker::protocol::{InflatedPlace, Source};
use comb_broker::runtime::PopTask;
use comb_storage::format::entry::skip;
use comb_storage::format::packed::head;
use comb_storage::format::run::{Packing, RUN_HEADER_BYTES, RunHeader};
use comb_storage::io::ReadAt;
use comb_storage::types::{IdHash, MessageId};
use testkit::frames::{FRAMES, decode, section};
use tokio::time::{sleep, timeout};

use crate::harness::{Act, claim, run, scripted};

#[tokio::test]
async fn a_client_that_leaves_a_parked_poll_is_noticed() {
    let mut server = scripted(Config::defaults(), |_| Act::Hold).await;
    let mut client = server.client().await;
    client.write("GET /api/v1/pop/queue/q?wait=true HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let pop = server.task::<PopTask>().await.0;
    assert!(!pop.presence.left());
    drop(client);
    let CancelPoll(ticket) = server.task().await;
    assert_eq!(ticket, pop.ticket);
    assert!(pop.presence.left());

    // Storage had claimed for it in the same moment: the claims go back.
    let (run, bytes) = run(&[b"1"]);
    let slot = server.held().await;
    server.respond(slot, Act::Claims(claim(run, Source::Memory(bytes), 40, 40)));
    server.assert_returned().await;
}

#[tokio::test]
async fn a_reset_while_parked_is_noticed_too() {
    let mut server = scripted(Config::defaults(), |_| Act::Hold).await;
    let mut client = server.client().await;
    client.write("GET /api/v1/pop?task=t&wait=true HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let pop = server.task::<PopTask>().await.0;
    client.socket.set_zero_linger().unwrap();
    drop(client);
    assert_eq!(server.task::<CancelPoll>().await.0, pop.ticket);
}

#[tokio::test]
async fn a_request_that_is_pipelined_during_a_poll_is_served_after_it() {
    let mut server = scripted(Config::defaults(), |_| Act::Hold).await;
    let mut client = server.client().await;
    client.write("GET /api/v1/pop/queue/q?wait=true HTTP/1.1\r\nHost: x\r\n\r\n").await;
    server.task::<PopTask>().await;
    client.write("GET /health/live HTTP/1.1\r\nHost: x\r\n\r\n").await;
    // Lets the server read ahead while the poll is parked.
    sleep(Duration::from_millis(50)).await;
    let (run, bytes) = run(&[b"1"]);
    let slot = server.held().await;
    server.respond(slot, Act::Claims(claim(run, Source::Memory(bytes), 40, 40)));
    assert_eq!(client.answer().await.unwrap().json()["messages"][0]["data"], 1);
    assert_eq!(client.answer().await.unwrap().status, 200);
    server.assert_untouched("the claim was delivered");
}

#[tokio::test]
async fn a_client_that_leaves_a_poll_with_a_body_is_noticed() {
    let mut server = scripted(Config::defaults(), |_| Act::Hold).await;
    for framing in ["Content-Length: 2\r\n\r\n{}", "Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n"] {
        let mut client = server.client().await;
        client
            .write(format!("POST /api/v1/ack-and-pop/queue/q?wait=true HTTP/1.1\r\nHost: x\r\n{framing}"))
            .await;
        let pop = server.task::<PopTask>().await.0;
        drop(client);
        assert_eq!(server.task::<CancelPoll>().await.0, pop.ticket);
    }
}

#[tokio::test]
async fn delivered_claims_stay() {
    let (run, bytes) = run(&[b"1", b"2", b"3"]);
    let mut server = scripted(Config::defaults(), move |task| match task.get::<PopTask>() {
        Some(_) => Act::Claims(claim(run, Source::Memory(bytes.clone()), 41, 42)),
        _ => Act::Usual,
    })
    .await;
    let mut client = server.client().await;
    for _ in 0..3 {
        let answer = client.get("/api/v1/pop/queue/q").await;
        assert_eq!(answer.json()["messages"].as_array().unwrap().len(), 2);
        server.task::<PopTask>().await;
    }
    drop(client);
    sleep(Duration::from_millis(200)).await;
    server.assert_untouched("after delivery");
}

#[tokio::test]
async fn an_answer_that_breaks_off_gives_its_claims_back() {
    let payload = vec![b'1'; 32 << 20];
    let (run, bytes) = run(&[&payload]);
    let mut server = scripted(Config::defaults(), move |task| match task.get::<PopTask>() {
        Some(_) => Act::Claims(claim(run, Source::Memory(bytes.clone()), 40, 40)),
        _ => Act::Usual,
    })
    .await;
    let mut client = server.client().await;
    client.write("GET /api/v1/pop/queue/q HTTP/1.1\r\nHost: x\r\n\r\n").await;
    server.task::<PopTask>().await;
    client.socket.peek(&mut [0]).await.unwrap();
    server.assert_untouched("the answer is still on its way");
    drop(client);
    server.assert_returned().await;
}

/// A segment in memory that counts what is read of it.
struct Segment {
    bytes: Vec<u8>,
    read: std::sync::atomic::AtomicUsize,
}

impl ReadAt for Segment {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        self.read.fetch_add(bytes, std::sync::atomic::Ordering::Relaxed);
        let position = usize::try_from(position).unwrap();
        match self.bytes.get(position..position + bytes) {
            Some(bytes) => Ok(Bytes::copy_from_slice(bytes)),
            None => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "no more bytes")),
        }
    }

    fn path(&self) -> &Path {
        Path::new("/data/segment-7")
    }
}

/// Its run's messages begin at byte 100.
fn segment(run: &RunHeader, entries: &[u8]) -> Arc<Segment> {
    let bytes = [&[0xaa; 100 - RUN_HEADER_BYTES], &run.encode()[..], entries].concat();
    Arc::new(Segment { bytes, read: 0.into() })
}

#[tokio::test]
async fn messages_come_from_segments_and_only_the_beginning_is_read() {
    let payload = format!("\"{}\"", "5".repeat(300_000)).into_bytes();
    let payloads: Vec<&[u8]> = vec![&payload; 40];
    let (run, entries) = run(&payloads);
    let file = segment(&run, &entries);
    let shared = Arc::clone(&file);
    let server = scripted(Config::defaults(), move |_| {
        let file: Arc<dyn ReadAt> = shared.clone();
        Act::Claims(claim(run, Source::File { file, position: 100, bytes: run.bytes }, 43, 44))
    })
    .await;
    let json = server.client().await.get("/api/v1/pop/queue/q").await.json();
    let got: Vec<&str> =
        json["messages"].as_array().unwrap().iter().map(|m| m["transactionId"].as_str().unwrap()).collect();
    assert_eq!(got, ["t43", "t44"]);
    assert!(file.read.load(std::sync::atomic::Ordering::Relaxed) < 3 << 20, "not all of the run");
}

#[tokio::test]
async fn a_packed_run_is_read_once_for_all_of_its_small_parts() {
    let messages = (0..10).map(|n| (n, "t", "[1]")).collect();
    let frame = section(FRAMES, &[("q", "p", messages)])[18..].to_vec();
    let ids = (0_u8..10).map(|n| (IdHash(n.into()), MessageId(n.into())));
    let body = [head(ids, &frame), frame].concat();
    let (plain, _) = run(&[b"1".as_slice(); 10]);
    let run = RunHeader { packing: Packing::from_kib(1), bytes: u32::try_from(body.len()).unwrap(), ..plain };
    let (file, place) = (segment(&run, &body), InflatedPlace::default());
    let (shared, parts) = (Arc::clone(&file), AtomicU64::new(40));
    let server = scripted(Config::defaults(), move |_| {
        let file: Arc<dyn ReadAt> = shared.clone();
        let offset = parts.fetch_add(1, Ordering::Relaxed);
        let mut reply = claim(run, Source::File { file, position: 100, bytes: run.bytes }, offset, offset);
        reply.claims[0].pieces[0].inflated = Some(place.clone());
        Act::Claims(reply)
    })
    .await;
    let mut client = server.client().await;
    for (n, query) in ["", "?frames=true", "", "?frames=true"].into_iter().enumerate() {
        let answer = client.get(&format!("/api/v1/pop/queue/q{query}")).await;
        let json = if query.is_empty() { answer.json() } else { decode(&answer.body) };
        assert_eq!(json["messages"][0]["id"], format!("00000000-0000-0000-0000-{n:012}"));
        assert_eq!(json["messages"].as_array().unwrap().len(), 1);
    }
    assert_eq!(file.read.load(Ordering::Relaxed), RUN_HEADER_BYTES + body.len());
}

#[tokio::test]
async fn a_damaged_missing_or_misplaced_message_is_500_with_its_place_and_goes_back() {
    let (run, entries) = run(&[b"11", b"22"]);
    let second = skip(&entries).unwrap();
    let mut damaged = entries.to_vec();
    *damaged.last_mut().unwrap() ^= 1;
    let other = RunHeader { base: run.end(), ..run };
    let mut elsewhere = [&[0; RUN_HEADER_BYTES], &entries[..]].concat();
    other.seal(&mut elsewhere);
    let cases = [
        (run, damaged, format!("position {}", 100 + second)),
        (run, entries[..second].to_vec(), "position 100".to_owned()),
        (other, entries.to_vec(), "a write went to the wrong place".to_owned()),
        (RunHeader { logged: run.logged.plus_us(1), ..run }, entries.to_vec(), "or was lost".to_owned()),
        (run, elsewhere.split_off(RUN_HEADER_BYTES), format!("position {}", 100 + second)),
    ];
    for (there, bytes, place) in cases {
        let file = segment(&there, &bytes);
        let mut server = scripted(Config::defaults(), move |task| match task.get::<PopTask>() {
            Some(_) => {
                let file: Arc<dyn ReadAt> = file.clone();
                Act::Claims(claim(run, Source::File { file, position: 100, bytes: run.bytes }, 41, 41))
            }
            _ => Act::Usual,
        })
        .await;
        let answer = server.client().await.get("/api/v1/pop/queue/q").await;
        let fault = answer.fault(500, "internal");
        assert!(fault.contains("/data/segment-7") && fault.contains(&place), "{fault}");
        server.task::<PopTask>().await;
        server.assert_returned().await;
    }
}

#[tokio::test]
async fn many_polls_leave_at_once() {
    let mut server = scripted(Config::defaults(), |_| Act::Hold).await;
    let mut clients = Vec::new();
    for _ in 0..200 {
        let mut client = server.client().await;
        client.write("GET /api/v1/pop/queue/q?wait=true HTTP/1.1\r\nHost: x\r\n\r\n").await;
        clients.push(client);
    }
    for _ in 0..200 {
        server.task::<PopTask>().await;
    }
    drop(clients);
    for _ in 0..200 {
        server.task::<CancelPoll>().await;
    }
    assert!(timeout(Duration::from_millis(50), server.seen.recv()).await.is_err());
}
