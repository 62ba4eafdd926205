//! Attributes for failure handling: a queue's policy, and the retry, isolation and replay state that follows from it.

use smallvec::SmallVec;
use smol_str::SmolStr;

use super::dispatch::DispatchOptions;
use super::{Attribute, attribute};
use crate::format::DecodeError;
use crate::format::wire::{FieldReader, put_varint};
use crate::types::{Epoch, LogTime, Offset, QueueOptions, WallTime};

/// Exponential backoff between the redeliveries of a failed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backoff {
    /// Delay after the first failure.
    pub initial_ms: u32,
    /// Maximum delay.
    pub max_ms: u32,
    /// Factor between consecutive delays, in thousandths.
    pub multiplier_permille: u32,
    /// Maximum random reduction of a delay, in thousandths.
    pub jitter_permille: u32,
}

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff { initial_ms: 1000, max_ms: 60_000, multiplier_permille: 2000, jitter_permille: 0 }
    }
}

/// Selects which failures count towards `retryLimit`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum RetryScope {
    /// All failures in a partition count, since the last completed batch.
    #[default]
    Batch,
    /// The failures of each message are counted separately.
    Message,
}

/// Limits on a queue's unacknowledged messages; 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BacklogLimit {
    /// The maximum number of unacknowledged messages.
    pub messages: u64,
    /// The maximum uncompressed size of the unacknowledged messages in the log.
    pub bytes: u64,
}

/// The queue options that are not part of `QueueOptions`. They are stored as an attribute, unless all have their
/// default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueuePolicy {
    /// The option `retryBackoff`: the growing delay before a failed message is delivered again.
    pub backoff: Option<Backoff>,
    /// The option `retryScope`: which failures count towards `retryLimit`.
    pub retry_scope: RetryScope,
    /// The option `maxDeliveries`: how often a message may be delivered, or 0 for no limit.
    pub max_deliveries: u32,
    /// The option `maxBacklog`: the limits on unacknowledged messages.
    pub max_backlog: BacklogLimit,
    /// The option `partitionIdleSeconds`: how long an empty partition is kept. 0 means forever, and `None` selects the
    /// default. It is stored in a separate attribute.
    pub partition_idle_seconds: Option<u32>,
    /// Further options, which are also stored in a separate attribute.
    pub(crate) dispatch: DispatchOptions,
}

/// Maximum delay of a redelivery: seven days.
pub(crate) const MAX_DELAY_MS: u32 = 604_800_000;

impl QueuePolicy {
    /// Returns the backoff that applies: `retryBackoff` if it is set, or else an enforced `retryDelay` as a constant
    /// delay.
    pub(crate) fn effective_backoff(&self, options: &QueueOptions) -> Option<Backoff> {
        let ms = options.retry_delay_ms.clamp(0, MAX_DELAY_MS.into()) as u32;
        let constant = Backoff { initial_ms: ms, max_ms: ms, multiplier_permille: 1000, jitter_permille: 0 };
        self.backoff.or((self.dispatch.enforces_retry_delay && ms > 0).then_some(constant))
    }
}

const HAS_BACKOFF: u8 = 1;
const MESSAGE_SCOPE: u8 = 2;

fn put_all<const N: usize>(out: &mut Vec<u8>, numbers: [u64; N]) {
    numbers.into_iter().for_each(|number| put_varint(out, number));
}

impl Attribute for QueuePolicy {
    const KIND: u8 = 64;
    const NAME: &'static str = "queuePolicy";

    fn encode(&self, out: &mut Vec<u8>) {
        let scope = u8::from(self.retry_scope == RetryScope::Message) * MESSAGE_SCOPE;
        out.push(scope + u8::from(self.backoff.is_some()) * HAS_BACKOFF);
        put_all(out, [self.max_deliveries.into(), self.max_backlog.messages, self.max_backlog.bytes]);
        if let Some(Backoff { initial_ms, max_ms, multiplier_permille, jitter_permille }) = self.backoff {
            put_all(out, [initial_ms, max_ms, multiplier_permille, jitter_permille].map(u64::from));
        }
    }

    fn decode(bytes: &[u8]) -> Result<QueuePolicy, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let flags = reader.u8_in("flags", 0..=HAS_BACKOFF | MESSAGE_SCOPE)?;
        let policy = QueuePolicy {
            retry_scope: if flags & MESSAGE_SCOPE == 0 { RetryScope::Batch } else { RetryScope::Message },
            max_deliveries: reader.varint32("maximum deliveries")?,
            max_backlog: BacklogLimit { messages: reader.varint()?, bytes: reader.varint()? },
            partition_idle_seconds: None,
            dispatch: DispatchOptions::default(),
            backoff: match flags & HAS_BACKOFF {
                0 => None,
                _ => Some(Backoff {
                    initial_ms: reader.varint32("initial delay")?,
                    max_ms: reader.varint32("maximum delay")?,
                    multiplier_permille: reader.varint32("multiplier")?,
                    jitter_permille: reader.varint32("jitter")?,
                }),
            },
        };
        reader.end().map(|()| policy)
    }
}

/// The retry state of the nacked messages that a cursor has not passed yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Retries {
    /// The offset of the message that was nacked last.
    pub(crate) offset: Offset,
    /// The process start in which that nack arrived. `logged` and `wall` are the times of the nack.
    pub(crate) epoch: Epoch,
    pub(crate) logged: LogTime,
    pub(crate) wall: WallTime,
    /// The cursor delivers nothing for this long after the nack, unless it passes `offset` first.
    pub(crate) delay_us: u64,
    /// Failures per message, ordered by offset.
    pub(crate) failures: SmallVec<[(Offset, u32); 1]>,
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
pub(crate) struct Isolation {
    /// The offset of the message that is being delivered alone.
    pub(crate) head: Offset,
    /// The offset of the last message that may be the cause of the failures.
    pub(crate) end: Offset,
    /// The number of deliveries of `head` before it was isolated.
    pub(crate) earlier_deliveries: u32,
    /// The cursor's attempt count when `head` was isolated.
    pub(crate) attempts_before: u32,
}

attribute!(Isolation = 66, "isolation" {
    head,
    end,
    earlier_deliveries: varint32("deliveries"),
    attempts_before: varint32("attempts"),
});

/// Restricts consecutive replayed messages to one consumer group. The id in the attribute's key is their first offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Audience {
    /// The offset after the last message.
    pub(crate) end: Offset,
    /// The name of the only group that receives the messages. Unlike its id, the name survives a reset of the group.
    pub(crate) group: SmolStr,
}

attribute!(Audience = 67, "audience" { end, group: varint_text("group") });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::attribute::tests::check;

    #[test]
    fn policy_attributes_have_a_stable_encoding() {
        let policy = QueuePolicy {
            backoff: Some(Backoff {
                initial_ms: 7,
                max_ms: 8,
                multiplier_permille: 2000,
                jitter_permille: 9,
            }),
            retry_scope: RetryScope::Message,
            max_deliveries: 4,
            max_backlog: BacklogLimit { messages: 5, bytes: 6 },
            partition_idle_seconds: None,
            dispatch: DispatchOptions::default(),
        };
        check(policy, &[3, 4, 5, 6, 7, 8, 0xd0, 0x0f, 9]);
        check(QueuePolicy::default(), &[0; 4]);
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
        check(Audience { end: Offset(5), group: "g".into() }, &[5, 1, b'g']);
    }
}
