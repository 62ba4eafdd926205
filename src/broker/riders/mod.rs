//! A transaction with key-value operations, timers and positions.

use std::sync::Arc;

use comb_storage::types::{GroupId, QueueId};

use crate::delivery::Dispatcher;
use crate::delivery::positions::{self, CursorPosition, Move, PositionError};
use crate::evidence::EvidenceKeeper;
use crate::kv;
use crate::protocol::step::Interrupt;
use crate::protocol::{RetryAfter, Transaction};
use crate::queue::transaction::rider::{Decided, Rider, RiderFootprint};
use crate::queue::transaction::{TransactionWork, transaction};
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::staging::ownership::Parts;
use crate::staging::rows::TableFull;
use crate::staging::task::tasks;
use crate::timers::Timers;
use crate::timers::schedule::{TimerOp, TimerOutcome, TimerRider};

/// Each of these groups costs the request another task.
const NEW_GROUPS_MAX: usize = 8;

/// The riders of a request, in the order in which they are decided.
#[derive(Default)]
pub struct Riders {
    pub positions: Vec<CursorPosition>,
    pub kv: Vec<kv::Op>,
    pub timers: Vec<TimerOp>,
    /// See `Rider::is_split`.
    pub is_split: bool,
}

impl Riders {
    pub fn count(&self) -> usize {
        self.positions.len() + self.kv.len() + self.timers.len()
    }
}

#[derive(Default)]
pub struct RiderResults {
    pub kv: Vec<kv::Outcome>,
    pub timers: Vec<TimerOutcome>,
    /// The queue and the name of the first few groups that the positions have registered.
    pub new_groups: Vec<(Arc<str>, Arc<str>)>,
    /// Whether a position names a partition that does not exist.
    pub misses_partitions: bool,
}

pub enum RiderRejection {
    Position(usize, PositionError),
    Precondition(kv::Precondition),
    Full(TableFull),
}

pub type RiderReply = Decided<RiderResults, RiderRejection>;

pub struct RiderTransaction {
    work: TransactionWork,
    riders: Riders,
}

impl RiderTransaction {
    pub fn new(transaction: Transaction, delays: &[Option<RetryAfter>], riders: Riders) -> RiderTransaction {
        RiderTransaction { work: TransactionWork::new(transaction, delays), riders }
    }
}

tasks! {
    impl Task for RiderTransaction => RiderReply {
        |task, cx, dispatcher: Dispatcher, keeper: EvidenceKeeper, retention: Retention, timers: Timers| {
            let mut registered = Vec::new();
            let rider = Combined {
                positions: &task.riders.positions,
                registered: &mut registered,
                kv: &task.riders.kv,
                is_split: task.riders.is_split,
                timers: TimerRider::new(cx, timers, &mut task.riders.timers)?,
            };
            let result = transaction(cx, dispatcher, keeper, retention, &mut task.work, rider);
            registered.into_iter().for_each(|(queue, group)| dispatcher.scan_group(cx, keeper, queue, group));
            result
        };

        fn push_cost(&self) -> u64 {
            if self.riders.positions.is_empty() { self.work.push_cost() } else { 0 }
        }
    }
}

struct Combined<'a> {
    positions: &'a [CursorPosition],
    registered: &'a mut Vec<(QueueId, GroupId)>,
    kv: &'a [kv::Op],
    is_split: bool,
    timers: TimerRider<'a>,
}

impl<'a> Rider for Combined<'a> {
    type Plan = (Vec<Move>, kv::Plan, <TimerRider<'a> as Rider>::Plan);
    type Output = RiderResults;
    type Rejection = RiderRejection;

    fn list(&self, parts: &mut Parts<'_>) {
        self.positions.iter().for_each(|position| parts.partition(&position.queue, &position.partition));
        kv::list(self.kv, parts);
        self.timers.list(parts);
    }

    fn is_split(&self) -> bool {
        self.is_split
    }

    fn removed_timers(&self, cx: &Staging<'_>) -> Vec<u64> {
        self.timers.removed_timers(cx)
    }

    fn plan(
        &self,
        cx: &Staging<'_>,
        footprint: &mut RiderFootprint<'_>,
    ) -> Result<Result<Self::Plan, RiderRejection>, Interrupt> {
        let (moves, position_bytes) = match positions::plan(cx, self.positions, &footprint.cursors)? {
            Ok(planned) => planned,
            Err((index, error)) => return Ok(Err(RiderRejection::Position(index, error))),
        };
        positions::admit(cx, self.positions, &moves)?;
        let kv = match kv::plan(cx, self.kv) {
            Ok(plan) => plan,
            Err(kv::Rejection::Precondition(failed)) => return Ok(Err(RiderRejection::Precondition(failed))),
            Err(kv::Rejection::Full(full)) => return Ok(Err(RiderRejection::Full(full))),
        };
        footprint.cursors.extend(moves.iter().filter_map(Move::cursor));
        footprint.record_bytes += position_bytes + kv.record_bytes();
        footprint.adds_data |=
            kv.adds_data() || self.positions.iter().any(|position| position.metadata.is_some());
        Ok(self.timers.plan(cx, footprint)?.map(|timers| (moves, kv, timers)).map_err(RiderRejection::Full))
    }

    fn is_temporary(rejection: &RiderRejection) -> bool {
        matches!(rejection, RiderRejection::Full(_))
    }

    fn stage(self, cx: &mut Staging<'_>, (moves, kv, timers): Self::Plan) -> RiderResults {
        let misses_partitions = moves.iter().any(Move::misses_partition);
        *self.registered = positions::stage(cx, self.positions, moves);
        let names = |(queue, group): &(QueueId, GroupId)| {
            Some((cx.state.queues().get(queue)?.name.clone(), cx.state.groups().get(group)?.name.clone()))
        };
        let new_groups = self.registered.iter().take(NEW_GROUPS_MAX).filter_map(names).collect();
        RiderResults {
            kv: kv.stage(cx),
            timers: self.timers.stage(cx, timers),
            new_groups,
            misses_partitions,
        }
    }
}
