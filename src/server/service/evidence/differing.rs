//! Pushes that repeat a transaction id and say something else.
//!
//! Deduplication answers "duplicate" and stores nothing. Where a group has a contract, another payload under the same id is
//! another intent: its sender is told, and the ledger remembers that it came.

use comb_broker::evidence::NoteDiffering;
use comb_broker::protocol::{BrokerError, ContractQuery, DifferingPush, Original};
use comb_broker::query::MessageWork;
use comb_storage::format::id_hash;

use super::identity::{Asker, Asking};
use crate::service::duplicates::{Duplicate, comparison_bytes, is_same_value};
use crate::service::inflight::Priority;
use crate::service::{Error, Service, read};

/// Compares the duplicates of contracted queues with their originals or with the dead letters of those, and records the
/// ones that differ. Returns the position in the request and the result of each comparison.
///
/// # Errors
/// Nobody knows; the messages themselves are stored.
pub(crate) async fn differing(
    service: &Service,
    repeated: &[Duplicate<'_>],
) -> Result<Vec<(usize, bool)>, Error> {
    let handle = service.handle()?;
    let (mut differ, mut pushes) = (Vec::new(), Vec::new());
    for push in repeated {
        let Original::Contracted(partition) = push.verdict.original else { continue };
        let hash = id_hash(handle.log(), push.transaction_id);
        let Some(known) = service.run(MessageWork::new(partition, hash)).await? else {
            continue;
        };
        let stored = match read::one(service, known.slice.piece.clone(), |entry| entry.payload.to_vec()).await
        {
            // With what is damaged nobody can compare; the log names it.
            Err(error) if error.is_internal() => continue,
            stored => stored?,
        };
        let stored = std::str::from_utf8(&stored).unwrap_or_default();
        let bytes = comparison_bytes([stored, push.payload]);
        // The push has been stored, so a rejection must not say that nothing happened.
        let seconds = service.config.limits.request_seconds;
        let room = service.room_as(stored.len() as u64 + bytes, Priority::Drain).await;
        let _room = room.map_err(|_| BrokerError::Timeout { seconds })?;
        let differs = !is_same_value([stored, push.payload]);
        differ.push((push.index, differs));
        if !differs {
            continue;
        }
        let query = ContractQuery { queue: Some(push.queue.to_owned()), group: None };
        for view in service.run(query).await? {
            let active = service.active_version((view.ids.0, view.changed)).await?;
            let mut asker = Asker::new(&active.version);
            let mut ask = |payload: &str| {
                let offset = push.verdict.offset;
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
