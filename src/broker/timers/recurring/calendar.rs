//! The times at which a schedule occurs.

use std::iter::successors;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::format::recurrence::Rule;
use crate::types::WallTime;

/// Maximum missed occurrences that `catchUp: "all"` stores.
pub(super) const CATCH_UP_MAX: usize = 100;

const SECOND_US: u64 = 1_000_000;

pub(crate) enum Calendar {
    Cron(Box<Cron>, TimeZone),
    /// The multiples of this many microseconds since 1970, so that the times do not depend on when it was declared.
    Every(u64),
}

impl Calendar {
    /// The error names the invalid field and the remedy.
    pub(crate) fn of(rule: &Rule<'_>) -> Result<Calendar, String> {
        let Rule { cron, timezone, every_seconds, .. } = *rule;
        if every_seconds > 0 {
            return Ok(Calendar::Every(u64::from(every_seconds) * SECOND_US));
        }
        let zone = TimeZone::get(timezone).ok().filter(|zone| !zone.is_unknown());
        let zone = zone.ok_or_else(|| {
            format!("timezone {timezone:?} is unknown; use a name such as Europe/Rome or UTC")
        })?;
        // With `NoWildcard`, a list of times such as `30 2,14 * * *` also runs once on a daylight-saving day.
        let parser = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard).sloppy_ranges(true);
        let parsed = parser.seconds(Seconds::Optional).year(Year::Disallowed).build().parse(cron).map_err(|error| {
            format!(
                "cron {cron:?} is invalid ({}); give minute, hour, day of month, month and day of week, as in \"30 2 * * *\"",
                error.to_string().trim_end_matches('.').escape_debug()
            )
        })?;
        Ok(Calendar::Cron(Box::new(parsed), zone))
    }

    /// The first occurrence after a time, or the last one up to and including it.
    fn search(&self, time: WallTime, is_forward: bool) -> Option<WallTime> {
        let (cron, zone) = match self {
            Calendar::Every(us) => {
                return Some(WallTime((time.0 / us + u64::from(is_forward)).checked_mul(*us)?));
            }
            Calendar::Cron(cron, zone) => (cron, zone),
        };
        let from =
            Timestamp::from_second((time.0 / SECOND_US).cast_signed()).ok()?.to_zoned_datetime(zone.clone());
        let found = match is_forward {
            true => cron.find_next_occurrence(&from, false),
            false => cron.find_previous_occurrence(&from, true),
        };
        found.ok()?.timestamp().as_microsecond().try_into().ok().map(WallTime)
    }

    /// The occurrences after a time.
    pub(crate) fn after(&self, time: WallTime) -> impl Iterator<Item = WallTime> {
        let mut last = time;
        std::iter::from_fn(move || self.search(last, true).inspect(|next| last = *next))
    }

    /// The earliest of the last `count` occurrences from the occurrence `first` to the time `until`.
    pub(super) fn missed(&self, first: WallTime, until: WallTime, count: usize) -> WallTime {
        let later = self.after(first).take_while(|time| *time <= until);
        let missed: Vec<WallTime> = later.take(CATCH_UP_MAX).collect();
        if missed.len() < CATCH_UP_MAX {
            return missed.into_iter().nth_back(count - 1).unwrap_or(first);
        }
        let earlier = |time: &WallTime| self.search(WallTime(time.0.checked_sub(1)?), false);
        successors(self.search(until, false), earlier)
            .take(count)
            .last()
            .map_or(first, |time| time.max(first))
    }
}
