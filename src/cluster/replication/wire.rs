//! The encoding of packets between nodes, and of the structures that the Raft log shares with them.
//!
//! `docs/internals/FORMAT.md` specifies the stored ones. Nothing from outside is parsed as protobuf.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use comb_storage::engine::export::ImageFile;
use comb_storage::engine::replicated::{Commit, Mark};
use comb_storage::format::FIRST_CLUSTER_VERSION;
use comb_storage::types::{FileNumber, LogTime, Seq};

use super::api::{Channel, NodeId, Packet};
use super::health::Activity;
use super::membership::{Base, Geometry, Member, Members, Step};

/// The peer protocol that states no format version. Every release reads it, so nodes use it to identify each other. A
/// node at [`FIRST_CLUSTER_VERSION`] sends all its packets in it.
const UNVERSIONED: u8 = 1;

/// The peer protocol of all other packets. The sender's format version follows this byte as a `u16`.
const VERSION: u8 = 2;

/// The `probe` of a `Hello` that encodes a [`Body::announcement`].
const ANNOUNCEMENT: u64 = u64::MAX;

/// The `probe` with which an outdated node asks its members which format versions they read.
pub(super) const PING: u64 = u64::MAX - 1;

/// Larger byte strings become a part of their own instead of being copied.
const INLINE_BYTES: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Malformed {
    #[error("it is truncated")]
    Truncated,
    #[error("it has an invalid {0}")]
    Field(&'static str),
    #[error("it has version {0}, and this build supports version {VERSION}; upgrade this node")]
    Version(u8),
}

impl From<TryGetError> for Malformed {
    fn from(_: TryGetError) -> Malformed {
        Malformed::Truncated
    }
}

/// Where encoded bytes go.
pub(super) trait Sink {
    fn put(&mut self, bytes: &[u8]);

    /// Appends bytes that need not be copied.
    fn share(&mut self, bytes: &Bytes) {
        self.put(bytes);
    }
}

impl Sink for Vec<u8> {
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

#[derive(Default)]
struct Parts {
    done: Vec<Bytes>,
    open: BytesMut,
}

impl Sink for Parts {
    fn put(&mut self, bytes: &[u8]) {
        self.open.put_slice(bytes);
    }

    fn share(&mut self, bytes: &Bytes) {
        if bytes.len() <= INLINE_BYTES {
            return self.put(bytes);
        }
        self.done.extend([self.open.split().freeze(), bytes.clone()]);
    }
}

/// A value with a binary form.
pub(super) trait Wire: Sized {
    fn put(&self, out: &mut impl Sink);
    fn take(input: &mut Bytes) -> Result<Self, Malformed>;

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.put(&mut out);
        out
    }

    /// Decodes a value that fills `input`.
    fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let value = Self::take(&mut input)?;
        if input.is_empty() { Ok(value) } else { Err(Malformed::Field("length")) }
    }
}

macro_rules! numbers {
    ($($type:ty: $get:ident),*) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut impl Sink) {
                out.put(&self.to_le_bytes());
            }

            fn take(input: &mut Bytes) -> Result<Self, Malformed> {
                Ok(input.$get()?)
            }
        }
    )*};
}
numbers!(u8: try_get_u8, u16: try_get_u16_le, u32: try_get_u32_le, u64: try_get_u64_le, u128: try_get_u128_le);

/// Encodes a struct as its fields in this order.
macro_rules! fields {
    ($($type:ident { $($field:tt),* })*) => {$(
        impl $crate::replication::wire::Wire for $type {
            fn put(&self, out: &mut impl $crate::replication::wire::Sink) {
                $($crate::replication::wire::Wire::put(&self.$field, out);)*
            }

            fn take(input: &mut bytes::Bytes) -> Result<Self, $crate::replication::wire::Malformed> {
                Ok($type { $($field: $crate::replication::wire::Wire::take(input)?),* })
            }
        }
    )*};
}
pub(super) use fields;

