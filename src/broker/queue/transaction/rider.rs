//! Defines *riders*: changes of other features, such as keys, timers or stream state, that commit together with a
//! transaction or not at all.

use std::convert::Infallible;

use comb_storage::types::Offset;

use crate::protocol::step::Interrupt;
use crate::protocol::{PushGroup, TransactionReply};
use crate::staging::Staging;
use crate::staging::ownership::Parts;
use crate::state::cursors::CursorKey;

/// A part of a transaction besides its steps, acks and pushes. It is planned and staged after those.
pub(crate) trait Rider {
    /// What `plan` decided. It is dropped if the transaction waits or rolls back.
    type Plan;
    type Output;
    /// Why the rider rolls the transaction back.
    type Rejection;

    /// Lists the names that a shard must own.
    fn list(&self, _: &mut Parts<'_>) {}

    /// Whether the client has split its work by shard, so that the parts need no common routing key.
    fn is_split(&self) -> bool {
        false
    }

    /// The sorted row versions of the timers that it cancels or replaces. The transaction may push their ids.
    fn removed_timers(&self, _: &Staging<'_>) -> Vec<u64> {
        Vec::new()
    }

    /// Plans the change against the state before the transaction, and adds the space that it needs to `footprint`.
    fn plan(
        &self,
        cx: &Staging<'_>,
        footprint: &mut RiderFootprint<'_>,
    ) -> Result<Result<Self::Plan, Self::Rejection>, Interrupt>;

    /// Whether a transaction that got this rejection can succeed later without being changed.
    fn is_temporary(_: &Self::Rejection) -> bool {
        false
    }

    /// Stages a plan that was made in this step. The commit has capacity for its footprint.
    fn stage(self, cx: &mut Staging<'_>, plan: Self::Plan) -> Self::Output;
}

/// The transaction's reply, with the rider's output if it committed; or the rider's rejection.
pub(crate) type Decided<Output, Rejection> = Result<(TransactionReply, Option<Output>), Rejection>;

/// The space that a rider needs in the commit, and the cursors that it moves.
#[derive(Debug, Default)]
pub(crate) struct RiderFootprint<'a> {
    /// The pushes of the transaction.
    pub(crate) pushes: &'a [PushGroup],
    /// The maximum size of the rider's records.
    pub(crate) record_bytes: u64,
    /// Whether the rider adds data, so that the transaction must be rejected if the disk is full.
    pub(crate) adds_data: bool,
    /// The cursors that the transaction moves, with their next offsets. It starts with those of the acks.
    pub(crate) cursors: Vec<(CursorKey, Offset)>,
}

impl Rider for () {
    type Plan = ();
    type Output = ();
    type Rejection = Infallible;

    fn plan(&self, _: &Staging<'_>, _: &mut RiderFootprint<'_>) -> Result<Result<(), Infallible>, Interrupt> {
        Ok(Ok(()))
    }

    fn stage(self, _: &mut Staging<'_>, (): ()) {}
}
