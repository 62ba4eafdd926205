//! Commands, replies and tasks at the boundary of the runtime.

use tokio::sync::oneshot;

use crate::broker::delivery::Dispatcher;
use crate::broker::protocol::evidence::LedgerCall;
use crate::broker::protocol::pop::PopTicket;
use crate::broker::protocol::step::{Block, Caller, Interrupt};
use crate::broker::query::reads::fetch::{Fetch, FetchEntry};
use crate::broker::query::reads::{Read, ReadReply};
use crate::broker::runtime::compat::command::{Command, Reply};
use crate::broker::runtime::compat::work::{Step, Work};
use crate::broker::runtime::completions::{Completions, ReleaseBarrier};
use crate::broker::staging::Staging;
use crate::broker::staging::task::{Call, Progress, Release, Task, typed};
use crate::broker::tests::bench::{Bench, pop, span, spans, waiting};
use crate::broker::traces::NamesWork;
use crate::format::attribute::Owner;
use crate::format::attribute::tests::Label;
use crate::types::{Offset, Seq};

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

#[test]
fn the_released_adapter_blocks_parks_resumes_and_replies() {
    let mut bench = Bench::new();
    bench.pop(pop("q"));
    let group = bench.group_of("q", "p", &[1]).0;
    let hash = group.items.first().expect("one message").hash;
    let core = &mut bench.core;
    core.has_scheduler = false;
    let entry = FetchEntry { queue: "q".into(), partition: "p".into(), offset: Offset(0), bytes: 100 };
    let fetch = |ticket| {
        let (ticket, entries) = (PopTicket(ticket), [entry.clone()].into());
        Command::Read(Read::Fetch(Fetch {
            ticket,
            entries,
            messages: 1,
            bytes: 100,
            min_bytes: 1,
            wait_us: 9,
        }))
    };
    for (caller, command) in [(1, Command::Pop(waiting(pop("q")))), (2, fetch(2)), (3, fetch(3))] {
        assert!(matches!(core.execute(Caller(caller), &mut Work::new(command)), Step::Parked));
    }
    assert!(matches!(core.execute(Caller(0), &mut Work::new(Command::Gone(PopTicket(3)))), Step::Silent));
    assert!(matches!(core.answers.pop(), Some((Caller(3), Reply::Read(ReadReply::Fetch(_))))));

    // A caller may bypass `Work::new`.
    let mut push = Work::Plain(Command::Push(vec![group]));
    core.journal.room = Some(0);
    assert!(matches!(core.execute(Caller(0), &mut push), Step::Blocked(Block::Room)));
    core.journal.room = None;
    assert!(matches!(core.execute(Caller(0), &mut push), Step::Done(Reply::Push(_))));
    core.settle();
    let Some((Caller(1), Reply::Pop(reply))) = core.answers.pop() else { panic!("the pop still waits") };
    assert_eq!(spans(&reply), span("p", 0, 0));
    let Some((Caller(2), mut work)) = core.resumed.pop_front() else { panic!("the fetch still waits") };
    let Step::Done(Reply::Read(ReadReply::Fetch(found))) = core.execute(Caller(2), &mut work) else {
        panic!()
    };
    assert!(matches!(&*found, [found] if found.pieces.len() == 1));

    // The simulator sends the other kinds of command.
    for (command, expected) in [
        (Command::Return { lease: reply.lease.expect("a lease"), only: None }, "Silent"),
        (Command::Browse(Default::default()), "Done(Messages("),
        (Command::Message(bench.partition("q", "p"), hash), "Done(Message(Some("),
        (Command::Read(Read::Times(Vec::new())), "Done(Read(Times("),
        (Command::Read(Read::Changed(Default::default())), "Done(Read(Changed("),
        (Command::TraceNames(NamesWork::new(1, 0)), "Done(TraceNames("),
        (Command::Ledger(LedgerCall::Contracts(Default::default())), "Done(Ledger(Contracts("),
        (Command::Ledger(LedgerCall::Differing(Vec::new())), "Done(Ledger(Noted"),
        (Command::Pop(pop(&"q".repeat(500))), "Done(Failed(NameTooLong"),
    ] {
        let step = format!("{:?}", bench.core.execute(Caller(0), &mut Work::new(command)));
        assert!(step.starts_with(expected), "{step}");
    }
    assert!(bench.core.state.leases.is_empty(), "the lease was returned");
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
    assert_eq!(bench.recover().core.state.attributes.get(Owner::Log), Some(&Label(1)));
}
