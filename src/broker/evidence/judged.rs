//! The input and the result of deciding acks under a contract.

use comb_storage::format::alike::Batch;
use comb_storage::format::delta::CursorState;
use comb_storage::types::{LeaseId, OperationId};

use super::stage::Ahead;
use crate::operation::step::Report;
use crate::protocol::Reference;
use crate::protocol::evidence::AckEvidence;
use crate::rules::decide::Decision;
use crate::state::cursors::CursorKey;

/// What a group of acknowledgements is about.
pub(crate) struct Addressed {
    pub(crate) key: CursorKey,
    pub(crate) cursor: CursorState,
    /// The lease that its items name.
    pub(crate) lease: Reference<LeaseId>,
    /// Whether the decision is staged before anything else looks at its operations, so that they may be in `Judged::batch`.
    pub(crate) is_alone: bool,
}

/// What a group of acknowledgements under a contract comes to.
#[derive(Debug)]
pub(crate) struct Judged<'a> {
    /// The cursor, and what each item is answered.
    pub(crate) decision: Decision<'a>,
    /// Operations that change with it.
    pub(crate) operations: Ahead,
    /// More of them.
    pub(crate) batch: Option<Box<Batch>>,
    /// The operation of the message that is given up, if it goes to the lane and not to the dead letters.
    pub(crate) parked: Option<OperationId>,
    /// Cursors with an acknowledgement that may have waited for this.
    pub(crate) held_up: Vec<CursorKey>,
}

impl<'a> Judged<'a> {
    /// A decision without a contract.
    pub(crate) fn plain(decision: Decision<'a>) -> Judged<'a> {
        Judged { decision, operations: Ahead::default(), batch: None, parked: None, held_up: Vec::new() }
    }

    /// Whether it equals a decision that has no batch.
    pub(super) fn agrees_with(&self, general: &Judged<'a>) -> bool {
        let members = self.batch.iter().flat_map(|batch| batch.operations());
        self.operations.values().cloned().chain(members).eq(general.operations.values().cloned())
            && (&self.decision, self.parked, &self.held_up)
                == (&general.decision, general.parked, &general.held_up)
    }
}

/// The local commit that an ack reports.
pub(super) fn commit_report(sent: &AckEvidence) -> Report {
    Report { result: sent.evidence.result.clone(), ..Report::default() }
}
