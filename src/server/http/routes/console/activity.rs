//! Time series for the charts: node-wide samples of the last 15 minutes, or else the per-minute history.

use std::collections::BTreeMap;
use std::sync::Arc;

use comb_storage::io::Clock;
use comb_storage::meters::{History, Sums, Window};
use comb_storage::types::WallTime;
use serde::Serialize;

use super::{is_visible, scope};
use crate::http::app::recent::{MINUTE_US, RATES, RECENT_MINUTES, Recent};
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::Request;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct ActivitySeries {
    points: Vec<ActivityPoint>,
}

/// Rates are per second.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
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

fn from_recent(recent: &Recent, clock: &Clock, minutes: u64) -> Vec<ActivityPoint> {
    let samples = recent.samples();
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
        from_recent(&app.recent, &Clock::system(), minutes)
    };
    Ok(json_value(&ActivitySeries { points }))
}

#[cfg(test)]
mod tests {
    use comb_storage::meters::{Event, Meters};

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
        let points = from_recent(&recent, &clock, 1);
        let shown: Vec<_> = points
            .iter()
            .map(|point| (point.pushed, point.commits, point.commit_ms, point.delivery_ms))
            .collect();
        assert_eq!(shown, [(7.0, Some(1.0), Some(2.5), None); 13]);
    }
}
