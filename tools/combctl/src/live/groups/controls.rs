//! `combctl groups pause`, `resume`, `limit`, `controls`, `retry`, `release` and `dead-letter`

use clap::{ArgGroup, Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};

use crate::failure::{Failure, failure};
use crate::live::confirm::{Confirm, Plan};
use crate::live::groups;
use crate::live::input::{self, name};
use crate::live::print::{self, Column, plain, rows, short};
use crate::live::{Client, Route, Session};

const CONTROLLED: &[Column] = &[
    ("GROUP", "/consumerGroup", plain),
    ("QUEUE", "/queue", plain),
    ("CONTROLS", "", describe),
    ("PAUSED BY", "/pausedBy", plain),
    ("REASON", "/pauseReason", short),
    (">STUCK PARTITIONS", "/stuckPartitions", plain),
    ("REGISTERED", "/registered", plain),
];

/// The pause and limits in a group's status.
pub(crate) fn describe(status: &Value) -> String {
    let pause =
        status["pausedUntil"].as_str().map_or("paused".into(), |until| format!("paused until {until}"));
    let pause =
        if status["pausedOnlyOnSomeShards"] == true { format!("{pause} on some shards") } else { pause };
    let limit =
        |name: &str, unit: &str| status["limits"][name].as_number().map(|limit| format!("{limit}{unit}"));
    let parts = [
        (status["paused"] == true).then_some(pause),
        limit("ratePerSecond", "/s"),
        limit("concurrency", " at once"),
    ];
    plain(&parts.into_iter().flatten().collect::<Vec<_>>().join(", ").into())
}

#[derive(Debug, Args)]
pub(crate) struct Group {
    /// Consumer group, or `__QUEUE_MODE__` for pops without a group.
    #[arg(value_parser = name)]
    group: String,
    /// Queue name.
    #[arg(short, long, value_parser = name)]
    queue: String,
}

#[derive(Debug, Args)]
pub(crate) struct Partition {
    #[command(flatten)]
    of: Group,
    /// Partition name.
    #[arg(short, long, value_parser = name, default_value = "Default")]
    partition: String,
    #[command(flatten)]
    confirm: Confirm,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Stop delivering a queue to a group. Running leases can finish.
    #[command(
        after_help = "Example:\n  combctl groups pause billing --queue orders --until 30m --reason 'provider outage'"
    )]
    Pause {
        #[command(flatten)]
        target: Group,
        /// Resume at this time, or after a duration such as 30m.
        #[arg(long, visible_alias = "for", value_name = "TIME")]
        until: Option<String>,
        /// A note for other operators.
        #[arg(long)]
        reason: Option<String>,
        /// Accept a group that does not read this queue yet.
        #[arg(long)]
        create: bool,
    },
    /// End the pause of a group.
    Resume(Group),
    /// Limit a group's rate or concurrency across all of its workers. A limit that is not given stays.
    ///
    /// With shards, the rate and the concurrency are totals that are divided evenly; one that is too small to divide
    /// is rejected.
    #[command(
        alias = "limits",
        group(ArgGroup::new("limits").args(["rate", "concurrency"]).multiple(true).required(true)),
        after_help = "Example:\n  combctl groups limit billing --queue orders --rate 100 --concurrency 20"
    )]
    Limit {
        #[command(flatten)]
        target: Group,
        /// Messages delivered per second, or `none`.
        #[arg(long, value_parser = limit)]
        rate: Option<Value>,
        /// Partitions leased at once, or `none`.
        #[arg(long, value_parser = limit)]
        concurrency: Option<Value>,
        /// Accept a group that does not read this queue yet.
        #[arg(long)]
        create: bool,
    },
    /// List the groups that are paused, limited or stuck.
    Controls {
        /// Only the groups of this queue.
        #[arg(short, long, value_parser = name)]
        queue: Option<String>,
    },
    /// End the backoff of a partition, so that its first message is retried now.
    Retry(Partition),
    /// End the lease of a partition, so that another worker gets its messages.
    Release(Partition),
    /// Dead-letter the first unconsumed message of a partition.
    #[command(
        after_help = "Example:\n  combctl groups dead-letter billing --queue orders --partition eu --dry-run"
    )]
    DeadLetter {
        #[command(flatten)]
        target: Partition,
        /// Fail if another offset is first.
        #[arg(long)]
        offset: Option<u64>,
        /// Stored in the dead letter's error.
        #[arg(long)]
        reason: Option<String>,
        /// End the lease of a worker that may be processing the message.
        #[arg(long)]
        force: bool,
    },
}

fn limit(text: &str) -> Result<Value, &'static str> {
    if ["none", "off", "unlimited"].contains(&text.to_lowercase().as_str()) {
        return Ok(Value::Null);
    }
    text.trim_end_matches("/s").parse().map(Value::Number).map_err(|_| "expected a number, or `none`")
}

impl Group {
    fn route(&self, rest: &[&str]) -> Route {
        Route::api(&[&["consumer-groups", &self.group, "queues", &self.queue], rest].concat())
    }

