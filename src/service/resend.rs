//! Recognizes the resend of a transaction whose first attempt timed out and then committed.
//!
//! Clients resend a transaction after a timeout. The resend conflicts with the first attempt and rolls back, although the caller's
//! work is done. The pending result of a timed-out attempt is therefore kept, and replaces one such rollback.
//!
//! This changes only the response, never what is stored. The list is bounded and in memory; when an attempt is not in it,
//! the rollback's text says that an earlier attempt may have committed.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::MutexGuard;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, timeout_at};

use crate::auth::QueueScope;
use crate::broker::protocol::{RequestError, TransactionReply};
use crate::broker::riders::{RiderReply, Riders};
use crate::sync::Mutex;

/// Maximum estimated memory of all kept attempts. The oldest are dropped first.
const MAX_BYTES: usize = 8 << 20;
/// Estimated memory of an attempt without its results, and of one result.
const ATTEMPT_BYTES: usize = 1024;
const RESULT_BYTES: usize = 128;
/// Estimated memory of a stored row that the result of a rider keeps alive.
const ROW_BYTES: usize = 16 << 10;
/// After this time, an identical request is no longer taken for a resend.
const MAX_AGE: Duration = Duration::from_secs(600);
/// A commit is published no later than the rollback that it causes, so this covers only the hand-over between tasks.
const HAND_OVER: Duration = Duration::from_millis(500);

/// The result of a transaction that was submitted to storage.
pub(super) type Outcome = Pin<Box<dyn Future<Output = Result<RiderReply, RequestError>> + Send>>;

struct Attempt {
    digest: [u8; 32],
    timed_out: Instant,
    bytes: usize,
    outcome: Outcome,
    push_ids: Vec<String>,
}

/// Transactions that were answered with a timeout, oldest first.
#[derive(Default)]
pub(super) struct TimedOutTransactions(Mutex<VecDeque<Attempt>>);

/// Estimates the memory of a transaction's results.
pub(super) fn result_bytes(results: usize, riders: &Riders) -> usize {
    let timers = riders
        .timers
        .iter()
        .map(|op| op.schedule.as_ref().map_or(ROW_BYTES, |new| new.message.entries.len()));
    results * RESULT_BYTES + riders.kv.len() * ROW_BYTES + timers.sum::<usize>()
}

fn digest(scope: Option<&QueueScope>, body: &[u8]) -> [u8; 32] {
    Sha256::new()
        .chain_update(format!("{:?}", scope.map(QueueScope::patterns)))
        .chain_update(body)
        .finalize()
        .into()
}

impl TimedOutTransactions {
    /// Keeps an attempt whose results take this much memory. `push_ids` are the transaction ids of its pushes: generated ones differ
    /// between attempts.
    pub(super) fn keep(
        &self,
        scope: Option<&QueueScope>,
        body: &[u8],
        outcome: Outcome,
        result_bytes: usize,
        push_ids: Vec<String>,
    ) {
        let bytes = ATTEMPT_BYTES + result_bytes + push_ids.iter().map(String::len).sum::<usize>();
        if bytes > MAX_BYTES {
            return;
        }
        let digest = digest(scope, body);
        let mut attempts = self.recent();
        attempts.push_back(Attempt { digest, timed_out: Instant::now(), bytes, outcome, push_ids });
        let mut total: usize = attempts.iter().map(|attempt| attempt.bytes).sum();
        while total > MAX_BYTES
            && let Some(oldest) = attempts.pop_front()
        {
            total -= oldest.bytes;
        }
    }

    /// Takes the result and the push ids of an attempt with the same body that committed.
    pub(super) async fn take_committed(
        &self,
        scope: Option<&QueueScope>,
        body: &[u8],
    ) -> Option<(RiderReply, Vec<String>)> {
        if self.recent().is_empty() {
            return None;
        }
        let (digest, deadline) = (digest(scope, body), Instant::now() + HAND_OVER);
        loop {
            let attempt = self.take(digest)?;
            if let Ok(Ok(reply @ Ok((TransactionReply::Committed { .. }, _)))) =
                timeout_at(deadline, attempt.outcome).await
            {
                return Some((reply, attempt.push_ids));
            }
        }
    }

    fn take(&self, digest: [u8; 32]) -> Option<Attempt> {
        let mut attempts = self.recent();
        let index = attempts.iter().position(|attempt| attempt.digest == digest)?;
        attempts.remove(index)
    }

    fn recent(&self) -> MutexGuard<'_, VecDeque<Attempt>> {
        let mut attempts = self.0.lock();
        while attempts.front().is_some_and(|attempt| attempt.timed_out.elapsed() > MAX_AGE) {
            attempts.pop_front();
        }
        attempts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_oldest_attempt_is_dropped_at_the_memory_limit() {
        let kept = TimedOutTransactions::default();
        for body in [b"old", b"new"] {
            let reply = TransactionReply::Committed { acks: vec![], pushes: vec![], steps: vec![] };
            kept.keep(None, body, Box::pin(async { Ok(Ok((reply, None))) }), MAX_BYTES / 2, vec![]);
        }
        assert!(kept.take_committed(None, b"old").await.is_none());
        assert!(kept.take_committed(None, b"new").await.is_some());
    }
}
