//! Meters by the minute, in memory.
//!
//! Purpose: what happened when, for the whole process and for each queue. It begins with the process.
//!
//! Invariants:
//! - A minute is kept for as many minutes as it is told to; what happened to single queues in it for as long as there is
//!   room, the oldest goes first.
//! - A queue takes room for the minutes in which something happened to it, and for no other, until it is deleted.
//! - The minute that is not over yet is part of every answer.
//!
//! Must not: be used on the storage thread.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use hashbrown::{HashMap, HashSet};

use super::{EVENTS, Event, Flow, Meters, Number, QueueMeter};
use crate::io::{Clock, Usage};
use crate::types::WallTime;

/// Microseconds of a minute.
const MINUTE_US: u64 = 60_000_000;

/// What was counted in some stretch of time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sums {
    events: [u64; EVENTS],
    lag_us: u64,
    lag_peak_us: u64,
}

impl Sums {
    /// How often something happened.
    #[must_use]
    pub fn get(&self, event: Event) -> u64 {
        self.events.get(event as usize).copied().unwrap_or_default()
    }

    /// Mean and longest time from push to delivery in milliseconds; nothing if nothing was delivered.
    #[must_use]
    pub fn lag_ms(&self) -> Option<(u64, u64)> {
        let mean = self.lag_us.checked_div(self.get(Event::PopMessages))?;
        Some((mean / 1000, self.lag_peak_us / 1000))
    }

    /// Adds what was counted in another stretch.
    pub fn add(&mut self, other: &Sums) {
        for (sum, more) in self.events.iter_mut().zip(&other.events) {
            *sum += more;
        }
        self.lag_us = self.lag_us.saturating_add(other.lag_us);
        self.lag_peak_us = self.lag_peak_us.max(other.lag_peak_us);
    }
}

/// The same of one minute, as it is kept: half the size.
#[derive(Clone, Copy, Debug, Default)]
struct Packed {
    events: [u32; EVENTS],
    lag_us: u64,
    lag_peak_us: u64,
}

impl From<&Packed> for Sums {
    fn from(packed: &Packed) -> Sums {
        Sums { events: packed.events.map(u64::from), lag_us: packed.lag_us, lag_peak_us: packed.lag_peak_us }
    }
}

/// Where a flow's counters stood when the open minute began; the low halves are enough to tell what came since.
#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    events: [u32; EVENTS],
    lag_us: u64,
}

impl Mark {
    /// What was counted since, and where the counters stand now.
    fn since(&self, flow: &Flow) -> (Packed, Mark) {
        let mut now = Mark { events: [0; EVENTS], lag_us: flow.lag_us.get() };
        for (low, count) in now.events.iter_mut().zip(&flow.events) {
            *low = count.get() as u32;
        }
        let mut packed = Packed {
            events: now.events,
            lag_us: now.lag_us.wrapping_sub(self.lag_us),
            lag_peak_us: flow.lag_peak_us.get(),
        };
        for (count, before) in packed.events.iter_mut().zip(&self.events) {
            *count = count.wrapping_sub(*before);
        }
        (packed, now)
    }
}

/// What the whole process did in a minute.
#[derive(Clone, Copy, Debug, Default)]
pub struct Minute {
    /// Its number since the Unix epoch.
    number: u64,
    /// How much of it was measured, in microseconds.
    pub measured_us: u64,
    flow: Packed,
    /// CPU time used, and memory at its end.
    pub usage: Usage,
    /// Seconds since the start of the process, at its end.
    pub uptime_seconds: u64,
    /// Polls that waited at its end.
    pub parked: u64,
    /// Timers of the scheduler that were looked at, how late they were in sum, and the latest one, in microseconds.
    pub timers: (u64, u64, u64),
}

impl Minute {
    /// What was counted.
    #[must_use]
    pub fn sums(&self) -> Sums {
        Sums::from(&self.flow)
    }
}

/// What happened to a queue in a minute.
#[derive(Clone, Debug)]
struct Row {
    queue: Arc<str>,
    flow: Packed,
    parked: u32,
    partitions: u32,
}

/// What happened to a queue in a stretch of time.
#[derive(Clone, Debug)]
pub struct QueuePoint {
    /// When the stretch began.
    pub start: WallTime,
    /// How much of it was measured, in microseconds.
    pub measured_us: u64,
    /// The queue.
    pub queue: Arc<str>,
    /// What was counted.
    pub sums: Sums,
    /// The most polls that waited at the end of a minute.
    pub parked: u64,
    /// Partitions at the end.
    pub partitions: u64,
}

/// A stretch of time in buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// Its begin.
    pub from: WallTime,
    /// Its end.
    pub to: WallTime,
    /// Minutes of a bucket, at least 1.
    pub bucket_minutes: u64,
}

