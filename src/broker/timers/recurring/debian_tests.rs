//! Compares the calendar with a model of Debian's cron, over generated expressions and the year 2027.
//!
//! The model follows crontab(5) and cron(8), and shares no code and no zone data with the daemon. It wakes up every
//! minute, and runs the jobs whose fields match the local time. After the clock has moved forward, it also runs the jobs
//! of the skipped minutes, and after it has moved back, it does not run jobs again. Neither applies to a job whose minute
//! or hour begins with `*`.
#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use comb_storage::format::recurrence::Rule;
use comb_storage::types::WallTime;
use testkit::chance::Chance;

use super::calendar::Calendar;
use super::cron::split_zone;
use super::tests::{Offsets, ZONES};

/// 2027-01-01T00:00:00Z, in minutes.
const NEW_YEAR: i64 = 29_979_360;
const DAY: i64 = 24 * 60;

/// The minutes of 2027 that are compared. The margin keeps the local date within the year.
const MINUTES: std::ops::Range<i64> = DAY..364 * DAY;

const LIMITS: [(u64, u64); 5] = [(0, 59), (0, 23), (1, 31), (1, 12), (0, 7)];
const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// A set of jobs, with one bit for each line of the table.
type Jobs = u128;

/// For each field, the jobs that match each value, and the jobs in which it begins with `*`.
struct Crontab {
    matching: [[Jobs; 60]; 5],
    starred: [Jobs; 5],
}

impl Crontab {
    fn read(lines: &[String]) -> Crontab {
        let mut table = Crontab { matching: [[0; 60]; 5], starred: [0; 5] };
        let value = |text: &str| {
            let named = MONTHS.iter().position(|name| *name == text).map(|index| index + 1);
            named
                .or_else(|| WEEKDAYS.iter().position(|name| *name == text))
                .unwrap_or_else(|| text.parse().unwrap())
        };
        for (job, line) in lines.iter().enumerate() {
            for (field, text) in line.split(' ').enumerate() {
                table.starred[field] |= Jobs::from(text.starts_with('*')) << job;
                for entry in text.split(',') {
                    let (range, step) = entry.split_once('/').unwrap_or((entry, "1"));
                    let (first, last) = match range.split_once('-') {
                        Some((first, last)) => (value(first), value(last)),
                        None if range == "*" => (LIMITS[field].0 as usize, LIMITS[field].1 as usize),
                        None => (value(range), value(range)),
                    };
                    (first..=last).step_by(value(step)).for_each(|at| table.matching[field][at] |= 1 << job);
                }
            }
        }
        table.matching[4][0] |= table.matching[4][7];
        table
    }

