//! The tasks that store messages and change queues.

use super::dead_letters::removal::{RemovalWork, remove_letters};
use super::push::{PushWork, pacing_cost, push, spare};
use super::queues::{QueueChange, configure, plan_change};
use super::transaction::{TransactionWork, transaction};
use crate::delivery::Dispatcher;
use crate::evidence::EvidenceKeeper;
use crate::protocol::{Configure, Pushed, TransactionReply};
use crate::reclaim::retention::Retention;
use crate::staging::task::tasks;

/// A finished push with at most this many bytes of messages is freed on its caller's thread (`Task::is_light`).
const LIGHT_BYTES: usize = 64 << 10;

/// Creates a queue or changes its options, and returns what changed.
pub struct ChangeQueue(pub Configure);

/// Returns what `ChangeQueue` would return, without changing anything.
pub struct PreviewChange(pub Configure);

/// Deletes a queue, and returns whether it existed. With `force`, the open operations of its groups are abandoned.
pub struct DeleteQueue {
    pub queue: String,
    pub force: bool,
}

tasks! {
    impl Task for PushWork => Pushed {
        |work, cx, keeper: EvidenceKeeper, retention: Retention|
            push(cx, keeper, retention, work);

        fn push_cost(&self) -> u64 {
            pacing_cost(&self.batches)
        }

        fn weight(&self) -> usize {
            self.batches.iter().map(|batch| batch.items.len()).sum()
        }

        fn is_quick(&self) -> bool {
            self.is_quick
        }

        fn is_light(&self) -> bool {
            self.batches.iter().map(|batch| batch.entries.len()).sum::<usize>() <= LIGHT_BYTES
        }

        fn recycle(&mut self) {
            spare::give(std::mem::take(&mut self.batches));
        }
    }
    impl Task for TransactionWork => TransactionReply {
        |work, cx, dispatcher: Dispatcher, keeper: EvidenceKeeper, retention: Retention| {
            let Ok((reply, _)) = transaction(cx, dispatcher, keeper, retention, work, ())?;
            Ok(reply)
        };

        fn push_cost(&self) -> u64 {
            let sent = &self.transaction;
            let is_producer = sent.acks.is_empty() && sent.required.is_empty() && sent.steps.is_empty();
            if is_producer { pacing_cost(&sent.pushes) } else { 0 }
        }

        fn weight(&self) -> usize {
            usize::MAX
        }
    }
    impl Task for ChangeQueue => QueueChange {
        |ChangeQueue(change), cx| configure(cx, change);
    }
    impl Task for PreviewChange => QueueChange {
        |PreviewChange(change), cx| Ok(plan_change(cx, &cx.policies.forcing(&change.queue), change)?.0);
        const READ_ONLY: bool = true;
    }
    impl Task for RemovalWork => u64 {
        |work, cx| remove_letters(cx, work);
    }
}
