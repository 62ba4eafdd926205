//! Answers that grow with what is stored: lists of queues, partitions and groups, and whatever is counted over them.
//!
//! Purpose: whoever lists a hundred thousand queues holds up nobody else, a health check least of all.
//!
//! Invariants:
//! - They are made away from HTTP's threads, `AT_ONCE` of them. The broker is asked for no further one: who waits holds
//!   nothing.
//! - They count against `limits.inflight_bytes` until they have left.

use std::future::Future;
use std::sync::Arc;

use hyper::{Response, Uri};
use serde::{Serialize, Serializer};
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::body::Answer;
use super::error::ApiError;
use super::evidence::{contracts, operations};
use super::query::Query;
use super::{App, analytics, consumer_groups, resources, traces};

/// So many are made at the same time: a short one need not wait for a long one, and no more than two are in memory as
/// more than their text.
pub(super) const AT_ONCE: usize = 2;

/// Which one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum List {
    Queues,
    Queue,
    Depth,
    Partitions,
    Overview,
    Namespaces,
    Tasks,
    StatusQueues,
    StatusQueue,
    Status,
    Analytics,
    SystemMetrics,
    WorkerMetrics,
    QueueLag,
    QueueOps,
    QueueParked,
    Retention,
    Groups,
    GroupsLagging,
    Group,
    TraceNames,
    Contracts,
    Operations,
}

impl List {
    /// Answers a request. `name`: what its path names, if anything.
    pub(super) async fn answer(self, app: Arc<App>, uri: Uri, name: String) -> Made {
        let making = Arc::clone(&app);
        aside(app, async move {
            let (app, query) = (&making, &Query::parse(uri.query())?);
            match self {
                List::Queues => resources::queues(app, query).await,
                List::Queue => resources::queue(app, name).await,
                List::Depth => resources::depth(app, name, query).await,
                List::Partitions => resources::partitions(app, query).await,
                List::Overview => resources::overview(app).await,
                List::Namespaces => resources::labels(app, "namespace", "namespaces").await,
                List::Tasks => resources::labels(app, "task", "tasks").await,
                List::StatusQueues => resources::status_queues(app, query).await,
                List::StatusQueue => resources::status_queue(app, name).await,
                List::Status => analytics::status(app, query).await,
                List::Analytics => analytics::analytics(app, query).await,
                List::SystemMetrics => analytics::system_metrics(app, query).await,
                List::WorkerMetrics => analytics::worker_metrics(app, query).await,
                List::QueueLag => analytics::queue_lag(app, query).await,
                List::QueueOps => analytics::queue_ops(app, query).await,
                List::QueueParked => analytics::parked(app, query).await,
                List::Retention => analytics::retention(app, query).await,
                List::Groups => consumer_groups::list(app).await,
                List::GroupsLagging => consumer_groups::lagging(app, query).await,
                List::Group => consumer_groups::detail(app, name).await,
                List::TraceNames => traces::names_list(app, query).await,
                List::Contracts => contracts::list(app, query).await,
                List::Operations => operations::list(app, query).await,
            }
        })
        .await
    }
}

/// What a request comes to.
type Made = Result<Response<Answer>, ApiError>;

/// Makes an answer where it holds up nobody: on a thread of its own, which ends with its request, but for a step that has begun.
pub(super) async fn aside(app: Arc<App>, making: impl Future<Output = Made> + Send + 'static) -> Made {
    let seat = timeout(app.patience(), Arc::clone(&app.lists).acquire_owned()).await;
    let Ok(Ok(seat)) = seat else { return Err(ApiError::too_many_lists(AT_ONCE)) };
    let (mut answer, answered) = oneshot::channel();
    let runtime = Handle::current();
    spawn_blocking(move || {
        runtime.block_on(async move {
            let making = async {
                let mut answer = making.await?;
                answer.body_mut().take_room(&app.inflight, &app.config.limits)?;
                Ok(answer)
            };
            let made = tokio::select! {
                biased;
                () = answer.closed() => return,
                made = making => made,
            };
            drop(seat); // before anybody hears of it
            let _ = answer.send(made);
        });
    });
    answered.await.unwrap_or_else(|_| Err(ApiError::internal("the list query failed")))
}

/// A list whose rows are made while it is written. All of them at once would take ten times their text.
pub(super) struct Rows<F>(pub(super) F);

impl<F: Fn() -> I, I: Iterator<Item = Value>> Serialize for Rows<F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq((self.0)())
    }
}
