//! Keeps a leader from destroying what may be the only intact copy of a confirmed write (`docs/adr/0109`).
//!
//! A member that has lost power can have lost its last batch. If it then votes without another member, the leader can lack a
//! write that the two have confirmed. Nobody can tell that write from one that was never confirmed. Every member that hears of
//! such a vote therefore records it in a file, reports it to the others, and saves the commits that a leader replaces in its
//! log. A leader sends no entries to a member that may have such commits until that member reports the vote too.

use std::sync::Arc;

use comb_storage::engine::{Layout, LossMarker};
use comb_storage::io::Fs;

use super::Consensus;
use crate::replication::api::NodeId;
use crate::replication::health::Health;
use crate::replication::log::replaced;

pub(super) struct EarlyVote {
    /// Whether a member has voted without the others, and a voter has been in doubt ever since.
    pub(super) is_known: bool,
    /// The files with the commits that this node has saved.
    pub(super) saved: Vec<Arc<str>>,
}

impl EarlyVote {
    pub(super) fn read(fs: &impl Fs, layout: &Layout) -> EarlyVote {
        let saved = replaced::files(fs, layout).unwrap_or_default();
        EarlyVote { is_known: LossMarker::EarlyVote.exists(fs, layout), saved }
    }
}

/// The text of the problem of a member that has such a file, with its remedy.
pub(super) fn problem(file: &str) -> String {
    format!(
        "has saved writes from just before a power cut that the cluster may lack. They were never confirmed, unless another \
         member's disk has lost them; list them there with `combctl --data {file} salvage saved`, and then delete that file, \
         for which erasure waits"
    )
}

impl<F: Fs> Consensus<F> {
    /// Whether a member has uncommitted commits of an earlier term that this node's log does not show.
    fn has_other_commits(&self, health: &Health) -> bool {
        let (raft, last) = (&self.me.raft, health.last);
        let entries = &raft.log().entries;
        last.term < raft.term()
            && last.mark.seq > health.committed.mark.seq
            && entries.mark(entries.index_of(last.mark.seq)) != last.mark
    }

    /// The other voters that have such commits, or do not report.
    pub(super) fn voters_in_doubt(&self) -> Vec<NodeId> {
        let voters = self.others().filter(|other| other.is_voter).map(|voter| voter.id);
        voters
            .filter(|id| self.peers.health(*id).is_none_or(|health| self.has_other_commits(health)))
            .collect()
    }

    /// Returns the members to which this node must send neither entries nor a snapshot now.
    pub(super) fn review_early_vote(&mut self) -> std::io::Result<Vec<NodeId>> {
        let raft = &self.me.raft;
        let knows = |id| self.peers.health(id).is_some_and(|health| health.knows_early_vote);
        if !(self.early_vote.is_known || self.has_voted_early() || self.others().any(|it| knows(it.id))) {
            return Ok(Vec::new());
        }
        let mut doubtful = self.voters_in_doubt();
        // A log that ends in the leader's term has nothing left that this leader would replace.
        let last_term = raft.log().entries.term(raft.log().entries.last_index());
        let is_known = !doubtful.is_empty() || raft.leader().is_none() || last_term != Some(raft.term());
        let (fs, layout) = (&raft.log().place().fs, &raft.log().place().layout);
        match (self.early_vote.is_known, is_known) {
            (false, true) => LossMarker::EarlyVote.create(fs, layout)?,
            (true, false) => LossMarker::EarlyVote.remove(fs, layout),
            _ => {}
        }
        doubtful.retain(|id| !knows(*id));
        if !is_known {
            self.review_saved();
        }
        self.early_vote.is_known = is_known;
        Ok(doubtful)
    }

    /// Notices a new file with saved commits, or the deletion of one.
    pub(super) fn review_saved(&mut self) {
        let place = self.me.raft.log().place();
        if (self.early_vote.is_known || !self.early_vote.saved.is_empty())
            && let Ok(files) = replaced::files(&place.fs, &place.layout)
        {
            for file in files.iter().filter(|file| !self.early_vote.saved.contains(file)) {
                tracing::error!("this node {}", problem(file));
            }
            self.early_vote.saved = files;
        }
    }
}
