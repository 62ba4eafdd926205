//! Removes the audience marks of expired messages.

use super::Staging;
use super::task::Task;
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::state::audiences::audience_key;
use crate::broker::state::journal::DELTA_BYTES;
use crate::format::attribute::policy::Audience;
use crate::types::{Offset, PartitionId};

/// Marks of expired messages that one step removes.
const PRUNED_PER_STEP: usize = 256;

impl Staging<'_> {
    /// Schedules the removal of the marks before a partition's new start.
    pub(super) fn watch_expired_audiences(&mut self, partition: PartitionId, start: Offset) {
        if self.state.audiences(partition, Offset(0)..start).next().is_some() {
            self.spawn(PruneAudiences(partition, start));
        }
    }
}

pub(crate) struct PruneAudiences(PartitionId, Offset);

impl Task for PruneAudiences {
    type Output = ();
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), Interrupt> {
        let PruneAudiences(partition, start) = *self;
        for _ in 0..PRUNED_PER_STEP {
            let first = cx.state.audiences(partition, Offset(0)..start).next();
            let Some((range, _)) = first.filter(|(range, _)| range.end <= start) else { return Ok(()) };
            cx.room(DELTA_BYTES).map_err(|_| Wait::Room)?;
            cx.remove_attribute::<Audience>(audience_key(partition, range.start));
        }
        Err(Wait::Yield.into())
    }
}
