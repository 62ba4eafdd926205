#![expect(clippy::unwrap_used, reason = "tests")]

use std::io::Read as _;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::*;
use crate::service::inflight::{Pool, Priority};

const PATIENCE: Duration = Duration::from_secs(30);

/// The server's side of a connection with a complete response, and the client's side.
async fn connect(holds_permit: bool) -> (impl AsyncWrite + Unpin, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (server, conn) = (listener.accept().await.unwrap().0, Arc::new(Conn::default()));
    server.set_nodelay(true).unwrap();
    conn.last_frame(None, holds_permit.then(|| Pool::new(1).charge(Priority::Drain)));
    (attach(server, conn), client)
}

fn queued() -> usize {
    OUTBOX.with(|outbox| lock(outbox).responses.len())
}

async fn read_all(mut client: TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    timeout(PATIENCE, client.read_to_end(&mut bytes)).await.unwrap().unwrap();
    bytes
}

#[tokio::test]
async fn each_client_gets_its_own_response_and_the_outbox_is_bounded() {
    let (gathering, mut connections) = (Gathering::start(), Vec::new());
    for number in 0..SENDS_MAX + 10 {
        let (mut server, client) = connect(false).await;
        server.write_all(number.to_string().as_bytes()).await.unwrap();
        server.flush().await.unwrap();
        assert_eq!(queued(), (number + 1) % SENDS_MAX);
        connections.push((server, client));
    }
    drop(gathering);
    for (number, (mut server, client)) in connections.into_iter().enumerate() {
        server.shutdown().await.unwrap();
        assert_eq!(read_all(client).await, number.to_string().as_bytes());
    }
}

#[tokio::test]
async fn later_writes_and_the_shutdown_wait_for_a_queued_response() {
    for (step, expected) in [(0, "ab"), (1, "ab"), (2, "a")] {
        let ((mut server, client), gathering) = (connect(false).await, Gathering::start());
        let writing = tokio::spawn(async move {
            server.write_all(b"a").await.unwrap();
            match step {
                0 => server.write_all(b"b").await.unwrap(),
                1 => assert_eq!(server.write_vectored(&[IoSlice::new(b"b")]).await.unwrap(), 1),
                _ => {}
            }
            server.shutdown().await.unwrap();
        });
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(queued() == 1 && !writing.is_finished());
        drop(gathering);
        assert_eq!(read_all(client).await, expected.as_bytes());
    }
}

#[tokio::test]
async fn what_a_full_socket_rejects_is_written_later_and_in_order() {
    let (mut server, mut client) = connect(false).await;
    let mut sent = Vec::new();
    // Until the socket is full, each flush is ready at once.
    for number in 0_u32.. {
        let (response, gathering) = (number.to_le_bytes().repeat(500), Gathering::start());
        server.write_all(&response).await.unwrap();
        drop(gathering);
        sent.extend(response);
        if timeout(Duration::from_millis(100), server.flush()).await.is_err() {
            break;
        }
    }
    let mut received = vec![0; sent.len()];
    let both = async { tokio::try_join!(server.flush(), client.read_exact(&mut received)) };
    timeout(PATIENCE, both).await.unwrap().unwrap();
    assert!(received == sent);
}

#[tokio::test]
async fn a_failed_send_wakes_its_connection_and_spares_the_others() {
    let ((mut broken, gone), (mut server, client)) = (connect(false).await, connect(false).await);
    socket2::SockRef::from(&gone).set_linger(Some(Duration::ZERO)).unwrap();
    drop(gone);
    let gathering = Gathering::start();
    let failing = tokio::spawn(async move {
        broken.write_all(b"lost").await.unwrap();
        // Like hyper on an idle connection: it flushes whenever it is woken.
        std::future::poll_fn(|cx| match Pin::new(&mut broken).poll_flush(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(error.kind()),
            _ => Poll::Pending,
        })
        .await
    });
    tokio::time::sleep(Duration::from_millis(20)).await;
    server.write_all(b"kept").await.unwrap();
    assert_eq!(queued(), 2);
    drop(gathering);
    let kind = timeout(PATIENCE, failing).await.unwrap().unwrap();
    assert!([io::ErrorKind::BrokenPipe, io::ErrorKind::ConnectionReset].contains(&kind), "{kind}");
    server.shutdown().await.unwrap();
    assert_eq!(read_all(client).await, b"kept");
}

#[tokio::test]
async fn large_responses_and_those_with_a_permit_are_sent_at_once() {
    let _gathering = Gathering::start();
    for (holds_permit, bytes) in [(true, 1), (false, RESPONSE_BYTES_MAX + 1)] {
        let (mut server, client) = connect(holds_permit).await;
        server.write_all(&vec![7; bytes]).await.unwrap();
        assert_eq!(queued(), 0);
        drop(server);
        assert_eq!(read_all(client).await, vec![7; bytes]);
    }
}

#[tokio::test]
async fn gathering_sends_for_a_connection_that_has_ended() {
    let (mut server, client) = connect(false).await;
    let (wake, woken) = tokio::sync::oneshot::channel();
    let connection = tokio::spawn(async move {
        woken.await.unwrap();
        server.write_all(b"last").await.unwrap();
        queued()
    });
    let gathering = tokio::spawn(async move {
        wake.send(()).unwrap();
        gather().await;
    });
    gathering.await.unwrap();
    assert_eq!(connection.await.unwrap(), usize::from(SendRing::new().is_usable()));
    let (mut client, mut text) = (client.into_std().unwrap(), String::new());
    client.set_nonblocking(false).unwrap();
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    client.read_to_string(&mut text).unwrap();
    assert_eq!(text, "last");
}
