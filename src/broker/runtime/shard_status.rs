//! What requests, the storage thread and the comparison with the other shards share (`docs/adr/0105`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use tokio::sync::{Notify, watch};

use crate::broker::shards::membership::Membership;
use crate::broker::state::State;
use crate::format::attribute::lost_interval::Position;
use crate::format::attribute::shards::Activity;
use crate::io::Clock;
use crate::sync::Mutex;
use crate::types::WallTime;

/// What this run has established about the log. The durable `Activity` applies as well.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Verdict {
    #[default]
    Current,
    /// Requests wait for the first comparison.
    Checking,
    /// No other shard has confirmed it, so work under a contract waits.
    Unconfirmed,
    /// It is replaced or outdated, and has not stored that yet. The text has the cause and the remedy.
    Superseded(Arc<str>),
    /// It has no map, but stands in the place of a shard.
    Vacant(Arc<str>),
}

/// The last contact with another shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerView {
    pub(crate) shard: u8,
    pub(crate) id: String,
    pub(crate) position: Option<Position>,
    /// `None` before the first response or failure. The error says why it does not confirm this shard.
    pub(crate) outcome: Option<Result<(), String>>,
    /// It has reported a run that `position` lacks, so it should be asked at once.
    pub(crate) has_restarted: bool,
}

/// A replaced or outdated daemon that accepted writes before it found that out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stray {
    pub(crate) shard: u8,
    /// The writes are from after this time.
    pub(crate) since: WallTime,
    /// The boot time until which the report counts.
    pub(crate) until_us: u64,
}

#[derive(Debug, Default)]
pub(crate) struct ShardStatus {
    membership: ArcSwapOption<Membership>,
    /// Lets a request skip the load of `membership`.
    is_shard: AtomicBool,
    verdict: watch::Sender<Verdict>,
    /// Lets a request skip the lock of `verdict`.
    is_doubted: AtomicBool,
    /// The boot time by which the comparison must have run again, or 0. A later request finds that the process was suspended.
    pub(crate) due_us: AtomicU64,
    /// The boot time at which this run began without a map or a queue, or 0.
    pub(crate) began_empty_us: AtomicU64,
    /// The highest version of the map that another shard has reported.
    pub(crate) newest_version: AtomicU64,
    /// The boot time until which it counts as just started, because it may not have heard of a newer map yet.
    pub(crate) starting_until_us: AtomicU64,
    /// The version of a newer map that a request has named, and the boot time until which that counts.
    pub(crate) claimed_version: Mutex<(u64, u64)>,
    /// The boot time until which a request counts that has named commits which this log lacks.
    pub(crate) contradicted_until_us: AtomicU64,
    /// The shard that a deployment expects here, until the file beside the data directory says so.
    pub(crate) expected: Mutex<Option<u8>>,
    /// The last report of a former shard with writes that the deployment lacks.
    pub(crate) stray: Mutex<Option<Stray>>,
    pub(crate) peers: Mutex<Vec<PeerView>>,
    /// Wakes the comparison.
    pub(crate) changed: Notify,
}

impl ShardStatus {
    /// Call it before results are released, so that a caller sees the map that it has put.
    #[inline]
    pub(super) fn note(&self, state: &State) {
        if state.assignment().is_some()
            && !self.membership.load().as_ref().is_some_and(|it| it.describes(state))
        {
            self.membership.store(Membership::of(state).map(Arc::new));
            self.is_shard.store(true, Ordering::Release);
            self.changed.notify_one();
        }
    }

    /// It may not be durable yet, so a client must get the map from a task.
    #[inline]
    pub(crate) fn membership(&self) -> Option<Arc<Membership>> {
        self.is_shard.load(Ordering::Acquire).then(|| self.membership.load_full())?
    }

    /// Whether this is an ordinary daemon without shards.
    #[inline]
    pub(crate) fn is_unsharded(&self) -> bool {
        !self.is_shard.load(Ordering::Acquire) && !self.is_doubted.load(Ordering::Acquire)
    }

    pub(crate) fn was_suspended(&self) -> bool {
        let due_us = self.due_us.load(Ordering::Acquire);
        due_us > 0 && Clock::system().boot_us() > due_us
    }

    pub(crate) fn verdict(&self) -> Verdict {
        if self.was_suspended() {
            return Verdict::Checking;
        }
        match self.is_doubted.load(Ordering::Acquire).then(|| self.verdict.borrow().clone()) {
            Some(Verdict::Vacant(_)) if self.is_shard.load(Ordering::Acquire) => Verdict::Current,
            verdict => verdict.unwrap_or_default(),
        }
    }

    /// Replaces the verdict if `applies` to the present one. Returns whether that has changed it.
    pub(crate) fn decide(&self, new: Verdict, applies: impl FnOnce(&Verdict) -> bool) -> bool {
        let mut has_changed = false;
        self.verdict.send_modify(|verdict| {
            has_changed = applies(verdict) && *verdict != new;
            if has_changed {
                self.is_doubted.store(new != Verdict::Current, Ordering::Release);
                *verdict = new;
            }
        });
        has_changed
    }

    /// Waits until the verdict is one that `is_awaited`.
    pub(crate) async fn wait_for(&self, is_awaited: fn(&Verdict) -> bool) {
        // The sender is a field of `self`, so this cannot fail.
        let mut changes = self.verdict.subscribe();
        while !is_awaited(&self.verdict()) && changes.changed().await.is_ok() {}
    }

    /// Why the daemon takes no writes, with the remedy.
    pub(crate) fn inactivity(&self, own: Option<&Membership>) -> Option<String> {
        own.and_then(Membership::inactivity).or_else(|| match self.verdict() {
            Verdict::Superseded(cause) | Verdict::Vacant(cause) => Some(cause.to_string()),
            _ => None,
        })
    }

    /// Whether nothing under a contract may be delivered or attempted.
    #[inline]
    pub(crate) fn holds_attempts(&self) -> bool {
        let is_held =
            |own: Arc<Membership>| own.activity != Activity::Active || self.verdict() != Verdict::Current;
        self.membership().is_some_and(is_held)
    }

    pub(crate) fn stray(&self) -> Option<Stray> {
        self.stray.lock().filter(|stray| Clock::system().boot_us() < stray.until_us)
    }

    /// For each other shard that does not confirm this one, its number and the cause.
    pub(crate) fn failures(&self) -> Vec<(u8, String)> {
        self.peers.lock().iter().filter_map(|peer| Some((peer.shard, peer.outcome.clone()?.err()?))).collect()
    }
}
