//! How tasks borrow features, and when their results are released.

use comb_storage::format::attribute::{Label, Owner};
use comb_storage::types::Seq;
use tokio::sync::oneshot;

use crate::delivery::Dispatcher;
use crate::protocol::step::Interrupt;
use crate::runtime::completions::{Completions, ReleaseBarrier};
use crate::staging::Staging;
use crate::staging::task::{Call, Progress, Release, Task, typed};
use crate::tests::bench::{Bench, pop, waiting};

fn after(commit: u64) -> ReleaseBarrier {
    ReleaseBarrier { commit: Seq(commit), confirmation: 0 }
}

#[test]
fn a_result_is_released_with_its_commit() {
    let mut completions = Completions::default();
    for commit in [4, 4, 5] {
        completions.push(after(commit), Call::boxed(CountPolls, None));
    }
    assert_eq!([3, 4, 5].map(|durable| completions.release(after(durable), Seq(5)).count()), [0, 2, 1]);
}

#[test]
#[should_panic = "counts as durable"]
fn releasing_the_open_commit_stops_the_process() {
    drop(Completions::default().release(after(5), Seq(4)));
}

#[test]
#[should_panic = "but depends on"]
fn a_result_that_waits_for_too_early_a_commit_stops_the_process() {
    let mut completions = Completions::default();
    for commit in [5, 4] {
        completions.push(after(commit), Call::boxed(CountPolls, None));
    }
}

/// Stores the number of long polls.
struct CountPolls;

impl Task for CountPolls {
    type Output = usize;
    type Uses<'a> = &'a mut Dispatcher;

    fn step(&mut self, cx: &mut Staging<'_>, dispatcher: Self::Uses<'_>) -> Result<usize, Interrupt> {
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
    let mut task = Call::boxed(CountPolls, Some(sender));
    assert_eq!(bench.core.step_task(&mut task), Progress::Done(Release::Durable));
    assert!(result.try_recv().is_err(), "the result waits for durability");
    task.complete();
    assert_eq!(result.try_recv().map(typed::<<CountPolls as Task>::Output, _>), Ok(Ok(1)));
    assert_eq!(bench.recover().core.state.attributes().get(Owner::Log), Some(&Label(1)));
}
