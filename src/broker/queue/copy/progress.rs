//! Stores the progress of the copies into a queue.
//!
//! A request names the progress that it continues from and the one that it reaches. A repeat of a stored request thus
//! changes nothing, and of two runs of one copy only one can store the next messages.

use comb_storage::format::attribute::{CopyProgress, Key, Owner};
use comb_storage::types::WallTime;

use crate::protocol::BrokerError;
use crate::rules::create::queue_on_use;
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::journal::DELTA_BYTES;

/// A queue keeps the progress of this many copies. A new one replaces the one that has been idle longest.
const COPIES_MAX: usize = 64;

/// The change of a copy's progress that commits with a request.
pub struct Advance {
    pub id: u128,
    pub previous: Option<String>,
    pub progress: String,
}

impl Advance {
    /// Returns whether an earlier attempt of the request has been stored.
    ///
    /// # Errors
    /// The queue has neither the previous progress nor the new one, or cannot store it.
    pub(crate) fn is_stored(&self, cx: &Staging<'_>, queue: &str) -> Result<bool, BrokerError> {
        cx.require_format(7, "a copy")?;
        let owner = cx.state.queue_named(queue).map(|queue| Owner::Queue(queue.id));
        let stored = owner.and_then(|it| cx.state.attributes().get::<CopyProgress>(Key::new(it, self.id)));
        match stored.map(|stored| &stored.text) {
            Some(text) if *text == self.progress => Ok(true),
            text if text != self.previous.as_ref() => Err(BrokerError::CopyConflict(
                "another run of this copy is in progress, or the queue was deleted or restored meanwhile; nothing was \
                 stored, so read the progress again"
                    .to_owned(),
            )),
            _ if owner.is_none() => cx.admit_queue_for(queue, "").map(|()| false),
            Some(_) => Ok(false),
            None => cx.admit_memory(DELTA_BYTES + self.progress.len() as u64).map(|()| false),
        }
    }

    /// The maximum size of the records that `stage` adds.
    pub(crate) fn record_bytes(&self, queue: &str) -> u64 {
        3 * DELTA_BYTES + (3 * queue.len() + self.progress.len()) as u64
    }

    pub(crate) fn stage(&self, cx: &mut Staging<'_>, queue: &str) {
        let (owner, updated) = (Owner::Queue(queue_on_use(cx, queue)), cx.stamp());
        cx.set_attribute(Key::new(owner, self.id), CopyProgress { updated, text: self.progress.clone() });
        let all = || cx.state.attributes().of::<CopyProgress>(owner);
        let oldest = all().min_by_key(|(_, it)| it.updated).filter(|_| all().count() > COPIES_MAX);
        if let Some((key, _)) = oldest {
            cx.remove_attribute::<CopyProgress>(key);
        }
    }
}

/// Reads what a copy must know about its target queue before it begins.
pub struct ReadCopies(pub String);

#[derive(Default)]
pub struct QueueCopies {
    /// `None` if the queue does not exist.
    pub created: Option<WallTime>,
    pub has_partitions: bool,
    pub has_contract: bool,
    pub copies: Vec<(u128, CopyProgress)>,
}

tasks! {
    impl Task for ReadCopies => QueueCopies {
        |task, cx| {
            cx.require_format(7, "a copy")?;
            Ok(cx.state.queue_named(&task.0).map_or_else(QueueCopies::default, |queue| {
                let copies = cx.state.attributes().of::<CopyProgress>(Owner::Queue(queue.id));
                QueueCopies {
                    created: Some(queue.created),
                    has_partitions: !queue.partitions.is_empty(),
                    has_contract: queue.groups.values().any(|id| cx.state.ledger().contract(*id).is_some()),
                    copies: copies.map(|(key, progress)| (key.id, progress.clone())).collect(),
                }
            }))
        };
        const READ_ONLY: bool = true;
    }
}
