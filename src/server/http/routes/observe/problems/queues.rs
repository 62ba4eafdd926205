//! The problems of queues and consumer groups, within the caller's scope.

use comb_storage::problems::{Code, List, Problem};
use comb_storage::types::{DEFAULT_PARTITION, LogTime};
use hashbrown::HashSet;

use crate::http::App;
use crate::service::queues::Survey;
use crate::service::scrapes::{Counted, GroupHealth};

pub(super) fn list(app: &App, counted: &Counted) -> List {
    let mut list = List::default();
    let mut add = |queue: &str, problem: Problem| {
        if app.scope().is_none_or(|scope| scope.contains(queue)) {
            list.add(problem.queue(queue));
        }
    };
    if let Some((groups, now)) = &counted.groups {
        for health in groups {
            of_group(health, *now, &mut |problem| add(&health.queue, problem.group(&health.group)));
        }
    }
    of_holdups(counted, &mut add);
    if let Some(survey) = &counted.survey {
        of_backlogs(app, counted, survey, &mut add);
        of_deleted_groups(counted, survey, &mut add);
        of_unconsumed(app, survey, &mut list);
    }
    list
}

fn of_group(health: &GroupHealth, now: LogTime, add: &mut impl FnMut(Problem)) {
    let GroupHealth { queue, group, .. } = health;
    if let Some(count) = health.serialized_backlog {
        let cause = format!(
            "workers of group {group:?} are idle while {count} messages wait in one partition of queue {queue:?}"
        );
        add(Code::SinglePartition.because(cause).partition(DEFAULT_PARTITION).count(count));
    }
    let count = health.held + health.undelivered_in_doubt;
    if count > 0 || health.has_handoffs_in_doubt {
        let handoffs = if health.has_handoffs_in_doubt {
            ", besides the handoffs that no relay has claimed yet"
        } else {
            ""
        };
        let cause = format!(
            "group {group:?} of queue {queue:?} has {} and up to {} in doubt after a restore{handoffs}",
            plural(health.held, "held operation"),
            plural(health.undelivered_in_doubt, "undelivered message")
        );
        add(Code::WorkHeld.because(cause).count(count));
    }
    for (code, count, noun) in [
        (Code::DoubleEffect, health.failures.double_effects.recent(now), "recent double effect"),
        (Code::OperationsOverdue, health.overdue, "overdue operation"),
        (Code::OperationsIndeterminate, health.indeterminate, "indeterminate operation"),
        (Code::DeadLetters, health.dead_letters, "dead letter"),
    ] {
        if count > 0 {
            let cause = format!("group {group:?} of queue {queue:?} has {}", plural(count, noun));
            add(code.because(cause).count(count));
        }
    }
}

fn of_holdups(counted: &Counted, add: &mut impl FnMut(&str, Problem)) {
    for ((queue, group), holdups) in &counted.holdups {
        let name = format!("group {group:?} of queue {queue:?}");
        if holdups.is_paused {
            add(queue, Code::GroupPaused.because(format!("{name} is paused")).group(group));
        }
        if holdups.is_unregistered {
            let cause = format!("{name} has a pause or a limit, but does not exist");
            add(queue, Code::ControlsUnused.because(cause).group(group));
        }
        if let Some(partition) = &holdups.example {
            let others =
                if holdups.stuck > 1 { format!(" and {} more", holdups.stuck - 1) } else { String::new() };
            let cause = format!("{name} is stuck at a failing message in partition {partition:?}{others}");
            add(
                queue,
                Code::PartitionStuck.because(cause).group(group).partition(partition).count(holdups.stuck),
            );
        }
    }
}

fn of_backlogs(app: &App, counted: &Counted, survey: &Survey, add: &mut impl FnMut(&str, Problem)) {
    for row in &survey.groups {
        let seconds = row.unread_since.map_or(0, |since| survey.now.0.saturating_sub(since.0) / 1_000_000);
        let is_paused =
            || counted.holdups.get(&(row.queue.clone(), row.name.clone())).is_some_and(|it| it.is_paused);
        if seconds >= app.thresholds.lag_seconds && !is_paused() {
            let (group, queue, lag) = (&row.name, &row.queue, plural(row.lag, "message"));
            let cause =
                format!("group {group:?} of queue {queue:?} is {} and {lag} behind", duration(seconds));
            add(queue, Code::ConsumerBehind.because(cause).group(group).count(row.lag).seconds(seconds));
        }
    }
    for row in &survey.queues {
        app.consumed_warning.problem(row).into_iter().for_each(|problem| add(&row.name, problem));
    }
}

/// Every queue of a daemon can have this problem.
fn of_unconsumed(app: &App, survey: &Survey, list: &mut List) {
    for row in survey.queues.iter().filter(|row| row.counts.pending > 0 && !row.has_group_rows) {
        let (queue, pending) = (&*row.name, row.counts.pending);
        if app.scope().is_none_or(|scope| scope.contains(queue))
            && !list.omits(Code::NoConsumer, queue, pending)
        {
            let cause = format!("queue {queue:?} has {} and no consumer group", plural(pending, "message"));
            list.add(Code::NoConsumer.because(cause).count(pending).queue(queue));
        }
    }
}

/// Dead letters can outlive their consumer group.
fn of_deleted_groups(counted: &Counted, survey: &Survey, add: &mut impl FnMut(&str, Problem)) {
    let groups = counted.groups.iter().flat_map(|(groups, _)| groups);
    let listed: HashSet<&str> = groups.filter(|it| it.dead_letters > 0).map(|it| &*it.queue).collect();
    for row in survey.queues.iter().filter(|row| row.counts.dead_letters > 0 && !listed.contains(&*row.name))
    {
        let cause = format!("queue {:?} has {}", row.name, plural(row.counts.dead_letters, "dead letter"));
        add(&row.name, Code::DeadLetters.because(cause).count(row.counts.dead_letters));
    }
}

fn plural(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(super) fn duration(seconds: u64) -> String {
    match seconds {
        ..120 => plural(seconds, "second"),
        120..7200 => plural(seconds / 60, "minute"),
        _ => plural(seconds / 3600, "hour"),
    }
}
