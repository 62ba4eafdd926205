//! Leases idle partitions, so that exactly one runner closes their windows.
//!
//! A claim is an ordinary lease whose span is empty: it ends just before the cursor.

use comb_storage::format::delta::{Cause, CursorState, Lease};
use comb_storage::types::{LeaseId, Offset, PartitionId, WallTime};

use super::queries::Stream;
use super::source;
use crate::delivery::Dispatcher;
use crate::protocol::Reference;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::cursors::live_lease;
use crate::state::journal::DELTA_BYTES;

pub enum ClaimStatus {
    /// The caller holds it until this time.
    Claimed(WallTime),
    /// Another lease, or a pause or limit of the group, holds it until this time.
    Busy(WallTime),
    Backlog,
    Missing,
}

pub struct Claims {
    pub lease: LeaseId,
    /// No claimed partition has an unread message that is older than this.
    pub now: WallTime,
    /// The name and status of each requested partition.
    pub partitions: Vec<(String, ClaimStatus)>,
}

pub struct ClaimIdle {
    query: u128,
    group: Option<String>,
    partitions: Vec<Reference<PartitionId>>,
    seconds: u64,
    progress: Option<Claims>,
}

impl ClaimIdle {
    pub fn new(
        query: u128,
        group: Option<String>,
        partitions: Vec<Reference<PartitionId>>,
        seconds: u64,
    ) -> ClaimIdle {
        ClaimIdle { query, group, partitions, seconds, progress: None }
    }
}

impl Task for ClaimIdle {
    /// `None` for an unknown query.
    type Output = Option<Claims>;
    type Uses<'a> = &'a mut Dispatcher;

    fn step(
        &mut self,
        cx: &mut Staging<'_>,
        dispatcher: Self::Uses<'_>,
    ) -> Result<Option<Claims>, Interrupt> {
        let Some(stream) = Stream::with_id(cx, self.query) else { return Ok(None) };
        cx.state.need(
            self.partitions
                .iter()
                .filter_map(|requested| if let Reference::Id(id) = requested { Some(*id) } else { None }),
        )?;
        let group = self.group.get_or_insert_with(|| stream.group());
        let start = || Claims { lease: cx.mint_lease(), now: cx.moment(), partitions: Vec::new() };
        let claims = self.progress.get_or_insert_with(start);
        for requested in self.partitions.iter().skip(claims.partitions.len()) {
            let result = match requested {
                Reference::Id(id) => {
                    claim(cx, dispatcher, (stream.query().source, group), *id, claims.lease, self.seconds)?
                }
                Reference::Absent | Reference::Malformed => None,
            };
            claims.partitions.push(result.unwrap_or((String::new(), ClaimStatus::Missing)));
        }
        Ok(self.progress.take())
    }
}

/// `None` unless the partition and the group belong to the queue.
fn claim(
    cx: &mut Staging<'_>,
    dispatcher: &mut Dispatcher,
    (queue, group): (&str, &str),
    id: PartitionId,
    lease: LeaseId,
    seconds: u64,
) -> Result<Option<(String, ClaimStatus)>, Interrupt> {
    let found = source(cx, id).filter(|(_, found)| *found.name == *queue).and_then(|(partition, queue)| {
        let group = cx.state.groups().get(queue.groups.get(group)?)?;
        let is_readable =
            partition.next > Offset(0) && partition.lane_of().is_none_or(|owner| owner == group.id);
        is_readable.then_some((partition, group))
    });
    let Some((partition, group)) = found else { return Ok(None) };
    let cursor = cx.state.cursor_or_seed(partition, group).map_err(|lookup| Wait::Index(vec![lookup]))?;
    let (name, group) = (partition.name.to_string(), group.id);
    let status = match live_lease(&cursor, cx.now) {
        Some(other) => ClaimStatus::Busy(cx.wall_of(other.expires)),
        None if cursor.next < partition.next => ClaimStatus::Backlog,
        None => {
            cx.room(DELTA_BYTES)?;
            let lease =
                Lease { id: lease, end: Offset(cursor.next.0 - 1), expires: cx.now.plus_seconds(seconds) };
            let state = CursorState { lease: Some(lease), ..cursor };
            match dispatcher
                .lease_if_allowed(cx, (id, group), |cx| cx.stage_cursor((id, group), Cause::Claim, state))
            {
                Ok(()) => {
                    cx.meters.all.streams.claims.add(1);
                    ClaimStatus::Claimed(cx.wall_of(lease.expires))
                }
                Err(retry) => ClaimStatus::Busy(cx.wall_of(retry)),
            }
        }
    };
    Ok(Some((name, status)))
}
