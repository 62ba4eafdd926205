//! The recurring schedule that a worker declares for the queue of a consumer.

use std::time::Duration;

use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::error::Error;
use crate::message::time_between;
use crate::subscription::Session;
use crate::transport::segment;

const WATCH_INTERVAL: Duration = Duration::from_secs(5);
const LONGEST_INTERVAL_SECONDS: u32 = 366 * 24 * 3600;

/// How many of the occurrences that the daemon missed while it was down are pushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CatchUp {
    /// One, which is the default.
    One,
    /// All, up to the daemon's limit.
    All,
    /// None.
    None,
}

/// When the daemon pushes a message, and what it contains. See [`Worker::schedule`](crate::Worker::schedule).
#[derive(Clone, Debug)]
#[must_use]
pub struct Schedule {
    name: Option<String>,
    fields: Map<String, Value>,
    /// A mistake in the options, which is reported when the worker starts.
    mistake: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Declared {
    paused: bool,
    created_at: String,
    next_runs: Vec<String>,
    #[serde(default)]
    warnings: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Queue {
    created_at: String,
}

impl Schedule {
    /// Runs at the times of an expression such as `0 2 * * *`.
    pub fn cron(expression: impl Into<String>) -> Schedule {
        Schedule { name: None, fields: Map::new(), mistake: None }.with("cron", expression.into())
    }

    /// Runs at an interval of whole seconds.
    pub fn every(interval: Duration) -> Schedule {
        let mistake = (interval.is_zero() || interval.subsec_nanos() != 0)
            .then(|| format!("every is {interval:?}; use a whole number of seconds of at least 1"));
        Schedule { name: None, fields: Map::new(), mistake }.with("everySeconds", interval.as_secs())
    }

    fn with(mut self, field: &str, value: impl Into<Value>) -> Schedule {
        self.fields.insert(field.to_owned(), value.into());
        self
    }

    /// Sets the IANA time zone of the expression; UTC by default.
    pub fn timezone(mut self, timezone: impl Into<String>) -> Schedule {
        if !self.fields.contains_key("cron") {
            self.mistake = Some("timezone has no effect on every; remove it, or use cron".to_owned());
        }
        self.with("timezone", timezone.into())
    }

    /// Identifies the schedule within the queue; by default the queue's name, with dashes for slashes.
    pub fn name(self, name: impl Into<String>) -> Schedule {
        Schedule { name: Some(name.into()), ..self }
    }

    /// Sets the payload of each message; `{}` by default.
    pub fn data(self, data: impl Serialize) -> Schedule {
        match serde_json::to_value(data) {
            Ok(payload) => self.with("payload", payload),
            Err(error) => {
                Schedule { mistake: Some(format!("data is not JSON: {error}; convert it")), ..self }
            }
        }
    }

    /// Sets a header of each message.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Schedule {
        if let Value::Object(headers) = self.fields.entry("headers").or_insert_with(|| Map::new().into()) {
            headers.insert(name.into(), value.into().into());
        }
        self
    }

    /// Sets the partition of each message.
    pub fn partition(self, partition: impl Into<String>) -> Schedule {
        self.with("partition", partition.into())
    }

    /// Sets what happens after the daemon was down.
    pub fn catch_up(self, catch_up: CatchUp) -> Schedule {
        let name = match catch_up {
            CatchUp::One => "one",
            CatchUp::All => "all",
            CatchUp::None => "none",
        };
        self.with("catchUp", name)
    }

    /// Skips an occurrence while the previous one is unfinished.
    pub fn skip_if_unfinished(self) -> Schedule {
        self.with("skipIfUnfinished", true)
    }

    /// Returns nothing unless the session's shard owns the schedule, and runs it.
    pub(crate) async fn declare(&self, session: &Session, queue: &str) -> Result<Option<Declaration>, Error> {
        let name = self.name.clone().unwrap_or_else(|| queue.replace('/', "-"));
        let label = format!("the schedule {name:?} of {queue:?}");
        if let Some(mistake) = &self.mistake {
            return Err(Error::Configuration(format!("cannot declare {label}: {mistake}")));
        }
        if session.transport.router.routes().map.owner_of_schedule(queue, &name) != session.placement.shard {
            return Ok(None);
        }
        let path = format!("/api/v1/schedules/{}/{}", segment(queue), segment(&name));
        let (queue, fields) = (queue.to_owned(), self.fields.clone());
        let mut declaration =
            Declaration { queue, name, label, path, fields, seen: None, created: None, shard: None };
        declaration.store(session).await?;
        Ok(Some(declaration).filter(|_| session.test.is_none()))
    }
}

/// A schedule that this worker has declared.
pub(crate) struct Declaration {
    queue: String,
    name: String,
    label: String,
    path: String,
    fields: Map<String, Value>,
    /// The schedule as the daemon has last shown it.
    seen: Option<Declared>,
    /// The creation time of the queue in which this worker has declared it.
    created: Option<String>,
    /// The id of the shard on which it has done so.
    shard: Option<String>,
}

fn shard_id(session: &Session) -> Option<String> {
    Some(session.transport.router.routes().map.shards.get(usize::from(session.placement.shard))?.id.clone())
}

async fn queue_creation(session: &Session, queue: &str) -> Option<String> {
    let path = format!("/api/v1/resources/queues/{}", segment(queue));
    session.request(Method::GET, &path, ()).await.ok().map(|Queue { created_at }| created_at)
}

impl Declaration {
    async fn store(&mut self, session: &Session) -> Result<(), Error> {
        let Declaration { queue, label, path, fields, seen, created, shard, .. } = self;
        let rejected = |cause: Error| Error::Configuration(format!("cannot declare {label}: {cause}"));
        // A test only validates the schedule, so that its outcome does not depend on the time of day.
        let is_test = session.test.is_some();
        let declared = session.request(Method::PUT, &format!("{path}?dryRun={is_test}"), &*fields).await;
        let Declared { paused, next_runs, warnings, .. } = seen.insert(declared.map_err(rejected)?);
        for warning in warnings {
            session.transport.warn_once(&format!("{label}: {warning}"));
        }
        if is_test {
            return Ok(());
        }
        (*created, *shard) = (queue_creation(session, queue).await, shard_id(session));
        if *paused {
            tracing::warn!("{label} is paused; `combctl schedules resume` resumes it");
        } else {
            tracing::info!("{label} runs next at {}", next_runs.join(", "));
        }
        Ok(())
    }