impl Window {
    /// A window with buckets that suit its length.
    #[must_use]
    pub fn new(from: WallTime, to: WallTime) -> Window {
        let bucket_minutes = match to.0.saturating_sub(from.0).div_ceil(MINUTE_US) {
            ..=60 => 1,
            61..=360 => 5,
            361..=1440 => 15,
            1441..=10_080 => 60,
            _ => 360,
        };
        Window { from, to, bucket_minutes }
    }

    /// The bucket of a minute: the number of its first minute. Nothing outside the window.
    fn bucket(&self, minute: u64) -> Option<u64> {
        let inside = minute >= self.from.0 / MINUTE_US && minute.saturating_mul(MINUTE_US) <= self.to.0;
        inside.then(|| minute - minute % self.bucket_minutes)
    }
}

fn wall(minute: u64) -> WallTime {
    WallTime(minute.saturating_mul(MINUTE_US))
}

#[derive(Debug)]
struct Tracked {
    meter: Arc<QueueMeter>,
    mark: Mark,
}

impl Tracked {
    /// What happened to the queue in the open minute, if anything did, and where its counters stand now.
    fn measure(&self) -> (Option<Row>, Mark) {
        let small = |number: &Number| u32::try_from(number.get()).unwrap_or(u32::MAX);
        let (flow, mark) = self.mark.since(&self.meter.flow);
        let parked = small(&self.meter.parked);
        let idle = parked == 0 && flow.events.iter().all(|count| *count == 0);
        let row = (!idle).then(|| Row {
            queue: Arc::clone(&self.meter.name),
            flow,
            parked,
            partitions: small(&self.meter.partitions),
        });
        (row, mark)
    }
}

/// The minute that is not over.
#[derive(Debug, Default)]
struct Open {
    number: u64,
    began_us: u64,
    mark: Mark,
    usage: Usage,
    timers: (u64, u64),
}

/// The history.
#[derive(Debug)]
pub struct History {
    meters: Arc<Meters>,
    clock: Clock,
    started_us: u64,
    minutes_max: usize,
    row_bytes_max: usize,
    minutes: VecDeque<Minute>,
    rows: VecDeque<(u64, Vec<Row>)>,
    row_bytes: usize,
    queues: Vec<Tracked>,
    open: Open,
}

impl History {
    /// Bytes of the time series. The meters of each queue count with the queue.
    pub fn memory_bytes(&self) -> u64 {
        (self.row_bytes + self.minutes.len() * size_of::<Minute>()) as u64
    }

    /// A history that begins now. `minutes`: how many it keeps. `bytes`: room for what happened to single queues.
    #[must_use]
    pub fn new(meters: Arc<Meters>, clock: Clock, minutes: u32, bytes: u64) -> History {
        let began_us = clock.boot_us();
        let open =
            Open { number: clock.wall_us() / MINUTE_US, began_us, usage: Usage::now(), ..Open::default() };
        History {
            meters,
            clock,
            started_us: began_us,
            minutes_max: minutes as usize,
            row_bytes_max: usize::try_from(bytes).unwrap_or(usize::MAX),
            minutes: VecDeque::new(),
            rows: VecDeque::new(),
            row_bytes: 0,
            queues: Vec::new(),
            open,
        }
    }

    /// Counts the uptime from the start of an earlier history of this process.
    pub fn continue_uptime(&mut self, earlier: &History) {
        self.started_us = earlier.started_us;
    }

    /// Seconds since the process started.
    #[must_use]
    pub fn uptime_seconds(&self) -> u64 {
        self.clock.boot_us().saturating_sub(self.started_us) / 1_000_000
    }

    /// Wall time.
    #[must_use]
    pub fn now(&self) -> WallTime {
        WallTime(self.clock.wall_us())
    }

    /// Closes the open minute if it is over, and forgets queues that were deleted. To be called every few seconds.
    pub fn tick(&mut self) {
        self.follow_queues();
        let number = self.clock.wall_us() / MINUTE_US;
        if number == self.open.number {
            return;
        }
        let (minute, mark) = self.measure();
        let mut rows = Vec::new();
        for queue in &mut self.queues {
            let (row, mark) = queue.measure();
            rows.extend(row);
            queue.mark = mark;
            queue.meter.flow.lag_peak_us.take();
        }
        rows.shrink_to_fit();
        let requests = &self.meters.requests;
        self.open = Open {
            number,
            began_us: self.clock.boot_us(),
            mark,
            usage: Usage::now(),
            timers: (requests.timers.get(), requests.late_us.get()),
        };
        requests.late_peak_us.take();
        self.meters.flow.lag_peak_us.take();
        self.minutes.push_back(minute);
        while self.minutes.len() > self.minutes_max {
            self.minutes.pop_front();
        }
        self.row_bytes += bytes_of(&rows);
        self.rows.push_back((minute.number, rows));
        while (self.row_bytes > self.row_bytes_max || self.rows.len() > self.minutes_max)
            && let Some((_, rows)) = self.rows.pop_front()
        {
            self.row_bytes -= bytes_of(&rows);
        }
    }

