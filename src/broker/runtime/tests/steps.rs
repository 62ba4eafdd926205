//! Steps of the storage thread: the time that a task gets, and how its result returns.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::pin::pin;
use std::sync::{Arc, mpsc as std_mpsc};
use std::task::{Context, Wake};
use std::time::Duration;

use comb_storage::io::sim::{Faults, SimDisk, SimFs, SimRing};
use comb_storage::io::{Clock, IdSource, ManualClock, Waker};
use comb_storage::types::{LogId, LogTime};
use futures_util::FutureExt as _;
use tokio::sync::oneshot;

use crate::rules::create::queue_on_use;
use crate::runtime::handle::Handle;
use crate::runtime::handle::relay::complete_tasks;
use crate::runtime::start::{Assembled, Seams, assemble};
use crate::runtime::status::{Phase, Status};
use crate::staging::task::{Call, tasks};

struct Run(Option<Box<dyn FnOnce(LogTime) + Send>>);

struct CreateQueue(String);

tasks! {
    impl Task for CreateQueue => () {
        |task, cx| { queue_on_use(cx, &task.0); Ok(()) };
    }

    impl Task for Run => () {
        |task, cx| { task.0.take().unwrap()(cx.now); Ok(()) };
    }
}

fn send(handle: &Handle, work: impl FnOnce(LogTime) + Send + 'static) {
    let task = Call::boxed(Run(Some(Box::new(work))), None);
    handle.submit(task.into(), 1).unwrap();
}

fn start() -> (Assembled<SimFs, SimRing>, Arc<Status>, ManualClock) {
    let (clock, hands) = Clock::manual(1_000_000, 1_700_000_000_000_000);
    let (disk, status) = (SimDisk::new(1, Faults::none()), Arc::new(Status::default()));
    let ids = IdSource::seeded(clock.clone(), 1);
    let seams = Seams { fs: disk.fs(), ring: disk.ring(hands.clone()), clock, ids };
    let settings = crate::runtime::settings::broker_settings(&crate::config::Config::defaults());

    (assemble(seams, &settings, Arc::clone(&status)).unwrap(), status, hands)
}

/// A lease that counted from an earlier time would end while its holder still relies on it.
#[test]
fn a_task_that_arrives_during_a_step_gets_no_earlier_time() {
    const PAUSE_US: u64 = 500;
    let (mut assembled, _, hands) = start();
    let (shared, (sender, elapsed)) = (assembled.handle.clone(), std_mpsc::channel());
    send(&assembled.handle, move |first| {
        hands.advance_us(PAUSE_US);
        send(&shared, move |second| sender.send(second.0 - first.0).unwrap());
    });
    (0..2).for_each(|_| assert_eq!(assembled.storage.work(), None));
    assert_eq!(elapsed.try_recv(), Ok(PAUSE_US));
}

/// Otherwise a client that gets a 507 could still see a healthy daemon, or a full disk after its push was stored.
#[test]
fn the_status_is_current_when_a_result_arrives() {
    struct Caller(Arc<Status>, std_mpsc::Sender<Phase>);

    impl Wake for Caller {
        fn wake(self: Arc<Self>) {
            self.1.send(self.0.phase()).unwrap();
        }
    }

    let (mut assembled, status, _) = start();
    let ((phases, seen), (sender, mut response)) = (std_mpsc::channel(), oneshot::channel());
    let caller = Arc::new(Caller(Arc::clone(&status), phases)).into();
    assert!(response.poll_unpin(&mut Context::from_waker(&caller)).is_pending());
    // The disk has space, so the step that runs the task ends this phase.
    status.enter(Phase::Full);
    let task = Call::boxed(Run(Some(Box::new(|_| ()))), Some(sender));
    assembled.handle.submit(task.into(), 1).unwrap();
    assembled.storage.work();
    assert_eq!(seen.try_recv(), Ok(Phase::Ready));
}

#[test]
fn a_step_that_only_responds_is_soon_followed_by_a_full_one() {
    let (mut assembled, status, _) = start();
    let (handle, storage, mut postponed) = (&assembled.handle, &mut assembled.storage, 0);
    status.enter(Phase::Ready);
    for round in 0..20 {
        let (sender, mut response) = oneshot::channel();
        let task = Call::boxed(CreateQueue(format!("q{round}")), Some(sender));
        handle.submit(task.into(), 1).unwrap();
        storage.work();
        let commit = storage.core.journal.staged();
        assert!(response.try_recv().is_err() && storage.core.journal.watermark() < commit);
        assert!((0..1000).any(|_| storage.step().is_none() && response.try_recv().is_ok()));
        assert!(storage.core.journal.watermark() >= commit);
        if storage.is_postponed {
            postponed += 1;
            assert!(storage.timeout.unwrap() <= Duration::from_millis(5));
            storage.step();
            assert!(!storage.is_postponed);
        }
    }
    assert!(postponed >= 10, "only {postponed} of 20 responses were sent without a full step");
}

#[test]
fn requests_in_a_row_postpone_the_upkeep_by_at_most_seven_commits() {
    let (mut assembled, status, _) = start();
    let (handle, storage, mut longest) = (&assembled.handle, &mut assembled.storage, 0);
    status.enter(Phase::Ready);
    for round in 0..100 {
        let (sender, mut response) = oneshot::channel();
        let task = Call::boxed(CreateQueue(format!("q{round}")), Some(sender));
        handle.submit(task.into(), 1).unwrap();
        storage.step();
        longest = longest.max(storage.short_commits);
        assert!(storage.short_commits == 0 || storage.timeout.unwrap() <= Duration::from_millis(5));
        assert!((0..1000).any(|_| storage.step().is_none() && response.try_recv().is_ok()));
    }
    assert_eq!(longest, 7);
    storage.step();
    assert_eq!(storage.short_commits, 0);
}

#[test]
fn requests_bypass_the_relay_only_while_they_are_alone() {
    let status = Arc::new(Status::default());
    let (ids, waker) = (IdSource::seeded(Clock::system(), 1), Waker::new().unwrap());
    let (handle, end) = Handle::new(1, 0, waker, Arc::clone(&status), ids, LogId(1));
    let mut relay = pin!(complete_tasks(handle.clone(), 0));
    let mut is_relayed = |requests: usize, has_others: bool| {
        assert!(end.relay_wakeups.send(()).is_ok() && relay.as_mut().now_or_never().is_none());
        let mut tasks = (0..requests).map(|_| Call::boxed(Run(None), None)).collect();
        let is_relayed = status.relay.complete(&mut tasks, has_others);
        assert_eq!(handle.is_busy(), is_relayed);
        is_relayed
    };
    for (requests, has_others) in [(2, false), (1, true)] {
        assert_eq!((0..20).position(|_| !is_relayed(1, false)), Some(7));
        assert!(is_relayed(requests, has_others));
    }
    assert_eq!((0..512).filter(|_| is_relayed(1, false)).count(), 16, "sharing is tried again");
}
