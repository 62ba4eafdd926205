//! Clients that are slow or silent, and the end of the server.

use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::protocol::{PopReply, Source};
use comb_broker::runtime::{Phase, PopTask};
use testkit::wait;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{Act, PATIENCE, claim, run, scripted, start};

fn quick() -> Config {
    let mut config = Config::defaults();
    config.limits.header_timeout_ms = 150;
    config.limits.body_timeout_ms = 150;
    config.limits.idle_timeout_ms = 400;
    config
}

#[tokio::test]
async fn a_slow_head_ends_the_connection() {
    // Only the timeout for the head can end this connection.
    let mut config = Config::defaults();
    config.limits.header_timeout_ms = 150;
    let server = start(config).await;
    let mut client = server.client().await;
    let trickle = async {
        for byte in b"GET /health/live HTTP/1.1\r\nHost: xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx" {
            use tokio::io::AsyncWriteExt as _;
            if client.socket.write_all(&[*byte]).await.is_err() {
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
        client
    };
    let mut client = trickle.await;
    assert!(client.closed().await);
}

#[tokio::test]
async fn an_idle_connection_ends_later_than_a_slow_head_and_a_served_one_lives_on() {
    let (_server, mut fresh, mut served, earliest) = wait::in_time(async |seconds| {
        let mut config = quick();
        config.limits.idle_timeout_ms = (1000 * seconds) as _;
        let server = start(config).await;
        let (fresh, mut served) = (server.client().await, server.client().await);
        let mut sent = Instant::now();
        for _ in 0..3 {
            // Longer than a head may take, shorter than an idle time.
            sleep(Duration::from_millis(220)).await;
            sent = Instant::now();
            assert_eq!(served.get("/health/live").await.status, 200);
        }
        (server, fresh, served, sent + Duration::from_millis(1000 * seconds - 200))
    })
    .await;
    assert!(fresh.closed().await, "never sent a byte");
    assert!(served.closed().await);
    assert!(Instant::now() > earliest, "idle time begins with the last answer");
}

#[tokio::test]
async fn a_slow_body_is_408_and_ends_the_connection() {
    let mut server = start(quick()).await;
    let mut client = server.client().await;
    client.write("POST /api/v1/push HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n").await;
    for _ in 0..5 {
        // On a slow machine, the timeout closes the connection before the last byte.
        let _ = client.socket.try_write(b"{");
        sleep(Duration::from_millis(20)).await;
    }
    let answer = client.answer().await.unwrap();
    assert!(answer.fault(408, "body_timeout").contains("limits.body_timeout_ms"));
    assert!(client.closed().await);
    server.assert_untouched("half a body");
}

#[tokio::test]
async fn a_parked_poll_outlives_every_timeout() {
    let mut server = scripted(quick(), |_| Act::Hold).await;
    let mut client = server.client().await;
    client.write("GET /api/v1/pop/queue/q?wait=true HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let slot = server.held().await;
    sleep(Duration::from_millis(700)).await;
    server.respond(slot, Act::Claims(PopReply::default()));
    assert_eq!(client.answer().await.unwrap().status, 204);
}

#[tokio::test]
async fn an_answer_that_nobody_reads_is_given_up_and_its_claims_go_back() {
    let payload = vec![b'1'; 32 << 20];
    let (run, bytes) = run(&[&payload]);
    let mut server = scripted(quick(), move |task| match task.get::<PopTask>() {
        Some(_) => Act::Claims(claim(run, Source::Memory(bytes.clone()), 40, 40)),
        _ => Act::Usual,
    })
    .await;
    let mut client = server.client().await;
    client.write("GET /api/v1/pop/queue/q HTTP/1.1\r\nHost: x\r\n\r\n").await;
    server.task::<PopTask>().await;
    // The client stays connected and reads nothing.
    server.assert_returned().await;
}

#[tokio::test]
async fn a_client_that_reads_slowly_gets_the_whole_response() {
    let payload = vec![b'1'; 12 << 20];
    let (run, bytes) = run(&[&payload]);
    let mut config = Config::defaults();
    config.limits.body_timeout_ms = 2000;
    let server = scripted(config, move |task| match task.get::<PopTask>() {
        Some(_) => Act::Claims(claim(run, Source::Memory(bytes.clone()), 40, 40)),
        _ => Act::Usual,
    })
    .await;
    let mut client = server.client().await;
    client.write("GET /api/v1/pop/queue/q HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await;
    // At this pace, the kernel does not report the server's socket as writable within the timeout.
    let mut response = vec![0; 1 << 20];
    for part in response.chunks_mut(16 << 10) {
        client.socket.read_exact(part).await.unwrap();
        sleep(Duration::from_millis(80)).await;
    }
    client.socket.read_to_end(&mut response).await.unwrap();
    assert!(response.len() > payload.len(), "only {} bytes arrived", response.len());
}

#[tokio::test]
async fn storage_that_does_not_answer_is_503_timeout() {
    let mut config = Config::defaults();
    config.limits.request_seconds = 1;
    let server = scripted(config, |_| Act::Hold).await;
    let answer = server.client().await.push(r#"{"items":[{"queue":"q","payload":1}]}"#).await;
    assert!(answer.fault(503, "timeout").contains("outcome is unknown"));
    assert_eq!(answer.header("retry-after"), Some("1"));
}

#[tokio::test]
async fn connections_beyond_the_limit_wait_their_turn() {
    let mut config = Config::defaults();
    config.limits.connections = 2;
    let server = start(config).await;
    let mut first = server.client().await;
    let mut second = server.client().await;
    assert_eq!(first.get("/health/live").await.status, 200);
    assert_eq!(second.get("/health/live").await.status, 200);
    let mut third = server.client().await;
    third.write("GET /health/live HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(timeout(Duration::from_millis(100), third.answer()).await.is_err());
    drop(first);
    assert_eq!(third.answer().await.unwrap().status, 200);
}

#[tokio::test]
async fn a_stop_answers_parked_polls_and_closes_idle_connections() {
    let mut server = scripted(Config::defaults(), |_| Act::Hold).await;
    let mut parked = server.client().await;
    let mut idle = server.client().await;
    assert_eq!(idle.get("/health/live").await.status, 200);
    let mut fresh = server.client().await;
    parked.write("GET /api/v1/pop/queue/q?wait=true HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let slot = server.held().await;
    let begun = Instant::now();
    server.status.enter(Phase::Stopping);
    server.stop.take().unwrap().send(()).unwrap();
    assert!(idle.closed().await);
    assert!(fresh.closed().await);
    server.respond(slot, Act::Claims(PopReply::default()));
    assert_eq!(parked.answer().await.unwrap().status, 204);
    timeout(PATIENCE, &mut server.serving).await.unwrap().unwrap();
    assert!(begun.elapsed() < Duration::from_secs(4), "the server waited for its drain timeout");
    assert!(tokio::net::TcpStream::connect(server.address).await.is_err());
}

#[tokio::test]
async fn what_comes_while_it_stops_is_503_and_reaches_nobody() {
    let mut server = start(Config::defaults()).await;
    let mut client = server.client().await;
    server.status.enter(Phase::Stopping);
    for answer in [
        client.push(r#"{"items":[{"queue":"q","payload":1}]}"#).await,
        client.get("/api/v1/pop/queue/q?wait=true").await,
        client.post("/api/v1/ack", r#"{"transactionId":"t"}"#).await,
    ] {
        assert!(answer.fault(503, "retry").contains("shutting down"));
        assert_eq!(answer.header("retry-after"), Some("1"));
    }
    server.assert_untouched("requests during a stop");
}
