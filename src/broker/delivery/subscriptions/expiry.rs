//! Ends abandoned subscriptions, so that temporary queues and groups do not fill their tables permanently.
//!
//! A subscription is abandoned if no pop has used it for a fixed time and no existing queue keeps messages for it.

use std::collections::BTreeSet;
use std::ops::Bound;

use comb_storage::format::attribute::{Key, Subscriber};
use comb_storage::format::subscription::Subscription;
use comb_storage::types::{LogTime, QueueId};

use super::{DELETED_QUEUE_GROUPS_MAX, RECORDS_PER_STEP, SUBSCRIPTIONS_MAX, TableUsage};
use crate::protocol::step::NoRoom;
use crate::staging::feature::Feature;
use crate::staging::{Staging, View};
use crate::state::State;
use crate::state::consumers::Consumer;
use crate::state::journal::DELTA_BYTES;

const DAY_US: u64 = 86_400_000_000;

/// Minimum lifetime of a subscription after its last pop. The extra day covers `REFRESH_US`.
const UNUSED_US: u64 = 31 * DAY_US;

/// Minimum time for which a consumer group stays subscribed to the name of its deleted queue, in microseconds.
const DELETED_US: u64 = 7 * DAY_US;

/// The time between two searches for abandoned subscriptions. The first search also waits this long after startup, so
/// that running consumers have had time to pop.
const INTERVAL_SECONDS: u64 = 600;

pub(crate) struct SubscriptionExpiry {
    next_pass: LogTime,
    pass: Option<ExpiryPass>,
}

struct ExpiryPass {
    /// Positions in the queue table below this are still to be visited.
    below: usize,
    /// The first queue that was created during the pass and has not been visited.
    next_new: QueueId,
    /// The subscriptions that apply to the visited queues.
    in_effect: BTreeSet<Subscription>,
    after: Bound<Key>,
}

/// Whether the subscriptions, or the remembered groups of deleted queues, have filled half of their limit. Nothing
/// expires before then.
fn is_crowded(state: &State) -> bool {
    let usage = TableUsage::of(state);
    usage.subscriptions > SUBSCRIPTIONS_MAX / 2 || usage.deleted_queues >= DELETED_QUEUE_GROUPS_MAX / 2
}

impl ExpiryPass {
    /// Adds the subscriptions that apply to the next slice of queues to `in_effect`. Returns whether all queues have
    /// been visited.
    fn visit_queues(&mut self, state: &State) -> bool {
        self.below = self.below.min(state.queues().len());
        for _ in 0..RECORDS_PER_STEP {
            let queue = if self.below > 0 {
                self.below -= 1;
                state.queues().get_index(self.below).map(|(_, queue)| queue)
            } else if self.next_new < state.next_queue() {
                self.next_new.0 += 1;
                state.queues().get(&QueueId(self.next_new.0 - 1))
            } else {
                return true;
            };
            for consumer in queue.into_iter().flat_map(|queue| state.consumers(queue)) {
                if let Consumer::Subscribed { subscription, .. } = consumer {
                    self.in_effect.insert(subscription);
                }
            }
        }
        false
    }
}

impl Feature for SubscriptionExpiry {
    type Uses<'a> = ();

    fn open(cx: View<'_>) -> SubscriptionExpiry {
        SubscriptionExpiry { next_pass: cx.now.plus_seconds(INTERVAL_SECONDS), pass: None }
    }

    fn due(&self, cx: View<'_>) -> Option<LogTime> {
        if self.pass.is_some() { Some(cx.now) } else { is_crowded(cx.state).then_some(self.next_pass) }
    }

    fn maintain(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), NoRoom> {
        if self.pass.is_none() && self.next_pass <= cx.now {
            self.next_pass = cx.now.plus_seconds(INTERVAL_SECONDS);
            self.pass = is_crowded(cx.state).then(|| ExpiryPass {
                below: usize::MAX,
                next_new: cx.state.next_queue(),
                in_effect: BTreeSet::new(),
                after: Bound::Unbounded,
            });
        }
        let Some(pass) = &mut self.pass else { return Ok(()) };
        if !pass.visit_queues(cx.state) {
            return Ok(());
        }
        for _ in 0..RECORDS_PER_STEP {
            let next = cx.state.attributes().range::<Subscriber>((pass.after, Bound::Unbounded)).next();
            let Some((key, last_used)) = next.map(|(key, subscriber)| (key, subscriber.last_used)) else {
                self.pass = None;
                break;
            };
            let subscription = Subscriber::subscription(key);
            let lifetime =
                if cx.state.subscriptions().contains_key(&subscription) { UNUSED_US } else { DELETED_US };
            if last_used.is_some_and(|used| cx.view().age_us(used) > lifetime)
                && !pass.in_effect.contains(&subscription)
            {
                cx.room(DELTA_BYTES)?;
                cx.remove_attribute::<Subscriber>(key);
            }
            pass.after = Bound::Excluded(key);
        }
        Ok(())
    }
}
