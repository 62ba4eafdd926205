//! What fetches take of the memory that all requests share.

use comb_broker::config::Config;
use comb_broker::protocol::{Piece, Source};
use comb_broker::query::{FetchWork, Fetched};
use comb_storage::types::Offset;

use crate::harness::{Act, output, run, scripted};

const FETCH: &str = r#"{"entries":[{"queue":"q","offset":40}],"maxWaitMs":20000}"#;

fn config(inflight_bytes: u32) -> Config {
    let mut config = Config::defaults();
    config.limits.inflight_bytes = inflight_bytes;
    config
}

#[tokio::test]
async fn an_answer_takes_room_until_the_client_has_read_it() {
    let payload = format!("\"{}\"", "x".repeat(24 << 20));
    let (run, bytes) = run(&[payload.as_bytes()]);
    let server = scripted(config(32 << 20), move |task| match task.get::<FetchWork>() {
        Some(_) => {
            let piece = Piece {
                run,
                source: Source::Memory(bytes.clone()),
                first: Offset(40),
                last: Offset(40),
                inflated: None,
            };
            output::<FetchWork>(vec![Fetched { pieces: vec![piece], ..Fetched::default() }])
        }
        _ => Act::Usual,
    })
    .await;
    let mut reader = server.client().await;
    let head = format!("POST /api/v1/fetch HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", FETCH.len());
    reader.write([head.as_bytes(), FETCH.as_bytes()].concat()).await;
    reader.socket.readable().await.unwrap(); // the answer is on its way, and too long for the buffers between
    let push = format!("{}{}", r#"{"items":[]}"#, " ".repeat(16 << 20));
    server.client().await.push(&push).await.fault(429, "overloaded");
    let answer = reader.answer().await.unwrap();
    assert_eq!(answer.json()["entries"][0]["records"][0]["offset"], 40);
    let mut client = server.client().await;
    assert_eq!(client.push(&push).await.status, 201, "the room is free again");
}

#[tokio::test]
async fn a_fetch_that_waits_keeps_no_more_than_its_entries() {
    let mut server = scripted(config(150_000), |task| match task.get::<FetchWork>() {
        Some(_) => Act::Hold,
        _ => Act::Usual,
    })
    .await;
    let mut reader = server.client().await;
    let body = format!("{FETCH}{}", " ".repeat(90_000));
    let head = format!("POST /api/v1/fetch HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", body.len());
    reader.write([head.as_bytes(), body.as_bytes()].concat()).await;
    let FetchWork { fetch, .. } = server.task().await;
    assert_eq!((fetch.wait_us, fetch.entries.len()), (20_000_000, 1));
    let push = format!("{}{}", r#"{"items":[]}"#, " ".repeat(90_000));
    assert_eq!(server.client().await.push(push).await.status, 201);
}
