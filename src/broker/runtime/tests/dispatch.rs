//! Commands, replies and tasks at the boundary of the runtime.

use tokio::sync::oneshot;

use crate::broker::delivery::Dispatcher;
use crate::broker::protocol::BrokerError;
use crate::broker::protocol::evidence::LedgerReply;
use crate::broker::protocol::step::Interrupt;
use crate::broker::runtime::command::{Command, Reply};
use crate::broker::runtime::pairs::{DeleteQueueRequest, Paired, StepsRequest};
use crate::broker::runtime::work::{Step, Work};
use crate::broker::staging::Staging;
use crate::broker::staging::task::{AnyTask, Call, Task};
use crate::broker::state::journal::Journal;
use crate::broker::tests::bench::{Bench, pop, waiting};
use crate::format::attribute::Owner;
use crate::format::attribute::tests::Label;

#[test]
fn the_reply_of_another_command_is_an_error() {
    assert_eq!(DeleteQueueRequest::output(Reply::DeleteQueue(true)), Ok(true));
    assert!(matches!(DeleteQueueRequest::output(Reply::Trace), Err(BrokerError::OutcomeUnknown(_))));
    assert!(matches!(
        StepsRequest::output(Reply::Ledger(LedgerReply::Noted)),
        Err(BrokerError::OutcomeUnknown(_))
    ));
}

#[test]
fn a_command_that_bypasses_work_new_is_executed() {
    let (_, step) = Bench::new().step(Work::Plain(Command::Push(Vec::new())));
    assert!(matches!(step, Step::Done(Reply::Push(_))));
}

/// Stores the number of long polls.
struct CountPolls;

impl Task for CountPolls {
    type Output = usize;
    type Uses<'a> = &'a mut Dispatcher;

    fn step(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        dispatcher: Self::Uses<'_>,
    ) -> Result<usize, Interrupt> {
        cx.reserve(8)?;
        cx.set_attribute(Owner::Log, Label(dispatcher.parked_pops() as u64));
        Ok(dispatcher.parked_pops())
    }
}

#[test]
fn an_unlisted_task_borrows_a_feature_and_logs_its_records() {
    let mut bench = Bench::new();
    bench.park(waiting(pop("q")));
    let (sender, mut result) = oneshot::channel();
    let mut task: AnyTask = Box::new(Call::new(CountPolls, Some(sender)));
    let complete = bench.core.step_task(&mut task).expect("not blocked").expect("a completion");
    assert!(result.try_recv().is_err(), "the result waits for durability");
    complete();
    assert_eq!(result.try_recv(), Ok(Ok(1)));
    assert_eq!(bench.recover().core.state.attributes.get(Owner::Log), Some(&Label(1)));
}
