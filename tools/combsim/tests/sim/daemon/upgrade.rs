//! The first start on a format version 1 directory survives a power cut after any disk operation.

use std::fs;
use std::path::Path;

use comb_broker::state::State;
use comb_storage::engine::recovery::recover;
use comb_storage::engine::{Layout, Machine};
use comb_storage::io::{AlignedBuf, Fs, FsFile, OpenMode};
use comb_storage::types::LogId;

use super::*;

/// Writes a compressed fixture durably to a simulated disk.
fn install(disk: &SimDisk, from: &Path, to: &Path) {
    disk.fs().create_dir(to).unwrap();
    let mut paths: Vec<_> = fs::read_dir(from).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    for path in paths {
        let target = to.join(path.file_stem().unwrap());
        if path.is_dir() {
            install(disk, &path, &target);
        } else {
            let bytes = zstd::decode_all(fs::File::open(path).unwrap()).unwrap();
            let file = disk.fs().open(&target, OpenMode::Create).unwrap();
            file.write_at(0, &AlignedBuf::from(bytes.as_slice())).unwrap();
            file.sync_data().unwrap();
        }
    }
    disk.fs().sync_dir(to).unwrap();
}

/// Every record and span that recovery finds.
fn recovered(disk: &SimDisk, settings: &BrokerSettings) -> Result<Vec<String>, String> {
    let layout = Layout::new(&settings.data);
    let recovered = recover::<State, _>(&disk.fs(), &layout, &settings.engine, LogId(1), &|_, _| {});
    let state = recovered.map_err(|error| error.to_string())?.machine;
    let spans = state.partitions().values().flat_map(|partition| partition.spans.iter());
    let mut found: Vec<_> =
        spans.map(|span| format!("{:?}", (span.segment(), span.base, span.end()))).collect();
    state.snapshot(&mut |delta| found.push(format!("{delta:?}")));
    found.sort();
    Ok(found)
}

/// Cuts the power after the first step on a version 1 directory, and returns the task types of that step.
pub(crate) fn interrupt_first_step() -> std::collections::BTreeSet<&'static str> {
    let (settings, disk) = (Profile::new(1).settings, SimDisk::new(1, Faults::crashes_only()));
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/upgrade/v1/killed/files");
    install(&disk, &fixture, &settings.data);
    disk.fs().sync_dir(settings.data.parent().unwrap()).unwrap();
    let (clock, hands) = Clock::manual(1_000_000, 1_700_000_000_000_000);
    let mut process = Process::start(&disk, &clock, &hands, 1, &settings).unwrap();
    comb_broker::sim::take_stepped_tasks();
    process.step_awake();
    disk.crash();
    disk.settle(Crash::Power);
    assert!(recovered(&disk, &settings).unwrap().len() > 20);
    comb_broker::sim::take_stepped_tasks()
}

#[test]
fn the_upgrade_survives_a_power_cut_at_each_step() {
    let settings = Profile::new(1).settings;
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/upgrade/v1");
    for fixture in ["stopped", "killed"] {
        let installed = |seed| {
            let disk = SimDisk::new(seed, Faults::crashes_only());
            install(&disk, &fixtures.join(fixture).join("files"), &settings.data);
            disk.fs().sync_dir(settings.data.parent().unwrap()).unwrap();
            disk
        };
        let expected = recovered(&installed(0), &settings).unwrap();
        assert!(expected.len() > 20, "{expected:?}");
        for operations in 1.. {
            let disk = installed(operations);
            disk.crash_after(operations);
            let first = recovered(&disk, &settings);
            if !disk.crashed() {
                assert!(first.is_ok() && operations > 5, "{fixture} after {operations}: {first:?}");
                break;
            }
            disk.settle(Crash::Power);
            assert_eq!(recovered(&disk, &settings).as_ref(), Ok(&expected), "{fixture} after {operations}");
        }
    }
}