/// Encodes an enum as a tag byte and the fields of the variant.
macro_rules! variants {
    ($type:ident { $($tag:literal => $variant:ident $(($inner:ident))? $({ $($field:ident),* })?),* $(,)? }) => {
        impl Wire for $type {
            fn put(&self, out: &mut impl Sink) {
                match self {$(
                    $type::$variant $(($inner))? $({ $($field),* })? => {
                        out.put(&[$tag]);
                        $(Wire::put($inner, out);)?
                        $($(Wire::put($field, out);)*)?
                    }
                )*}
            }

            fn take(input: &mut Bytes) -> Result<Self, Malformed> {
                match input.try_get_u8()? {
                    $($tag => {
                        $(let $inner = Wire::take(input)?;)?
                        $($(let $field = Wire::take(input)?;)*)?
                        Ok($type::$variant $(($inner))? $({ $($field),* })?)
                    })*
                    _ => Err(Malformed::Field("kind")),
                }
            }
        }
    };
}

impl Wire for bool {
    fn put(&self, out: &mut impl Sink) {
        u8::from(*self).put(out);
    }

    fn take(input: &mut Bytes) -> Result<bool, Malformed> {
        match input.try_get_u8()? {
            flag @ (0 | 1) => Ok(flag == 1),
            _ => Err(Malformed::Field("flag")),
        }
    }
}

fn put_length(length: usize, out: &mut impl Sink) {
    u32::try_from(length).expect("entries and packets are far below 4 GiB").put(out);
}

impl Wire for Bytes {
    fn put(&self, out: &mut impl Sink) {
        put_length(self.len(), out);
        out.share(self);
    }

    fn take(input: &mut Bytes) -> Result<Bytes, Malformed> {
        let length = input.try_get_u32_le()? as usize;
        if length <= input.len() { Ok(input.split_to(length)) } else { Err(Malformed::Truncated) }
    }
}

fn put_text(text: &str, out: &mut impl Sink) {
    put_length(text.len(), out);
    out.put(text.as_bytes());
}

impl Wire for Arc<str> {
    fn put(&self, out: &mut impl Sink) {
        put_text(self, out);
    }

    fn take(input: &mut Bytes) -> Result<Arc<str>, Malformed> {
        let bytes = <Bytes as Wire>::take(input)?;
        str::from_utf8(&bytes).map(Arc::from).map_err(|_| Malformed::Field("text"))
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut impl Sink) {
        put_length(self.len(), out);
        self.iter().for_each(|item| item.put(out));
    }

    fn take(input: &mut Bytes) -> Result<Vec<T>, Malformed> {
        (0..input.try_get_u32_le()?).map(|_| T::take(input)).collect()
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut impl Sink) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn take(input: &mut Bytes) -> Result<Option<T>, Malformed> {
        bool::take(input)?.then(|| T::take(input)).transpose()
    }
}

impl Wire for ImageFile {
    fn put(&self, out: &mut impl Sink) {
        put_text(&self.name, out);
        self.bytes.put(out);
        self.file_bytes.put(out);
    }

    fn take(input: &mut Bytes) -> Result<ImageFile, Malformed> {
        let name = <Arc<str>>::take(input)?.to_string();
        Ok(ImageFile { name, bytes: Wire::take(input)?, file_bytes: Wire::take(input)? })
    }
}

/// What an entry of the Raft log does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Payload {
    /// A new leader's first entry.
    Empty,
    Commit(Commit),
    Members(Step),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) payload: Payload,
}

/// A message of the Raft protocol. Proposals are not among them: a group is valid only on the node that decided it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RaftMessage {
    pub(super) kind: u8,
    pub(super) term: u64,
    pub(super) log_term: u64,
    pub(super) index: u64,
    pub(super) commit: u64,
    pub(super) commit_term: u64,
    pub(super) reject: bool,
    pub(super) reject_hint: u64,
    pub(super) context: Bytes,
    pub(super) entries: Vec<Entry>,
    pub(super) snapshot: Option<Base>,
}

