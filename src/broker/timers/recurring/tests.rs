//! Schedules against a manual clock.
#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::collections::BTreeMap;

use comb_storage::format::id_hash;
use comb_storage::format::recurrence::CatchUp;
use comb_storage::format::row::Space;
use comb_storage::types::{IdHash, WallTime};

use super::tasks::{Action, ControlSchedule, DeclareSchedule};
use super::{Now, Recurring, occurrence_id};
use crate::protocol::Patch;
use crate::protocol::pop::Pop;
use crate::protocol::step::Interrupt;
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::tests::bench::{Bench, pinned, pop, span};
use crate::tests::journal::Staged;
use crate::timers::Timers;

const SECOND: u64 = 1_000_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// 2027-01-15T08:00:00Z, which is where the bench's clock starts.
const START: u64 = 1_800_000_000 * SECOND;

/// Without deduplication, so that every repeat shows.
fn bench() -> Bench {
    let mut bench = Bench::new();
    bench.options("q", |change| change.options.dedup_window_seconds = Patch::Set(0));
    bench
}

/// Declares a schedule whose partition has its name.
fn declare(
    bench: &mut Bench,
    name: &str,
    cron: &str,
    change: impl FnOnce(&mut DeclareSchedule),
) -> &'static str {
    let mut task = DeclareSchedule {
        name: name.to_owned(),
        cron: cron.to_owned(),
        timezone: "UTC".to_owned(),
        every_seconds: 0,
        catch_up: CatchUp::One,
        skips_unfinished: false,
        message: bench.group_named("q", name, &[1], &[name]),
        is_dry_run: false,
    };
    change(&mut task);
    bench.run_task(task).unwrap().0
}

fn control(bench: &mut Bench, action: Action) {
    bench.run_task(ControlSchedule { queue: "q".to_owned(), name: "s".to_owned(), action }).unwrap().unwrap();
}

#[test]
fn a_stored_ambiguous_expression_is_a_problem_until_it_is_rewritten() {
    let mut bench = bench();
    for (cron, expected) in [("*/90 * * * *", 1), ("0 * * * *", 0)] {
        declare(&mut bench, "s", cron, |_| {});
        pass(&mut bench, MINUTE);
        assert_eq!(bench.run_task(CountProblems), expected, "{cron}");
    }
}

struct CountProblems;

impl Task for CountProblems {
    type Output = usize;
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<usize, Interrupt> {
        let problems = cx.meters.all.timers.problems.load();
        Ok(problems.iter().filter(|it| it.code == comb_storage::problems::Code::ScheduleAmbiguous).count())
    }
}

/// Advances the time, with a step at every wake-up that a schedule with `skipIfUnfinished` asks for.
fn pass(bench: &mut Bench, us: u64) {
    let mut left_us = us;
    loop {
        let step_us = bench.run_task(NextWake).map_or(left_us, |wake_us| wake_us.min(left_us));
        freeze(bench, step_us);
        left_us -= step_us;
        if left_us == 0 {
            return;
        }
    }
}

/// Returns the time until the next wake-up that looks for pauses.
struct NextWake;

impl Task for NextWake {
    type Output = Option<u64>;
    type Uses<'a> = &'a mut Timers;

    fn step(&mut self, cx: &mut Staging<'_>, timers: &mut Timers) -> Result<Option<u64>, Interrupt> {
        timers.watch_pauses(cx);
        Ok(timers.pauses.wake_us().map(|wake_us| wake_us - cx.stamps.steady.timer_us()))
    }
}

/// Advances the time at once, and runs steps until they store nothing more.
fn freeze(bench: &mut Bench, mut us: u64) {
    loop {
        let before = bench.core.journal.log.len();
        bench.pass_us(std::mem::take(&mut us));
        bench.run_spawned();
        if bench.core.journal.log.len() == before {
            return;
        }
    }
}

fn run_for(bench: &mut Bench, count: u64, step_us: u64) {
    (0..count).for_each(|_| pass(bench, step_us));
}

fn wall(bench: &Bench) -> u64 {
    bench.clock.wall_us()
}

fn set_wall(bench: &mut Bench, us: u64) {
    bench.hands.set_wall_us(us);
    pass(bench, 0);
}

fn crash(bench: Bench, downtime_us: u64) -> Bench {
    bench.hands.advance_us(downtime_us);
    bench.recover()
}

