//! Finds the instants that match a cron expression in a time zone.
//!
//! The library parses the expression and matches dates. Its own search is not used, because it has no useful bound and
//! treats clock changes differently from Debian's cron.
//!
//! The search visits the periods between two clock changes in order. Within a period, local time is UTC plus a constant,
//! so a range of instants is a range of local times. An expression with a wildcard sees exactly that range. For a fixed
//! time, the range begins after the highest local time that was reached before: it then includes a skipped hour, whose
//! matches run at the start of the period, and it excludes the second pass of a repeated hour.
//!
//! All times here are seconds since 1970.

use std::ops::Range;

use croner::parser::{CronParser, Seconds, Year};
use croner::{CronComponent, CronPattern, Weekday};
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::{Offset, TimeZone};

pub(super) const DAY: i64 = 86_400;

/// How far a search looks. The rarest dates, such as a Monday on 29 February, can be 40 years apart.
const HORIZON: i64 = 41 * 366 * DAY;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    Backward,
}

pub struct Cron {
    pattern: CronPattern,
    zone: TimeZone,
    /// For hour, minute and second: a bit for each matching value, and the length of the unit.
    clock: [(u64, i64); 3],
    /// Whether it names times of day, which run once even if a clock change skips or repeats them.
    pub(super) is_fixed: bool,
}

/// Second, minute, hour, day of month, month and day of week. A shorthand such as `@daily` has none.
pub(super) fn fields(expression: &str) -> Option<[&str; 6]> {
    let mut fields: Vec<&str> = expression.split_whitespace().collect();
    if fields.len() == 5 {
        fields.insert(0, "0");
    }
    fields.try_into().ok()
}

fn parse(expression: &str) -> Result<CronPattern, String> {
    let parser = CronParser::builder().sloppy_ranges(true).seconds(Seconds::Optional).year(Year::Disallowed);
    parser.build().parse(expression).map(|parsed| parsed.pattern).map_err(|error| {
        format!(
            "cron {expression:?} is invalid ({}); give minute, hour, day of month, month and day of week, as in \"30 2 * * *\"",
            error.to_string().trim_end_matches('.').escape_debug()
        )
    })
}

fn zone_named(name: &str) -> Option<TimeZone> {
    TimeZone::get(name).ok().filter(|zone| !zone.is_unknown())
}

/// Separates an expression from a time zone that follows it, or that precedes it as `CRON_TZ=NAME` or `TZ=NAME`.
pub fn split_zone(text: &str) -> (&str, Option<&str>) {
    let assigned = text.strip_prefix("CRON_TZ=").or_else(|| text.strip_prefix("TZ="));
    if let Some((zone, expression)) = assigned.and_then(|rest| rest.split_once(char::is_whitespace)) {
        return (expression.trim(), Some(zone));
    }
    // A misspelled name such as `Europe/Roma` is also split off, so that the error is about the zone.
    let is_zone = |word: &str| {
        let names_a_place = word.split_once('/').is_some_and(|(area, place)| {
            [area, place].iter().all(|part| part.starts_with(char::is_alphabetic))
        });
        names_a_place || zone_named(word).is_some()
    };
    match text.rsplit_once(char::is_whitespace) {
        Some((expression, zone)) if is_zone(zone) => (expression.trim(), Some(zone)),
        _ => (text, None),
    }
}

/// As in Debian's cron, a field is a wildcard if it begins with `*`. So is a step without an end, such as `0/15`, which
/// Debian rejects, unless it yields only one value.
fn is_wildcard(field: &str, values: u64) -> bool {
    let has_open_step = field.split(',').any(|entry| entry.contains('/') && !entry.contains(['-', '*']));
    field.starts_with(['*', '/']) || (has_open_step && values.count_ones() > 1)
}

/// The matching second of the day that is nearest to `time` in a direction, including `time` itself.
fn time_of_day(clock: &[(u64, i64)], time: i64, direction: Direction) -> Option<i64> {
    let Some((&(values, unit), smaller)) = clock.split_first() else { return Some(0) };
    let value = time / unit;
    if values & (1 << value) != 0
        && let Some(rest) = time_of_day(smaller, time % unit, direction)
    {
        return Some(value * unit + rest);
    }
    let (other, edge) = match direction {
        Direction::Forward => (Some((values & (u64::MAX << (value + 1))).trailing_zeros()), 0),
        Direction::Backward => ((values & !(u64::MAX << value)).checked_ilog2(), unit - 1),
    };
    Some(i64::from(other.filter(|other| *other < u64::BITS)?) * unit + time_of_day(smaller, edge, direction)?)
}

/// The date of a local time.
pub(super) fn date_of(local: i64) -> Option<Date> {
    Some(Offset::UTC.to_datetime(Timestamp::from_second(local).ok()?).date())
}

