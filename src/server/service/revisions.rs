//! Revisions, with which a change applies only to what its sender has seen (`docs/adr/0115`).
//!
//! A revision has two parts. The digest of the object must be the same, and the storage thread compares it in the step
//! that begins the change. The counts of what the change would destroy must not have grown. They can take many steps to
//! compute, so they are compared just before the change is queued.

use std::fmt;
use std::future::Future;
use std::sync::Arc;

use comb_broker::protocol::BrokerError;
pub(crate) use comb_broker::revisions::Object;
use comb_broker::revisions::{Precondition, ReadDigest, digest_of};
use comb_broker::staging::task::{Prepared, Task, typed};
use futures_util::FutureExt as _;

use super::ephemeral::LazyEphemeral;
use super::error::{CROSS_SHARD, PRECONDITION_FAILED};
use super::groups::Seek;
use super::queues::{Mode, SurveyQuery};
use super::{Error, ErrorKind, Service};

/// What a request reads or changes.
pub(crate) enum Target {
    Stored(Object),
    /// A consumer group, and the messages that this seek would skip.
    Seek(Seek),
    Ephemeral(String),
}

impl Target {
    fn object(&self) -> Option<Object> {
        match self {
            Target::Stored(object) => Some(object.clone()),
            Target::Seek(Seek { queue, group, .. }) => {
                Some(Object::Group { queue: queue.clone(), group: group.clone() })
            }
            Target::Ephemeral(_) => None,
        }
    }
}

/// Its text is the digest and the counts, separated by hyphens.
pub(crate) struct Revision {
    digest: u64,
    /// Each with the plural of what it counts.
    counts: Vec<(u64, &'static str)>,
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.digest)?;
        self.counts.iter().try_for_each(|(count, _)| write!(f, "-{count}"))
    }
}

impl Revision {
    /// Fails unless a change that was decided at the revision `seen` may still be made.
    fn allows(&self, seen: &str, noun: &'static str) -> Result<(), Error> {
        let numbers: Option<Vec<u64>> = seen.split('-').map(|part| part.parse().ok()).collect();
        let parts = numbers.as_deref().and_then(<[u64]>::split_first);
        let Some((digest, counts)) = parts.filter(|(_, counts)| counts.len() == self.counts.len()) else {
            let text = "Comb-Revision is not a revision of this object; nothing was changed, so read it again with `Comb-Revision: ?`";
            return Err(Error::conflict(PRECONDITION_FAILED, text));
        };
        if let Some(((now, what), seen)) = self.counts.iter().zip(counts).find(|((now, _), seen)| now > seen)
        {
            let text = format!(
                "the number of {what} that this affects has grown from {seen} to {now}; nothing was changed, so review it again"
            );
            return Err(Error::conflict(PRECONDITION_FAILED, text));
        }
        if *digest == self.digest { Ok(()) } else { Err(BrokerError::Changed(noun).into()) }
    }
}

impl Service {
    pub(crate) async fn revision(
        &self,
        target: &Target,
        ephemeral: &LazyEphemeral,
    ) -> Result<Revision, Error> {
        let mut digest = match target.object() {
            Some(object) => self.run(ReadDigest(object)).await?,
            None => 0,
        };
        let counts = match target {
            Target::Stored(Object::Queue(queue)) => {
                let survey =
                    self.survey(SurveyQuery { queue: Some(queue.clone()), ..Default::default() }).await?;
                let counts = survey.queues.first().map(|row| row.counts).unwrap_or_default();
                let timers = self.count_timers(queue, "").await? as u64;
                vec![(counts.total, "messages"), (counts.dead_letters, "dead letters"), (timers, "timers")]
            }
            Target::Stored(Object::Partition { queue, partition }) => {
                let found = self.delete_partition(queue, partition, Mode::Preview).await?;
                vec![
                    (found.messages, "messages"),
                    (found.dead_letters, "dead letters"),
                    (found.timers, "timers"),
                    (found.traces, "traces"),
                    (found.open_operations, "open operations"),
                ]
            }
            Target::Stored(_) => Vec::new(),
            Target::Seek(seek) => vec![(self.preview_seek(seek.clone()).await?.skipped, "unread messages")],
            Target::Ephemeral(name) => {
                let found = ephemeral.get(self)?.with(name, |store, _| {
                    store.get(name).map(|queue| (queue.options(), queue.contents().length()))
                });
                let (options, length) = found.await.unzip();
                digest = digest_of(&options);
                vec![(length.unwrap_or(0), "messages")]
            }
        };
        Ok(Revision { digest, counts })
    }

    /// Rejects a target of which this shard has only a part. It is for clients that do not address the shards one by one.
    pub(crate) fn check_whole(&self, target: &Target) -> Result<(), Error> {
        let is_part = match target {
            Target::Stored(Object::Queue(queue) | Object::Options(queue) | Object::Group { queue, .. })
            | Target::Seek(Seek { queue, partition: None, .. }) => {
                self.check_pinned(queue, "it").is_err_and(|error| error.code() == CROSS_SHARD)
            }
            Target::Stored(Object::Policy(_)) => {
                self.status.shard.membership().is_some_and(|own| own.assignment.map.shards.len() > 1)
            }
            _ => false,
        };
        let text = "this concerns several shards, and would change only this one; use combctl, which changes all of them";
        if is_part { Err(Error::new(ErrorKind::Unprocessable, CROSS_SHARD, text)) } else { Ok(()) }
    }

    /// Fails unless the target is as it was at the revision `seen`, and makes `change` check that again.
    pub(crate) fn require(&mut self, target: &Target, current: &Revision, seen: &str) -> Result<(), Error> {
        let object = target.object();
        current.allows(seen, object.as_ref().map_or("ephemeral queue", Object::noun))?;
        self.precondition = object.map(|object| Arc::new(Precondition { object, digest: current.digest }));
        Ok(())
    }

    /// Like `run`, for the task that makes the change of a request which can have a precondition.
    pub(super) fn change<T: Task>(&self, task: T) -> impl Future<Output = Result<T::Output, Error>> {
        self.run_prepared(self.guarded(Prepared::new(task))).map(typed::<T::Output, _>)
    }

    fn guarded(&self, prepared: Prepared) -> Prepared {
        match &self.precondition {
            Some(precondition) => Arc::clone(precondition).guard(prepared),
            None => prepared,
        }
    }
}
