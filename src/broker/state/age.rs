//! The age of messages across restarts, and the age limits of a queue as log times.
//!
//! Log time stops while the daemon is down, and a crash can lose some idle time. Each start measures that gap.
//!
//! - Expiry deletes data, so it counts only the part of a gap that both the boot clock and the wall clock confirm.
//! - A delay deletes nothing, so it also accepts the wall clock alone, as read at the start. That covers time during
//!   which the machine was off.
//!
//! Leases and deduplication windows use plain log time: a restart never shortens them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use comb_storage::format::attribute::{Downtime, Owner, SuspendedExpiry};
use comb_storage::io::Clock;
use comb_storage::types::{Epoch, LogTime, QueueId, QueueOptions, WallTime};

use super::journal::DELTA_BYTES;
use super::{Partition, Queue, State};

/// Maximum number of gaps that are kept separately.
const GAPS_MAX: usize = 32;

/// Maximum encoded size of a gap.
const GAP_BYTES: u64 = 20;

/// Converts between log times and ages.
#[derive(Debug, Default)]
pub(crate) struct AgeClock {
    downtime: Downtime,
    /// Messages created up to this stamp were stored before this process started.
    recovered_stamp: WallTime,
    /// Whether `downtime` is in the log.
    is_saved: bool,
    /// Whether a queue has a delay or an age limit. Until then nothing is written.
    pub(crate) is_used: bool,
    /// For the queues with `completedRetentionBytes`: a size, and a time since which the queue has stored more than that.
    pub(crate) size_cutoffs: BTreeMap<QueueId, (u64, LogTime)>,
    /// The latest deadline that was found to have passed.
    passed: AtomicU64,
}

/// A lower bound on the time between two consecutive starts that log time did not count.
fn confirmed_gap(previous: &Downtime, start: &Downtime) -> u64 {
    let counted = start.log_time.0.saturating_sub(previous.log_time.0);
    // A boot clock that went backwards means a reboot, and all time since the boot was downtime.
    let since_previous = start.boot_us.checked_sub(previous.boot_us);
    let by_boot = since_previous.map_or(start.boot_us, |elapsed| elapsed.saturating_sub(counted));
    by_boot.min(start.wall.0.saturating_sub(previous.wall.0).saturating_sub(counted))
}

/// Merges two gaps at the earlier position, so no message becomes older. The messages between them lose the later
/// gap; the pair is chosen for which that is the smallest fraction of their age.
fn merge_gaps(gaps: &mut Vec<(LogTime, u64)>, now: LogTime) {
    let mut later = 0;
    let candidates = gaps.iter().enumerate().skip(1).rev().map(|(index, (at, us))| {
        later += u128::from(*us);
        ((u128::from(*us) << 32) / (1 + later + u128::from(now.0.saturating_sub(at.0))), index)
    });
    let Some((_, index)) = candidates.min() else { return };
    let (_, us) = gaps.remove(index);
    if let Some((_, earlier)) = gaps.get_mut(index - 1) {
        *earlier = earlier.saturating_add(us);
    }
}

impl AgeClock {
    /// Whether `deadline` is not after `now`. Use it if a response can show that without a record: a leader then commits
    /// its log time first, so that the deadline has also passed for the next leader (`docs/adr/0082`).
    pub(crate) fn has_passed(&self, deadline: LogTime, now: LogTime) -> bool {
        if deadline <= now {
            self.note_passed(deadline);
        }
        deadline <= now
    }

    /// Like `has_passed`, for a deadline that is known to have passed.
    pub(crate) fn note_passed(&self, deadline: LogTime) {
        self.passed.store(self.last_passed().max(deadline).0, Ordering::Relaxed);
    }

    pub(crate) fn last_passed(&self) -> LogTime {
        LogTime(self.passed.load(Ordering::Relaxed))
    }

    /// The size of the downtime record, if it is needed and not yet staged.
    pub(crate) fn unsaved_bytes(&self) -> Option<u64> {
        (self.is_used && !self.is_saved).then(|| DELTA_BYTES + GAP_BYTES * self.downtime.gaps.len() as u64)
    }

    /// The downtime record, which the caller must stage.
    pub(crate) fn save(&mut self) -> Downtime {
        self.is_saved = true;
        self.downtime.clone()
    }

    /// Measures the gap before this process start.
    pub(crate) fn start(state: &State, clock: &Clock, epoch: Epoch, now: LogTime) -> AgeClock {
        let (boot_us, wall) = (clock.boot_us(), WallTime(clock.wall_us()));
        let mut downtime = Downtime { epoch, log_time: now, boot_us, wall, gaps: Vec::new() };
        if let Some(previous) = state.attributes.get::<Downtime>(Owner::Log) {
            downtime.gaps.clone_from(&previous.gaps);
            // If a start in between left no readings, messages may have been stored in the middle of the gap.
            let gap = confirmed_gap(previous, &downtime);
            if gap > 0 && previous.epoch.0 + 1 == epoch.0 {
                downtime.gaps.push((now, gap));
            }
            if downtime.gaps.len() > GAPS_MAX {
                merge_gaps(&mut downtime.gaps, now);
            }
        }
        let is_used = state.queues.values().any(depends_on_age);
        AgeClock { downtime, recovered_stamp: state.last_stamp, is_used, ..AgeClock::default() }
    }

    /// Messages logged before the returned time are certainly older than `seconds`.
    pub(crate) fn cutoff(&self, now: LogTime, seconds: u32) -> LogTime {
        let mut cutoff = i128::from(now.0) - i128::from(seconds) * 1_000_000;
        for (at, us) in self.downtime.gaps.iter().rev() {
            if cutoff >= i128::from(at.0) {
                break;
            }
            cutoff = (cutoff + i128::from(*us)).min(i128::from(at.0));
        }
        LogTime(u64::try_from(cutoff).unwrap_or(0))
    }

