//! Files that were prepared under other settings go at the next start, wherever the machine stops meanwhile.

use comb_storage::io::Clock;
use comb_storage::io::sim::{Crash, Faults, SimDisk};
use combsim::process::Process;
use combsim::profile::Profile;

#[test]
fn a_start_that_is_cut_short_while_it_removes_spares_leaves_no_gap() {
    let mut settings = Profile::new(1).settings;
    settings.engine.segment_bytes = 128 << 10;
    settings.engine.prepared_files = 3;
    let mut resized = settings.clone();
    resized.engine.segment_bytes = 64 << 10;
    let mut cut_short = 0;
    for seed in 0..3 {
        for operations in 1.. {
            let (clock, hands) = Clock::manual(1_000_000, 1_700_000_000_000_000);
            let disk = SimDisk::new(seed, Faults::crashes_only());
            let mut process = Process::start(&disk, &clock, &hands, 1, &settings).unwrap();
            for _ in 0..20 {
                while process.maintain() {}
                assert!(process.step_awake().is_none());
                hands.advance_us(1_000);
            }
            drop(process);
            disk.settle(Crash::Kill);
            disk.crash_after(operations);
            let started = Process::start(&disk, &clock, &hands, 2, &resized).is_ok();
            if !disk.crashed() {
                assert!(started);
                break;
            }
            cut_short += 1;
            disk.settle(Crash::Power);
            if let Err(error) = Process::start(&disk, &clock, &hands, 3, &resized) {
                panic!("disk {seed}, stopped after {operations} operations: {error}");
            }
        }
    }
    assert!(cut_short > 100, "{cut_short} starts were cut short");
}
