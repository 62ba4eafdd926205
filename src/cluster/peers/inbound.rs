//! Accepts connections on the peer port. It reads packets itself, and hands forwarded requests to the HTTP runtime.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use comb_broker::tasks;
use comb_storage::sync::Mutex;
use rustls::server::{Accepted, Acceptor};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};
use tracing::{debug, warn};

use super::ClusterMeters;
use super::Socket;
use super::socket::{HANDSHAKE_TIMEOUT, RECORD_BYTES, configure, timed_out};
use super::tls::{PeerTls, Protocol, tls_failure};
use crate::replication::PACKET_BYTES_MAX;

/// Connections that are not authenticated yet. Further ones wait in the kernel's backlog.
const HANDSHAKES: usize = 256;
/// Connections that wait for the HTTP runtime. Further ones are closed, and their nodes dial again.
const HANDOVERS: usize = 1024;
const READ_BYTES: usize = 256 << 10;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Minimum time between two warnings about failed handshakes.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

type Receive = Box<dyn Fn(Bytes) + Send + Sync>;
type Stream = TlsStream<Socket>;

struct Inbound {
    tls: Arc<PeerTls>,
    meters: Arc<ClusterMeters>,
    receive: Receive,
    handovers: mpsc::Sender<ForwardConnection>,
    warned: Mutex<Option<Instant>>,
}

/// A connection for forwarded requests, before its handshake. A burst of these must not occupy the `peers` thread.
pub struct ForwardConnection {
    inbound: Arc<Inbound>,
    hello: Accepted,
    socket: std::net::TcpStream,
    peer: SocketAddr,
}

impl ForwardConnection {
    /// Authenticates the peer on the caller's runtime. A failure is logged.
    pub async fn accept(self) -> Option<Stream> {
        let ForwardConnection { inbound, hello, socket, peer } = self;
        let stream = async { inbound.handshake(hello, TcpStream::from_std(socket)?, RECORD_BYTES).await };
        stream.await.inspect_err(|error| inbound.report(peer, error)).ok()
    }
}

/// Starts accepting on the current runtime.
pub(super) fn start(
    listener: std::net::TcpListener,
    tls: Arc<PeerTls>,
    meters: Arc<ClusterMeters>,
    receive: Receive,
) -> io::Result<mpsc::Receiver<ForwardConnection>> {
    let listener = TcpListener::from_std(listener)?;
    let (handovers, connections) = mpsc::channel(HANDOVERS);
    tasks::spawn(
        Arc::new(Inbound { tls, meters, receive, handovers, warned: Mutex::default() }).run(listener),
    );
    Ok(connections)
}

impl Inbound {
    async fn run(self: Arc<Self>, listener: TcpListener) {
        let handshakes = Arc::new(Semaphore::new(HANDSHAKES));
        while let Ok(permit) = Arc::clone(&handshakes).acquire_owned().await {
            match listener.accept().await {
                Ok((socket, peer)) => {
                    let this = Arc::clone(&self);
                    tasks::spawn(async move {
                        if let Err(error) = this.serve(socket, peer, permit).await {
                            this.report(peer, &error);
                        }
                    });
                }
                Err(error) => {
                    if self.may_warn() {
                        warn!(%error, "cannot accept a peer connection");
                    }
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn serve(
        self: &Arc<Self>,
        socket: TcpStream,
        peer: SocketAddr,
        permit: OwnedSemaphorePermit,
    ) -> io::Result<()> {
        configure(&socket, Duration::from_secs(5))?;
        let hello = timeout(HANDSHAKE_TIMEOUT, LazyConfigAcceptor::new(Acceptor::default(), socket));
        let StartHandshake { accepted: hello, io: socket, .. } =
            hello.await.map_err(|_| timed_out("the TLS handshake"))??;
        if hello.client_hello().alpn().into_iter().flatten().eq([Protocol::Forward.alpn()]) {
            let connection =
                ForwardConnection { inbound: Arc::clone(self), hello, socket: socket.into_std()?, peer };
            return self.handovers.try_send(connection).map_err(|_| io::Error::other("too many connections"));
        }
        let mut stream = self.handshake(hello, socket, READ_BYTES).await?;
        if stream.get_ref().1.alpn_protocol() != Some(Protocol::Packets.alpn()) {
            return Err(io::Error::other("the peer named no protocol"));
        }
        drop(permit);
        loop {
            let packet = read_packet(&mut stream).await?;
            self.meters.received_bytes.add_shared(packet.len() as u64);
            (self.receive)(packet);
        }
    }

    async fn handshake(&self, hello: Accepted, socket: TcpStream, read_bytes: usize) -> io::Result<Stream> {
        let start = StartHandshake::from_parts(hello, Socket::new(socket, read_bytes));
        let handshake = timeout(HANDSHAKE_TIMEOUT, start.into_stream(self.tls.server()));
        handshake.await.map_err(|_| timed_out("the TLS handshake"))?
    }

    fn report(&self, peer: SocketAddr, error: &io::Error) {
        match tls_failure(error).inspect(|_| self.meters.tls_errors.add_shared(1)) {
            Some(error) if self.may_warn() => warn!(%peer, error, "a TLS handshake on the peer port failed"),
            _ => debug!(%peer, %error, "a peer connection ended"),
        }
    }

    fn may_warn(&self) -> bool {
        let mut warned = self.warned.lock();
        let is_due = warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *warned = Some(Instant::now());
        }
        is_due
    }
}

/// Each packet gets its own allocation, so that keeping one does not keep others in memory.
async fn read_packet(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let length = stream.read_u32().await? as usize;
    if length > PACKET_BYTES_MAX {
        return Err(io::Error::other(format!("a packet of {length} bytes exceeds the limit")));
    }
    let (mut packet, mut rest) = (BytesMut::with_capacity(length), stream.take(length as u64));
    while packet.len() < length {
        if rest.read_buf(&mut packet).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(packet.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn packets_are_split_at_their_lengths() {
        let mut stream = &b"\0\0\0\x02ab\0\0\0\0\0\0\0\x01c\0\0\0\x02d"[..];
        for expected in ["ab", "", "c"] {
            assert_eq!(read_packet(&mut stream).await.expect("a whole packet"), expected);
        }
        assert!(read_packet(&mut stream).await.is_err(), "the last packet is truncated");
        let error = read_packet(&mut &[0xff; 8][..]).await.expect_err("too long");
        assert!(error.to_string().contains("exceeds the limit"));
    }
}