/// The transaction ids in the log, by partition name.
fn stored(bench: &Bench) -> BTreeMap<String, Vec<IdHash>> {
    let mut ids = BTreeMap::<_, Vec<_>>::new();
    for staged in &bench.core.journal.log {
        if let Staged::Run(run, messages, _) = staged {
            let name = bench.core.state.resident(run.partition).unwrap().name.to_string();
            ids.entry(name).or_default().extend(messages.iter().map(|(hash, _)| *hash));
        }
    }
    ids
}

fn hash(bench: &Bench, name: &str, time: u64) -> IdHash {
    id_hash(bench.core.state.log(), &occurrence_id(name, WallTime(time)))
}

/// `times` are measured from `START`, in multiples of `unit_us`.
#[track_caller]
fn assert_ran(bench: &Bench, unit_us: u64, times: impl IntoIterator<Item = i64>) {
    let time = |number: i64| START.strict_add_signed(number * unit_us.cast_signed());
    let expected: Vec<_> = times.into_iter().map(|number| hash(bench, "s", time(number))).collect();
    assert_eq!(stored(bench).remove("s").unwrap_or_default(), expected);
}

#[test]
fn an_id_names_the_schedule_and_the_time() {
    assert_eq!(occurrence_id("nightly", WallTime(START)), "nightly@2027-01-15T08:00:00Z");
}

#[test]
fn missed_occurrences_follow_the_catch_up_option() {
    for (catch_up, minutes, missed) in [
        (CatchUp::One, 5, 6..=6),
        (CatchUp::All, 5, 2..=6),
        (CatchUp::All, 500, 402..=501),
        (CatchUp::One, 500, 501..=501),
    ] {
        let mut bench = bench();
        declare(&mut bench, "s", "* * * * *", |task| task.catch_up = catch_up);
        pass(&mut bench, MINUTE);
        let mut bench = crash(bench, minutes * MINUTE + SECOND);
        pass(&mut bench, 0);
        pass(&mut bench, MINUTE);
        assert_ran(&bench, MINUTE, [1].into_iter().chain(missed).chain([minutes.cast_signed() + 2]));
    }
    let mut bench = bench();
    declare(&mut bench, "s", "* * * * *", |task| task.catch_up = CatchUp::None);
    let mut bench = crash(bench, 5 * MINUTE + SECOND);
    pass(&mut bench, 0);
    pass(&mut bench, MINUTE);
    assert_ran(&bench, MINUTE, [6]);
}

#[test]
fn every_dropped_occurrence_is_counted() {
    for (catch_up, new_cron, dropped) in
        [(CatchUp::All, None, 20), (CatchUp::None, None, 101), (CatchUp::All, Some("0 0 * * *"), 100)]
    {
        let mut bench = bench();
        declare(&mut bench, "s", "* * * * *", |task| task.catch_up = catch_up);
        let mut bench = crash(bench, 120 * MINUTE + SECOND);
        new_cron.inspect(|cron| _ = declare(&mut bench, "s", cron, |_| ()));
        pass(&mut bench, 0);
        assert_eq!(bench.core.shared.meters.all.timers.skipped.get(), dropped, "{catch_up:?} {new_cron:?}");
    }
}

#[test]
fn a_repeated_declaration_writes_nothing_and_keeps_a_pause() {
    let mut bench = bench();
    assert_eq!(declare(&mut bench, "s", "* * * * *", |_| ()), "created");
    pass(&mut bench, MINUTE);
    control(&mut bench, Action::Pause);
    let records = bench.core.journal.log.len();
    assert_eq!(declare(&mut bench, "s", "* * * * *", |_| ()), "unchanged");
    assert_eq!(bench.core.journal.log.len(), records);
    assert_eq!(declare(&mut bench, "s", "*/2 * * * *", |task| task.catch_up = CatchUp::All), "updated");
    let mut bench = crash(bench, 0);
    run_for(&mut bench, 6, MINUTE);
    control(&mut bench, Action::Resume);
    run_for(&mut bench, 3, MINUTE);
    assert_ran(&bench, MINUTE, [1, 8, 10]);
}

