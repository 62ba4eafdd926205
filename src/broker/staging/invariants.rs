//! Stops the storage thread before it stages a record that would corrupt the state (ADR 64).
//!
//! These checks run in release builds, in addition to those of `State::apply`. Recovery and followers do not run them,
//! so they cannot prevent a start. Requests are validated earlier: a failure here is a bug.
//!
//! The format checks keep records of a new format version out of the log until every member of the cluster can read
//! them.

use comb_storage::engine::Machine;
use comb_storage::format::delta::{CursorDelta, CursorState, Delta};
use comb_storage::format::ledger::{Effect, LedgerDelta, Operation};

use super::Staging;
use crate::protocol::BrokerError;
use crate::state::State;

pub(super) fn check_record(state: &State, delta: &Delta<'_>) {
    match delta {
        Delta::Cursor(cursor) => check_cursor(state, cursor),
        Delta::Queue(def) => assert!(
            def.queue >= state.next_queue() || state.queues().contains_key(&def.queue),
            "invariant violated: queue id {} is reused",
            def.queue
        ),
        Delta::Partition(def) => assert!(
            def.partition >= state.next_partition(),
            "invariant violated: partition id {} is reused",
            def.partition
        ),
        Delta::PartitionStart { partition, start } => assert!(
            state.loaded(*partition).is_none_or(|known| *start <= known.next),
            "invariant violated: partition {partition} would start at {start}, after its end"
        ),
        Delta::Ledger(LedgerDelta::Contract(def)) => {
            let current = state.ledger().current(def.group);
            assert!(
                current.is_none_or(|current| current.version < def.version),
                "invariant violated: the contract version of group {} does not rise",
                def.group
            );
        }
        Delta::Ledger(ledger) => ledger.operations().iter().for_each(|new| check_fence(state, new)),
        _ => {}
    }
}

/// A cursor or a lease beyond the end of its partition would skip the next messages.
fn check_cursor(state: &State, delta: &CursorDelta) {
    let reach =
        |cursor: CursorState| cursor.lease.map_or(cursor.next, |lease| cursor.next.max(lease.end.next()));
    let Some(end) = state.loaded(delta.partition).map(|partition| partition.next) else { return };
    let stored = || state.cursor((delta.partition, delta.group)).unwrap_or_default();
    assert!(
        reach(delta.state) <= end || reach(delta.state) <= reach(stored()),
        "invariant violated: a cursor passes the end of its partition at {end}: {delta:?}"
    );
}

/// A fence that falls would make the token of an earlier owner valid again.
pub(super) fn check_fence(state: &State, new: &Operation) {
    let Some(old) = state.ledger().operations.shared_fields(new.id) else { return };
    // The end of a lease can raise the fence of an unowned operation by one, between two acks that were planned together.
    let issued = old.fence.saturating_sub((old.owner.is_none() && old.effect == Effect::Unknown).into());
    // The placeholder for unreadable evidence is replaced by a new operation with the same id.
    let is_replaced =
        || state.ledger().operations.get(&new.id).is_some_and(|old| old.fingerprint != new.fingerprint);
    assert!(
        new.fence >= issued || is_replaced(),
        "invariant violated: the fence of operation {} falls from {} to {}",
        new.id,
        old.fence,
        new.fence
    );
}

