//! Metrics by queue and consumer group, for at most `metrics.groups` groups.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use comb_storage::types::LogTime;

use super::page::{Label, Page, by};
use crate::service::scrapes::{Counted, GroupHealth};

/// A smaller or younger backlog is normal.
const TROUBLE_LAG: u64 = 1000;
const TROUBLE_AGE_US: u64 = 60_000_000;
const SYMPTOMS: usize = 8;

struct Row<'a> {
    queue: &'a str,
    group: &'a str,
    health: &'a GroupHealth,
    lag: u64,
    age_us: u64,
}

impl Row<'_> {
    /// The severity of each kind of trouble, most urgent kind first; 0 if the group does not have it.
    fn symptoms(&self, now: LogTime) -> [u64; SYMPTOMS] {
        let GroupHealth { failures, overdue, indeterminate, dead_letters, .. } = *self.health;
        [
            overdue,
            indeterminate,
            failures.anomalies.recent(now),
            self.age_us.saturating_sub(TROUBLE_AGE_US),
            self.lag.saturating_sub(TROUBLE_LAG),
            failures.rejected_acks.recent(now),
            failures.redeliveries.recent(now),
            dead_letters,
        ]
    }

    fn labels(&self) -> [Label; 2] {
        [("queue", self.queue.to_owned()), ("group", self.group.to_owned())]
    }
}

/// Orders the groups in trouble. The symptoms take turns to name their worst group, so that a common one hides no other.
fn rank(groups: &[[u64; SYMPTOMS]]) -> Vec<usize> {
    let mut turns = Vec::new();
    for symptom in 0..SYMPTOMS {
        let severities = groups.iter().filter_map(|group| group.get(symptom)).zip(0_usize..);
        let mut affected: Vec<_> = severities.filter(|(severity, _)| **severity > 0).collect();
        affected.sort_by_key(|(severity, _)| Reverse(**severity));
        turns.extend(affected.iter().enumerate().map(|(turn, (_, group))| (turn, symptom, *group)));
    }
    turns.sort();
    let mut seen = BTreeSet::new();
    turns.into_iter().map(|(.., group)| group).filter(|group| seen.insert(*group)).collect()
}

/// Adds the groups of the queues that `includes` accepts.
pub(super) fn write(page: &mut Page, counted: &Counted, limit: usize, includes: impl Fn(&str) -> bool) {
    let now = counted.groups.as_ref().map_or(LogTime(0), |(_, now)| *now);
    let unregistered = GroupHealth::default();
    let mut rows = BTreeMap::new();
    for health in counted.groups.iter().flat_map(|(groups, _)| groups) {
        let (queue, group) = (&*health.queue, &*health.group);
        rows.insert((queue, group), Row { queue, group, health, lag: 0, age_us: 0 });
    }
    if let Some(survey) = &counted.survey {
        page.gauge(
            "queen_backlog_counted_timestamp_seconds",
            "When messages and lag were counted. Above 100,000 partitions and cursors, lag, ages and totals can be two background counts old.",
            survey.now.0 as f64 / 1e6,
        );
        for backlog in &survey.groups {
            let (queue, group) = (&*backlog.queue, &*backlog.name);
            let health = rows.get(&(queue, group)).map_or(&unregistered, |row| row.health);
            let age_us = backlog.unread_since.map_or(0, |since| survey.now.0.saturating_sub(since.0));
            rows.insert((queue, group), Row { queue, group, health, lag: backlog.lag, age_us });
        }
    }
    let mut rows: Vec<Row<'_>> = rows.into_values().filter(|row| includes(row.queue)).collect();
    rows.sort_by_key(|row| Reverse(row.lag));
    let troubled = rank(&rows.iter().map(|row| row.symptoms(now)).collect::<Vec<_>>());
    let healthy = rows.iter().filter(|row| row.symptoms(now) == [0; SYMPTOMS]);
    let shown: Vec<_> =
        troubled.iter().filter_map(|index| rows.get(*index)).chain(healthy).take(limit).collect();
    let omitted = troubled.len().saturating_sub(limit);
    let omitted = [("troubled", omitted as f64), ("healthy", (rows.len() - shown.len() - omitted) as f64)];
    page.gauges(
        "queen_groups_omitted",
        "Consumer groups without series because of metrics.groups.",
        by("state", omitted),
    );
    if counted.survey.is_some() {
        page.gauges(
            "queen_group_lag_messages",
            "Messages that a group has not acknowledged. It includes leased, delayed and parked messages. __QUEUE_MODE__ is the group of pops that name none.",
            samples(&shown, |row| row.lag),
        );
        let ages = samples(&shown, |row| row.age_us).map(|(labels, us)| (labels, us / 1e6));
        page.gauges(
            "queen_group_oldest_unacked_age_seconds",
            "Age of a group's oldest unacknowledged message. It excludes the queue's delayedProcessing or windowBuffer.",
            ages,
        );
    }
    if counted.groups.is_some() {
        page.gauge(
            "queen_operations_awaiting_local_commit",
            "Confirmed operations whose required local commit is not recorded.",
            rows.iter().map(|row| row.health.uncommitted).sum::<u64>() as f64,
        );
        page.gauge(
            "queen_operations_awaiting_failure_step",
            "Failed operations whose required failure step is not recorded.",
            rows.iter().map(|row| row.health.unconcluded).sum::<u64>() as f64,
        );
        write_health(page, shown);
    }
}