impl Cron {
    /// The error names the invalid field and the remedy.
    pub(super) fn new(expression: &str, timezone: &str) -> Result<Cron, String> {
        let zone = zone_named(timezone).ok_or_else(|| {
            format!("timezone {timezone:?} is unknown; use a name such as Europe/Rome or UTC")
        })?;
        let pattern = parse(expression)?;
        let bits =
            |field: &CronComponent| field.values().iter().fold(0_u64, |bits, value| bits | (1 << value));
        let (hours, minutes) = (bits(&pattern.hours), bits(&pattern.minutes));
        let is_fixed = fields(pattern.as_str())
            .is_some_and(|[_, minute, hour, ..]| !is_wildcard(minute, minutes) && !is_wildcard(hour, hours));
        let clock = [(hours, 3600), (minutes, 60), (bits(&pattern.seconds), 1)];
        Ok(Cron { pattern, zone, clock, is_fixed })
    }

    /// When it runs, in words.
    pub(super) fn describe(&self) -> String {
        // The library joins two day fields with "and" if one is a list, although a day needs to match only one of them.
        let words =
            self.pattern.describe().replacen("At every", "Every", 1).replacen(", and on ", ", or on ", 1);
        format!("{} ({})", words.trim_end_matches('.'), self.zone.iana_name().unwrap_or("UTC"))
    }

    /// Whether its hours look like times of day and not like an interval, so that one more or less is a surprise. They do if
    /// there are few of them, or if it names some without a `*`.
    pub(super) fn has_chosen_hours(&self) -> bool {
        let [(hours, _), ..] = self.clock;
        let has_star = fields(self.pattern.as_str())
            .is_some_and(|[_, minute, hour, ..]| minute.starts_with('*') || hour.starts_with('*'));
        hours.count_ones() <= if has_star { 4 } else { 23 }
    }

    pub(super) fn offset(&self, time: i64) -> Option<i64> {
        Some(self.zone.to_offset(Timestamp::from_second(time).ok()?).seconds().into())
    }

    pub(super) fn change_after(&self, time: i64) -> Option<i64> {
        Some(self.zone.following(Timestamp::from_second(time).ok()?).next()?.timestamp().as_second())
    }

    fn change_until(&self, time: i64) -> Option<i64> {
        Some(self.zone.preceding(Timestamp::from_second(time + 1).ok()?).next()?.timestamp().as_second())
    }

    /// The lowest local time that can run at this instant or later in its period.
    fn lowest_local(&self, time: i64) -> Option<i64> {
        if !self.is_fixed {
            return Some(time + self.offset(time)?);
        }
        let reached_before = |end: i64| Some(end + self.offset(end - 1)?);
        reached_before(time).max(self.change_until(time - 1).and_then(reached_before))
    }

    /// The first or the last match in a range of local times.
    pub(super) fn find_local(&self, range: Range<i64>, direction: Direction) -> Option<i64> {
        let mut local = if direction == Direction::Forward { range.start } else { range.end - 1 };
        while range.contains(&local) {
            let (date, time) = (date_of(local)?, local.rem_euclid(DAY));
            let (month, day) = (date.month().unsigned_abs().into(), date.day().unsigned_abs().into());
            let weekday =
                Weekday::from_days_from_sunday(date.weekday().to_sunday_zero_offset().unsigned_abs().into());
            let is_in_month = self.pattern.month_match(month).ok()?;
            if is_in_month
                && self.pattern.day_match(date.year().into(), month, day, weekday).ok()?
                && let Some(found) = time_of_day(&self.clock, time, direction)
            {
                return Some(local - time + found).filter(|found| range.contains(found));
            }
            local += match (direction, is_in_month) {
                (Direction::Forward, true) => DAY,
                (Direction::Forward, false) => i64::from(date.days_in_month() - date.day() + 1) * DAY,
                (Direction::Backward, true) => -1,
                (Direction::Backward, false) => i64::from(1 - date.day()) * DAY - 1,
            } - time;
        }
        None
    }

    /// The nearest occurrence in a direction, including `time` itself.
    pub(super) fn search(&self, time: i64, direction: Direction) -> Option<i64> {
        let mut cursor = time;
        while (cursor - time).abs() < HORIZON {
            let (start, end) = match direction {
                Direction::Forward => (cursor, self.change_after(cursor).unwrap_or(time + HORIZON)),
                Direction::Backward => {
                    (self.change_until(cursor).unwrap_or(i64::MIN).max(time - HORIZON), cursor + 1)
                }
            };
            let offset = self.offset(cursor)?;
            if let Some(local) = self.find_local(self.lowest_local(start)?..end + offset, direction) {
                return Some(start.max(local - offset));
            }
            cursor = if direction == Direction::Forward { end } else { start - 1 };
        }
        None
    }
}