    /// Never returns.
    pub(crate) async fn watch(mut self, session: &Session) {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            match session.request(Method::GET, &self.path, ()).await {
                Ok(schedule) => self.seen = Some(schedule),
                Err(error) if error.has_code("schedule_not_found") => self.replace(session).await,
                Err(_) => {}
            }
        }
    }

    /// A new schedule runs until it is paused, so it gets its real times only afterwards.
    async fn store_paused(&mut self, session: &Session) -> Result<(), Error> {
        let mut dormant = self.fields.clone();
        dormant.retain(|name, _| name != "cron" && name != "timezone");
        dormant.insert("everySeconds".to_owned(), LONGEST_INTERVAL_SECONDS.into());
        let _: Value = session.request(Method::PUT, &self.path, &dormant).await?;
        let _: Value = session.request(Method::POST, &format!("{}/pause", self.path), ()).await?;
        self.store(session).await
    }

    /// Declares a schedule again that went with its queue. One that was deleted alone stays deleted.
    ///
    /// It is declared as paused, because an operator may have paused or deleted it since the worker last read it.
    async fn replace(&mut self, session: &Session) {
        let (Some(lost), label) = (&self.seen, self.label.clone()) else { return };
        if self.shard.is_some() && self.shard != shard_id(session) {
            // The shard was replaced, so nothing was deleted.
            return self.store(session).await.unwrap_or_else(|error| session.transport.warn(&error));
        }
        // Another worker may have declared the lost schedule in a newer queue.
        let is_new_queue = queue_creation(session, &self.queue).await.is_none_or(|created| {
            self.created.as_ref() != Some(&created)
                && time_between(&lost.created_at, &created).is_some_and(|age| !age.is_zero())
        });
        if !is_new_queue {
            tracing::warn!("{label} was deleted, and does not run until a worker starts and declares it");
            self.seen = None;
        } else if let Err(error) = self.store_paused(session).await {
            let text = format!("{error}; it was deleted with its queue, and the worker keeps trying");
            session.transport.warn_once(&text);
        } else {
            let Declaration { queue, name, .. } = &*self;
            tracing::error!(
                "{label} was deleted with its queue, and has been declared again as paused, in case it was meant to \
                 stop; it does not run until you use `combctl schedules resume {queue:?} {name:?}`"
            );
        }
    }
}
