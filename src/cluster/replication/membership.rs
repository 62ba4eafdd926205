//! The members of a cluster, and the state that a snapshot or a purged log starts from.

use std::sync::Arc;

use comb_storage::engine::EngineSettings;
use comb_storage::engine::replicated::Mark;

use super::api::NodeId;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) id: NodeId,
    pub(super) address: Arc<str>,
    pub(super) is_voter: bool,
}

/// One step of a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Adds a learner, promotes it, or changes the address of the only member.
    Set(Member),
    Remove(NodeId),
}

/// The members, in the order in which they were added.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Members(pub(super) Vec<Member>);

impl Members {
    pub(super) fn get(&self, id: NodeId) -> Option<&Member> {
        self.0.iter().find(|member| member.id == id)
    }

    /// The member with this address or id.
    pub(super) fn named(&self, name: &str) -> Option<&Member> {
        let name = name.trim();
        let by_address = self.0.iter().rev().find(|member| member.address.eq_ignore_ascii_case(name));
        by_address.or_else(|| self.get(name.parse().ok()?))
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.0.iter().filter(|member| member.is_voter)
    }

    pub(super) fn apply(&mut self, step: &Step) {
        match step {
            Step::Set(new) => match self.0.iter_mut().find(|member| member.id == new.id) {
                Some(member) => member.clone_from(new),
                None => self.0.push(new.clone()),
            },
            Step::Remove(id) => self.0.retain(|member| member.id != *id),
        }
    }
}

/// The sizes that decide where a frame goes. They must be equal on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Geometry {
    pub(super) segment_bytes: u64,
    pub(super) cursor_file_bytes: u64,
    pub(super) atomic_group_bytes: u64,
}

impl Geometry {
    pub(super) fn of(settings: &EngineSettings) -> Geometry {
        let EngineSettings { segment_bytes, cursor_file_bytes, atomic_group_bytes, .. } = *settings;
        Geometry { segment_bytes, cursor_file_bytes, atomic_group_bytes }
    }

    pub(super) fn impose(self, settings: &mut EngineSettings) {
        settings.segment_bytes = self.segment_bytes;
        settings.cursor_file_bytes = self.cursor_file_bytes;
        settings.atomic_group_bytes = self.atomic_group_bytes;
    }
}

/// Everything that the entries up to `index` amount to, except the data. The default is a node outside any cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Base {
    /// The public id of the cluster; 0 for none.
    pub(super) cluster: u128,
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) mark: Mark,
    pub(super) members: Members,
    /// `None` until the first node has started.
    pub(super) geometry: Option<Geometry>,
}

impl Base {
    pub(super) fn is_blank(&self) -> bool {
        self.index == 0
    }
}
