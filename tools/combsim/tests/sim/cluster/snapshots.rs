//! Nodes that fetch a copy of the data.

use comb_storage::io::sim::Crash;
use comb_storage::io::{AlignedBuf, Fs, FsFile, OpenMode};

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

#[test]
fn the_followers_of_a_converted_idle_node_fetch_one_snapshot() {
    for seed in 0..6 {
        let mut cluster = Cluster::new(seed, 3);
        cluster.host(0).run_alone(QUEUE, &vec![12_000; 1 + 2 * seed as usize]).unwrap();
        cluster.found().unwrap();
        cluster.heal().unwrap();
        (0..3).for_each(|host| assert_eq!(read_on(&mut cluster, host), Vec::from_iter(0..=2 * seed)));
        assert_eq!([0, 1, 2].map(|host| fetched_by(&mut cluster, host).0), [0, 1, 1]);
    }
}

#[test]
fn a_node_rejoins_although_more_is_written_during_its_snapshot_than_the_log_retains() {
    let (mut cluster, _, [slow, other]) = three(5, 0);
    (0..30).for_each(|number| push(&mut cluster, number, 25_000));
    cluster.host(slow).wipe();
    cluster.start(slow).unwrap();
    cluster.until("the transfer begins", |cluster| fetched_by(cluster, slow).0 == 1).unwrap();
    cluster.host(slow).is_storage_paused = true;
    (30..50).for_each(|number| push(&mut cluster, number, 25_000));
    assert!(cluster.host(other).problems().contains(&"not_ready"));
    let [needed, kept] = [slow, other].map(|host| cluster.host(host).status().unwrap());
    assert!(kept.purged_index <= needed.last_index, "the next leader has the entries too");
    assert_eq!(read_on(&mut cluster, slow), Vec::from_iter(0..50));
    assert_eq!(fetched_by(&mut cluster, slow).0, 1);
    rounds(&mut cluster, ELECTION_ROUNDS);
    assert!((0..3).all(|host| files(&cluster, host, "log").len() < 6), "the held entries are released");
}

#[test]
fn the_old_files_stay_until_the_snapshot_is_complete() {
    let (mut cluster, _, [lagging, _]) = three(6, 0);
    (0..5).for_each(|number| push(&mut cluster, number, 25_000));
    rounds(&mut cluster, ELECTION_ROUNDS);
    cluster.host(lagging).crash(Crash::Kill);
    (5..60).for_each(|number| push(&mut cluster, number, 25_000));
    let old = frames(&cluster, lagging, "seg");
    cluster.start(lagging).unwrap();
    let has_part = |cluster: &mut Cluster| {
        cluster.host(lagging).status().unwrap().snapshot.is_some_and(|(done, _)| done > 0)
    };
    cluster.until("a part has arrived", has_part).unwrap();
    cluster.host(lagging).crash(Crash::Power);
    assert_eq!(frames(&cluster, lagging, "seg"), old);
    assert!(cluster.host(lagging).disk.contents("/data/SUPERBLOCK".as_ref()).is_some());
    assert_eq!(read_on(&mut cluster, lagging), Vec::from_iter(0..60));
}