fn write_health(page: &mut Page, mut rows: Vec<&Row<'_>>) {
    page.counters(
        "queen_group_redeliveries",
        "Messages returned for redelivery by a nack or an expired lease. It includes the rest of the batch. A nack counts at once, and an expired lease at the next pop.",
        samples(&rows, |row| row.health.failures.redeliveries.total),
    );
    page.counters(
        "queen_group_rejected_acks",
        "Rejected acks, including those that rolled a transaction back. It includes an ack that rolls a transaction back, but none for unknown groups or partitions.",
        samples(&rows, |row| row.health.failures.rejected_acks.total),
    );
    page.gauges(
        "queen_group_dead_letters",
        "Stored dead letters of a group.",
        samples(&rows, |row| row.health.dead_letters),
    );
    rows.retain(|row| !row.health.events.is_empty() || row.health.indeterminate > 0);
    page.gauges(
        "queen_group_indeterminate_operations",
        "Operations whose outcome is unknown.",
        samples(&rows, |row| row.health.indeterminate),
    );
    page.gauges(
        "queen_group_overdue_operations",
        "Operations that have been indeterminate, or have awaited their local commit or failure step, for longer than the contract allows. Overdue means older than the contract's indeterminate.maxAgeSeconds.",
        samples(&rows, |row| row.health.overdue),
    );
    let events = rows.iter().flat_map(|row| {
        row.health.events.iter().map(|(event, count)| {
            let [queue, group] = row.labels();
            ([queue, group, ("event", (*event).to_owned())], *count)
        })
    });
    page.counters("queen_group_anomalies", "Ledger events of a group that need attention.", events);
}

fn samples(rows: &[&Row<'_>], value: fn(&Row<'_>) -> u64) -> impl Iterator<Item = ([Label; 2], f64)> {
    rows.iter().map(move |row| (row.labels(), value(row) as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_common_symptom_does_not_hide_a_rare_one() {
        let lagging = |lag| [0, 0, 0, lag, lag, 0, 0, 0];
        let groups = [
            lagging(500),
            [0; SYMPTOMS],
            lagging(900),
            [0, 0, 0, 0, 0, 1, 0, 0],
            lagging(700),
            [0, 1, 0, 0, 0, 0, 0, 0],
        ];
        assert_eq!(rank(&groups), [5, 2, 3, 4, 0]);
    }
}