    fn follow_queues(&mut self) {
        let new = self.meters.take_new_queues();
        self.queues.extend(new.into_iter().map(|meter| Tracked { meter, mark: Mark::default() }));
        let gone = self.queues.extract_if(.., |queue| queue.meter.gone.load(Ordering::Relaxed));
        let gone: HashSet<Arc<str>> = gone.map(|queue| Arc::clone(&queue.meter.name)).collect();
        if gone.is_empty() {
            return;
        }
        self.queues.shrink_to_fit();
        for (_, rows) in &mut self.rows {
            rows.retain(|row| !gone.contains(&row.queue));
            rows.shrink_to_fit();
        }
        self.row_bytes = self.rows.iter().map(|(_, rows)| bytes_of(rows)).sum();
    }

    /// The open minute as far as it has come.
    fn measure(&self) -> (Minute, Mark) {
        let (flow, mark) = self.open.mark.since(&self.meters.flow);
        let (usage, before, requests) = (Usage::now(), self.open.usage, &self.meters.requests);
        let minute = Minute {
            number: self.open.number,
            measured_us: self.clock.boot_us().saturating_sub(self.open.began_us).max(1),
            flow,
            usage: Usage {
                user_us: usage.user_us.saturating_sub(before.user_us),
                system_us: usage.system_us.saturating_sub(before.system_us),
                ..usage
            },
            uptime_seconds: self.uptime_seconds(),
            parked: self.meters.parked.get(),
            timers: (
                requests.timers.get() - self.open.timers.0,
                requests.late_us.get() - self.open.timers.1,
                requests.late_peak_us.get(),
            ),
        };
        (minute, mark)
    }

    /// The minutes of a window by bucket, oldest first. Buckets of which nothing was measured are left out.
    pub fn process(&mut self, window: Window) -> Vec<(WallTime, Vec<Minute>)> {
        self.tick();
        let mut buckets: BTreeMap<u64, Vec<Minute>> = BTreeMap::new();
        for minute in self.minutes.iter().copied().chain([self.measure().0]) {
            if let Some(bucket) = window.bucket(minute.number) {
                buckets.entry(bucket).or_default().push(minute);
            }
        }
        buckets.into_iter().map(|(bucket, minutes)| (wall(bucket), minutes)).collect()
    }

    /// What happened to queues in a window by bucket, oldest first, then by name. `wanted`: which queues.
    pub fn queues(&mut self, window: Window, wanted: impl Fn(&str) -> bool) -> Vec<QueuePoint> {
        self.tick();
        let measured = self.minutes.iter().copied().chain([self.measure().0]);
        let mut times: HashMap<u64, u64> = HashMap::new();
        for minute in measured.filter(|minute| wall(minute.number) >= self.queues_since()) {
            if let Some(bucket) = window.bucket(minute.number) {
                *times.entry(bucket).or_default() += minute.measured_us;
            }
        }
        // Every scrape calls this, also when memory is full. Points are large, so the table holds only their positions.
        let mut points: Vec<QueuePoint> = Vec::with_capacity(self.queues.len());
        let mut positions: HashMap<(u64, Arc<str>), usize> = HashMap::new();
        let mut add = |bucket: u64, row: &Row| {
            if !wanted(&row.queue) {
                return;
            }
            let position = *positions.entry((bucket, Arc::clone(&row.queue))).or_insert(points.len());
            if let Some(point) = points.get_mut(position) {
                point.sums.add(&Sums::from(&row.flow));
                point.parked = point.parked.max(u64::from(row.parked));
                point.partitions = u64::from(row.partitions);
            } else {
                points.push(QueuePoint {
                    start: wall(bucket),
                    measured_us: times.get(&bucket).copied().unwrap_or(1),
                    queue: Arc::clone(&row.queue),
                    sums: Sums::from(&row.flow),
                    parked: u64::from(row.parked),
                    partitions: u64::from(row.partitions),
                });
            }
        };
        for (number, rows) in &self.rows {
            let Some(bucket) = window.bucket(*number) else { continue };
            rows.iter().for_each(|row| add(bucket, row));
        }
        if let Some(bucket) = window.bucket(self.open.number) {
            self.queues.iter().filter_map(|queue| queue.measure().0).for_each(|row| add(bucket, &row));
        }
        points.sort_unstable_by(|a, b| (a.start, &a.queue).cmp(&(b.start, &b.queue)));
        points
    }

    /// From when on it is known what happened to single queues.
    #[must_use]
    pub fn queues_since(&self) -> WallTime {
        wall(self.rows.front().map_or(self.open.number, |(number, _)| *number))
    }

    /// Every queue to which something happened since the start, as long as it is there.
    pub fn meters(&mut self) -> impl Iterator<Item = &QueueMeter> {
        self.tick();
        self.queues.iter().map(|queue| &*queue.meter)
    }
}

fn bytes_of(rows: &[Row]) -> usize {
    size_of_val(rows)
}

#[cfg(test)]
mod tests;
