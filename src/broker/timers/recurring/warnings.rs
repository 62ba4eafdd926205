//! Finds valid expressions that may not mean what their author thinks. A new schedule is rejected for [`ambiguities`], and a
//! stored one keeps running with a problem. The other findings are warnings.

use super::cron::{Cron, DAY, Direction, date_of, fields};

/// For each field: its name, its unit, the length of its cycle, and the unit of that cycle.
const FIELDS: [(&str, &str, u32, &str); 6] = [
    ("second", "seconds", 60, "minute"),
    ("minute", "minutes", 60, "hour"),
    ("hour", "hours", 24, "day"),
    ("day of month", "days", 31, "month"),
    ("month", "months", 12, "year"),
    ("day of week", "days", 7, "week"),
];

/// The entries of a field that have a step, each as the text before the slash and the step.
fn steps(field: &str) -> impl Iterator<Item = (&str, u32)> {
    field.split(',').filter_map(|entry| {
        let (range, step) = entry.split_once('/')?;
        Some((range, step.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok()?))
    })
}

/// Whether an entry of the day of month is a short range such as `1-7` or `22-31`, which is usually meant to select one
/// week for the day of week.
fn is_about_a_week(entry: &str) -> bool {
    let days = || {
        let (first, last) = entry.split_once('-')?;
        last.parse::<u8>().ok()?.checked_sub(first.parse::<u8>().ok()?)
    };
    days().is_some_and(|days| days < 10)
}

/// Whether a range names all values of a field that has so many, without being `*`.
fn is_whole_cycle(range: &str, length: u32) -> bool {
    let bounds = || {
        let (first, last) = range.split_once('-')?;
        last.parse::<u32>().ok()?.checked_sub(first.parse().ok()?)
    };
    range == "1/1"
        || ["SUN-SAT", "MON-SUN"].iter().any(|week| range.eq_ignore_ascii_case(week))
        || bounds().is_some_and(|distance| distance >= length - 1)
}

fn step_warning(step: u32, (name, unit, _, cycle): (&str, &str, u32, &str), effect: &str) -> String {
    format!(
        "the step {step} in the {name} field does not mean every {step} {unit}: it starts again in each {cycle}, so {effect}; \
         list the values that you mean, or use everySeconds for a constant interval"
    )
}

/// The parts of an expression that are probably mistakes. Each text has the form `cause; remedy`, and each remedy
/// includes a spelling that keeps the present meaning.
pub fn ambiguities(expression: &str) -> Vec<String> {
    let Some(all @ [second, minute, hour, day, month, weekday]) = fields(expression) else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for (text, field @ (_, _, length, _)) in all.into_iter().zip(FIELDS) {
        if let Some((_, step)) = steps(text).find(|(_, step)| *step > length) {
            found.push(step_warning(step, field, "only its first value matches"));
        }
    }
    for (smaller, larger, name) in [(second, minute, "second"), (minute, hour, "minute")] {
        let has_single_values = larger.bytes().all(|it| it.is_ascii_digit() || it == b',');
        if smaller == "*" && (has_single_values || steps(larger).any(|(_, step)| step > 1)) {
            found.push(format!(
                "the * in the {name} field makes it run 60 times at each value of the next field; write 0 to run once, or 0-59 \
                 to keep that"
            ));
        }
    }
    let numbers = || {
        let days =
            weekday.trim_start_matches('+').split(',').filter_map(|entry| entry.split(['#', '/']).next());
        days.flat_map(|days| days.split('-'))
            .filter_map(|day| day.trim_end_matches(['L', 'l']).parse::<u8>().ok())
    };
    let has_seconds = expression.split_whitespace().count() == FIELDS.len();
    if has_seconds && [hour, day, weekday] == ["*"; 3] && month != "*" {
        found.push(
            "the first of six fields is the second, so it runs in every hour of certain months; remove the last field if it is a \
             year, or write 0-23 as the hour to keep that"
                .to_owned(),
        );
    }
    let is_quartz = day == "?" || (has_seconds && weekday.contains(['#', 'L', 'l']));
    if is_quartz
        && numbers().all(|number| number > 0)
        && let Some(number) = numbers().next()
    {
        let name = |number: u8| {
            let names = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];
            names.get(usize::from(number % 7)).copied().unwrap_or_default()
        };
        found.push(format!(
            "the day of week {number} is {} here, as in cron, but {} in Quartz; write the day as a name, such as FRI or FRI#3",
            name(number),
            name(number - 1)
        ));
    }
    let is_any = |field: &str| matches!(field.split(',').next(), Some("*" | "?"));
    let is_either = !is_any(day) && !is_any(weekday) && !weekday.starts_with('+');
    if is_either && (day.starts_with('*') || weekday.starts_with('*')) {
        found.push(
            "it runs when either day field matches, but Debian's cron requires both if one begins with *; put + before \
             the day of week to require both, or replace the * with a range such as 1-31 to keep either"
                .to_owned(),
        );
    } else if is_either && (is_whole_cycle(day, 31) || is_whole_cycle(weekday, 7)) {
        found.push(
            "it runs when either day field matches, so every day; write * in the field that should not matter, or in both to \
             keep that"
                .to_owned(),
        );
    } else if is_either && day.split(',').any(is_about_a_week) {
        found.push(
            "it runs when either day field matches, so on every day of the range and also on that day of every week; \
             put + before the day of week to require both, as in 1-7 * +MON for the first Monday, or list the days of \
             the month with commas to keep either"
                .to_owned(),
        );
    } else if is_either && day.contains(['L', 'l', 'W', 'w']) {
        found.push(
            "it runs when either day field matches, so also on those days of every week; write LW and * for the last working \
             day, put + before the day of week to require both, or use two schedules to keep either"
                .to_owned(),
        );
    }
    found
}

