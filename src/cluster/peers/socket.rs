//! Opens peer connections, with timeouts that detect a peer whose packets are silently dropped.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::BufReader;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::tls::{PeerTls, Protocol, server_name};

/// For each address of a host. A new attempt is faster than the kernel's growing pauses between SYN packets.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(750);
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// Holds a full TLS record. Without a buffer, rustls makes one system call per 4 KiB.
pub const RECORD_BYTES: usize = 17 << 10;

pub(crate) type Dialed = TlsStream<BufReader<TcpStream>>;

/// Connects to the node at `address` and verifies its certificate.
pub async fn dial(tls: &PeerTls, address: &str, protocol: Protocol) -> io::Result<Dialed> {
    let name =
        server_name(address).ok_or_else(|| io::Error::other("the address is not a valid host:port"))?;
    let socket = connect(lookup_host(address).await?).await?;
    let (idle, unacknowledged) = match protocol {
        Protocol::Packets => (1, 2),
        // A busy leader may leave a large request unread for a while.
        Protocol::Forward => (4, 5),
    };
    configure(&socket, Duration::from_secs(idle))?;
    SockRef::from(&socket).set_tcp_user_timeout(Some(Duration::from_secs(unacknowledged)))?;
    let connector = TlsConnector::from(tls.client());
    let handshake = connector
        .with_alpn(vec![protocol.alpn().to_vec()])
        .connect(name, BufReader::with_capacity(RECORD_BYTES, socket));
    let stream =
        timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(|_| timed_out("the TLS handshake"))??;
    if stream.get_ref().1.alpn_protocol() != Some(protocol.alpn()) {
        return Err(io::Error::other("this is not a peer port; use the node's cluster.address"));
    }
    Ok(stream)
}

async fn connect(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let mut failure = io::Error::other("the host name has no address");
    for address in addresses {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(socket)) => return Ok(socket),
            Ok(Err(error)) => failure = error,
            Err(_) => failure = timed_out("connecting"),
        }
    }
    Err(failure)
}

/// Sends without delay, and probes the peer after `idle` without traffic.
pub(super) fn configure(socket: &TcpStream, idle: Duration) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let probes = TcpKeepalive::new().with_time(idle).with_interval(Duration::from_secs(1)).with_retries(3);
    SockRef::from(socket).set_tcp_keepalive(&probes)
}

pub(super) fn timed_out(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("{what} timed out"))
}