/// A request to a node that has data. The receiver chooses a random `session` for each attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fetch {
    /// Asks for an image that includes `seq`.
    List {
        seq: Seq,
    },
    /// `image` is from the listing: a repeated `List` can make a restarted donor take another image.
    Read {
        image: u64,
        file: u32,
        position: u64,
    },
    Done,
    /// Asks for a part of a segment, outside any image.
    Excerpt {
        segment: FileNumber,
        position: u64,
        bytes: u64,
    },
    /// This file of the image is corrupt.
    Corrupt {
        name: Arc<str>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Image {
    Unavailable,
    Listing { image: u64, superblock: Bytes, files: Vec<ImageFile> },
    Chunk { file: u32, position: u64, bytes: Bytes },
    Excerpt { position: u64, bytes: Bytes },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Body {
    Raft(RaftMessage),
    /// Asks whichever node has an address who it is.
    Probe {
        probe: u64,
    },
    /// The envelope says who the sender is. `probe` is 0 in response to a packet for the node `expected`.
    Hello {
        probe: u64,
        expected: NodeId,
    },
    /// The recipient is no longer a member.
    Removed,
    /// The sender has stopped leading this term.
    Abdicated {
        term: u64,
    },
    Fetch {
        session: u64,
        request: Fetch,
    },
    Image {
        session: u64,
        response: Image,
    },
    /// An encoded `Health`.
    Health(Bytes),
}

impl Body {
    /// Tells the recipient the newest format version that this build reads, in a form that any release accepts.
    pub(super) fn announcement(version: u16) -> Body {
        Body::Hello { probe: ANNOUNCEMENT, expected: NodeId(version.into()) }
    }

    /// The version, if this is an announcement.
    pub(super) fn announced(&self) -> Option<u16> {
        match self {
            Body::Hello { probe: ANNOUNCEMENT, expected } => expected.0.try_into().ok(),
            _ => None,
        }
    }

    /// Whether it carries no data and must reach a node of any release.
    pub(super) fn is_for_any_release(&self) -> bool {
        matches!(self, Body::Probe { .. } | Body::Hello { probe: 1.., .. } | Body::Removed)
    }
}

/// What every packet says about its sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sender {
    /// 0 for none.
    pub(super) cluster: u128,
    pub(super) id: NodeId,
    pub(super) address: Arc<str>,
    pub(super) commit: u64,
    /// Whether it could lead now.
    pub(super) is_ready: bool,
    /// The format version that it has committed. It travels before the envelope.
    pub(super) format: u16,
}

impl Wire for Sender {
    fn put(&self, out: &mut impl Sink) {
        self.cluster.put(out);
        self.id.put(out);
        self.address.put(out);
        self.commit.put(out);
        self.is_ready.put(out);
    }

    fn take(input: &mut Bytes) -> Result<Sender, Malformed> {
        Ok(Sender {
            cluster: Wire::take(input)?,
            id: Wire::take(input)?,
            address: Wire::take(input)?,
            commit: Wire::take(input)?,
            is_ready: Wire::take(input)?,
            format: FIRST_CLUSTER_VERSION,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Envelope {
    pub(super) from: Sender,
    pub(super) to: NodeId,
    pub(super) body: Body,
}

fields! {
    NodeId { 0 }
    Seq { 0 }
    FileNumber { 0 }
    LogTime { 0 }
    Mark { seq, segment, log_time }
    Commit { mark, position, runs, records, deltas, messages }
    Member { id, address, is_voter }
    Members { 0 }
    Geometry { segment_bytes, cursor_file_bytes, atomic_group_bytes }
    Base { cluster, index, term, mark, members, geometry }
    Entry { index, term, payload }
    RaftMessage { kind, term, log_term, index, commit, commit_term, reject, reject_hint, context, entries, snapshot }
    Envelope { from, to, body }
}

variants!(Step { 1 => Set(member), 2 => Remove(id) });
variants!(Payload { 0 => Empty, 1 => Commit(commit), 2 => Members(step) });
variants!(Activity { 0 => Recovering, 1 => Fetching, 2 => Blocked, 3 => CatchingUp, 4 => Following, 5 => Serving });
variants!(Fetch {
    1 => List { seq },
    2 => Read { image, file, position },
    3 => Done,
    4 => Excerpt { segment, position, bytes },
    5 => Corrupt { name },
});
variants!(Image {
    0 => Unavailable,
    1 => Listing { image, superblock, files },
    2 => Chunk { file, position, bytes },
    3 => Excerpt { position, bytes },
});
variants!(Body {
    1 => Raft(message),
    2 => Probe { probe },
    3 => Hello { probe, expected },
    4 => Removed,
    5 => Fetch { session, request },
    6 => Image { session, response },
    7 => Abdicated { term },
    8 => Health(report),
});

impl Envelope {
    pub(super) fn into_packet(self, address: Arc<str>, channel: Channel) -> Packet {
        let mut parts = Parts::default();
        if self.body.is_for_any_release() {
            UNVERSIONED.put(&mut parts);
        } else {
            VERSION.put(&mut parts);
            self.from.format.put(&mut parts);
        }
        self.put(&mut parts);
        parts.done.push(parts.open.freeze());
        Packet { to: address, channel, parts: parts.done }
    }

    pub(super) fn from_packet(mut packet: Bytes) -> Result<Envelope, Malformed> {
        match packet.try_get_u8()? {
            UNVERSIONED => Envelope::decode(packet),
            VERSION => {
                let (format, mut envelope) = (packet.try_get_u16_le()?, Envelope::decode(packet)?);
                envelope.from.format = format;
                Ok(envelope)
            }
            other => Err(Malformed::Version(other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sender(format: u16) -> Sender {
        Sender { cluster: 5, id: NodeId(1), address: "a:1".into(), commit: 9, is_ready: true, format }
    }

    #[test]
    fn only_packets_for_any_release_omit_the_format_version() {
        let packet = |format, body| {
            let envelope = Envelope { from: sender(format), to: NodeId(2), body };
            envelope.into_packet("b:1".into(), Channel::Control).parts.concat()
        };
        let number = u64::to_le_bytes;
        let head =
            [&5_u128.to_le_bytes()[..], &number(1), b"\x03\0\0\0a:1", &number(9), &[1], &number(2)].concat();
        let abdicated = [&head[..], &[7], &number(6)].concat();
        assert_eq!(packet(6, Body::Abdicated { term: 6 }), [&[2, 6, 0], &abdicated[..]].concat());
        assert_eq!(
            packet(6, Body::announcement(7)),
            [&[1], &head[..], &[3], &[0xff; 8], &number(7)].concat()
        );
    }

    #[test]
    fn a_packet_round_trips_and_every_truncation_is_rejected() {
        let commit =
            Commit { deltas: vec![1; 10].into(), messages: vec![2; 5000].into(), ..Commit::default() };
        let payloads = [Payload::Empty, Payload::Commit(commit), Payload::Members(Step::Remove(NodeId(7)))];
        let entries = payloads.into_iter().map(|payload| Entry { index: 3, term: 2, payload }).collect();
        let message =
            RaftMessage { term: 2, entries, snapshot: Some(Base::default()), ..RaftMessage::default() };
        let envelope = Envelope { from: sender(6), to: NodeId(2), body: Body::Raft(message) };
        let parts = envelope.clone().into_packet("b:1".into(), Channel::Bulk).parts;
        assert_eq!(parts.len(), 3, "the messages are a part of their own");
        let mut packet = parts.concat();
        assert_eq!(Envelope::from_packet(packet.clone().into()), Ok(envelope));
        for length in 0..packet.len() {
            let truncated = Bytes::from_iter(packet.iter().copied().take(length));
            assert_eq!(Envelope::from_packet(truncated), Err(Malformed::Truncated));
        }
        packet.splice(..1, [VERSION + 1]);
        assert_eq!(Envelope::from_packet(packet.into()), Err(Malformed::Version(VERSION + 1)));
    }
}
