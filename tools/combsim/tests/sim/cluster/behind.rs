//! Members write their data files in batches (`docs/adr/0096`).

use comb_storage::io::sim::{Crash, Faults};

use super::*;

fn with_large_files(seed: u64) -> (Cluster, usize, [usize; 2]) {
    three_with(seed, 16 << 20, |host| {
        let engine = &mut host.settings.engine;
        (engine.segment_bytes, engine.cursor_file_bytes) = (1 << 20, 1 << 20);
        (engine.pipeline_depth, engine.noop_idle_us) = (1, 1_000_000);
        (engine.checkpoint_cursor_bytes, engine.checkpoint_message_bytes) = (1 << 30, 1 << 30);
    })
}

#[test]
fn batches_save_writes() {
    let (mut cluster, ..) = with_large_files(1);
    cluster.hosts.iter().for_each(|host| host.disk.set_faults(Faults::none()));
    let operations = |cluster: &Cluster| cluster.hosts.iter().map(|host| host.disk.operations()).sum::<u64>();
    let before = operations(&cluster);
    (0..100).for_each(|number| push(&mut cluster, number, 100));
    // Writing and syncing each frame by itself takes 2,038 operations.
    let batched = operations(&cluster) - before;
    assert!(3 * batched < 2 * 2038, "{batched} operations for 100 pushes");
}

#[test]
fn a_power_cut_during_a_batch_needs_no_snapshot() {
    for operations in 1..30 {
        let (mut cluster, _, [follower, _]) = with_large_files(operations);
        let snapshots = snapshot_packets(&cluster);
        cluster.hosts[follower].disk.crash_after(operations);
        (0..20).for_each(|number| push(&mut cluster, number, 100));
        (0..3).for_each(|host| cluster.host(host).crash(Crash::Power));
        assert_eq!(read_on(&mut cluster, follower), Vec::from_iter(0..20));
        assert_eq!(snapshot_packets(&cluster), snapshots, "after {operations} operations");
    }
}
