//! This daemon's status as a shard (`docs/adr/0105`).
//!
//! A background task, the *comparison*, regularly asks the other shards whether this daemon's log is still the current
//! one for its shard. It shares its findings here with request handlers and the storage thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use comb_storage::format::attribute::{Activity, Position};
use comb_storage::io::Clock;
use comb_storage::sync::Mutex;
use comb_storage::types::WallTime;
use tokio::sync::{Notify, watch};

use crate::shards::membership::Membership;
use crate::state::State;

/// What the comparison has found out about this log since the process started. The stored `Activity` applies in
/// addition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    #[default]
    Current,
    /// The comparison has no result yet, so requests wait.
    Checking,
    /// No other shard has confirmed that this log is current, so work under a contract waits.
    Unconfirmed,
    /// This daemon was replaced or its log is outdated, and that is not stored yet. The text has the cause and the
    /// remedy.
    Superseded(Arc<str>),
    /// This daemon has no shard map, but runs where a deployment expects one of its shards.
    Vacant(Arc<str>),
}

/// The last contact with another shard.
#[derive(Clone, Debug, Default)]
pub struct PeerView {
    pub shard: u8,
    pub id: String,
    pub position: Option<Position>,
    /// `None` before the first response or failure. An error says why the peer does not confirm this shard.
    pub outcome: Option<Result<(), String>>,
    /// Whether the peer should be contacted at once, because it has reported a restart that `position` does not
    /// include, or because the shard map has changed.
    pub has_restarted: bool,
}

/// A replaced or outdated daemon that accepted writes before it found that out.
#[derive(Clone, Copy, Debug)]
pub struct Stray {
    pub shard: u8,
    /// The writes were accepted after this time.
    pub since: WallTime,
    /// The boot time at which this report expires.
    pub until_us: u64,
}

#[derive(Debug, Default)]
pub struct ShardStatus {
    membership: ArcSwapOption<Membership>,
    /// Whether `membership` is set. Checking this flag is cheaper than loading it.
    is_shard: AtomicBool,
    verdict: watch::Sender<Verdict>,
    /// Whether `verdict` is other than `Current`. Checking this flag needs no lock.
    is_doubted: AtomicBool,
    /// The boot time by which the comparison must have run again, or 0. If it has passed, the process is assumed to
    /// have been suspended.
    pub due_us: AtomicU64,
    /// The boot time at which the process started, if it had no shard map and no queue then; otherwise 0.
    pub began_empty_us: AtomicU64,
    /// The highest version of the map that another shard has reported.
    pub newest_version: AtomicU64,
    /// The boot time until which this daemon confirms no other shard, because it has just started and may not know the
    /// newest map yet.
    pub starting_until_us: AtomicU64,
    /// The version of a newer map that a peer's request has named, and the boot time at which that claim expires.
    pub claimed_version: Mutex<(u64, u64)>,
    /// The boot time at which a peer's claim expires that this log lacks some of its shard's commits.
    pub contradicted_until_us: AtomicU64,
    /// The number of the shard that a deployment expects here. It is kept until it has been written to the marker file
    /// beside the data directory.
    pub expected: Mutex<Option<u8>>,
    /// The last report about a former shard that holds writes which the deployment lacks.
    pub stray: Mutex<Option<Stray>>,
    pub peers: Mutex<Vec<PeerView>>,
    /// Makes the comparison run again at once.
    pub changed: Notify,
}

impl ShardStatus {
    /// Publishes the shard map of `state`. Call it before results are released, so that a client that has changed the
    /// map sees the change in its next request.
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

    /// This daemon's place in its deployment. The value may not be durable yet, so a map that is sent to a client must
    /// come from a task instead.
    #[inline]
    pub fn membership(&self) -> Option<Arc<Membership>> {
        self.is_shard.load(Ordering::Acquire).then(|| self.membership.load_full())?
    }

    /// Whether this is an ordinary daemon without shards.
    #[inline]
    pub fn is_unsharded(&self) -> bool {
        !self.is_shard.load(Ordering::Acquire) && !self.is_doubted.load(Ordering::Acquire)
    }

    pub fn was_suspended(&self) -> bool {
        let due_us = self.due_us.load(Ordering::Acquire);
        due_us > 0 && Clock::system().boot_us() > due_us
    }

    pub fn verdict(&self) -> Verdict {
        if self.was_suspended() {
            return Verdict::Checking;
        }
        match self.is_doubted.load(Ordering::Acquire).then(|| self.verdict.borrow().clone()) {
            Some(Verdict::Vacant(_)) if self.is_shard.load(Ordering::Acquire) => Verdict::Current,
            verdict => verdict.unwrap_or_default(),
        }
    }

    /// Replaces the verdict if `applies` returns `true` for the current one. Returns whether the verdict has changed.
    pub fn decide(&self, new: Verdict, applies: impl FnOnce(&Verdict) -> bool) -> bool {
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

    /// Waits until `is_awaited` returns `true` for the verdict.
    pub async fn wait_for(&self, is_awaited: fn(&Verdict) -> bool) {
        // The sender is a field of `self`, so this cannot fail.
        let mut changes = self.verdict.subscribe();
        while !is_awaited(&self.verdict()) && changes.changed().await.is_ok() {}
    }

    /// If the daemon rejects writes as an inactive shard, returns the cause and the remedy.
    pub fn inactivity(&self, own: Option<&Membership>) -> Option<String> {
        own.and_then(Membership::inactivity).or_else(|| match self.verdict() {
            Verdict::Superseded(cause) | Verdict::Vacant(cause) => Some(cause.to_string()),
            _ => None,
        })
    }

    /// Whether deliveries and attempts under a contract must wait, because this shard is inactive or unconfirmed.
    #[inline]
    pub fn holds_attempts(&self) -> bool {
        let is_held =
            |own: Arc<Membership>| own.activity != Activity::Active || self.verdict() != Verdict::Current;
        self.membership().is_some_and(is_held)
    }

    pub fn stray(&self) -> Option<Stray> {
        self.stray.lock().filter(|stray| Clock::system().boot_us() < stray.until_us)
    }

    /// For each other shard that does not confirm this one, its number and the cause.
    pub fn failures(&self) -> Vec<(u8, String)> {
        self.peers.lock().iter().filter_map(|peer| Some((peer.shard, peer.outcome.clone()?.err()?))).collect()
    }
}
