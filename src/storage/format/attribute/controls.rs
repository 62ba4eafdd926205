//! Attributes for the pause and the limits that an operator sets on a consumer group, and for the failures of the
//! message at a cursor's position.

use std::num::NonZeroU32;

use smol_str::SmolStr;
use xxhash_rust::xxh3::xxh3_128;

use super::{Attribute, Key, Owner, attribute};
use crate::format::DecodeError;
use crate::format::wire::{FieldReader, put_varint, put_varint_text};
use crate::types::{LogTime, Offset, QueueId, WallTime};

/// Delivery limits that apply to all workers of a consumer group together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// The maximum delivery rate, in messages per 1,000 seconds.
    pub millirate: Option<NonZeroU32>,
    /// The maximum number of partitions that are leased at the same time.
    pub concurrency: Option<NonZeroU32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pause {
    pub until: Option<WallTime>,
    /// The authenticated subject that paused the group. It can be empty, as can `reason`.
    pub by: SmolStr,
    pub reason: SmolStr,
}

/// The pause and limits of a consumer group. They are stored under its name, so they can be set before its first pop
/// and survive its reset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupControls {
    pub group: SmolStr,
    pub limits: Limits,
    pub pause: Option<Pause>,
}

impl GroupControls {
    pub fn key(queue: QueueId, group: &str) -> Key {
        Key::new(Owner::Queue(queue), xxh3_128(group.as_bytes()))
    }

    /// Returns the controls that apply at `now`, without a pause that has ended by then.
    pub fn at(mut self, now: WallTime) -> GroupControls {
        self.pause.take_if(|pause| pause.until.is_some_and(|until| until <= now));
        self
    }

    pub fn is_empty(&self) -> bool {
        self.pause.is_none() && self.limits == Limits::default()
    }
}

impl Attribute for GroupControls {
    const KIND: u8 = 114;
    const NAME: &'static str = "groupControls";

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint_text(out, &self.group);
        for limit in [self.limits.millirate, self.limits.concurrency] {
            put_varint(out, limit.map_or(0, NonZeroU32::get).into());
        }
        out.push(self.pause.is_some().into());
        if let Some(pause) = &self.pause {
            put_varint(out, pause.until.map_or(0, |until| until.0));
            put_varint_text(out, &pause.by);
            put_varint_text(out, &pause.reason);
        }
    }

    fn decode(bytes: &[u8]) -> Result<GroupControls, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let group = reader.varint_text("group")?.into();
        let limits = Limits {
            millirate: NonZeroU32::new(reader.varint32("rate")?),
            concurrency: NonZeroU32::new(reader.varint32("concurrency")?),
        };
        let pause = match reader.u8()? {
            0 => None,
            1 => Some(Pause {
                until: Some(WallTime(reader.varint()?)).filter(|until| until.0 > 0),
                by: reader.varint_text("subject")?.into(),
                reason: reader.varint_text("reason")?.into(),
            }),
            other => return Err(reader.field("pause", other.into())),
        };
        reader.end().map(|()| GroupControls { group, limits, pause })
    }
}

/// The log time up to which a consumer group may have used up its rate limit. After a restart or a change of leader,
/// delivery resumes only after this time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateUsed(pub LogTime);

attribute!(RateUsed = 115, "rateUsed" { 0 });

/// The failed deliveries of a message that the cursor has not passed yet. It is only for diagnosis and never affects
/// delivery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailureHistory {
    pub offset: Offset,
    pub failures: u32,
    pub expired_leases: u32,
    /// Whether the latest failure was an expired lease.
    pub last_expired: bool,
    pub first: WallTime,
    pub last: WallTime,
    /// A prefix of the latest error text that a worker reported.
    pub error: SmolStr,
}

attribute!(FailureHistory = 116, "failureHistory" {
    offset,
    failures: varint32("failures"),
    expired_leases: varint32("expired leases"),
    first,
    last,
    last_expired: flag("flags"),
    error: varint_text("error"),
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::attribute::tests::check;

    #[test]
    fn control_attributes_have_a_stable_encoding() {
        let limits = Limits { millirate: NonZeroU32::new(5), concurrency: None };
        let pause = Some(Pause { until: Some(WallTime(7)), by: "a".into(), reason: "".into() });
        check(GroupControls { group: "g".into(), limits, pause }, &[1, b'g', 5, 0, 1, 7, 1, b'a', 0]);
        check(RateUsed(LogTime(3)), &[3]);
        let history = FailureHistory {
            offset: Offset(1),
            failures: 2,
            expired_leases: 3,
            first: WallTime(4),
            last: WallTime(5),
            last_expired: true,
            error: "e".into(),
        };
        check(history, &[1, 2, 3, 4, 5, 1, 1, b'e']);
    }
}
