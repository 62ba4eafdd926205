//! Pushes that repeat a transaction id and say something else.
//!
//! Deduplication answers "duplicate" and stores nothing. Where a group has a contract, another payload under the same id is
//! another intent: its sender is told, and the ledger remembers that it came.

use super::canonical;
use super::identity::{Asker, Asking};
use crate::broker::evidence::tasks::NoteDiffering;
use crate::broker::protocol::evidence::{ContractQuery, DifferingPush};
use crate::broker::protocol::{BrokerError, PushVerdict};
use crate::broker::query::browse::message::MessageWork;
use crate::format::id_hash;
use crate::service::inflight::Priority;
use crate::service::{Error, Service, read};
use crate::types::PartitionId;

/// A duplicate on a contracted queue.
pub(crate) struct Repeated<'a> {
    /// Its number in the request.
    pub(crate) index: usize,
    pub(crate) queue: &'a str,
    pub(crate) transaction_id: &'a str,
    pub(crate) payload: &'a str,
    pub(crate) partition: PartitionId,
    pub(crate) verdict: PushVerdict,
}

/// The same text for the same value, however it is written.
fn canonical(payload: &str) -> Vec<u8> {
    let mut text = Vec::new();
    match canonical::put(payload, &mut text) {
        Ok(()) => text,
        Err(_) => payload.as_bytes().to_vec(),
    }
}

/// Tells which of these differ from what is stored, and records them; their numbers.
///
/// # Errors
/// Nobody knows; the messages themselves are stored.
pub(crate) async fn differing(service: &Service, repeated: &[Repeated<'_>]) -> Result<Vec<usize>, Error> {
    let handle = service.handle()?;
    let (mut differ, mut pushes) = (Vec::new(), Vec::new());
    for push in repeated {
        let hash = id_hash(handle.log(), push.transaction_id);
        let Some(known) = service.run(MessageWork::new(push.partition, hash)).await? else {
            continue;
        };
        let stored = match read::one(service, known.piece, |entry| entry.payload.to_vec()).await {
            // With what is damaged nobody can compare; the log names it.
            Err(error) if error.is_internal() => continue,
            stored => stored?,
        };
        let stored = std::str::from_utf8(&stored).unwrap_or_default();
        if stored == push.payload {
            continue;
        }
        let bytes = [stored, push.payload].map(|payload| canonical::memory_bytes(payload.as_bytes()));
        // The push has been stored, so a rejection must not say that nothing happened.
        let seconds = service.config.limits.request_seconds;
        let room = service.room_as(stored.len() as u64 + bytes.iter().sum::<u64>(), Priority::Drain).await;
        let _room = room.map_err(|_| BrokerError::Timeout { seconds })?;
        if canonical(stored) == canonical(push.payload) {
            continue;
        }
        differ.push(push.index);
        let query = ContractQuery { queue: Some(push.queue.to_owned()), group: None };
        for view in service.run(query).await? {
            let active = service.active_version((view.ids.0, view.changed)).await?;
            let mut asker = Asker::new(&active.version);
            let mut ask = |payload: &str| {
                let (partition, offset) = (push.partition, push.verdict.offset);
                let (transaction_id, payload) = (&push.transaction_id.into(), payload.as_bytes());
                asker.identify(&Asking { partition, offset, transaction_id, payload })
            };
            let intent = ask(push.payload);
            if intent.fingerprint != ask(stored).fingerprint {
                pushes.push(DifferingPush { group: view.ids.1, intent });
            }
        }
    }
    if !pushes.is_empty() {
        service.run(NoteDiffering(pushes)).await?;
    }
    Ok(differ)
}
