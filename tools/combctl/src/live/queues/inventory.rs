//! Counts the parts of a queue on a running daemon.

use comb_broker::state::{QueuePart, is_matched};
use serde_json::{Value, json};

use crate::export::Description;
use crate::export::left_behind::report_parts;
use crate::failure::Failure;
use crate::live::print::record;
use crate::live::print::{number, rows, text};
use crate::live::queues;
use crate::live::{Client, Route, contracts, groups, policies, schedules};
use crate::output::warn;

/// The lease time of a queue that was never configured.
pub(crate) const IMPLICIT_LEASE_SECONDS: u64 = 60;

/// Names what an export leaves behind. A part whose count the token may not read is named without one.
pub(crate) fn report_left_behind(client: &Client, queue: &str, description: Option<&Description>) {
    match groups::matching(client, Some(queue), None) {
        Ok(groups) => {
            report_parts(queue, description, |part| count(client, queue, &groups, part).ok().flatten())
        }
        Err(failure) => warn(&format!("what else the queue has is unknown: {failure}")),
    }
}

/// Whether a group is registered for a queue, and the token may see that.
pub(crate) fn has_group(client: &Client, queue: &str, group: &str) -> bool {
    groups::matching(client, Some(queue), Some(group)).is_ok_and(|groups| !groups.is_empty())
}

pub(crate) fn is_paused(row: &Value) -> bool {
    row["paused"] == true
}

pub(crate) fn count_schedules(
    client: &Client,
    queue: Option<&str>,
    is_counted: fn(&Value) -> bool,
) -> Result<usize, Failure> {
    Ok(schedules::all(client, queue)?.into_iter().filter(is_counted).count())
}

pub(crate) fn count(
    client: &Client,
    queue: &str,
    groups: &[Value],
    part: QueuePart,
) -> Result<Option<u64>, Failure> {
    let get = |route: Route| client.get::<Value>(&route);
    let matching = |route, list: &str, is_counted: &dyn Fn(&Value) -> bool| {
        get(route).map(|response| rows(&response[list]).iter().filter(|row| is_counted(row)).count())
    };
    let controls = || Route::api(&["group-controls"]).with("queue", queue);
    let count = match part {
        QueuePart::Messages | QueuePart::Timers | QueuePart::Audiences => 0,
        // No route counts these for one queue.
        QueuePart::Traces | QueuePart::FormerCounts | QueuePart::RemovedIds => {
            return Ok(None);
        }
        QueuePart::DeadLetters => {
            let listing = get(Route::api(&["dlq"]).with("queue", queue).with("limit", 1))?;
            return Ok(Some(number(&listing["total"])));
        }
        QueuePart::Schedules => count_schedules(client, Some(queue), |_| true)?,
        QueuePart::Options => {
            let shown: Value = client.query(&queues::preview_route(), &json!({"queue": queue}))?;
            let is_changed = |(key, value): &(&String, &Value)| {
                shown["defaults"][key] != **value
                    && (*key != "leaseTime" || **value != IMPLICIT_LEASE_SECONDS)
            };
            shown["options"].as_object().into_iter().flatten().filter(is_changed).count()
        }
        QueuePart::Policies => {
            let applies =
                |policy: &&Value| rows(&policy["queues"]).iter().any(|it| is_matched(&[text(it)], queue));
            policies::all(client)?.iter().filter(applies).count()
        }
        QueuePart::Groups => groups.len(),
        QueuePart::Subscriptions => matching(Route::api(&["subscriptions"]), "groups", &|row| {
            number(&row["subscriptions"]) > 0
                && groups.iter().any(|group| group["name"] == row["consumerGroup"])
        })?,
        QueuePart::Pauses => {
            matching(controls(), "groups", &is_paused)? + count_schedules(client, Some(queue), is_paused)?
        }
        QueuePart::Limits => matching(controls(), "groups", &|row| {
            row["limits"].as_object().is_some_and(|limits| limits.values().any(|limit| !limit.is_null()))
        })?,
        QueuePart::FormerNames => matching(Route::api(&["former-group-names"]), "names", &|row| {
            let is_group = groups.iter().any(|group| group["name"] == row["renamedTo"]);
            row["queue"] == queue || (row["queue"].is_null() && is_group)
        })?,
        QueuePart::Contracts => contracts::matching(client, Some(queue), None)?.len(),
        QueuePart::Streams => {
            let streams = record::all(client, Route::api(&["streams"]))?;
            streams.iter().filter(|row| row["sourceQueue"] == queue).count()
        }
    };
    Ok(Some(count as u64))
}
