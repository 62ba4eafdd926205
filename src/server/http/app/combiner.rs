//! Combines the single-message pushes that arrive together (`docs/adr/0045`).
//!
//! They are parsed in one loop, stored by one task and rendered in one loop, which costs far less than doing each in its own
//! connection's task. Whatever is unusual about a push returns it, unstored, to the ordinary handler.

use std::pin::pin;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use comb_broker::protocol::{BrokerError, PushGroup};
use comb_broker::queue::CombinedPush;
use comb_broker::queue::push::spare;
use comb_storage::format::entry::TransactionId;
use comb_storage::sync::Mutex;
use memchr::memmem::Finder;
use tokio::sync::oneshot;

use super::App;
use crate::http::codec::message::{RESULT_BYTES, put_result, scan_single_push};
use crate::service::batch::PushBatch;
use crate::service::inflight::account::charge;
use crate::service::{Error, headers};

/// Sockets that a single HTTP worker reads per poll. With more, finished responses wait and their clients are idle.
pub(crate) const SOCKETS_PER_POLL: usize = 64;

/// Maximum size of a body that is combined.
const BODY_BYTES_MAX: usize = 2048;

/// Limits of the number of pushes that are submitted before their round ends, so that commits overlap with reading.
/// Between them, a batch is half of `Round::submitted`: long rounds mean many clients, who can wait for larger commits.
const BATCH_MIN: usize = 16;
const BATCH_MAX: usize = 96;

/// After a round with this many pushes, more sockets are probably ready. The task that ends a round runs after the next
/// poll of the sockets, so a round spans two polls.
const FULL_ROUND: usize = SOCKETS_PER_POLL * 3 / 2;

