//! Attributes that delivery and retention depend on: subscribers and downtime.

use std::sync::Arc;

use super::{Attribute, Key, Owner, attribute};
use crate::format::DecodeError;
use crate::format::subscription::Subscription;
use crate::format::wire::{FieldReader, put_varint};
use crate::types::{Epoch, LogTime, WallTime};

/// A consumer group that receives the messages of queues in which it is not registered yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subscriber {
    /// The group's name. Empty if only its hash is known, as in format version 1.
    pub group: Arc<str>,
    /// When the group's queue was deleted, or when a pop last used the subscription. Unless a `Delta::Subscribed`
    /// record gives a start time, the group reads the next queue with that name from its first message.
    pub last_used: Option<WallTime>,
}

impl Subscriber {
    /// Returns the attribute key of a subscription. Keys sort by the subscribed queue name or labels first, so all
    /// their subscribers form a range.
    pub fn key(subscription: Subscription) -> Key {
        Key::new(Owner::Log, u128::from(subscription.wanted) << 64 | u128::from(subscription.group))
    }

    /// The inverse of `key`.
    pub fn subscription(key: Key) -> Subscription {
        Subscription { group: key.id as u64, wanted: (key.id >> 64) as u64 }
    }
}

attribute!(Subscriber = 80, "subscriber" { group: varint_text("group"), last_used: or_zero(WallTime) });

/// Keeps a queue's age limits from removing messages, because a salvage may have lost a longer limit, a group or a seek.
#[derive(Clone, Copy, Debug)]
pub struct SuspendedExpiry {
    /// The limits that are in doubt, for all messages and for completed ones, or 0. Any other limit applies at once.
    pub all_seconds: u32,
    pub completed_seconds: u32,
    pub until: LogTime,
}

attribute!(SuspendedExpiry = 82, "suspendedExpiry" {
    all_seconds: varint32("limit"),
    completed_seconds: varint32("limit"),
    until,
});

/// The clock readings at a process start, and the periods of downtime, during which log time did not advance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Downtime {
    pub epoch: Epoch,
    pub log_time: LogTime,
    pub boot_us: u64,
    pub wall: WallTime,
    /// For each start, oldest first: its log time, and the length in microseconds of the downtime before it.
    pub gaps: Vec<(LogTime, u64)>,
}

impl Attribute for Downtime {
    const KIND: u8 = 81;
    const NAME: &'static str = "downtime";

    fn encode(&self, out: &mut Vec<u8>) {
        let gaps = self.gaps.iter().flat_map(|(at, us)| [at.0, *us]);
        for number in [self.epoch.0, self.log_time.0, self.boot_us, self.wall.0].into_iter().chain(gaps) {
            put_varint(out, number);
        }
    }

    fn decode(bytes: &[u8]) -> Result<Downtime, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let (epoch, log_time) = (Epoch(reader.varint()?), LogTime(reader.varint()?));
        let (boot_us, wall) = (reader.varint()?, WallTime(reader.varint()?));
        let mut gaps = Vec::new();
        while !reader.rest().is_empty() {
            gaps.push((LogTime(reader.varint()?), reader.varint()?));
        }
        Ok(Downtime { epoch, log_time, boot_us, wall, gaps })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::attribute::tests::check;

    #[test]
    fn values_have_a_fixed_encoding_and_truncation_is_detected() {
        check(Subscriber { group: "g".into(), last_used: Some(WallTime(7)) }, b"\x01g\x07");
        check(Subscriber::default(), &[0, 0]);
        let gaps = vec![(LogTime(5), 6)];
        let downtime =
            Downtime { epoch: Epoch(1), log_time: LogTime(2), boot_us: 3, wall: WallTime(4), gaps };
        check(downtime, &[1, 2, 3, 4, 5, 6]);
    }
}
