//! The times at which a schedule occurs.

use std::iter::successors;

use comb_storage::format::recurrence::Rule;
use comb_storage::types::WallTime;

use super::cron::{Cron, Direction};
use super::warnings::{ambiguities, clock_changes, misleading_zone, uneven_steps};

/// Maximum missed occurrences that `catchUp: "all"` stores.
pub(super) const CATCH_UP_MAX: usize = 100;

const SECOND_US: u64 = 1_000_000;

pub enum Calendar {
    Cron(Box<Cron>),
    /// The multiples of this many microseconds since 1970, so that the times do not depend on when it was declared.
    Every(u64),
}

impl Calendar {
    /// The error names the invalid field and the remedy.
    pub fn of(rule: &Rule<'_>) -> Result<Calendar, String> {
        let Rule { cron, timezone, every_seconds, .. } = *rule;
        if every_seconds > 0 {
            return Ok(Calendar::Every(u64::from(every_seconds) * SECOND_US));
        }
        Ok(Calendar::Cron(Box::new(Cron::new(cron, timezone)?)))
    }

    /// When it occurs, in words.
    pub fn describe(&self) -> String {
        let seconds = match self {
            Calendar::Cron(cron) => return cron.describe(),
            Calendar::Every(us) => us / SECOND_US,
        };
        let units = [(86_400, "day"), (3600, "hour"), (60, "minute")];
        let (length, unit) =
            units.into_iter().find(|(length, _)| seconds.is_multiple_of(*length)).unwrap_or((1, "second"));
        let interval = match seconds / length {
            1 => unit.to_owned(),
            count => format!("{count} {unit}s"),
        };
        let origin = match seconds {
            _ if 900_u64.is_multiple_of(seconds) => "",
            _ if 86_400_u64.is_multiple_of(seconds) => ", counted from midnight UTC",
            _ => ", counted from Thursday, 1 January 1970, 00:00 UTC",
        };
        format!("Every {interval}{origin}")
    }

    /// What may surprise the author of this calendar's rule.
    pub fn warnings(&self, rule: &Rule<'_>, now: WallTime) -> Vec<String> {
        let Calendar::Cron(cron) = self else { return Vec::new() };
        let mut warnings = ambiguities(rule.cron);
        warnings.append(&mut uneven_steps(rule.cron));
        warnings.extend(misleading_zone(rule.timezone));
        warnings.append(&mut clock_changes(cron, (now.0 / SECOND_US).cast_signed()));
        warnings
    }

    /// The first occurrence after a time, or the last one up to and including it.
    fn search(&self, time: WallTime, direction: Direction) -> Option<WallTime> {
        let ahead = u64::from(direction == Direction::Forward);
        match self {
            Calendar::Every(us) => (time.0 / us + ahead).checked_mul(*us).map(WallTime),
            Calendar::Cron(cron) => {
                let found = cron.search((time.0 / SECOND_US + ahead).cast_signed(), direction)?;
                u64::try_from(found).ok().map(|seconds| WallTime(seconds * SECOND_US))
            }
        }
    }

    /// The last occurrence up to and including a time.
    pub fn last_until(&self, time: WallTime) -> Option<WallTime> {
        self.search(time, Direction::Backward)
    }

    /// The occurrences after a time.
    pub fn after(&self, time: WallTime) -> impl Iterator<Item = WallTime> {
        let mut last = time;
        std::iter::from_fn(move || self.search(last, Direction::Forward).inspect(|next| last = *next))
    }

    /// The number of occurrences from the occurrence `first` to the time `until`, up to `CATCH_UP_MAX`.
    pub(super) fn count(&self, first: WallTime, until: WallTime) -> usize {
        1 + self.after(first).take(CATCH_UP_MAX - 1).take_while(|time| *time <= until).count()
    }

    /// The earliest of the last `count` occurrences from the occurrence `first` to the time `until`.
    pub(super) fn missed(&self, first: WallTime, until: WallTime, count: usize) -> WallTime {
        let later = self.after(first).take_while(|time| *time <= until);
        let missed: Vec<WallTime> = later.take(CATCH_UP_MAX).collect();
        if missed.len() < CATCH_UP_MAX {
            return missed.into_iter().nth_back(count - 1).unwrap_or(first);
        }
        let earlier = |time: &WallTime| self.last_until(WallTime(time.0.checked_sub(1)?));
        successors(self.last_until(until), earlier).take(count).last().map_or(first, |time| time.max(first))
    }
}
