//! What a consumer group asked for before it was there, as a record of fixed size.
//!
//! Names are hashed: they may be long, there may be many of these, and nothing asks for more than whether a name is the
//! same. Hashes are seeded like those of transaction ids, so that clients cannot choose names that collide.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::DecodeError;
use super::wire::{FieldReader, put_varint};
use crate::types::{LogId, WallTime};

/// What a group asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted<'a> {
    /// The queue of that name.
    Queue(&'a str),
    /// Every queue that matches each given value.
    Labels {
        /// Namespace to match.
        namespace: Option<&'a str>,
        /// Task to match.
        task: Option<&'a str>,
    },
}

/// Who asks for what. Ordered by group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subscription {
    /// Hash of the group's name.
    pub group: u64,
    /// Hash of what it asks for.
    pub wanted: u64,
}

impl Subscription {
    /// Of a group of this log.
    #[must_use]
    pub fn new(log: LogId, group: &str, wanted: Wanted<'_>) -> Subscription {
        let wanted = match wanted {
            Wanted::Queue(name) => hashed(log.0 as u64, 1, Some(name)),
            Wanted::Labels { namespace, task } => hashed(hashed(log.0 as u64, 2, namespace), 3, task),
        };
        Subscription { group: group_hash(log, group), wanted }
    }

    /// A distinct subscription for a token with these queue patterns.
    pub(crate) fn within(self, patterns: &[String]) -> Subscription {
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

/// Hash of a group's name, as subscriptions have it.
#[must_use]
pub fn group_hash(log: LogId, group: &str) -> u64 {
    hashed(log.0 as u64, 0, Some(group))
}

/// What is not given changes nothing, so that it differs from an empty text.
fn hashed(seed: u64, part: u64, text: Option<&str>) -> u64 {
    text.map_or(seed, |text| xxh3_64_with_seed(text.as_bytes(), seed.wrapping_add(part)))
}
