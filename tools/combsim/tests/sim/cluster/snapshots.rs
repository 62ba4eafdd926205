//! Nodes that fetch a copy of the data.

use comb::io::sim::Crash;
use comb::io::{AlignedBuf, Fs, FsFile, OpenMode};

use super::*;

#[test]
fn a_wiped_node_returns_after_a_power_cut_during_its_snapshot() {
    let (mut cluster, _, [node, _]) = three(1, 0);
    (0..5).for_each(|number| push(&mut cluster, number, 25_000));
    // A long run tries every operation.
    let (mut cuts, stride) = (0, if std::env::var_os("COMBSIM_CLUSTER_SEEDS").is_some() { 1 } else { 5 });
    loop {
        cluster.host(node).wipe();
        cluster.host(node).disk.crash_after(cuts);
        cluster.heal().unwrap();
        if cluster.host(node).disk.seen().crashes == 0 {
            break;
        }
        cuts += stride;
    }
    assert!(cuts > 100, "{cuts}");
    cluster.host(node).disk.crash_after(u64::MAX);
    assert_eq!(read_on(&mut cluster, node), Vec::from_iter(0..5));
    cluster.compare_states().unwrap();
}

#[test]
fn a_lagging_node_fetches_only_the_segments_that_it_lacks() {
    let (mut cluster, _, [lagging, wiped]) = three(2, 0);
    (0..60).for_each(|number| push(&mut cluster, number, 25_000));
    rounds(&mut cluster, 20);
    cluster.host(lagging).crash(Crash::Kill);
    (60..70).for_each(|number| push(&mut cluster, number, 25_000));
    let packets = |cluster: &mut Cluster| {
        let before = snapshot_packets(cluster);
        cluster.heal().unwrap();
        snapshot_packets(cluster) - before
    };
    let partial = packets(&mut cluster);
    cluster.host(wiped).wipe();
    let full = packets(&mut cluster);
    assert!(partial > 0 && 2 * partial < full, "{partial} packets, and {full} for everything");
    assert_eq!(read_on(&mut cluster, lagging), Vec::from_iter(0..70));
}

#[test]
fn a_corrupt_segment_is_fetched_from_the_member_that_has_it_intact() {
    let (mut cluster, leader, [other, new]) = three(3, 0);
    (0..12).for_each(|number| push(&mut cluster, number, 25_000));
    rounds(&mut cluster, 20);
    for (host, segment) in [(leader, 0), (other, 2)] {
        let path = files(&cluster, host, "seg").remove(segment);
        let file = cluster.host(host).disk.fs().open(&path, OpenMode::Write).unwrap();
        file.write_at(8192, &AlignedBuf::zeroed(4096)).unwrap();
    }
    cluster.host(new).wipe();
    assert_eq!(read_on(&mut cluster, new), Vec::from_iter(0..12));
}

#[test]
fn a_donor_that_restarts_does_not_continue_a_transfer_from_another_image() {
    let (mut cluster, _, [new, _]) = three(4, 0);
    cluster.host(new).wipe();
    cluster.start(new).unwrap();
    // Every request for a list arrives again after its donor has restarted and committed more.
    cluster.network.recorded = Some(Vec::new());
    let has_list = |cluster: &mut Cluster| {
        cluster.host(new).status().unwrap().snapshot.is_some_and(|(_, total)| total > 0)
    };
    cluster.until("the transfer begins", has_list).unwrap();
    let mut requests = cluster.network.recorded.take().unwrap();
    requests.retain(|(from, _, packet)| *from == new && outline(packet.clone()).unwrap().asks_for_list);
    assert!(!requests.is_empty());
    cluster.host(new).is_paused = true;
    for donor in (0..3).filter(|host| *host != new) {
        cluster.host(donor).crash(Crash::Kill);
        cluster.start(donor).unwrap();
    }
    (0..8).for_each(|number| push(&mut cluster, number, 25_000));
    for (_, to, packet) in requests {
        cluster.host(to).node.as_ref().unwrap().receive(packet);
    }
    rounds(&mut cluster, 3);
    assert_eq!(read_on(&mut cluster, new), Vec::from_iter(0..8));
}