#[test]
fn an_occurrence_is_skipped_until_the_previous_one_is_acknowledged() {
    let mut bench = bench();
    declare(&mut bench, "s", "* * * * *", |task| task.skips_unfinished = true);
    run_for(&mut bench, 3, MINUTE);
    assert_eq!(bench.spans(Pop { auto_ack: true, ..pop("q") }), span("s", 0, 0));
    run_for(&mut bench, 2, MINUTE);
    assert_ran(&bench, MINUTE, [1, 4]);
}

#[test]
fn a_manual_run_and_an_occurrence_do_not_overlap() {
    let mut bench = bench();
    declare(&mut bench, "s", "* * * * *", |task| task.skips_unfinished = true);
    let run = |bench: &mut Bench| {
        let task = ControlSchedule { queue: "q".to_owned(), name: "s".to_owned(), action: Action::Run };
        bench.run_task(task).unwrap().is_ok()
    };
    run_for(&mut bench, 1, MINUTE);
    assert!(!run(&mut bench));
    assert_eq!(bench.spans(Pop { auto_ack: true, ..pop("q") }), span("s", 0, 0));
    assert_eq!([run(&mut bench), run(&mut bench)], [true, false]);
    run_for(&mut bench, 3, MINUTE);
    assert_eq!(bench.spans(Pop { auto_ack: true, ..pop("q") }), span("s", 1, 1));
    run_for(&mut bench, 1, MINUTE);
    assert_eq!(bench.spans(Pop { auto_ack: true, ..pop("q") }), span("s", 2, 2));
}

fn finish_runs(bench: &mut Bench) -> usize {
    bench.spans(Pop { auto_ack: true, ..pop("q") }).len()
}

fn declare_serial(bench: &mut Bench) {
    declare(bench, "s", "* * * * *", |task| (task.catch_up, task.skips_unfinished) = (CatchUp::All, true));
}

#[test]
fn missed_occurrences_wait_for_each_other_and_hold_nothing_back() {
    let mut bench = bench();
    declare_serial(&mut bench);
    declare(&mut bench, "other", "* * * * *", |_| ());
    pass(&mut bench, MINUTE);
    // The worker goes down with its first run, and returns later than the daemon.
    let mut bench = crash(bench, 5 * MINUTE + SECOND);
    pass(&mut bench, 0);
    pass(&mut bench, MINUTE);
    assert_ran(&bench, MINUTE, [1]);
    assert_eq!(stored(&bench)["other"].len(), 3);
    for _ in 0..12 {
        bench.spans(Pop { auto_ack: true, ..pinned("q", "s") });
        pass(&mut bench, 10 * SECOND);
    }
    assert_ran(&bench, MINUTE, 1..=9);
}

#[test]
fn occurrences_wait_for_a_run_during_which_the_daemon_stood_still() {
    // The pause ends long after an occurrence, just after one, or just before one. The last two are short.
    let pauses = [(0, 250_000), (0, 240_100), (0, 60_001), (0, 59_900), (59_600, 500), (58_000, 1_900)];
    for (start_ms, length_ms) in pauses {
        let mut bench = bench();
        declare_serial(&mut bench);
        pass(&mut bench, MINUTE + start_ms * 1000);
        freeze(&mut bench, length_ms * 1000);
        pass(&mut bench, SECOND / 2);
        while wall(&bench) < START + 6 * MINUTE {
            finish_runs(&mut bench);
            pass(&mut bench, SECOND);
        }
        assert_ran(&bench, MINUTE, 1..=6);
    }
}

#[test]
fn a_restart_during_a_run_skips_no_occurrence_that_is_wanted() {
    for (catch_up, downtime_ms, minutes) in [
        (CatchUp::All, 59_900, vec![1, 2, 3]),
        (CatchUp::One, 130_000, vec![1, 3]),
        (CatchUp::One, 119_900, vec![1, 3]),
        (CatchUp::One, 59_900, vec![1, 2, 3]),
        (CatchUp::None, 59_900, vec![1, 2, 3]),
    ] {
        for outage in ["pause", "restart", "failover"] {
            let mut bench = bench();
            declare(&mut bench, "s", "* * * * *", |task| {
                (task.catch_up, task.skips_unfinished) = (catch_up, true)
            });
            pass(&mut bench, MINUTE);
            match outage {
                "pause" => freeze(&mut bench, downtime_ms * 1000),
                "restart" => bench = crash(bench, downtime_ms * 1000),
                _ => {
                    // Another machine takes over, with its own boot clock and a wall clock that is behind.
                    let taken_over = wall(&bench) + downtime_ms * 1000;
                    bench.hands.set_boot_us(0);
                    bench.hands.set_wall_us(taken_over - SECOND / 2);
                    bench = bench.recover();
                }
            }
            pass(&mut bench, 3 * SECOND);
            while wall(&bench) < START + 3 * MINUTE + 30 * SECOND {
                finish_runs(&mut bench);
                pass(&mut bench, SECOND);
            }
            assert_ran(&bench, MINUTE, minutes.clone());
        }
    }
}

