//! Finds or creates the consumer group of a pop.
//!
//! A new group is registered on all shards of its queue, because the others would skip or delete its messages. A deletion or
//! a rename reaches one shard after the other, so a group that some shards lack is completed only with `--start`. A
//! group that an earlier round has found on a shard is never created there again.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Pop, Start};
use crate::failure::{Code, Failure, failure};
use crate::live::deployment::spread;
use crate::live::print::text;
use crate::live::{Client, Route, contracts, groups, queues};
use crate::output::warn;

/// What the earlier rounds have found.
#[derive(Default)]
pub(super) struct Seen {
    pub(super) missing_queue: bool,
    /// The shards on which the group was registered.
    registered: BTreeSet<Option<u8>>,
    pub(super) outage: bool,
}

impl Seen {
    pub(super) fn group(&self) -> bool {
        !self.registered.is_empty()
    }
}

/// Why a round has ended early.
pub(super) enum Stop {
    NoQueue(Failure),
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop::Failed(failure)
    }
}

/// A shard, and why the group cannot pop from it.
type ShardState = (Client, Option<Failure>);

impl Pop {
    /// Registers a group on one shard unless `start` is null, and returns its start there.
    fn register_on(&self, shard: &Client, group: &str, start: &Value) -> Result<Value, Failure> {
        let route = Route::api(&["consumer-groups", group, "queues", &self.queue, "register"]);
        shard.query::<Value>(&route, &json!({"start": start})).map(|mut it| it["start"].take())
    }

    /// A group that starts at new messages cannot wait for its queue: another consumer could create it after the first push.
    pub(super) fn creates_queue(&self, seen: &Seen) -> bool {
        seen.missing_queue && self.start == Some(Start::New) && !seen.group()
    }

    /// Registers the group where that is wanted, and returns the shards of the queue.
    pub(super) fn register(&self, client: &Client, seen: &mut Seen) -> Result<Vec<ShardState>, Stop> {
        let shards = client.shards(Some(&self.queue), None)?;
        if shards.len() > 1 && self.creates_queue(seen) {
            spread::configure(client, &self.queue, true)?;
        }
        let numbers: Vec<_> = shards.iter().map(|shard| shard.number().unwrap_or_default()).collect();
        let starts = client.on_each(&numbers, |_, shard| {
            let start = self.register_on(shard, self.group(), &Value::Null)?;
            self.reject_contract(shard).map(|()| start)
        });
        let (mut known, mut lacking, mut states) = (None, Vec::<Client>::new(), Vec::new());
        for (shard, (_, start)) in shards.into_iter().zip(starts) {
            match start {
                Ok(Value::Null) => lacking.push(shard),
                Ok(start) => {
                    known = known.or_else(|| Some((shard.clone(), start)));
                    states.push((shard, None));
                }
                Err(failure @ Failure::Unavailable { .. }) => states.push((shard, Some(failure))),
                // A spread queue is missing, or is being created.
                Err(failure) if failure.code() == Code::QueueNotConfigured => {
                    return Err(match queues::require(client, &self.queue) {
                        Err(missing @ Failure::NotFound(_)) => Stop::NoQueue(missing),
                        _ => Failure::unavailable(failure.to_string()).into(),
                    });
                }
                Err(failure) => return Err(failure.into()),
            }
        }
        let mut start = match known {
            Some(_) if lacking.iter().any(|shard| seen.registered.contains(&shard.number())) => {
                return Err(self.deleted_group().into());
            }
            Some((holder, start)) => {
                lacking
                    .iter()
                    .filter(|_| self.start.is_some())
                    .try_for_each(|shard| self.reject_rename(&holder, shard))?;
                // With the start `all`, the other shards deliver their old messages, which `--start new` does not ask for.
                if self.start.is_none() || (self.start == Some(Start::New) && start == "all") {
                    states.extend(lacking.drain(..).map(|shard| (shard, Some(self.partial_group()))));
                }
                if self.start.is_some() && !lacking.is_empty() {
                    warn("the group exists on some shards, and gets the same start on the others");
                } else if self.start.is_some() && !seen.group() {
                    warn("the group exists, so --start has no effect; `combctl groups seek` moves it");
                }
                start
            }
            None => match states.pop().and_then(|(_, failure)| failure) {
                Some(failure) if lacking.is_empty() || seen.group() => return Err(failure.into()),
                Some(failure) => {
                    return Err(failure.note("a new group needs all shards of its queue").into());
                }
                None => {
                    let start = self.first_start(client, seen)?;
                    if client.number().is_some() {
                        let cause = "this pop would create its group, which needs all shards of the queue; remove --shard";
                        return Err(Failure::Plain(cause.into()).into());
                    }
                    if self.group.is_none() {
                        warn(
                            "this pop creates the default group, which starts at the oldest retained message",
                        );
                    }
                    start.into()
                }
            },
        };
        for shard in lacking {
            // The first shard turns `new` into a time, which the others then use.
            start = self.register_on(&shard, self.group(), &start)?;
            states.push((shard, None));
        }
        seen.registered.extend(states.iter().filter(|it| it.1.is_none()).map(|it| it.0.number()));
        Ok(states)
    }

