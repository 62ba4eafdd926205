//! Gets the numbers that a scrape needs from the storage thread, at a bounded cost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use comb_broker::delivery::GroupHealth;
use comb_broker::delivery::ListGroupHealth;
use comb_broker::delivery::controls::status::{GroupName, Holdups, ListControlled};
use comb_broker::query::{Survey, TakeSurvey};
use comb_storage::types::LogTime;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep, timeout_at};

use super::Service;
use super::surveys::{Subject, Surveys};

/// Numbers that storage does not supply in this time are omitted.
const TIMEOUT: Duration = Duration::from_secs(1);

/// With more partitions and (partition, group) pairs, a scrape uses the survey that is repeated in the background.
const MAX_LIVE_SIZE: u64 = 100_000;

#[derive(Clone, Default)]
pub(crate) struct Scrapes {
    /// Whether the previous survey was large or timed out. The lock lets one scrape at a time hold counts in memory.
    is_large: Arc<Mutex<bool>>,
}

/// Numbers of all queues, whatever the caller's scope.
pub(crate) struct Counted {
    pub(crate) survey: Option<Arc<Survey>>,
    pub(crate) groups: Option<(Vec<GroupHealth>, LogTime)>,
    pub(crate) holdups: BTreeMap<GroupName, Holdups>,
    _turn: OwnedMutexGuard<bool>,
}

/// How much a caller may spend on counting messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effort {
    /// Up to `MAX_LIVE_SIZE` at once, and otherwise in the background.
    Scrape,
    /// A few steps at once, and otherwise in the background.
    Poll,
    /// A few steps, or the result of a background count that another caller started.
    Probe,
}

pub(crate) async fn count(
    service: &Service,
    scrapes: &Scrapes,
    surveys: &Arc<Surveys>,
    effort: Effort,
) -> Option<Counted> {
    let deadline = Instant::now() + TIMEOUT;
    let handle = service.handle().ok()?.acting_as(None);
    let mut is_large = timeout_at(deadline, Arc::clone(&scrapes.is_large).lock_owned()).await.ok()?;
    let survey = async {
        match effort {
            Effort::Scrape => {}
            Effort::Poll => return surveys.get(&handle, Subject::All).await.ok()?,
            Effort::Probe => return surveys.peek(&handle).await,
        }
        if !*is_large {
            return handle.run(TakeSurvey::new(Subject::All.query())).await.ok().map(Arc::new);
        }
        loop {
            if let Some(survey) = surveys.get(&handle, Subject::All).await.ok()? {
                return Some(survey);
            }
            sleep(TIMEOUT / 20).await;
        }
    };
    let groups = async {
        tokio::try_join!(handle.run(ListGroupHealth::default()), handle.run(ListControlled::default()))
    };
    let (survey, groups) = tokio::join!(timeout_at(deadline, survey), timeout_at(deadline, groups));
    let survey: Option<Arc<Survey>> = survey.ok().flatten();
    if effort == Effort::Scrape {
        *is_large = survey.as_deref().is_none_or(|survey| size(survey) > MAX_LIVE_SIZE);
    }
    let (groups, holdups) = groups.ok().and_then(Result::ok).unzip();
    let groups = groups.map(|(groups, now)| (groups.into_values().collect(), now));
    Some(Counted { survey, groups, holdups: holdups.unwrap_or_default(), _turn: is_large })
}

fn size(survey: &Survey) -> u64 {
    // Both lists are in the order of the queues.
    let mut groups = survey.groups.iter().peekable();
    let sizes = survey.queues.iter().map(|queue| {
        let consumers = std::iter::from_fn(|| groups.next_if(|group| group.queue == queue.name)).count();
        queue.partitions * (1 + consumers as u64)
    });
    sizes.sum()
}