    /// Fails for a name that the queue does not know, because it is probably misspelled.
    fn status(&self, client: &Client, create: bool) -> Result<Value, Failure> {
        let status: Value = client.get(&self.route(&["limits"]))?;
        let has_limit = print::flatten(&status["limits"]).iter().any(|(_, limit)| !limit.is_null());
        if create || has_limit || status["registered"] == true || status["paused"] == true {
            return Ok(status);
        }
        Err(groups::missing(Some(&self.queue), &self.group)
            .note("to pause or limit it before its first pop, add --create"))
    }

    /// Like `status`. A shard that is down must not keep a pause or its end from the others.
    fn check(&self, client: &Client, create: bool) -> Result<(), Failure> {
        match self.status(client, create) {
            Err(Failure::Unavailable { .. }) if client.map().is_some() => Ok(()),
            status => status.map(drop),
        }
    }

    fn change(&self, session: &Session, method: Method, action: &str, body: &Value) -> Result<bool, Failure> {
        let status = session.client.change(method, &self.route(&[action]), body)?;
        let state = match describe(&status) {
            controls if status["paused"] == true => controls,
            controls if controls == "-" => "running without limits".into(),
            controls => format!("running, limited to {controls}"),
        };
        session.report(&status, format!("Group {:?} in queue {:?} is {state}.", self.group, self.queue))
    }
}

impl Partition {
    /// Its row of `groups lag`.
    fn state(&self, client: &Client) -> Result<Value, Failure> {
        let route = self.of.route(&["partitions", &self.partition]);
        self.confirm.watch_route(client, &route);
        let mut state: Value = client.get(&route)?;
        state["partition"] = self.partition.as_str().into();
        Ok(state)
    }

    /// `texts` are the plan, the result, and the result if nothing changed.
    fn act(
        &self,
        session: &Session,
        state: Value,
        (action, body): (&str, Value),
        texts: [&str; 3],
    ) -> Result<bool, Failure> {
        let (Partition { of, partition, confirm }, [plan, done, unchanged]) = (self, texts);
        let place = format!("in partition {partition:?} of queue {:?} for group {:?}", of.queue, of.group);
        let details = print::sparse_table(groups::LAG, std::slice::from_ref(&state));
        let plan = Plan { action: format!("{plan} {place}"), details, affected: state };
        confirm.only_if(action != "retry").run(session, plan, || {
            let response = session.client.post(&of.route(&["partitions", partition, action]), body)?;
            let mut text = format!("{} {place}.", if response["changed"] == true { done } else { unchanged });
            if response["deadLetterId"].is_string() {
                text += &format!(" The dead letter is {}.", plain(&response["deadLetterId"]));
            }
            session.report(&response, text)
        })
    }
}

impl Command {
    pub(crate) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let client = &session.client;
        match self {
            Command::Pause { target, until, reason, create } => {
                target.check(client, *create)?;
                // All shards get the same time.
                let end = |text| {
                    Some(jiff::Timestamp::now().checked_add(input::duration(text).ok()?).ok()?.to_string())
                };
                let until = client.map().and(until.as_deref()).and_then(end).or(until.clone());
                target.change(session, Method::POST, "pause", &json!({"until": until, "reason": reason}))
            }
            Command::Resume(target) => {
                target.check(client, false)?;
                target.change(session, Method::POST, "resume", &json!({}))
            }
            Command::Limit { target, rate, concurrency, create } => {
                let current = &target.status(client, *create)?["limits"];
                let limits = json!({
                    "ratePerSecond": rate.as_ref().unwrap_or(&current["ratePerSecond"]),
                    "concurrency": concurrency.as_ref().unwrap_or(&current["concurrency"]),
                });
                target.change(session, Method::PUT, "limits", &limits)
            }
            Command::Controls { queue } => {
                let list: Value = client.get(&Route::api(&["group-controls"]).optional("queue", queue))?;
                print::list(
                    session.output,
                    "paused, limited or stuck groups",
                    CONTROLLED,
                    rows(&list["groups"]),
                )
            }
            Command::Retry(target) => {
                let texts = ["end the backoff", "Ended the backoff", "There is no backoff"];
                target.act(session, target.state(client)?, ("retry", json!({})), texts)
            }
            Command::Release(target) => {
                let state = target.state(client)?;
                let body = json!({"leaseId": state["leaseHolder"]["leaseId"]});
                let texts = [
                    "end the lease, whose worker may still be running,",
                    "Ended the lease",
                    "There is no lease",
                ];
                target.act(session, state, ("release", body), texts)
            }
            Command::DeadLetter { target, offset, reason, force } => {
                let state = target.state(client)?;
                let offset = offset.or(state["headOffset"].as_u64()).ok_or_else(|| {
                    failure!("the group has consumed every message of partition {:?}", target.partition)
                })?;
                let body = json!({"offset": offset, "reason": reason, "force": force});
                let [plan, done] =
                    ["dead-letter", "Dead-lettered"].map(|verb| format!("{verb} offset {offset}"));
                target.act(session, state, ("dead-letter", body), [&plan, &done, "Nothing changed"])
            }
        }
    }
}
