//! Upgrades a cluster whose format version is older than this build writes (`docs/adr/0049`).
//!
//! Such a cluster can have members that cannot read this node's records. The node therefore takes no part in Raft and
//! leaves its data closed, so that its former release still starts on the directory. It only probes the other members,
//! which every release understands. Once none of them is too old, it commits [`OLDEST_CLUSTER_VERSION`] and starts as usual.
//!
//! To Raft, the wait is a node that is down, and the commit changes neither entries nor votes. An old member that was
//! overlooked cannot take the new records for corruption: it stops at the first packet of the new version, or ignores it.

use comb_storage::format::OLDEST_CLUSTER_VERSION;
use comb_storage::io::Fs;
use comb_storage::problems::{Code, Problem};

use super::{Consensus, TICKS_PER_HEARTBEAT};
use crate::replication::api::Event;
use crate::replication::membership::Member;
use crate::replication::wire::{Body, PING, Sender};

/// Election timeouts after the start from which a majority proceeds without the members that do not respond.
const SILENCE_TIMEOUTS: u64 = 5;

const GUIDE: &str = "docs/UPGRADING.md#upgrade-a-cluster";

impl<F: Fs> Consensus<F> {
    /// Whether this node still has to commit the oldest format version that it writes.
    pub(super) fn is_outdated(&self) -> bool {
        self.format() < OLDEST_CLUSTER_VERSION
    }

    fn is_too_old(&self, member: &Member) -> bool {
        self.format_of(member.id).is_some_and(|version| version < OLDEST_CLUSTER_VERSION)
    }

    fn is_silent(&self, member: &Member) -> bool {
        self.format_of(member.id).is_none()
    }

    /// One step of an outdated node.
    pub(super) fn await_members(&mut self) {
        let has_ticked = self.tick();
        if has_ticked && self.peers.now().is_multiple_of(TICKS_PER_HEARTBEAT) {
            self.others().for_each(|other| self.send(other.id, &other.address, Body::Probe { probe: PING }));
        }
        if self.may_upgrade() {
            self.formats.due = Some(OLDEST_CLUSTER_VERSION);
            // Raft must not take the responses to probes for its own messages.
            self.peers.forget_heard();
        } else if has_ticked && self.peers.now() >= 2 * self.timing.election {
            self.warn(self.outdated_problem().message());
        }
        if self.publish(has_ticked) {
            (self.outlets.events)(Event::Changed);
        }
    }

    fn may_upgrade(&self) -> bool {
        let members = self.me.raft.members();
        let responding = members.voters().filter(|voter| !self.is_silent(voter)).count();
        let has_waited = self.peers.now() >= SILENCE_TIMEOUTS * self.timing.election;
        !members.0.iter().any(|member| self.is_too_old(member))
            && responding * 2 > members.voters().count()
            && (has_waited || !self.others().any(|other| self.is_silent(other)))
    }

    /// What an outdated node waits for.
    pub(super) fn outdated_problem(&self) -> Problem {
        let addresses = |test: fn(&Self, &Member) -> bool| {
            let members = self.others().filter(|other| test(self, other));
            members.map(|member| &*member.address).collect::<Vec<_>>().join(", ")
        };
        let (too_old, format) = (addresses(Self::is_too_old), self.format());
        let obstacle = match too_old.is_empty() {
            true => format!(
                "does not hear from {}; start all members with this release",
                addresses(Self::is_silent)
            ),
            false => format!(
                "cannot work with the release before 0.5.0 on {too_old}; stop all members, install this release on \
                 each, and start them again"
            ),
        };
        let text = format!(
            "this node waits to upgrade its cluster from format version {format}, and {obstacle}. Its data is \
             unchanged, so it can also go back to its former release ({GUIDE})"
        );
        Code::NoLeader.because(text).split_remedy().forbidding_stop(true)
    }

    /// Whether this node may exchange more than probes with the sender of a packet.
    pub(super) fn works_with(&mut self, from: &Sender) -> bool {
        if self.is_outdated() {
            return false;
        }
        // A node outside any cluster has committed no version.
        let is_current = from.cluster == 0 || from.format >= OLDEST_CLUSTER_VERSION;
        if !is_current {
            self.warn(format_args!(
                "ignoring {:?}, which still uses format version {}; install this release on all members of its \
                 cluster ({GUIDE})",
                from.address, from.format
            ));
        }
        is_current
    }
}
