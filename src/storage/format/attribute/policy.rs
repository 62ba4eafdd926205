//! Attributes for failure handling: the retry, isolation and replay state of cursors and messages.

use smallvec::SmallVec;
use smol_str::SmolStr;

use super::{Attribute, attribute};
use crate::format::DecodeError;
use crate::format::wire::{FieldReader, put_varint};
use crate::types::{Epoch, LogTime, Offset, WallTime};

fn put_all<const N: usize>(out: &mut Vec<u8>, numbers: [u64; N]) {
    numbers.into_iter().for_each(|number| put_varint(out, number));
}

/// The retry state of the nacked messages that a cursor has not passed yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retries {
    /// The offset of the message that was nacked last.
    pub offset: Offset,
    /// The process start in which that nack arrived. `logged` and `wall` are the times of the nack.
    pub epoch: Epoch,
    pub logged: LogTime,
    pub wall: WallTime,
    /// The cursor delivers nothing for this long after the nack, unless it passes `offset` first.
    pub delay_us: u64,
    /// Failures per message, ordered by offset.
    pub failures: SmallVec<[(Offset, u32); 1]>,
}

/// Maximum messages with a failure count per cursor. There is more than one only if a worker nacks a message without
/// acknowledging those before it. This keeps the record within `DELTA_BYTES`.
pub const COUNTED_MESSAGES: usize = 8;

impl Retries {
    pub fn last_offset(&self) -> Offset {
        self.failures.last().map_or(self.offset, |(last, _)| self.offset.max(*last))
    }

    pub fn failures_of(&self, offset: Offset) -> u32 {
        self.failures.iter().find(|(failed, _)| *failed == offset).map_or(0, |(_, count)| *count)
    }

    /// Counts a failure and returns the message's total. The lowest offsets keep their counts, so retries always end.
    pub fn count_failure(&mut self, offset: Offset) -> u32 {
        let count = self.failures_of(offset).saturating_add(1);
        self.failures.retain(|(failed, _)| *failed != offset);
        self.failures.truncate(COUNTED_MESSAGES - 1);
        self.failures.push((offset, count));
        self.failures.sort();
        count
    }
}

impl Attribute for Retries {
    const KIND: u8 = 65;
    const NAME: &'static str = "retries";

    fn encode(&self, out: &mut Vec<u8>) {
        put_all(out, [self.offset.0, self.epoch.0, self.logged.0, self.wall.0, self.delay_us]);
        self.failures.iter().for_each(|(offset, count)| put_all(out, [offset.0, u64::from(*count)]));
    }

    fn decode(bytes: &[u8]) -> Result<Retries, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let (offset, epoch) = (Offset(reader.varint()?), Epoch(reader.varint()?));
        let (logged, wall, delay_us) =
            (LogTime(reader.varint()?), WallTime(reader.varint()?), reader.varint()?);
        let mut failures = SmallVec::new();
        while !reader.rest().is_empty() {
            failures.push((Offset(reader.varint()?), reader.varint32("failures")?));
        }
        Ok(Retries { offset, epoch, logged, wall, delay_us, failures })
    }
}

/// The state of a cursor whose messages are delivered one at a time, to find the one that makes workers fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Isolation {
    /// The offset of the message that is being delivered alone.
    pub head: Offset,
    /// The offset of the last message that may be the cause of the failures.
    pub end: Offset,
    /// The number of deliveries of `head` before it was isolated.
    pub earlier_deliveries: u32,
    /// The cursor's attempt count when `head` was isolated.
    pub attempts_before: u32,
}

attribute!(Isolation = 66, "isolation" {
    head,
    end,
    earlier_deliveries: varint32("deliveries"),
    attempts_before: varint32("attempts"),
});

/// The first postponement of a message that a cursor has not passed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Postponed {
    pub offset: Offset,
    /// The process start in which the ack arrived. `logged` and `wall` are its times.
    pub epoch: Epoch,
    pub logged: LogTime,
    pub wall: WallTime,
}

attribute!(Postponed = 68, "postponed" { offset, epoch, logged, wall });

/// Marks the messages of an expired lease, any of which may have killed its worker, until the cursor has passed them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Suspects {
    /// The offset of the last one.
    pub end: Offset,
}

attribute!(Suspects = 69, "suspects" { end });

/// A queue kept no dead letters until this time, so an older message may have been dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedUntil(pub WallTime);

attribute!(DroppedUntil = 119, "droppedUntil" { 0 });

/// Restricts consecutive replayed messages to one consumer group. The id in the attribute's key is their first offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Audience {
    /// The offset after the last message.
    pub end: Offset,
    /// The name of the only group that receives the messages. Unlike its id, the name survives a reset of the group.
    pub group: SmolStr,
}

attribute!(Audience = 67, "audience" { end, group: varint_text("group") });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::attribute::tests::check;

    #[test]
    fn policy_attributes_have_a_stable_encoding() {
        check(
            Retries {
                offset: Offset(1),
                epoch: Epoch(2),
                logged: LogTime(3),
                wall: WallTime(4),
                delay_us: 5,
                failures: [(Offset(6), 7)].into(),
            },
            &[1, 2, 3, 4, 5, 6, 7],
        );
        check(
            Isolation { head: Offset(1), end: Offset(2), earlier_deliveries: 3, attempts_before: 4 },
            &[1, 2, 3, 4],
        );
        check(
            Postponed { offset: Offset(1), epoch: Epoch(2), logged: LogTime(3), wall: WallTime(4) },
            &[1, 2, 3, 4],
        );
        check(Suspects { end: Offset(1) }, &[1]);
        check(Audience { end: Offset(5), group: "g".into() }, &[5, 1, b'g']);
    }
}
