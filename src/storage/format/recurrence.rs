//! Encodes the additional fields of a schedule, which is a timer that fires repeatedly.

use super::DecodeError;
use super::wire::{FieldReader, put_varint, put_varint_text};
use crate::enum_table;
use crate::types::{Offset, PartitionId, WallTime};

enum_table! {
    /// How many missed occurrences of a schedule are run late. The variants are stored by position, so keep their
    /// order.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum CatchUp {
        #[default]
        One => "one",
        All => "all",
        None => "none",
    }

    pub const ALL;
    pub fn name(self) -> &'static str;
}

/// The client's declaration of when a schedule runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rule<'a> {
    /// The cron expression. It and `timezone` are empty if `every_seconds` is set.
    pub cron: &'a str,
    pub timezone: &'a str,
    pub every_seconds: u32,
    pub catch_up: CatchUp,
    pub skips_unfinished: bool,
}

/// The latest message that a schedule pushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastRun<'a> {
    pub at: WallTime,
    pub transaction_id: &'a str,
    /// With `offset`, the message that `skips_unfinished` waits for. After a manual run, this is still the earlier
    /// message if that one was unfinished.
    pub partition: PartitionId,
    pub offset: Offset,
}

/// A schedule's rule and progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Recurrence<'a> {
    pub rule: Rule<'a>,
    pub is_paused: bool,
    /// The time up to which occurrences were last handled. `highest` is its maximum so far, which differs after the
    /// wall clock was set back.
    pub handled: WallTime,
    pub highest: WallTime,
    /// The number of occurrences that were skipped since the last run.
    pub skipped: u64,
    pub last_run: Option<LastRun<'a>>,
}

impl<'a> Recurrence<'a> {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let rule = &self.rule;
        put_varint_text(out, rule.cron);
        put_varint_text(out, rule.timezone);
        put_varint(out, rule.every_seconds.into());
        out.extend([rule.catch_up as u8, rule.skips_unfinished.into(), self.is_paused.into()]);
        [self.handled.0, self.highest.0, self.skipped].into_iter().for_each(|number| put_varint(out, number));
        if let Some(run) = &self.last_run {
            [run.at.0, run.partition.0, run.offset.0].into_iter().for_each(|number| put_varint(out, number));
            put_varint_text(out, run.transaction_id);
        }
    }

    pub(super) fn read(reader: &mut FieldReader<'a>) -> Result<Recurrence<'a>, DecodeError> {
        let (cron, timezone) = (reader.varint_text("cron")?, reader.varint_text("time zone")?);
        let (every_seconds, catch_up) = (reader.varint32("interval")?, reader.u8()?);
        let catch_up = *CatchUp::ALL
            .get(usize::from(catch_up))
            .ok_or_else(|| reader.field("catch-up", catch_up.into()))?;
        Ok(Recurrence {
            rule: Rule { cron, timezone, every_seconds, catch_up, skips_unfinished: reader.flag("skips")? },
            is_paused: reader.flag("paused")?,
            handled: WallTime(reader.varint()?),
            highest: WallTime(reader.varint()?),
            skipped: reader.varint()?,
            last_run: match reader.rest() {
                [] => None,
                _ => Some(LastRun {
                    at: WallTime(reader.varint()?),
                    partition: PartitionId(reader.varint()?),
                    offset: Offset(reader.varint()?),
                    transaction_id: reader.varint_text("transaction id")?,
                }),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recurrence_has_a_stable_encoding() {
        let (partition, offset) = (PartitionId(6), Offset(7));
        let recurrence = Recurrence {
            rule: Rule {
                cron: "c",
                timezone: "z",
                every_seconds: 9,
                catch_up: CatchUp::None,
                skips_unfinished: true,
            },
            is_paused: false,
            handled: WallTime(2),
            highest: WallTime(3),
            skipped: 4,
            last_run: Some(LastRun { at: WallTime(5), transaction_id: "t", partition, offset }),
        };
        let mut bytes = Vec::new();
        recurrence.encode(&mut bytes);
        assert_eq!(bytes, b"\x01c\x01z\x09\x02\x01\0\x02\x03\x04\x05\x06\x07\x01t");
        assert_eq!(Recurrence::read(&mut FieldReader::new("test", &bytes)), Ok(recurrence));
    }
}