static QUEUE_KEY: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(br#""queue""#));

/// The response body, or `None` if nothing was stored and the ordinary handler must take over.
type Outcome = Result<Option<Bytes>, Error>;

/// The pushes that have arrived in this round of the runtime's ready tasks.
#[derive(Default)]
pub(crate) struct Combiner(Mutex<Round>);

#[derive(Default)]
struct Round {
    waiting: Vec<Waiting>,
    /// Includes those that were submitted early.
    arrived: usize,
    /// Pushes submitted in this round and in the full rounds directly before it.
    submitted: usize,
}

impl Round {
    fn batch_size(&self) -> usize {
        (self.submitted / 2).clamp(BATCH_MIN, BATCH_MAX)
    }

    fn take(&mut self) -> Vec<Waiting> {
        self.submitted = self.submitted.saturating_add(self.waiting.len());
        let next = Vec::with_capacity(self.waiting.len());
        std::mem::replace(&mut self.waiting, next)
    }

    fn end(&mut self) -> Vec<Waiting> {
        let waiting = self.take();
        if std::mem::take(&mut self.arrived) < FULL_ROUND {
            self.submitted = 0;
        }
        waiting
    }
}

struct Waiting {
    /// Has the permissions of this push's caller.
    app: Arc<App>,
    body: Bytes,
    outcome: oneshot::Sender<Outcome>,
}

/// Stores a JSON push together with others, if it is small and has one message.
pub(crate) async fn try_push(app: &Arc<App>, body: &Bytes) -> Result<Option<Bytes>, Error> {
    if body.len() > BODY_BYTES_MAX || !app.handle()?.is_busy() || QUEUE_KEY.find_iter(body).nth(1).is_some() {
        return Ok(None);
    }
    // Its entry and its response are made by another task.
    charge(2 * body.len() + RESULT_BYTES)?;
    let (outcome, receiver) = oneshot::channel();
    enqueue(app, Waiting { app: Arc::clone(app), body: body.clone(), outcome });
    let stopping = |_| BrokerError::OutcomeUnknown("the daemon is stopping".to_owned());
    receiver.await.map_err(stopping)?
}

fn enqueue(app: &Arc<App>, push: Waiting) {
    let mut round = app.combiner.0.lock();
    round.waiting.push(push);
    round.arrived += 1;
    if round.arrived == 1 {
        drop(round);
        let app = Arc::clone(app);
        tokio::spawn(async move {
            // Lets the ready connections run first. With several workers, a spawned task would otherwise run next.
            tokio::task::yield_now().await;
            let waiting = app.combiner.0.lock().end();
            submit(&app, waiting).await;
        });
    } else if round.waiting.len() >= round.batch_size() {
        let waiting = round.take();
        drop(round);
        tokio::spawn(submit(app, waiting));
    }
}

/// Encodes and queues the pushes at once. The returned future delivers their outcomes.
fn submit(app: &App, waiting: Vec<Waiting>) -> impl Future<Output = ()> + use<> {
    let (pushes, transaction_ids) = encode(&waiting);
    let mut callers = Vec::with_capacity(pushes.len());
    for (Waiting { outcome, .. }, transaction_id) in waiting.into_iter().zip(transaction_ids) {
        match transaction_id {
            Some(transaction_id) => callers.push((transaction_id, Some(outcome))),
            None => drop(outcome.send(Ok(None))),
        }
    }
    let (sender, untouched) = oneshot::channel();
    let task = CombinedPush { untouched: Some(sender), ..CombinedPush::new(pushes) };
    let storing = (!callers.is_empty()).then(|| app.push_combined(task));
    async move {
        let Some(storing) = storing else { return };
        let mut storing = pin!(storing);
        let stored = tokio::select! {
            biased;
            stored = &mut storing => stored,
            Ok(indexes) = untouched => {
                let outcomes = indexes.into_iter().filter_map(|at| callers.get_mut(at)?.1.take());
                outcomes.for_each(|outcome| drop(outcome.send(Ok(None))));
                storing.await
            }
        };
        match stored {
            Ok(stored) => respond(stored, callers),
            Err(error) => callers
                .into_iter()
                .filter_map(|(_, outcome)| outcome)
                .for_each(|outcome| drop(outcome.send(Err(error.clone())))),
        }
    }
}

/// The valid pushes of one message that their callers may store, and for each request the transaction id of its push.
fn encode(waiting: &[Waiting]) -> (Vec<PushGroup>, Vec<Option<TransactionId<'static>>>) {
    let mut buffers = spare::take_for(waiting.len());
    let (mut pushes, mut ids) = (Vec::with_capacity(waiting.len()), Vec::with_capacity(waiting.len()));
    for same_caller in waiting.chunk_by(|one, other| Arc::ptr_eq(&one.app, &other.app)) {
        let mut batch = None;
        ids.extend(same_caller.iter().map(|Waiting { app, body, .. }| {
            let (handle, limits) = (app.handle().ok()?, &app.config.limits);
            let item = scan_single_push(body, limits.json_depth)?;
            // A warning must come from the request's own task.
            if !item.headers.is_empty() && headers::foreign(item.headers, item.transaction_id).is_some() {
                return None;
            }
            let batch = batch.get_or_insert_with(|| PushBatch::new(handle, limits));
            let (push, transaction_id) = batch.single(item, buffers.pop().unwrap_or_default()).ok()?;
            pushes.push(push);
            Some(transaction_id.into_owned())
        }));
    }
    (pushes, ids)
}

fn respond(stored: CombinedPush, callers: Vec<(TransactionId<'_>, Option<oneshot::Sender<Outcome>>)>) {
    // The bodies share one allocation.
    let mut out = Vec::with_capacity(callers.len() * (RESULT_BYTES + 64));
    let results = stored.pushes.iter().zip(&stored.results).zip(&callers);
    let rendered = results.map(|((push, verdict), (transaction_id, _))| {
        let (verdict, start) = (verdict.as_ref().ok()?.as_ref()?, out.len());
        out.push(b'[');
        let partition = Some(&*push.partition).filter(|name| crate::service::push::is_automatic(name));
        put_result(&mut out, 0, (&push.queue, partition, transaction_id), verdict, None);
        out.push(b']');
        Some(start..out.len())
    });
    let mut ranges = rendered.collect::<Vec<_>>().into_iter();
    let bodies = Bytes::from(out);
    let mut results = stored.results.into_iter();
    for (_, outcome) in callers {
        let body = ranges.next().flatten().map(|range| bodies.slice(range));
        let result = results.next().transpose().map(|_| body).map_err(Error::from);
        if let Some(outcome) = outcome {
            drop(outcome.send(result));
        }
    }
    spare::give(stored.pushes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_grow_over_full_rounds_and_shrink_after_a_short_one() {
        let (app, mut round) =
            (App::new(comb_broker::config::Config::defaults(), Arc::default()), Round::default());
        let mut size_after = |pushes: usize| {
            let push =
                || Waiting { app: Arc::clone(&app), body: Bytes::new(), outcome: oneshot::channel().0 };
            round.waiting.resize_with(pushes, push);
            round.arrived = pushes;
            assert_eq!(round.end().len(), pushes);
            round.batch_size()
        };
        assert_eq!([64, 64, 128, 128, 128, 64].map(&mut size_after), [16, 16, 64, 96, 96, 16]);
    }
}