    fn is_registered(&self, client: &Client) -> Result<bool, Failure> {
        client.shards(Some(&self.queue), None)?.iter().try_fold(false, |is_found, shard| {
            Ok(is_found || !self.register_on(shard, self.group(), &Value::Null)?.is_null())
        })
    }

    /// Fails if `lacking` still has a group that was renamed on `holder`.
    fn reject_rename(&self, holder: &Client, lacking: &Client) -> Result<(), Failure> {
        for row in groups::matching(lacking, Some(&self.queue), None)? {
            let name = text(&row["name"]);
            match self.register_on(holder, name, &Value::Null) {
                Err(failure) if failure.code() == Code::GroupRenamed => {
                    let cause = format!("the rename of group {name:?} has not reached this shard; repeat it");
                    return Err(Failure::Plain(lacking.label(&cause)));
                }
                result => drop(result?),
            }
        }
        Ok(())
    }

    fn partial_group(&self) -> Failure {
        let (queue, group) = (&self.queue, self.group());
        Failure::NotFound(format!(
            "some shards of queue {queue:?} lack the consumer group {group:?}; if a rename or deletion is unfinished, repeat it. \
             Otherwise pop with --group {group} --start all, and they get the start that the group has on the others"
        ))
    }

    fn reject_contract(&self, shard: &Client) -> Result<(), Failure> {
        if contracts::matching(shard, Some(&self.queue), Some(self.group()))?.is_empty() {
            return Ok(());
        }
        Err(failure!(
            "group {:?} has a contract, so only a worker can record the evidence that an ack needs; look with \
             `combctl peek --group`, or decide with `combctl operations`",
            self.group()
        ))
    }

    /// The messages before a group's start count as completed by it. If it is the only group, retention removes them unread.
    fn protect_backlog(&self, shard: &Client) -> Result<(), Failure> {
        if !groups::matching(shard, Some(&self.queue), None)?.is_empty() {
            return Ok(());
        }
        let queue = queues::get(shard, &self.queue)?;
        let (options, unread) = (&queue["options"], queue["totals"]["total"].as_u64().unwrap_or(0));
        if unread == 0 || options["retentionEnabled"] != true || options["completedRetentionSeconds"] == 0 {
            return Ok(());
        }
        Err(Failure::Plain(shard.label(&format!(
            "with --start new, completedRetentionSeconds would remove the messages that no group has read ({unread}); use --start all, \
             or only look with `combctl tail`"
        ))))
    }

    /// The start of a group that no shard has. It is not created for a mistyped name, because an unused group keeps
    /// messages from expiring.
    fn first_start(&self, client: &Client, seen: &Seen) -> Result<&'static str, Stop> {
        let queue = &self.queue;
        match queues::require(client, queue) {
            Err(Failure::NotFound(_)) if self.creates_queue(seen) => {}
            Err(failure @ Failure::NotFound(_)) => return Err(Stop::NoQueue(failure)),
            result => result?,
        }
        match self.start {
            _ if seen.group() => return Err(self.deleted_group().into()),
            // All messages of a queue that was created during the wait are new.
            Some(Start::New) if !seen.missing_queue => {
                client.shards(Some(queue), None)?.iter().try_for_each(|shard| self.protect_backlog(shard))?;
                return Ok("new");
            }
            Some(_) => return Ok("all"),
            None => {}
        }
        // The list includes groups that are only subscribed. For these, `new` is the time of their subscription.
        let listed = groups::matching(client, Some(queue), None)?;
        let is_subscribed = listed.iter().any(|row| row["name"] == self.group());
        let failure = match (&self.group, listed.first()) {
            // A rename may have begun since the shards were asked, and must not find the new name on the others.
            (Some(_), _) if is_subscribed && self.is_registered(client)? => self.partial_group(),
            (Some(_), _) if is_subscribed => return Ok("new"),
            (Some(group), _) => Failure::NotFound(format!(
                "queue {queue:?} has no consumer group {group:?}; to create it, add --start all or --start new"
            )),
            (None, Some(example)) if !is_subscribed => failure!(
                "queue {queue:?} is read by consumer groups, such as {:?}; name one with --group, or only look with `combctl peek`",
                text(&example["name"])
            ),
            (None, _) => return Ok("all"),
        };
        Err(failure.into())
    }

    pub(super) fn deleted_group(&self) -> Failure {
        Failure::NotFound(format!(
            "consumer group {:?} of queue {:?} was deleted or renamed during this command; see `combctl groups list`",
            self.group(),
            self.queue
        ))
    }
}
