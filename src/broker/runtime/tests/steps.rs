//! The time that the storage thread gives to a task.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::sync::{Arc, mpsc as std_mpsc};

use tokio::sync::mpsc;

use crate::broker::runtime::start::{Seams, assemble};
use crate::broker::runtime::status::Status;
use crate::broker::runtime::task_queue::enqueue;
use crate::broker::staging::task::{Call, tasks};
use crate::io::sim::{Faults, SimDisk};
use crate::io::{Clock, IdSource};
use crate::types::LogTime;

struct Run(Option<Box<dyn FnOnce(LogTime) + Send>>);

tasks! {
    impl Task for Run => () {
        |task, cx| { task.0.take().unwrap()(cx.now); Ok(()) };
    }
}

fn send(status: &Status, work: impl FnOnce(LogTime) + Send + 'static) {
    let task = Call::boxed(Run(Some(Box::new(work))), None);
    enqueue(&status.tasks.senders().unwrap().main, task.into()).unwrap();
}

/// A lease that counted from an earlier time would end while its holder still relies on it.
#[test]
fn a_task_that_arrives_during_a_step_gets_no_earlier_time() {
    const PAUSE_US: u64 = 500;
    let (clock, hands) = Clock::manual(1_000_000, 1_700_000_000_000_000);
    let (disk, status) = (SimDisk::new(1, Faults::none()), Arc::new(Status::default()));
    let ids = IdSource::seeded(clock.clone(), 1);
    let seams = Seams { fs: disk.fs(), ring: disk.ring(hands.clone()), clock, ids };
    let settings = crate::wiring::broker_settings(&crate::config::Config::defaults());
    let ((_requests, requests), (answers, _answers)) = (mpsc::channel(8), mpsc::unbounded_channel());
    let mut assembled = assemble(seams, &settings, requests, answers, Arc::clone(&status)).unwrap();

    let (shared, (sender, elapsed)) = (Arc::clone(&status), std_mpsc::channel());
    send(&status, move |first| {
        hands.advance_us(PAUSE_US);
        send(&shared, move |second| sender.send(second.0 - first.0).unwrap());
    });
    (0..2).for_each(|_| assert_eq!(assembled.storage.work(), None));
    assert_eq!(elapsed.try_recv(), Ok(PAUSE_US));
}
