//! Subscriptions: a consumer group's claim on queues that it has not popped from yet, and that may not exist yet.
//!
//! A subscription stores hashes instead of names, because names can be long, subscriptions can be many, and they are
//! only compared for equality. The hashes are seeded with the log id, so clients cannot choose names that collide.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::DecodeError;
use super::wire::{FieldReader, put_varint};
use crate::types::{LogId, WallTime};

/// The queues that a consumer group subscribes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted<'a> {
    /// The queue with this name.
    Queue(&'a str),
    /// Every queue that has the given labels.
    Labels {
        /// The required namespace, or `None` for any.
        namespace: Option<&'a str>,
        /// The required task label, or `None` for any.
        task: Option<&'a str>,
    },
}

/// A consumer group and the queues that it subscribes to, both as hashes. Subscriptions sort by group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subscription {
    /// The hash of the group's name.
    pub group: u64,
    /// The hash of the queue name or the labels; see [`Wanted`].
    pub wanted: u64,
}

impl Subscription {
    /// Hashes a group's name and the queues that it subscribes to.
    #[must_use]
    pub fn new(log: LogId, group: &str, wanted: Wanted<'_>) -> Subscription {
        let wanted = match wanted {
            Wanted::Queue(name) => hashed(log.0 as u64, 1, Some(name)),
            Wanted::Labels { namespace, task } => hashed(hashed(log.0 as u64, 2, namespace), 3, task),
        };
        Subscription { group: group_hash(log, group), wanted }
    }

    /// Derives the subscription for a token that is restricted to these queue patterns. It differs from the
    /// unrestricted one.
    pub fn within(self, patterns: &[String]) -> Subscription {
        let scoped = hashed(self.wanted, 4, Some(""));
        Subscription {
            wanted: patterns.iter().fold(scoped, |seed, pattern| hashed(seed, 4, Some(pattern))),
            ..self
        }
    }

    pub(super) fn encode(self, since: WallTime, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.group.to_le_bytes());
        out.extend_from_slice(&self.wanted.to_le_bytes());
        put_varint(out, since.0);
    }

    pub(super) fn decode(body: &[u8]) -> Result<(Subscription, WallTime), DecodeError> {
        let mut reader = FieldReader::new("subscription", body);
        let subscription = Subscription { group: reader.u64()?, wanted: reader.u64()? };
        let since = WallTime(reader.varint()?);
        reader.end()?;
        Ok((subscription, since))
    }
}

/// Returns the hash of a group's name, as in [`Subscription::group`].
#[must_use]
pub fn group_hash(log: LogId, group: &str) -> u64 {
    hashed(log.0 as u64, 0, Some(group))
}

/// Mixes `text` into `seed`; `part` distinguishes the kinds of names. `None` leaves the seed unchanged, and so differs
/// from an empty text.
fn hashed(seed: u64, part: u64, text: Option<&str>) -> u64 {
    text.map_or(seed, |text| xxh3_64_with_seed(text.as_bytes(), seed.wrapping_add(part)))
}
