//! Message counts for callers that poll, at a bounded cost (ADR 33).
//!
//! A small survey is taken anew for each call. A large one is cached, and repeated in the background at a fixed pace for
//! as long as it is requested. The results are shared by all callers, which must apply their own queue scope.

use std::collections::HashMap;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use comb_broker::protocol::BrokerError;
use comb_broker::query::{Survey, SurveyQuery, SurveySlice, TakeSurvey};
use comb_broker::runtime::Handle;
use comb_broker::tasks;
use comb_storage::sync::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// A survey that needs more storage steps is cached. A step covers about 1,000 partitions and cursors.
const LIVE_STEPS: usize = 16;
/// All repeated surveys together take this many steps per `PAUSE`.
const PACED_STEPS: usize = 8;
const PAUSE: Duration = Duration::from_millis(160);
/// How long after the start of a first survey callers wait for it.
const FIRST_WAIT: Duration = Duration::from_millis(300);
const MAX_CACHED: usize = 16;
const MAX_ROWS: usize = 500;

/// What to count.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Subject {
    /// Every queue and consumer group.
    All,
    /// A queue, with the partitions that have the most pending messages.
    Queue(String),
    /// A group in a queue, with the cursors that are furthest behind.
    Group { queue: String, group: String },
    /// One partition, with the cursors of one group or of all. It is never cached.
    Partition { queue: String, partition: String, group: Option<String> },
}

impl Subject {
    pub(crate) fn query(&self) -> SurveyQuery {
        let all = SurveyQuery { groups: true, ..SurveyQuery::default() };
        match self.clone() {
            Subject::All => all,
            Subject::Queue(queue) => SurveyQuery { queue: Some(queue), partitions: MAX_ROWS, ..all },
            Subject::Group { queue, group } => {
                SurveyQuery { queue: Some(queue), group: Some(group), pairs: MAX_ROWS, ..all }
            }
            Subject::Partition { queue, partition, group } => SurveyQuery {
                queue: Some(queue),
                partition: Some(partition),
                group,
                partitions: 1,
                pairs: MAX_ROWS,
                ..all
            },
        }
    }

    /// When its cache entry expires unless it is requested again.
    fn expiry(&self) -> Instant {
        Instant::now() + Duration::from_secs(if *self == Subject::All { 150 } else { 25 })
    }
}

type Latest = Option<Arc<Survey>>;

/// Dropping an entry ends its background task.
#[derive(Clone)]
struct Entry {
    latest: watch::Receiver<Latest>,
    created: Instant,
    expires: Instant,
}

#[derive(Default)]
pub(crate) struct Surveys {
    cache: Mutex<HashMap<Subject, Entry>>,
    /// Held during a pause, so that background tasks take turns.
    pace: tokio::sync::Mutex<()>,
}

impl Surveys {
    /// The latest survey, or `None` while the first one is in progress.
    pub(crate) async fn get(
        self: &Arc<Self>,
        handle: &Handle,
        subject: Subject,
    ) -> Result<Latest, BrokerError> {
        let handle = &handle.acting_as(None);
        if let Subject::Partition { .. } = subject {
            return Ok(Some(Arc::new(handle.run(TakeSurvey::new(subject.query())).await?)));
        }
        let cached = self.live_entries().get_mut(&subject).map(|entry| {
            entry.expires = subject.expiry();
            entry.clone()
        });
        let mut entry = match cached {
            Some(entry) => entry,
            None => match handle.run(SurveySlice::new(subject.query()).steps(LIVE_STEPS)).await? {
                Break(survey) => return Ok(Some(Arc::new(survey))),
                Continue(rest) => self.start(handle, subject, rest),
            },
        };
        let latest = timeout_at(entry.created + FIRST_WAIT, entry.latest.wait_for(Option::is_some)).await;
        Ok(latest.ok().and_then(|latest| latest.ok()?.clone()))
    }

    /// A survey of everything, if it is small or cached. This neither starts nor prolongs a background task.
    pub(crate) async fn peek(&self, handle: &Handle) -> Latest {
        if let Some(entry) = self.live_entries().get(&Subject::All) {
            return entry.latest.borrow().clone();
        }
        let slice = SurveySlice::new(Subject::All.query()).steps(LIVE_STEPS);
        handle.run(slice).await.ok()?.break_value().map(Arc::new)
    }

    /// Locks the cache and removes the entries that have expired or whose task has ended.
    fn live_entries(&self) -> MutexGuard<'_, HashMap<Subject, Entry>> {
        let mut cache = self.cache.lock();
        cache.retain(|_, entry| entry.expires > Instant::now() && entry.latest.has_changed().is_ok());
        cache
    }

    fn start(self: &Arc<Self>, handle: &Handle, subject: Subject, rest: SurveySlice) -> Entry {
        let mut cache = self.live_entries();
        if cache.len() >= MAX_CACHED {
            let first = cache.values().map(|entry| entry.expires).min();
            cache.retain(|_, entry| Some(entry.expires) != first);
        }
        let entry = cache.entry(subject).or_insert_with_key(|subject| {
            let (results, latest) = watch::channel(None);
            tasks::spawn(Arc::clone(self).repeat(handle.clone(), subject.query(), rest, results));
            Entry { latest, created: Instant::now(), expires: subject.expiry() }
        });
        entry.clone()
    }

    /// Finishes the first survey at full speed, and paces the later ones.
    async fn repeat(
        self: Arc<Self>,
        handle: Handle,
        query: SurveyQuery,
        mut slice: SurveySlice,
        results: watch::Sender<Latest>,
    ) {
        while !results.is_closed() {
            let is_paced = results.borrow().is_some();
            if is_paced {
                let _turn = self.pace.lock().await;
                sleep(PAUSE).await;
            }
            slice = match handle.run(slice.steps(if is_paced { PACED_STEPS } else { 8 * LIVE_STEPS })).await {
                Ok(Continue(rest)) => rest,
                Ok(Break(survey)) => {
                    results.send_replace(Some(Arc::new(survey)));
                    SurveySlice::new(query.clone())
                }
                // The next caller starts over, and gets the error if it persists.
                Err(_) => return,
            };
            drop(self.live_entries());
        }
    }
}
