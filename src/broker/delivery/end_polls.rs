//! Ends long polls before a planned change of leader.

use super::Dispatcher;
use crate::broker::protocol::step::Interrupt;
use crate::broker::query::reads::waiting::Waiting;
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::journal::Journal;

/// Gives every parked pop and fetch its empty response.
pub(crate) struct EndPolls;

impl Task for EndPolls {
    type Output = ();
    type Uses<'a> = (&'a mut Dispatcher, &'a mut Waiting);

    fn step(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        (dispatcher, fetches): Self::Uses<'_>,
    ) -> Result<(), Interrupt> {
        dispatcher.release_all_parked(cx, fetches);
        Ok(())
    }
}