/// Steps whose last interval is shorter than the others. Other cron programs do the same, so it may be intended.
pub(super) fn uneven_steps(expression: &str) -> Vec<String> {
    let uneven = fields(expression).into_iter().flatten().zip(FIELDS).filter_map(
        |(text, field @ (_, _, length, _))| {
            // A range of days is the usual way to say that the step starts again in each month.
            let is_open =
                |range: &str| !range.contains('-') || (length != 31 && is_whole_cycle(range, length));
            let is_uneven = |step: u32| step < length && !length.is_multiple_of(step);
            let (_, step) = steps(text).find(|(range, step)| is_open(range) && is_uneven(*step))?;
            Some(step_warning(step, field, "the intervals differ"))
        },
    );
    uneven.collect()
}

/// Zone names that are easily taken for others.
pub(super) fn misleading_zone(name: &str) -> Option<String> {
    let upper = name.to_ascii_uppercase();
    let cause = match upper
        .strip_prefix("ETC/GMT")
        .filter(|hours| hours.len() > 1 && !hours.ends_with("+0") && !hours.ends_with("-0"))
    {
        Some(hours) if hours.starts_with('+') => "is behind UTC, despite its sign",
        Some(_) => "is ahead of UTC, despite its sign",
        None if matches!(upper.as_str(), "EST" | "MST") => "has no daylight-saving time",
        None => return None,
    };
    Some(format!(
        "the time zone {name} {cause}; the name of a city, such as America/New_York, follows its local time"
    ))
}

/// The clock changes of the year after `now` at which runs are merged, or a day's runs are lost or doubled.
pub(super) fn clock_changes(cron: &Cron, now: i64) -> Vec<String> {
    let changes = std::iter::successors(cron.change_after(now), |time| cron.change_after(*time));
    let affected = changes.take_while(|time| *time < now + 366 * DAY).filter_map(|time| {
        let (from, to) = (time + cron.offset(time - 1)?, time + cron.offset(time)?);
        let first = cron.find_local(from.min(to)..from.max(to), Direction::Forward)?;
        let effect = match (cron.is_fixed, from < to) {
            (true, true) => {
                cron.find_local(first + 1..to + 1, Direction::Forward)?;
                "skip some of its times, and one run at the end of the skipped period stands for all of them"
            }
            (false, true) if cron.has_chosen_hours() => {
                "skip one of its hours, and those runs are left out because it has a wildcard or an open step"
            }
            (false, false) if cron.has_chosen_hours() => {
                "repeat one of its hours, and it runs in both passes because it has a wildcard or an open step"
            }
            _ => return None,
        };
        Some(format!(
            "on {} the clocks {effect}; to avoid that, choose another time or the zone UTC",
            date_of(first)?
        ))
    });
    affected.collect()
}
