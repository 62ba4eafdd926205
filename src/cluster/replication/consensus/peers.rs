//! What this node last heard from the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::replication::agreement::Profile;
use crate::replication::api::NodeId;
use crate::replication::health::Health;
use crate::replication::wire::Sender;

/// Maximum number of nodes to remember.
const PEERS_MAX: usize = 64;

/// A node's last report.
#[derive(Debug)]
struct Reported {
    sender: Sender,
    tick: u64,
    health: Health,
    profile: Option<Profile>,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    reported: BTreeMap<NodeId, Reported>,
    /// The last Raft message of each node, and its tick.
    heard: BTreeMap<NodeId, (Sender, u64)>,
    /// The newest format version that each node has announced within the election timeout, and the tick.
    announced: BTreeMap<NodeId, (u16, u64)>,
    /// The election timeout, in ticks.
    timeout: u64,
    now: u64,
}

impl Peers {
    pub(super) fn new(timeout: u64) -> Peers {
        Peers { timeout, ..Peers::default() }
    }

    /// Ticks since the start.
    pub(super) fn now(&self) -> u64 {
        self.now
    }

    /// The tick at which this many election timeouts will have passed.
    pub(super) fn after(&self, timeouts: u64) -> u64 {
        self.now + timeouts * self.timeout
    }

    pub(super) fn tick(&mut self) {
        self.now += 1;
        // The node may have gone back to an older build.
        self.announced.retain(|_, (_, tick)| self.now - *tick < self.timeout);
    }

    pub(super) fn note(&mut self, sender: Sender) {
        self.heard.insert(sender.id, (sender, self.now));
        if self.heard.len() > PEERS_MAX
            && let Some((&oldest, _)) = self.heard.iter().min_by_key(|(_, (_, tick))| *tick)
        {
            self.heard.remove(&oldest);
        }
    }

    pub(super) fn forget_heard(&mut self) {
        self.heard = BTreeMap::new();
    }

    pub(super) fn note_report(&mut self, sender: Sender, health: Health) {
        let unchanged = self.reported.remove(&sender.id).filter(|last| last.health.profile == health.profile);
        let profile = unchanged.map_or_else(|| Profile::decode(&health.profile), |last| last.profile);
        self.reported.insert(sender.id, Reported { sender, tick: self.now, health, profile });
        if self.reported.len() > PEERS_MAX
            && let Some((&oldest, _)) = self.reported.iter().min_by_key(|(_, reported)| reported.tick)
        {
            self.reported.remove(&oldest);
        }
    }

    /// The tick of a node's last report.
    pub(super) fn reported_at(&self, id: NodeId) -> u64 {
        self.reported.get(&id).map_or(0, |reported| reported.tick)
    }

    /// A node that has reported within the election timeout. Unlike `recent`, this also works between followers.
    pub(super) fn seen(&self, id: NodeId) -> Option<&Sender> {
        self.reported.get(&id).filter(|it| self.now - it.tick < self.timeout).map(|it| &it.sender)
    }

    /// A node's report from within the election timeout.
    pub(super) fn health(&self, id: NodeId) -> Option<&Health> {
        self.reported.get(&id).filter(|it| self.now - it.tick < self.timeout).map(|it| &it.health)
    }

    /// A node's last known settings.
    pub(super) fn profile(&self, id: NodeId) -> Option<&Profile> {
        self.reported.get(&id)?.profile.as_ref()
    }

    pub(super) fn note_announcement(&mut self, id: NodeId, version: u16) {
        if self.announced.len() < PEERS_MAX || self.announced.contains_key(&id) {
            self.announced.insert(id, (version, self.now));
        }
    }

    /// The newest format version that a node has announced or used within the election timeout.
    pub(super) fn format(&self, id: NodeId) -> Option<u16> {
        self.announced.get(&id).map(|(version, _)| *version).max(self.recent(id).map(|sender| sender.format))
    }

    pub(super) fn address(&self, id: NodeId) -> Option<&Arc<str>> {
        self.heard.get(&id).map(|(sender, _)| &sender.address)
    }

    /// What a node said about itself, if that was within the election timeout.
    pub(super) fn recent(&self, id: NodeId) -> Option<&Sender> {
        self.heard.get(&id).filter(|(_, tick)| self.now - tick < self.timeout).map(|(sender, _)| sender)
    }

    /// Whether a node is reachable and could lead.
    pub(super) fn is_ready(&self, id: NodeId) -> bool {
        self.recent(id).is_some_and(|sender| sender.is_ready)
    }
}