#[test]
fn a_pause_gives_a_slow_run_only_the_time_that_it_has_taken() {
    for (catch_up, pause_us, minutes) in [
        (CatchUp::All, SECOND * 2, [1, 3]),
        (CatchUp::One, SECOND * 2, [1, 3]),
        (CatchUp::One, 5 * MINUTE, [1, 8]),
    ] {
        let mut bench = bench();
        declare(&mut bench, "s", "* * * * *", |task| {
            (task.catch_up, task.skips_unfinished) = (catch_up, true)
        });
        pass(&mut bench, MINUTE + 30 * SECOND);
        freeze(&mut bench, pause_us);
        pass(&mut bench, 35 * SECOND);
        assert_eq!(finish_runs(&mut bench), 1);
        pass(&mut bench, MINUTE);
        assert_ran(&bench, MINUTE, minutes);
    }
}

#[test]
fn the_last_hundred_occurrences_wait_for_a_stuck_run() {
    // The limit is reached while the run is stuck, or already during the downtime.
    for (downtime, stuck, first, skipped) in [(4, 126, 1, 29), (120, 10, 21, 9)] {
        let mut bench = bench();
        declare_serial(&mut bench);
        let mut bench = crash(bench, downtime * MINUTE + SECOND);
        pass(&mut bench, 0);
        run_for(&mut bench, stuck, MINUTE);
        // A waiting schedule notices the latest occurrence at its next check.
        pass(&mut bench, super::POLL_MAX_US);
        assert_ran(&bench, MINUTE, [first]);
        let row = bench.core.state.rows(Space::Timers).scan(&[], None).next().unwrap();
        assert_eq!(Recurring::of(row).unwrap().recurrence.skipped, skipped);
        for _ in 0..130 {
            finish_runs(&mut bench);
            pass(&mut bench, 5 * SECOND);
        }
        assert_ran(&bench, MINUTE, [first].into_iter().chain(31..=140));
    }
}

#[test]
fn a_job_that_outlasts_its_period_returns_to_skipping_after_it_has_caught_up() {
    let mut bench = bench();
    declare_serial(&mut bench);
    let mut bench = crash(bench, 2 * MINUTE + SECOND);
    pass(&mut bench, 0);
    for _ in 0..3 {
        run_for(&mut bench, 150, SECOND);
        assert_eq!(finish_runs(&mut bench), 1);
    }
    run_for(&mut bench, 60, SECOND);
    assert_ran(&bench, MINUTE, [1, 2, 8, 10]);
}

/// Restarts ten seconds before the third occurrence, and returns when the second one has been pushed.
fn catch_up_late(catch_up: CatchUp) -> Bench {
    let mut bench = bench();
    declare(&mut bench, "s", "* * * * *", |task| (task.catch_up, task.skips_unfinished) = (catch_up, true));
    let mut bench = crash(bench, 3 * MINUTE - 10 * SECOND);
    pass(&mut bench, 0);
    if catch_up == CatchUp::All {
        assert_eq!(finish_runs(&mut bench), 1);
    }
    pass(&mut bench, 5 * SECOND);
    bench
}

#[test]
fn an_occurrence_waits_for_a_late_run_that_is_younger_than_a_period() {
    for (catch_up, first) in [(CatchUp::All, 1), (CatchUp::One, 2)] {
        let mut bench = catch_up_late(catch_up);
        run_for(&mut bench, 4, 5 * SECOND);
        assert_ran(&bench, MINUTE, first..=2);
        for _ in 0..9 {
            finish_runs(&mut bench);
            pass(&mut bench, 5 * SECOND);
        }
        assert_ran(&bench, MINUTE, first..=4);
    }
}