impl Staging<'_> {
    /// Rejects a request that needs records of this format version before the cluster has committed it. `what` names
    /// the feature, for example "the option partitionIdleSeconds". Call it before staging anything.
    pub(crate) fn require_format(&self, version: u16, what: &str) -> Result<(), BrokerError> {
        if self.state.allows_format(version) {
            return Ok(());
        }
        Err(BrokerError::UpgradePending(format!(
            "{what} needs format version {version}, and the cluster stays at version {} until every member has been \
             upgraded; upgrade or remove the older members that `combctl cluster status` lists, then repeat the request",
            self.state.format_version()
        )))
    }

    /// An older member would take such a record for corruption, so staging it is a bug.
    pub(super) fn assert_format(&self, version: u16, name: &str) {
        assert!(
            self.state.allows_format(version),
            "a {name} record needs format version {version}; check `allows_format` or `require_format` first"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use comb_storage::engine::Machine;
    use comb_storage::format::FORMAT_VERSION;
    use comb_storage::format::attribute::{Label, Owner};
    use comb_storage::format::delta::Cause;
    use comb_storage::format::row::Space;
    use comb_storage::types::{GroupId, Offset, PartitionId};

    use super::*;
    use crate::state::rows::Row;
    use crate::tests::bench::{Bench, pop};

    fn two_messages() -> Bench {
        let mut bench = Bench::new();
        bench.push("q", "p", 2);
        bench.pop(pop("q"));
        bench
    }

    fn cursor_at(next: u64) -> Delta<'static> {
        let state = CursorState { next: Offset(next), ..CursorState::default() };
        Delta::Cursor(CursorDelta { partition: PartitionId(1), group: GroupId(1), cause: Cause::Ack, state })
    }

    #[test]
    #[should_panic(expected = "a cursor passes the end of its partition at 2")]
    fn a_cursor_cannot_pass_the_end() {
        two_messages().core.stage(&cursor_at(3));
    }

    #[test]
    fn a_stored_violation_is_recovered_and_can_be_written_again() {
        let mut bench = two_messages();
        bench.core.state.apply(&cursor_at(3)).expect("recovery accepts it");
        check_record(&bench.core.state, &cursor_at(3));
    }

    #[test]
    #[should_panic(expected = "would start at 3, after its end")]
    fn retention_cannot_pass_the_end() {
        two_messages().core.stage(&Delta::PartitionStart { partition: PartitionId(1), start: Offset(3) });
    }

    #[test]
    #[should_panic(expected = "falls from 5 to 4")]
    fn a_fence_cannot_fall() {
        let mut bench = Bench::new();
        for fence in [5, 5, 4] {
            let operation = Arc::new(Operation { fence, ..Operation::default() });
            bench.core.with(|cx, _| cx.room(4096)).expect("an empty commit");
            bench.core.stage(&Delta::Ledger(LedgerDelta::Operation(operation)));
        }
    }

    #[test]
    #[should_panic(expected = "a key's version goes from 6 to 6")]
    fn the_version_of_a_key_must_rise() {
        let mut bench = Bench::new();
        for version in [5, 6, 6] {
            bench.core.with(|cx, _| cx.room(4096)).expect("an empty commit");
            bench.core.with(|cx, _| cx.put_row(Space::KeyValue, Row::new(b"n\0k", b"1", version, None)));
        }
    }

    fn mixed_cluster() -> Bench {
        let mut bench = Bench::new();
        bench.core.state.set_format_version(FORMAT_VERSION - 1);
        bench
    }

    #[test]
    fn a_single_node_allows_the_newest_format() {
        assert_eq!(Bench::new().core.with(|cx, _| cx.require_format(FORMAT_VERSION, "a label")), Ok(()));
    }

    #[test]
    fn a_mixed_cluster_rejects_what_needs_the_newest_format() {
        mixed_cluster().core.with(|cx, _| {
            assert!(cx.state.allows_format(FORMAT_VERSION - 1));
            let error = cx.require_format(FORMAT_VERSION, "a label").expect_err("too early");
            let BrokerError::UpgradePending(text) = error else { panic!("{error}") };
            assert!(text.starts_with(&format!("a label needs format version {FORMAT_VERSION}")), "{text}");
        });
    }

    #[test]
    #[should_panic(expected = "a label record needs format version")]
    fn staging_a_record_too_early_is_caught() {
        mixed_cluster().core.with(|cx, _| cx.set_attribute(Owner::Log, Label(1)));
    }
}