    /// The log time at which a delay ends that began at log time `logged` and wall time `created`.
    pub(crate) fn deadline(&self, logged: LogTime, created: WallTime, delay_us: u64) -> LogTime {
        if created > self.recovered_stamp {
            return logged.plus_us(delay_us);
        }
        self.recovered_deadline(logged, created, delay_us)
    }

    /// The same for a delay that began during the process start `epoch`.
    pub(crate) fn deadline_in(
        &self,
        epoch: Epoch,
        logged: LogTime,
        wall: WallTime,
        delay_us: u64,
    ) -> LogTime {
        if epoch == self.downtime.epoch {
            logged.plus_us(delay_us)
        } else {
            self.recovered_deadline(logged, wall, delay_us)
        }
    }

    fn recovered_deadline(&self, logged: LogTime, created: WallTime, delay_us: u64) -> LogTime {
        let start = &self.downtime;
        let gaps = start.gaps.iter().rev().take_while(|(at, _)| logged < *at);
        let confirmed = gaps.fold(delay_us, |left, (_, us)| left.saturating_sub(*us));
        let by_wall = delay_us.saturating_sub(start.wall.0.saturating_sub(created.0));
        logged.plus_us(confirmed).min(start.log_time.plus_us(by_wall))
    }
}

/// Copies go with their dead letters, lanes with their operations.
pub(crate) fn is_swept(partition: &Partition) -> bool {
    partition.dead_letters_of().is_none() && partition.lane_of().is_none()
}

pub fn is_limited(options: &QueueOptions) -> bool {
    let gated = options.retention_seconds.max(options.completed_retention_seconds) > 0;
    options.max_wait_seconds > 0
        || options.completed_retention_bytes > 0
        || (options.retention_enabled && gated)
}

/// Whether the age of messages matters in a client's queue.
pub(crate) fn depends_on_age(queue: &Queue) -> bool {
    let options = &queue.options;
    let is_delayed = options.delayed_processing_seconds > 0 || options.window_buffer_seconds > 0;
    !queue.name.is_empty() && (is_delayed || is_limited(options))
}

/// Since when messages are kept.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cutoffs {
    /// Older messages go.
    pub(crate) all: Option<LogTime>,
    /// The age at which they do, in seconds.
    pub(crate) max_age: Option<u32>,
    /// By the limit on how long they wait, which is the shorter one.
    pub(crate) waits: bool,
    /// Older messages go once every group has passed them. Nothing where `all` says as much.
    pub(crate) completed: Option<LogTime>,
}

/// The age at which a retention option removes messages, if it is in effect.
fn retention_limit(options: &QueueOptions, seconds: u32) -> Option<u32> {
    // There is no archive that could say what it has, so what is held for one is held for the longest time.
    let is_held = !options.retention_sink_hold.is_empty();
    let held = if is_held { options.retention_sink_hold_max_seconds } else { 0 };
    (options.retention_enabled && seconds > 0).then_some(seconds.max(held))
}

impl Cutoffs {
    /// The ages in seconds at which these options remove any message, and a completed one.
    pub(crate) fn limits(options: &QueueOptions) -> (Option<u32>, Option<u32>) {
        let wait = (options.max_wait_seconds > 0).then_some(options.max_wait_seconds);
        let all = retention_limit(options, options.retention_seconds).into_iter().chain(wait).min();
        (all, retention_limit(options, options.completed_retention_seconds))
    }

    pub(crate) fn of(state: &State, queue: &Queue, now: LogTime) -> Cutoffs {
        Cutoffs::under(&queue.options, state, queue, now)
    }

    /// The cutoffs that a queue would have with these options.
    pub(crate) fn under(options: &QueueOptions, state: &State, queue: &Queue, now: LogTime) -> Cutoffs {
        let age = retention_limit(options, options.retention_seconds);
        let (mut all, mut completed) = Cutoffs::limits(options);
        let measured = state.age.size_cutoffs.get(&queue.id);
        let mut by_size =
            measured.filter(|(size, _)| (1..=*size).contains(&options.completed_retention_bytes));
        if state.attributes.count::<SuspendedExpiry>() > 0
            && let Some(suspended) = state.attributes.get::<SuspendedExpiry>(Owner::Queue(queue.id))
            && now < suspended.until
        {
            by_size = None;
            all.take_if(|seconds| *seconds == suspended.all_seconds);
            completed.take_if(|seconds| *seconds == suspended.completed_seconds);
        }
        let completed = completed.filter(|seconds| all.is_none_or(|all| *seconds < all));
        // Evidence archives, like deduplication windows, do not age during downtime.
        let since = |seconds: u32| {
            if queue.name.is_empty() {
                now.minus_seconds(u64::from(seconds))
            } else {
                state.age.cutoff(now, seconds)
            }
        };
        let by_size = by_size.map(|(_, cutoff)| Cutoffs::by_size(options, state, *cutoff, now));
        Cutoffs {
            all: all.map(since),
            max_age: all,
            waits: age.is_none_or(|age| all < Some(age)),
            completed: completed.map(since).max(by_size),
        }
    }

    /// Limits the cutoff that `completedRetentionBytes` asks for by the queue's hold.
    pub(crate) fn by_size(options: &QueueOptions, state: &State, cutoff: LogTime, now: LogTime) -> LogTime {
        match options.retention_sink_hold.is_empty() {
            true => cutoff,
            false => cutoff.min(state.age.cutoff(now, options.retention_sink_hold_max_seconds)),
        }
    }

    /// The later one.
    pub(crate) fn latest(&self) -> Option<LogTime> {
        self.all.max(self.completed)
    }
}
