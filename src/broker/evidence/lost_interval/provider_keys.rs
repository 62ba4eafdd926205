//! Recognizes a group whose provider keys may differ from those of the lost interval, so that no lookup finds an earlier effect.
//!
//! - The group may have been renamed in that interval, and its workers have created it again under the new name. The sign is a contract
//!   from after the loss, beside one from before it whose group nobody reads.
//! - The key or the scope of its contract may have changed in that interval. The sign is the same change after the loss.

use comb_storage::format::attribute::LostInterval;
use comb_storage::types::GroupId;

use super::period;
use super::waiting::{is_contracted_after, lost_since};
use crate::evidence::details::same_provider_keys;
use crate::evidence::keeper::EvidenceKeeper;
use crate::staging::View;
use crate::state::{Group, State};

/// Whether an unreleased group got its contract after the loss. `None` for any other group.
fn is_newer_than_loss(state: &State, group: GroupId) -> Option<bool> {
    let since = state.ledger().contract(group).and_then(|_| lost_since(state, group))?;
    let first = period::latest(state).map_or(since, |period| period.first_since);
    Some(is_contracted_after(state, group, since.min(first)))
}

/// Whether a group got its contract after the loss. Its effects may then have happened without one, or under another name.
pub(super) fn has_new_contract(state: &State, group: GroupId) -> bool {
    period::latest(state).is_some_and(|period| is_contracted_after(state, group, period.first_since))
}

/// Whether the key or the scope of a group has changed since the loss.
pub(super) fn has_changed_key(cx: View<'_>, group: GroupId) -> bool {
    let since = period::unexpired(cx)
        .map(|period| period.first_since)
        .into_iter()
        .chain(lost_since(cx.state, group))
        .min();
    let Some((since, bound)) = since.zip(cx.state.ledger().contract(group)) else { return false };
    let at_loss = bound.versions.values().rfind(|def| def.changed <= since);
    at_loss.zip(bound.current()).is_some_and(|(then, now)| !same_provider_keys(&then.contract, &now.contract))
}

impl EvidenceKeeper {
    #[inline]
    pub(crate) fn note_pop(&mut self, state: &State, group: GroupId) {
        if state.attributes().count::<LostInterval>() > 0 && lost_since(state, group).is_some() {
            self.read_since_loss.insert(group);
        }
    }

    /// The group of which this one may be the successor, until either is released.
    pub(in crate::evidence) fn possible_predecessor<'a>(
        &self,
        state: &'a State,
        group: GroupId,
    ) -> Option<&'a Group> {
        is_newer_than_loss(state, group).filter(|is_newer| *is_newer)?;
        let others = state.queues().get(&state.groups().get(&group)?.queue)?.groups.values();
        let is_abandoned = |other: &&GroupId| {
            is_newer_than_loss(state, **other) == Some(false) && !self.read_since_loss.contains(*other)
        };
        state.groups().get(others.filter(is_abandoned).min()?)
    }
}