    /// The jobs that match each day of the year, which begins on a Friday.
    fn days(&self) -> Vec<Jobs> {
        let lengths = [31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
        let dates = (1..).zip(lengths).flat_map(|(month, length)| (1..=length).map(move |day| (month, day)));
        let jobs = dates.enumerate().map(|(number, (month, day)): (usize, (usize, usize))| {
            let (by_date, by_weekday) = (self.matching[2][day], self.matching[4][(number + 5) % 7]);
            let needs_both = self.starred[2] | self.starred[4];
            self.matching[3][month] & ((by_date & by_weekday) | (!needs_both & (by_date | by_weekday)))
        });
        jobs.collect()
    }

    /// For each job, the minutes in UTC at which it starts. A minute is repeated if it starts several times.
    fn run(&self, changes: Offsets) -> Vec<Vec<i64>> {
        let (days, wildcards) = (self.days(), self.starred[0] | self.starred[1]);
        let due = |local: i64| {
            days[(local / DAY) as usize]
                & self.matching[1][(local / 60 % 24) as usize]
                & self.matching[0][(local % 60) as usize]
        };
        let [(_, first), (second_at, second), (third_at, third)] =
            changes.map(|(day, time, offset)| (day * DAY + time * 30, offset * 30));
        let (mut runs, mut reached) = (vec![Vec::new(); Jobs::BITS as usize], MINUTES.start + first - 1);
        for minute in MINUTES {
            let local = minute
                + if minute >= third_at {
                    third
                } else if minute >= second_at {
                    second
                } else {
                    first
                };
            let mut start = |mut jobs: Jobs| {
                while jobs != 0 {
                    runs[jobs.trailing_zeros() as usize].push(minute);
                    jobs &= jobs - 1;
                }
            };
            start(due(local) & wildcards);
            while reached < local {
                reached += 1;
                start(due(reached) & !wildcards);
            }
        }
        runs
    }
}

/// A field of an expression. It favours the hours at which clocks change, and keeps most jobs from running every minute.
fn generate(chance: &mut Chance, field: usize) -> String {
    let (low, high) = LIMITS[field];
    if chance.index(10) < [0, 1, 6, 7, 6][field] {
        return "*".to_owned();
    }
    let entry = |chance: &mut Chance| {
        let first =
            if field == 1 && !chance.one_in(3) { chance.between(0, 3) } else { chance.between(low, high) };
        let last = chance.between(first, if field == 0 { high.min(first + 3) } else { high });
        let step = chance.between(if field == 0 { 15 } else { 1 }, high + high / 2);
        match chance.index(7) {
            0 => format!("*/{step}"),
            1 => format!("{first}-{last}"),
            2 => format!("{first}-{high}/{step}"),
            3 if field == 3 => MONTHS[first as usize - 1].to_owned(),
            3 if field == 4 => WEEKDAYS[first as usize % 7].to_owned(),
            _ => first.to_string(),
        }
    };
    let count = 1 + usize::from(chance.one_in(4));
    Vec::from_iter((0..count).map(|_| entry(chance))).join(",")
}

fn wall(minute: i64) -> WallTime {
    WallTime((NEW_YEAR + minute).cast_unsigned() * 60_000_000)
}

fn rule<'a>(cron: &'a str, timezone: &'a str) -> Rule<'a> {
    Rule { cron, timezone, ..Rule::default() }
}

fn warnings(cron: &str, zone: &str) -> String {
    Calendar::of(&rule(cron, zone)).unwrap().warnings(&rule(cron, zone), wall(0)).join("\n")
}

#[test]
fn every_difference_from_debian_has_a_warning() {
    let (mut chance, mut compared, mut merged, mut either) = (Chance::new(73), 0, 0, 0);
    for (zone, changes) in &ZONES[..4] {
        let known = [
            "9 2-23/24 * * *",
            "0 0-23/2 * * *",
            "15,45 2 * * *",
            "0 2,3 * * *",
            "*/30 * * * *",
            "0 0 */2 * mon",
        ];
        let generated = std::iter::repeat_with(|| {
            Vec::from_iter((0..5).map(|field| generate(&mut chance, field))).join(" ")
        });
        let lines =
            Vec::from_iter(known.map(str::to_owned).into_iter().chain(generated).take(Jobs::BITS as usize));
        for (line, mut runs) in lines.iter().zip(Crontab::read(&lines).run(*changes)) {
            let warned = warnings(line, zone);
            let mut line = line.clone();
            if warned.contains("requires both") {
                // The remedy must give Debian's meaning.
                line.insert(line.rfind(' ').unwrap() + 1, '+');
                either += 1;
            }
            let starts = runs.len();
            runs.dedup();
            let is_merged = warnings(&line, zone).contains("one run at the end");
            assert_eq!(runs.len() < starts, is_merged, "{line} in {zone}");
            merged += usize::from(is_merged);
            // Checking each interval between two runs finds both a missing and an extra occurrence.
            let calendar = Calendar::of(&rule(&line, zone)).unwrap();
            let bounds = [&[MINUTES.start - 1][..], &runs, &[MINUTES.end]].concat();
            for (number, pair) in bounds.windows(2).enumerate() {
                let is_near_change = changes[1..].iter().any(|(day, time, _)| {
                    let change = day * DAY + time * 30;
                    pair[0] < change + 180 && change - 180 < pair[1]
                });
                // Of a frequent job's other intervals, a sample is enough.
                if !is_near_change && number % (1 + runs.len() / 100) > 0 {
                    continue;
                }
                let next = calendar.after(wall(pair[0])).next().unwrap_or(WallTime(u64::MAX));
                assert_eq!(
                    next.min(wall(MINUTES.end)),
                    wall(pair[1]),
                    "{line} in {zone} after minute {}",
                    pair[0]
                );
                let last = calendar.last_until(WallTime(wall(pair[1]).0 - 1)).unwrap_or_default();
                assert_eq!(
                    last.max(wall(MINUTES.start - 1)),
                    wall(pair[0]),
                    "{line} in {zone} before minute {}",
                    pair[1]
                );
                compared += 1;
            }
        }
    }
    assert!(compared > 10_000 && merged > 10 && either > 10, "{compared} {merged} {either}");
}

#[test]
fn an_expression_that_may_be_misread_gets_a_warning_and_an_ordinary_one_gets_none() {
    for (cron, zone, expected) in [
        ("*/90 * * * *", "UTC", "every 90 minutes"),
        ("0 */48 * * *", "UTC", "every 48 hours"),
        ("0 0 */45 * *", "UTC", "every 45 days"),
        ("0/120 * * * * *", "UTC", "every 120 seconds"),
        ("0 0 1 1-12/18 *", "UTC", "every 18 months"),
        ("0 0 * * */14", "UTC", "every 14 days"),
        ("*/45 * * * *", "UTC", "the intervals differ"),
        ("0 0 */7 * *", "UTC", "the intervals differ"),
        ("0-59/45 * * * *", "UTC", "the intervals differ"),
        ("0 9 * * 1-5 *", "UTC", "if it is a year"),
        ("0 0 1/1 * MON", "UTC", "so every day"),
        ("0 0 15 * 0-6", "UTC", "so every day"),
        ("0 15 10 ? * 6#3", "UTC", "6 is Saturday here, as in cron, but Friday in Quartz"),
        ("0 15 10 * * 6L", "UTC", "Friday in Quartz"),
        ("0 0 12 ? * 2-6", "UTC", "Monday in Quartz"),
        ("0 0 */2 * MON", "UTC", "requires both"),
        ("0 0 1-7 * MON", "UTC", "1-7 * +MON"),
        ("0 0 0 8-14,22-28 * 2", "UTC", "either day field"),
        ("0 0 22-31 3 SUN", "UTC", "either day field"),
        ("0 */24 * * *", "America/Santiago", "on 2027-09-05 the clocks skip one of its hours"),
        ("0 2/12 * * *", "Europe/Rome", "skip one of its hours"),
        ("0 9 L * MON-FRI", "UTC", "last working"),
        ("* */5 * * * *", "UTC", "60 times"),
        ("* */2 * * *", "UTC", "60 times"),
        ("* 4 * * *", "UTC", "60 times"),
        ("* 0 4 * * *", "UTC", "60 times"),
        ("*/15 2 * * *", "Europe/Rome", "on 2027-10-31 the clocks repeat one of its hours"),
        ("@daily", "est", "no daylight-saving time"),
        ("@daily", "Etc/GMT+5", "behind UTC"),
    ] {
        assert!(warnings(cron, zone).contains(expected), "{cron}: {}", warnings(cron, zone));
    }
    for cron in [
        "30 2 * * *",
        "9 2-23/24 * * *",
        "*/5 * * * *",
        "*/60 * * * *",
        "0 */6 * * 1-5",
        "0 9 LW * *",
        "0 15 10 ? * FRI#3",
        "0 0 12 ? * 0-4",
        "0 9 * * 5#3",
        "0 0 1-31/2 * MON",
        "0 0 1-7 * +MON",
        "0 0 1-7 * *",
        "0 0 1,2,3,4,5,6,7 * MON",
        "0 0 1 */3 *",
        "@hourly",
    ] {
        assert_eq!(warnings(cron, "Europe/Rome"), "", "{cron}");
    }
}

#[test]
fn a_description_says_whether_one_day_field_or_both_must_match() {
    for (cron, days) in [
        ("0 0 1-7 * MON", "on day 1-7, or on Monday"),
        ("0 0 1,15 * MON,FRI", "on day 1 and 15, or on Monday and Friday"),
        ("0 0 13 * FRI", "on day 13 or Friday"),
        ("0 0 1-7 * +MON", "on day 1-7 (if it is also Monday)"),
    ] {
        assert_eq!(Calendar::of(&rule(cron, "UTC")).unwrap().describe(), format!("At 00:00, {days} (UTC)"));
    }
}

#[test]
fn a_search_finds_the_rarest_dates_and_gives_up_on_impossible_ones() {
    let first = |cron, year: i64| {
        let found =
            Calendar::of(&rule(cron, "Europe/Rome")).unwrap().after(wall((year - 2027) * 525_960)).next();
        found.map(|time| super::occurrence_id("", time))
    };
    // The year 2100 has no leap day, so this is the longest gap.
    assert_eq!(first("0 1 29 2 +MON", 2073).unwrap(), "@2112-02-29T00:00:00Z");
    assert_eq!(first("9 2/24 28 3 *", 2027).unwrap(), "@2027-03-28T01:00:00Z");
    for cron in ["* * 2 * 3 0L", "* * * 30 2 *", "* * * 1 * +MON#2"] {
        assert_eq!(first(cron, 2027), None, "{cron}");
    }
}

#[test]
fn a_zone_is_split_off_and_a_day_of_week_is_not() {
    for (text, expected) in [
        ("0 4 * * * UTC", ("0 4 * * *", Some("UTC"))),
        ("@daily  europe/rome", ("@daily", Some("europe/rome"))),
        ("CRON_TZ=Asia/Tokyo 0 0 4 * * *", ("0 0 4 * * *", Some("Asia/Tokyo"))),
        ("0 4 * * * Europe/Roma", ("0 4 * * *", Some("Europe/Roma"))),
        ("0 0 4 * * MON/2", ("0 0 4 * * MON/2", None)),
        ("0 0 4 * * WED", ("0 0 4 * * WED", None)),
    ] {
        assert_eq!(split_zone(text), expected);
    }
}
