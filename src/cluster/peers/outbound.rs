//! Sends packets: one queue, task and connection for each peer and channel.
//!
//! Replication repeats what is lost, so a full queue or a failed connection drops packets.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use comb_storage::sync::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufWriter};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::ClusterMeters;
use super::socket::dial;
use super::tls::{PeerTls, Protocol, tls_failure};
use crate::replication::{Channel, PACKET_BYTES_MAX, Packet};

const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// A link without packets for this long is closed.
const IDLE: Duration = Duration::from_secs(60);
/// Minimum time between two warnings about one link.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Smaller parts of packets are copied together into one TLS record.
const COALESCE_BYTES: usize = 16 << 10;
/// Encrypted bytes that are passed to the kernel at once.
const WRITE_BYTES: usize = 256 << 10;
/// Memory of a queued packet besides its content.
const OVERHEAD_BYTES: usize = 128;

/// A queue takes another packet, of any size, while it holds less than this.
fn queue_bytes(channel: Channel) -> usize {
    match channel {
        Channel::Control => 4 << 20,
        Channel::Bulk => 128 << 20,
    }
}

type Key = (Arc<str>, Channel);

/// A packet in a queue. It counts against the limit until it is dropped.
struct Queued {
    parts: Vec<Bytes>,
    length: usize,
    queue_bytes: Arc<AtomicUsize>,
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.queue_bytes.fetch_sub(self.length + OVERHEAD_BYTES, Ordering::Relaxed);
    }
}

struct Queue {
    packets: mpsc::UnboundedSender<Queued>,
    bytes: Arc<AtomicUsize>,
}

pub(super) struct Links {
    runtime: Handle,
    tls: Arc<PeerTls>,
    meters: Arc<ClusterMeters>,
    queues: Mutex<HashMap<Key, Queue>>,
}

impl Links {
    pub(super) fn new(runtime: Handle, tls: Arc<PeerTls>, meters: Arc<ClusterMeters>) -> Links {
        Links { runtime, tls, meters, queues: Mutex::default() }
    }

    pub(super) fn send(self: &Arc<Self>, Packet { to, channel, parts, .. }: Packet) {
        let length = parts.iter().map(Bytes::len).sum();
        let mut queues = self.queues.lock();
        let queue = queues.entry((to, channel)).or_insert_with_key(|key| {
            let (packets, receiver) = mpsc::unbounded_channel();
            let link = Link { links: Arc::clone(self), key: key.clone(), packets: receiver, warned: None };
            self.runtime.spawn(link.run());
            Queue { packets, bytes: Arc::default() }
        });
        if length > PACKET_BYTES_MAX || queue.bytes.load(Ordering::Relaxed) >= queue_bytes(channel) {
            return self.meters.dropped_packets.add_shared(1);
        }
        queue.bytes.fetch_add(length + OVERHEAD_BYTES, Ordering::Relaxed);
        // This fails only after the thread has ended.
        let _ = queue.packets.send(Queued { parts, length, queue_bytes: Arc::clone(&queue.bytes) });
    }
}

struct Link {
    links: Arc<Links>,
    key: Key,
    packets: mpsc::UnboundedReceiver<Queued>,
    /// When the last warning was logged, unless the link has worked since.
    warned: Option<Instant>,
}

impl Link {
    async fn run(mut self) {
        while let Some(first) = self.next().await {
            let Err(error) = self.transmit(first).await else { return };
            self.report(&error);
            while self.packets.try_recv().is_ok() {
                self.links.meters.dropped_packets.add_shared(1);
            }
            sleep(RECONNECT_PAUSE).await;
        }
    }

    /// The next packet. `None` if the link was idle and has been removed.
    async fn next(&mut self) -> Option<Queued> {
        if let Ok(packet) = timeout(IDLE, self.packets.recv()).await {
            return packet;
        }
        let mut queues = self.links.queues.lock();
        let late = self.packets.try_recv().ok();
        if late.is_none() {
            queues.remove(&self.key);
        }
        late
    }

    /// Connects, and sends until the link is idle or fails.
    async fn transmit(&mut self, first: Queued) -> io::Result<()> {
        let mut stream = dial(&self.links.tls, &self.key.0, Protocol::Packets).await?;
        stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES));
        let (mut reader, writer) = tokio::io::split(stream);
        // The peer sends nothing, so a read ends only with the connection. It also receives the alert for a rejected certificate.
        let closed = async {
            match reader.read_u8().await {
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => error,
                _ => io::Error::other("the peer closed the connection"),
            }
        };
        tokio::select! {
            biased;
            error = closed => Err(error),
            written = self.write(first, BufWriter::with_capacity(COALESCE_BYTES, writer)) => written,
        }
    }

    async fn write(&mut self, mut packet: Queued, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
        let connected = Instant::now();
        loop {
            writer.write_u32(u32::try_from(packet.length).map_err(io::Error::other)?).await?;
            for part in &packet.parts {
                writer.write_all(part).await?;
            }
            self.links.meters.sent_bytes.add_shared(packet.length as u64);
            drop(packet);
            // A rejection of this node's certificate arrives after the handshake, so a new connection proves nothing.
            if self.warned.take_if(|_| connected.elapsed() > Duration::from_secs(1)).is_some() {
                info!(peer = &*self.key.0, channel = ?self.key.1, "the peer is reachable again");
            }
            packet = match self.packets.try_recv() {
                Ok(next) => next,
                Err(_) => {
                    writer.flush().await?;
                    let Some(next) = self.next().await else { return Ok(()) };
                    next
                }
            };
        }
    }

    fn report(&mut self, error: &io::Error) {
        let cause = tls_failure(error).inspect(|_| self.links.meters.tls_errors.add_shared(1));
        if self.warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL) {
            self.warned = Some(Instant::now());
            let error = cause.unwrap_or_else(|| error.to_string());
            warn!(peer = &*self.key.0, channel = ?self.key.1, error, "cannot send to a peer");
        }
    }
}
