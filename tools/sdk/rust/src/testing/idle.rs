//! Runs a worker until the daemon has no more work for it.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use reqwest::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use crate::client::Client;
use crate::error::Error;
use crate::fault::{Fault, TestRun};
use crate::ledger::Page;
use crate::message::{Operation, time_between};
use crate::reconciler::may_exist_unseen;
use crate::subscription::Subscription;
use crate::transport::{escape, segment};
use crate::worker::Worker;

const INTERVAL: Duration = Duration::from_millis(50);
/// The start of the timer keys of delayed pushes.
const DELAYED_PREFIX: &str = "push:";

pub(super) fn shorten_waits(worker: &mut Worker, call_timeout: Duration) {
    worker.shutdown_timeout = worker.shutdown_timeout.min(call_timeout);
    for subscription in worker.subscriptions() {
        (subscription.start, subscription.options.backoff) = (Some("all"), Some(Duration::ZERO));
    }
    for effect in &mut worker.effects {
        effect.pause_after = 0;
        effect.requirements.grace = Some(Duration::ZERO);
        effect.requirements.timeout = effect.requirements.timeout.min(call_timeout);
        if let Some(fields) = effect.requirements.fields.as_object_mut() {
            fields.remove("attemptMaxSeconds");
        }
    }
}

pub(super) async fn run(
    mut worker: Worker,
    faults: Vec<Fault>,
    limit: Duration,
    call_timeout: Duration,
) -> Result<(), Error> {
    let (test, client) = (Arc::new(TestRun::default()), worker.client.clone());
    test.faults().extend(faults);
    worker.test = Some(Arc::clone(&test));
    let consumers = worker.consumers.iter().map(|each| Group::new(&each.subscription, false));
    let effects = worker.effects.iter().map(|each| Group::new(&each.subscription, each.lookup.is_some()));
    let groups: Vec<Group> = consumers.chain(effects).collect();

    let (mut left, mut waited) = (vec!["it has not started".to_owned()], Ok(Ok(())));
    let idle =
        async { waited = timeout(limit, until_idle(&client, &test, &groups, call_timeout, &mut left)).await };
    let stopped = worker.run_until(idle).await;
    waited
        .map_err(|_| Error::Test(format!("the worker is not idle after {limit:?}: {}", left.join("; "))))??;
    stopped?;
    match test.faults().as_slice() {
        [] => Ok(()),
        unused => Err(Error::Test(format!("{unused:?} never fired; push a message for each fault"))),
    }
}

/// Keeps a description of the remaining work in `left`.
async fn until_idle(
    client: &Client,
    test: &TestRun,
    groups: &[Group],
    call_timeout: Duration,
    left: &mut Vec<String>,
) -> Result<(), Error> {
    while !test.has_started.load(SeqCst) {
        sleep(INTERVAL / 10).await;
    }
    // One check can miss a batch on its way to the worker, so two must agree, with no batch between them.
    let mut previous = None;
    loop {
        let (reported, mut found) = (test.batches_reported.load(SeqCst), Vec::new());
        for group in groups {
            // Before the depth, so that a message that becomes due in between is in one of the two.
            if group.has_short_delay(client, call_timeout).await? {
                found.push(format!("{:?} has a delayed message that is due soon", group.queue));
            }
            found.extend(group.work_left(client).await?);
        }
        if test.batches_started.load(SeqCst) != reported {
            found.push("a batch is in progress".to_owned());
        }
        if found.is_empty() && previous == Some(reported) {
            return Ok(());
        }
        (previous, *left) = (found.is_empty().then_some(reported), found);
        sleep(INTERVAL).await;
    }
}

#[derive(Deserialize)]
struct Depth {
    ready: i64,
    partitions: Vec<Row>,
}

#[derive(Deserialize)]
struct Record {
    #[serde(default)]
    messages: Vec<Row>,
}

#[derive(Deserialize)]
struct Row {
    partition: Option<String>,
    #[serde(default)]
    ready: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Timers {
    rows: Vec<Timer>,
    next_after: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Timer {
    created_at: String,
    deliver_at: String,
}

struct Group {
    queue: String,
    name: String,
    has_lookup: bool,
}

impl Group {
    fn new(subscription: &Subscription, has_lookup: bool) -> Group {
        Group { queue: subscription.queue.clone(), name: subscription.group_name().to_owned(), has_lookup }
    }

    async fn has_short_delay(&self, client: &Client, limit: Duration) -> Result<bool, Error> {
        let first =
            format!("/api/v1/timers/{}?prefix={}&limit=1000", segment(&self.queue), escape(DELAYED_PREFIX));
        let mut next = Some(first.clone());
        while let Some(path) = next {
            let Timers { rows, next_after } = client.request(Method::GET, &path, ()).await?;
            if rows
                .iter()
                .any(|row| time_between(&row.created_at, &row.deliver_at).unwrap_or_default() <= limit)
            {
                return Ok(true);
            }
            next = next_after.map(|after| format!("{first}&after={}", escape(&after)));
        }
        Ok(false)
    }

    async fn work_left(&self, client: &Client) -> Result<Vec<String>, Error> {
        let (queue, group) = (segment(&self.queue), escape(&self.name));
        let path = format!("/api/v1/resources/queues/{queue}/depth?group={group}");
        let Depth { ready: mut pending, mut partitions } = match client.request(Method::GET, &path, ()).await
        {
            Err(error) if error.status() == Some(404) => return Ok(Vec::new()),
            depth => depth?,
        };
        let mut left = Vec::new();
        for state in ["effect_indeterminate", "terminal_failure"] {
            let query = format!("queue={}&group={group}&state={state}", escape(&self.queue));
            for operation in operations::<Operation>(client, &query).await? {
                let is_unknown = state == "effect_indeterminate";
                // The depth includes what waits for an operator: a parked message, or a blocked partition.
                if is_unknown
                    && self.has_lookup
                    && (operation.may_be_running() || !may_exist_unseen(&operation))
                {
                    left.push(format!("the lookup has not resolved {}", operation.id));
                } else if operation.failure_step_due && operation.in_lane {
                    left.push(format!("the failed step has not finished for {}", operation.id));
                } else if operation.in_lane || (is_unknown && operation.handoff.is_none()) {
                    let path = format!("/api/v1/operations/{}", operation.id);
                    let Record { messages } = client.request(Method::GET, &path, ()).await?;
                    for row in &mut partitions {
                        let own =
                            messages.iter().filter(|each| each.partition == row.partition).count() as i64;
                        // A blocked partition's row includes its parked messages.
                        let waiting =
                            if operation.in_lane || own == 0 { own.min(row.ready) } else { row.ready };
                        row.ready -= waiting;
                        pending -= waiting;
                    }
                }
            }
        }
        left.truncate(5);
        if pending > 0 {
            left.push(format!(
                "the group {:?} of {:?} has {pending} pending messages",
                self.name, self.queue
            ));
        }
        Ok(left)
    }
}

pub(super) async fn operations<T: DeserializeOwned>(client: &Client, query: &str) -> Result<Vec<T>, Error> {
    let (mut all, mut next) = (Vec::new(), Some(query.to_owned()));
    while let Some(page) = next {
        let page: Page<T> = client.request(Method::GET, &format!("/api/v1/operations?{page}"), ()).await?;
        all.extend(page.operations);
        next = page.next.map(|after| format!("{query}&after={}", escape(&after)));
    }
    Ok(all)
}
