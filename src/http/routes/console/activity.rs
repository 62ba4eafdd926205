//! Time series for the charts: node-wide samples of the last 15 minutes, or else the per-minute history.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use schemars::JsonSchema;
use serde::Serialize;

use super::{is_visible, scope};
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::Request;
use crate::io::{Clock, Usage};
use crate::meters::history::{History, Sums, Window};
use crate::meters::{Event, Meters};
use crate::types::WallTime;

const MINUTE_US: u64 = 60_000_000;
const RECENT_MINUTES: u64 = 15;
/// `Recent::record` is called every second, so this keeps every fifth call.
const MIN_SAMPLE_US: u64 = 4_500_000;

const RATES: [Event; 3] = [Event::PushMessages, Event::Processed, Event::AckFailed];

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct ActivitySeries {
    points: Vec<ActivityPoint>,
}

/// Rates are per second.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct ActivityPoint {
    /// Unix seconds.
    time: u64,
    pushed: f64,
    completed: f64,
    failed: f64,
    /// Mean time from push to delivery.
    delivery_ms: Option<f64>,
    /// Known only for the whole node and the last 15 minutes.
    commits: Option<f64>,
    commit_ms: Option<f64>,
}

fn per_second(count: u64, elapsed_us: u64) -> f64 {
    (count as f64 * 1e8 / elapsed_us.max(1) as f64).round() / 100.0
}

/// A number of events and their total duration in microseconds.
#[derive(Clone, Copy)]
struct Timed(u64, u64);

impl Timed {
    fn mean_ms_since(self, earlier: Timed) -> Option<f64> {
        Some(self.1.wrapping_sub(earlier.1).checked_div(self.0 - earlier.0)? as f64 / 1e3)
    }
}

/// The counters at one instant.
struct Sample {
    boot_us: u64,
    cpu_us: u64,
    events: [u64; RATES.len()],
    deliveries: Timed,
    commits: Timed,
}

/// Samples of the node's counters.
#[derive(Default)]
pub(crate) struct Recent(Mutex<VecDeque<Sample>>);

impl Recent {
    fn samples(&self) -> MutexGuard<'_, VecDeque<Sample>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a sample if one is due.
    pub(crate) fn record(&self, meters: &Meters, clock: &Clock) {
        let mut samples = self.samples();
        let boot_us = clock.boot_us();
        if samples.back().is_some_and(|last| boot_us - last.boot_us < MIN_SAMPLE_US) {
            return;
        }
        samples.retain(|sample| boot_us - sample.boot_us <= RECENT_MINUTES * MINUTE_US);
        let (usage, commits) = (Usage::now(), &meters.commits.sync_us);
        samples.push_back(Sample {
            boot_us,
            cpu_us: usage.user_us + usage.system_us,
            events: RATES.map(|event| meters.flow.get(event)),
            deliveries: Timed(meters.flow.get(Event::PopMessages), meters.flow.lag_us.get()),
            commits: Timed(commits.buckets().map(|(_, count)| count).sum(), commits.sum()),
        });
    }

    pub(super) fn cpu_percent(&self) -> Option<u64> {
        let mut samples = self.samples();
        let [before, last] = samples.make_contiguous().last_chunk()?;
        Some(100 * last.cpu_us.saturating_sub(before.cpu_us) / (last.boot_us - before.boot_us))
    }

    fn points(&self, clock: &Clock, minutes: u64) -> Vec<ActivityPoint> {
        let samples = self.samples();
        let (wall_us, boot_us) = (clock.wall_us(), clock.boot_us());
        let points = samples.iter().zip(samples.iter().skip(1)).filter_map(|(before, after)| {
            let age_us = boot_us - after.boot_us;
            let rate = |now: u64, then: u64| per_second(now - then, after.boot_us - before.boot_us);
            (age_us <= minutes * MINUTE_US).then(|| ActivityPoint {
                time: wall_us.saturating_sub(age_us) / 1_000_000,
                pushed: rate(after.events[0], before.events[0]),
                completed: rate(after.events[1], before.events[1]),
                failed: rate(after.events[2], before.events[2]),
                delivery_ms: after.deliveries.mean_ms_since(before.deliveries),
                commits: Some(rate(after.commits.0, before.commits.0)),
                commit_ms: after.commits.mean_ms_since(before.commits),
            })
        });
        points.collect()
    }
}

/// The history of the node, or of the queues that `only` accepts.
fn from_history(
    history: &mut History,
    minutes: u64,
    only: Option<impl Fn(&str) -> bool>,
) -> Vec<ActivityPoint> {
    let now = history.now();
    let mut window = Window::new(WallTime(now.0.saturating_sub(minutes.saturating_mul(MINUTE_US))), now);
    let mut by_queue: BTreeMap<WallTime, Sums> = BTreeMap::new();
    if let Some(only) = &only {
        window.from = window.from.max(history.queues_since());
        history
            .queues(window, only)
            .iter()
            .for_each(|point| by_queue.entry(point.start).or_default().add(&point.sums));
    }
    let points = history.process(window).into_iter().map(|(start, minutes)| {
        let mut sums = by_queue.remove(&start).unwrap_or_default();
        if only.is_none() {
            minutes.iter().for_each(|minute| sums.add(&minute.sums()));
        }
        let elapsed_us = minutes.iter().map(|minute| minute.measured_us).sum();
        let [pushed, completed, failed] = RATES.map(|event| per_second(sums.get(event), elapsed_us));
        let delivery_ms = sums.lag_ms().map(|(mean, _)| mean as f64);
        ActivityPoint {
            time: start.0 / 1_000_000,
            pushed,
            completed,
            failed,
            delivery_ms,
            commits: None,
            commit_ms: None,
        }
    });
    points.collect()
}

parameters!(ActivityQuery {
    /// Only this queue.
    "queue" queue: Option<String>,
    /// The length of the period, which ends now.
    "minutes" minutes: Option<u64>,
});

pub(super) async fn activity(request: &mut Request) -> Reply {
    let (app, query) = (&request.app, request.query()?);
    let ActivityQuery { queue, minutes } = ActivityQuery::read(&query)?;
    let minutes = minutes.unwrap_or(RECENT_MINUTES);
    let is_filtered = queue.is_some() || scope(app).is_some();
    let points = if is_filtered || minutes > RECENT_MINUTES {
        let caller = Arc::clone(app);
        let only =
            move |name: &str| queue.as_ref().is_none_or(|queue| queue == name) && is_visible(&caller, name);
        app.history(move |history| from_history(history, minutes, is_filtered.then_some(only))).await?
    } else {
        app.recent.points(&Clock::system(), minutes)
    };
    Ok(json_value(&ActivitySeries { points }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_samples_give_rates_and_means_and_are_bounded() {
        let (clock, hands) = Clock::manual(0, 1_800_000_000_000_000);
        let (recent, meters) = (Recent::default(), Meters::default());
        for _ in 0..=3600 {
            hands.advance_us(1_000_000);
            meters.flow.add(Event::PushMessages, 7);
            meters.commits.sync_us.note(2500);
            recent.record(&meters, &clock);
        }
        assert_eq!(recent.samples().len(), 181);
        let points = recent.points(&clock, 1);
        let shown: Vec<_> = points
            .iter()
            .map(|point| (point.pushed, point.commits, point.commit_ms, point.delivery_ms))
            .collect();
        assert_eq!(shown, [(7.0, Some(1.0), Some(2.5), None); 13]);
    }
}
