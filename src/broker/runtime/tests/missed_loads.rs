//! A task that forgets to load a partition must not take it for deleted.

use comb_storage::format::attribute::{Label, Owner};
use comb_storage::types::PartitionId;
use tokio::sync::oneshot;

use crate::protocol::BrokerError;
use crate::staging::task::{Call, tasks, typed};
use crate::tests::bench::Bench;

const ON_DISK: PartitionId = PartitionId(7);

/// Says whether a partition exists, without waiting for it.
struct Exists {
    id: PartitionId,
    stages: bool,
}

tasks! {
    impl Task for Exists => bool {
        |task, cx| {
            let exists = cx.state.loaded(task.id).is_some();
            if task.stages {
                cx.reserve(8)?;
                cx.set_attribute(Owner::Log, Label(exists.into()));
            }
            Ok(exists)
        };
    }
}

fn run(bench: &mut Bench, task: Exists) -> Result<bool, BrokerError> {
    let (sender, mut result) = oneshot::channel();
    let mut call = Call::boxed(task, Some(sender));
    bench.core.step_task(&mut call);
    call.complete();
    typed(result.try_recv().expect("a result"))
}

fn with_a_partition_on_disk() -> Bench {
    let mut bench = Bench::new();
    bench.core.state.pretend_stored(ON_DISK);
    bench
}

#[test]
fn a_missed_load_fails_its_request_and_no_other() {
    let mut bench = with_a_partition_on_disk();
    let error = run(&mut bench, Exists { id: ON_DISK, stages: false }).expect_err("a failure").to_string();
    assert!(error.contains("missed_loads.rs") && error.contains("without loading it"), "{error}");
    assert_eq!(run(&mut bench, Exists { id: PartitionId(8), stages: true }), Ok(false));
}

#[test]
#[should_panic(expected = "without loading it")]
fn nothing_is_staged_after_a_missed_load() {
    run(&mut with_a_partition_on_disk(), Exists { id: ON_DISK, stages: true }).ok();
}
