//! Commits a newer format version once every member reads it (`docs/adr/0049`).
//!
//! Members announce their newest version to the leader. The leader commits a version in its own Raft log, and its
//! packets then carry it to the others, which commit it before they store anything from those packets.

use std::io;

use comb_storage::io::Fs;

use super::Consensus;
use crate::replication::api::{Exit, NodeId};
use crate::replication::messages::Order;
use crate::replication::wire::{Body, Sender};

/// The format versions of this node. The committed one is in the Raft log.
pub(super) struct Formats {
    /// The newest one that this build reads.
    pub(super) newest: u16,
    /// One that has to be committed before the next flush.
    pub(super) due: Option<u16>,
}

impl<F: Fs> Consensus<F> {
    pub(super) fn format(&self) -> u16 {
        self.me.raft.log().format()
    }

    /// The newest version that a member reads, if it is this node or has responded recently.
    pub(super) fn format_of(&self, id: NodeId) -> Option<u16> {
        if id == self.me.raft.id() { Some(self.formats.newest) } else { self.peers.format(id) }
    }

    /// Takes the version from a packet for this node. Returns whether the packet may be used.
    pub(super) fn adopt_format(&mut self, from: &Sender, body: &Body) -> bool {
        if from.format > self.formats.newest {
            self.exit.get_or_insert(Exit::Refused(format!(
                "the cluster uses format version {}, and this build reads up to {}; start a newer build, nothing was \
                 changed",
                from.format, self.formats.newest
            )));
            return false;
        }
        // A waiting node joins with its first snapshot message.
        let is_member = !self.me.raft.log().entries.base().is_blank()
            || matches!(body, Body::Raft(message) if message.snapshot.is_some());
        if is_member && from.format > self.format() {
            self.formats.due = self.formats.due.max(Some(from.format));
        }
        true
    }

    /// Once per heartbeat: a follower announces a newer version, and the leader looks for one that all members read.
    pub(super) fn review_format(&mut self) {
        let raft = &self.me.raft;
        if self.format() >= self.formats.newest {
            return;
        }
        if !raft.is_leader() {
            if let Some((leader, address)) = raft.leader().and_then(|id| Some((id, self.peers.address(id)?)))
            {
                self.send(leader, address, Body::announcement(self.formats.newest));
            }
        } else if raft.is_established() && !raft.is_changing_members() && !self.changes.is_busy() {
            // `None`, for a member that does not respond, is the minimum.
            let common = raft.members().0.iter().map(|member| self.format_of(member.id)).min().flatten();
            self.formats.due = self.formats.due.max(common.filter(|common| *common > self.format()));
        }
    }

    /// Commits the version that is due.
    pub(super) fn commit_format(&mut self) -> io::Result<()> {
        let Some(format) = self.formats.due.take() else { return Ok(()) };
        self.me.raft.log_mut().raise_format(format)?;
        tracing::info!(
            format,
            "the cluster's format version is committed; older builds can no longer be members"
        );
        (self.outlets.replica)(Order::Upgrade(format));
        Ok(())
    }
}