#[test]
fn an_occurrence_is_skipped_when_a_late_run_becomes_a_period_old() {
    for (catch_up, minutes) in [(CatchUp::All, vec![1, 2, 4]), (CatchUp::One, vec![2, 4])] {
        let mut bench = catch_up_late(catch_up);
        run_for(&mut bench, 62, SECOND);
        assert_eq!(finish_runs(&mut bench), 1);
        run_for(&mut bench, 10, SECOND);
        assert_ran(&bench, MINUTE, minutes);
    }
}

#[test]
fn an_occurrence_does_not_wait_for_a_punctual_or_manual_run() {
    for is_manual in [false, true] {
        let mut bench = bench();
        let cron = if is_manual { "0 10 * * *" } else { "0 9,10 * * *" };
        declare(&mut bench, "s", cron, |task| (task.catch_up, task.skips_unfinished) = (CatchUp::All, true));
        pass(&mut bench, HOUR);
        if is_manual {
            control(&mut bench, Action::Run);
        }
        pass(&mut bench, HOUR);
        assert_eq!(finish_runs(&mut bench), 1);
        pass(&mut bench, MINUTE);
        assert_eq!(stored(&bench)["s"].len(), 1, "{cron}");
    }
}

/// Gives the schedule another zone and keeps its stored times, as an upgrade with new rules for its zone does.
struct ChangeRules(&'static str);

impl Task for ChangeRules {
    type Output = ();
    type Uses<'a> = &'a mut Timers;

    fn step(&mut self, cx: &mut Staging<'_>, timers: &mut Timers) -> Result<(), Interrupt> {
        let old = cx.state.rows(Space::Timers).scan(&[], None).next().unwrap().clone();
        let (mut schedule, now) = (Recurring::of(&old).unwrap(), Now::read(cx));
        schedule.recurrence.rule.timezone = self.0;
        let row = schedule.row_for(cx, schedule.next(), now);
        timers.put_schedule(cx, row);
        Ok(())
    }
}

#[test]
fn new_rules_for_a_zone_move_an_occurrence_and_do_not_repeat_it() {
    // `START` is at 08:00 UTC. The first zone is an hour behind UTC, and the second an hour ahead.
    for (cron, zone, upgraded_at, hours) in [
        ("0 9 * * *", "Etc/GMT+1", 0, vec![2, 26]),
        ("0 9 * * *", "Etc/GMT+1", 3, vec![1, 26]),
        ("0 9 * * *", "Etc/GMT+1", 20, vec![1, 26]),
        ("0 9 * * *", "Etc/GMT-1", 20, vec![1, 24]),
        ("0 9 * * *", "Etc/GMT-1", 49, vec![1, 24]),
        ("0 9,10 * * *", "Etc/GMT-1", 20, vec![1, 2, 24, 25]),
    ] {
        let mut bench = bench();
        declare(&mut bench, "s", cron, |_| ());
        run_for(&mut bench, upgraded_at, 30 * MINUTE);
        bench.run_task(ChangeRules(zone));
        let mut bench = crash(bench, 0);
        run_for(&mut bench, 60 - upgraded_at, 30 * MINUTE);
        assert_ran(&bench, HOUR, hours);
    }
}

#[test]
fn a_clock_that_jumps_and_is_corrected_causes_no_flood_and_no_silence() {
    const YEAR: i64 = 365 * 24 * 60;
    for (jump, restarts, wrong) in [
        (YEAR, false, vec![YEAR + 2, YEAR + 3, YEAR + 4]),
        (YEAR, true, vec![YEAR + 2, YEAR + 3, YEAR + 4]),
        (60, false, vec![62, 63, 64]),
        // On the correction, one message makes up for the two that the wrong clock missed.
        (-YEAR, false, vec![3 - YEAR, 4 - YEAR, 4]),
        (-YEAR, true, vec![3 - YEAR, 4 - YEAR, 4]),
    ] {
        let mut bench = bench();
        declare(&mut bench, "s", "* * * * *", |task| task.catch_up = CatchUp::All);
        run_for(&mut bench, 2, MINUTE);
        set_wall(&mut bench, (START + 2 * MINUTE).strict_add_signed(jump * MINUTE.cast_signed()));
        run_for(&mut bench, 2, MINUTE);
        let mut bench = if restarts { crash(bench, 0) } else { bench };
        set_wall(&mut bench, START + 4 * MINUTE);
        run_for(&mut bench, 2, MINUTE);
        assert_ran(&bench, MINUTE, [1, 2].into_iter().chain(wrong).chain([5, 6]));
    }
}

#[test]
fn no_occurrence_is_lost_after_a_clock_that_was_briefly_ahead() {
    // The last occurrence of the wrong clock has run early, unless it counted as missed.
    for (catch_up, jump_us, early) in
        [(CatchUp::All, 120 * SECOND, Some(12)), (CatchUp::None, 200 * SECOND, None)]
    {
        let (mut bench, every) = (bench(), if early.is_some() { 10 } else { 130 });
        declare(&mut bench, "s", "", |task| (task.every_seconds, task.catch_up) = (every, catch_up));
        set_wall(&mut bench, START + jump_us);
        set_wall(&mut bench, START);
        run_for(&mut bench, 30, 10 * SECOND);
        let is_due = |tens: &i64| (START / SECOND + 10 * tens.cast_unsigned()).is_multiple_of(every.into());
        assert_ran(
            &bench,
            10 * SECOND,
            early.into_iter().chain((1..=30).filter(is_due).filter(|it| Some(*it) != early)),
        );
    }
}

#[test]
fn a_daily_job_does_not_repeat_when_the_clock_goes_back() {
    for back in [30 * SECOND, 3 * HOUR, 400 * DAY] {
        let mut bench = bench();
        declare(&mut bench, "s", "0 9 * * *", |_| ());
        pass(&mut bench, HOUR);
        set_wall(&mut bench, START + HOUR - back);
        run_for(&mut bench, 4, HOUR);
        set_wall(&mut bench, START + 5 * HOUR);
        run_for(&mut bench, 24, HOUR);
        assert_ran(&bench, HOUR, [1, 25]);
    }
}

#[test]
fn a_schedule_that_was_declared_under_a_wrong_clock_follows_the_correction() {
    let mut bench = bench();
    set_wall(&mut bench, START + 400 * DAY);
    declare(&mut bench, "s", "0 9 * * *", |_| ());
    set_wall(&mut bench, START);
    run_for(&mut bench, 26, HOUR);
    assert_ran(&bench, HOUR, [1, 25]);
}

#[test]
fn deleting_the_queue_removes_its_schedules() {
    let mut bench = bench();
    (0..200).for_each(|number| _ = declare(&mut bench, &number.to_string(), "* * * * *", |_| ()));
    bench.delete("q");
    pass(&mut bench, HOUR);
    assert!(bench.core.state.rows(Space::Timers).is_empty() && bench.core.state.queue_named("q").is_none());
}

/// The offsets from UTC in 2027, in half hours, each after the day of the year and the half hour in UTC at which it begins.
pub(super) type Offsets = [(i64, i64, i64); 3];

pub(super) const ZONES: [(&str, Offsets); 5] = [
    ("Europe/Rome", [(0, 0, 2), (86, 2, 4), (303, 2, 2)]),
    ("America/New_York", [(0, 0, -10), (72, 14, -8), (310, 12, -10)]),
    ("America/Santiago", [(0, 0, -6), (93, 6, -8), (247, 8, -6)]),
    ("Australia/Lord_Howe", [(0, 0, 22), (92, 30, 21), (274, 31, 22)]),
    ("Asia/Kolkata", [(0, 0, 11); 3]),
];

/// The half hour of 2027 in which `START` lies, and the number of them in the test.
const FIRST: i64 = 14 * 48 + 16;
const SLOTS: i64 = 365 * 48;

/// A schedule of the year test, with an implementation that shares no code or data with the daemon's.
struct Plan {
    zone: usize,
    /// The half hour of the day.
    time: i64,
    weekday: Option<i64>,
    day: Option<i64>,
    /// It runs in both halves of that hour, as `*/30` does.
    is_wildcard: bool,
}

impl Plan {
    fn new(number: i64) -> Plan {
        // These are the times and the days of the month on which the zones change.
        let time = [0, 1, 2, 3, 4, 5, 6, 46, 47, 25][(number / 5 % 10) as usize];
        let day = [28, 31, 14, 7, 4, 5, 3, 1, 30][(number / 50 % 9) as usize];
        let (weekday, day) = match number / 50 {
            0 => (None, None),
            1 | 2 => (Some(0), None),
            3 => (Some(6), None),
            _ => (None, Some(day)),
        };
        Plan {
            zone: (number % 5) as usize,
            time,
            weekday,
            day,
            is_wildcard: matches!(number / 50, 2 | 13..) && time < 6,
        }
    }

    fn cron(&self) -> String {
        let field = |value: Option<i64>| value.map_or("*".to_owned(), |value| value.to_string());
        let minute = if self.is_wildcard { "*/30".to_owned() } else { (self.time % 2 * 30).to_string() };
        format!("{minute} {} {} * {}", self.time / 2, field(self.day), field(self.weekday))
    }

    fn matches(&self, local: i64) -> bool {
        let (day, time) = (local / 48, local % 48);
        let day_of_month = || {
            let lengths = [31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31, 31];
            1 + lengths
                .into_iter()
                .try_fold(day, |left, length| if left < length { Err(left) } else { Ok(left - length) })
                .unwrap_err()
        };
        (time == self.time || (self.is_wildcard && time / 2 == self.time / 2))
            // 2027 begins on a Friday.
            && self.weekday.is_none_or(|weekday| (day + 5) % 7 == weekday)
            && self.day.is_none_or(|wanted| day_of_month() == wanted)
    }
}

/// For each half hour of the test, the local time and the latest local time that the zone had reached before.
fn local_times(changes: Offsets) -> Vec<(i64, i64)> {
    let local = |utc| utc + changes.iter().rfind(|(day, time, _)| day * 48 + time <= utc).unwrap().2;
    let mut reached = local(FIRST);
    let times = (FIRST + 1..=FIRST + SLOTS).map(local).map(|now| {
        let before = reached;
        reached = reached.max(now);
        (now, before)
    });
    times.collect()
}

#[test]
fn a_thousand_schedules_run_through_a_year_with_crashes_and_failovers() {
    let (mut bench, plans) =
        (bench(), Vec::from_iter((0..1000).take(testkit::effort::cases(1000) as usize).map(Plan::new)));
    for (number, plan) in plans.iter().enumerate() {
        declare(&mut bench, &number.to_string(), &plan.cron(), |task| {
            (task.timezone, task.catch_up) = (ZONES[plan.zone].0.to_owned(), CatchUp::All);
        });
    }
    // Some outages span a change of a zone.
    let mut outages = [(40, 1), (71, 60), (85, 3), (92, 30), (200, 9), (246, 50), (303, 1), (309, 40)]
        .into_iter()
        .peekable();
    let end = START + SLOTS.cast_unsigned() * 30 * MINUTE;
    while wall(&bench) < end {
        pass(&mut bench, 30 * MINUTE);
        let now = wall(&bench);
        if let Some((day, hours)) = outages.next_if(|(day, _)| now >= START + (day - 14) * DAY) {
            // The crash comes after one step, when only some of the due schedules have fired.
            bench.pass_us(30 * MINUTE);
            bench.run_spawned();
            if day % 2 == 0 {
                // Another machine takes over, and its wall clock is behind.
                bench.hands.set_boot_us(0);
                bench.hands.set_wall_us(now + 30 * MINUTE - 20 * SECOND);
                bench = bench.recover();
                run_for(&mut bench, 2, 10 * SECOND);
            }
            bench = crash(bench, hours * HOUR);
        }
    }
    let (mut stored, zones) = (stored(&bench), ZONES.map(|(_, changes)| local_times(changes)));
    for (number, plan) in plans.iter().enumerate() {
        // A fixed time runs when the local time first reaches or passes it. A wildcard runs whenever the time matches.
        let runs = |(_, (now, reached)): &(u64, &(i64, i64))| match plan.is_wildcard || *now == reached + 1 {
            true => plan.matches(*now),
            false => (reached + 1..=*now).any(|local| plan.matches(local)),
        };
        let name = number.to_string();
        let slots = (1..).zip(&zones[plan.zone]).filter(runs);
        let expected: Vec<_> =
            slots.map(|(slot, _)| hash(&bench, &name, START + slot * 30 * MINUTE)).collect();
        let stored = stored.remove(&name).unwrap();
        assert!(
            stored == expected,
            "{} in {}: {} and {}",
            plan.cron(),
            ZONES[plan.zone].0,
            stored.len(),
            expected.len()
        );
        assert!(plan.day.or(plan.weekday).is_some() || stored.len() == 365);
    }
}
