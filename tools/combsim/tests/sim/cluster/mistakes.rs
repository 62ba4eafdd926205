//! What operators get wrong: old copies of a directory, and unequal settings.

use comb_cluster::replication::sim::set_authentication;
use comb_storage::io::sim::{Crash, Faults, SimDisk};
use comb_storage::io::{AlignedBuf, Fs, FsFile, OpenMode};

use super::*;

pub(crate) fn copy_of(disk: &SimDisk) -> SimDisk {
    let copy = SimDisk::new(1, Faults::crashes_only());
    let fs = copy.fs();
    comb_storage::engine::Layout::new("/data".as_ref()).create(&fs).unwrap();
    for path in disk.files() {
        fs.create_dir(path.parent().unwrap()).unwrap();
        let file = fs.open(&path, OpenMode::Create).unwrap();
        file.write_at(0, &AlignedBuf::from(&disk.contents(&path).unwrap()[..])).unwrap();
        file.sync_data().unwrap();
        fs.sync_dir(path.parent().unwrap()).unwrap();
    }
    copy
}

/// An old copy and a lagging node commit this many pushes. Returns the stopped node that has the original history.
fn outvoted(retained_bytes: u64, pushes: u64) -> (Cluster, usize) {
    let (mut cluster, leader, [restored, lagging]) = three(1, retained_bytes);
    push(&mut cluster, 0, 10);
    rounds(&mut cluster, ELECTION_ROUNDS);
    cluster.host(lagging).crash(Crash::Kill);
    let copy = copy_of(&cluster.host(restored).disk);
    (1..7).for_each(|number| push(&mut cluster, number, 15_000));
    rounds(&mut cluster, ELECTION_ROUNDS);
    cluster.hosts.iter_mut().for_each(|host| host.crash(Crash::Kill));
    cluster.host(restored).disk = copy;
    cluster.start(restored).unwrap();
    cluster.start(lagging).unwrap();
    (0..pushes).for_each(|number| push(&mut cluster, 100 + number, 15_000));
    (cluster, leader)
}

#[test]
fn an_outvoted_node_deletes_nothing_to_make_space_for_a_snapshot() {
    for free_kib in (300..=1200).step_by(100) {
        let (mut cluster, leader) = outvoted(0, 30);
        let used = cluster.host(leader).disk.used_bytes();
        cluster.host(leader).limit_disk(used + (free_kib << 10));
        cluster.start(leader).unwrap();
        rounds(&mut cluster, 5 * ELECTION_ROUNDS);
        let has_superblock = cluster.host(leader).disk.contents("/data/SUPERBLOCK".as_ref()).is_some();
        assert!(has_superblock && !files(&cluster, leader, "wal").is_empty(), "{free_kib} KiB free");
        assert!(!cluster.host(leader).problems().is_empty());
    }
}

#[test]
fn a_history_that_an_old_copy_outvotes_is_reported_and_kept() {
    // The new history is shorter, longer, or so long that its Raft log no longer overlaps.
    for (retained_bytes, pushes) in [(1 << 20, 1), (1 << 20, 12), (0, 30)] {
        let (mut cluster, leader) = outvoted(retained_bytes, pushes);
        let history = frames(&cluster, leader, "seg");
        for _ in 0..2 {
            cluster.host(leader).crash(Crash::Kill);
            cluster.start(leader).unwrap();
            rounds(&mut cluster, 5 * ELECTION_ROUNDS);
            for host in &cluster.hosts {
                assert!(host.problems().contains(&"diverged"), "{pushes}: {:?}", host.problems());
            }
            assert!(!cluster.host(leader).status().unwrap().is_current);
            assert_eq!(frames(&cluster, leader, "seg"), history);
        }
        cluster.host(leader).wipe();
        cluster.become_healthy().unwrap();
    }
}

fn restart(cluster: &mut Cluster, host: usize, has_authentication: bool) {
    cluster.host(host).crash(Crash::Kill);
    set_authentication(&mut cluster.host(host).node_settings, has_authentication);
    cluster.heal().unwrap();
}

#[test]
fn a_member_without_authentication_passes_on_its_entries_but_never_serves() {
    for seed in 0..3 {
        let (mut cluster, leader, [weak, lagging]) =
            three_with(seed, 1 << 20, |host| set_authentication(&mut host.node_settings, true));
        restart(&mut cluster, weak, false);
        cluster.network.isolate(lagging, 3);
        push(&mut cluster, 1, 10);
        cluster.hosts.iter_mut().for_each(|host| host.crash(Crash::Kill));
        cluster.network.blocked.clear();
        cluster.start(weak).unwrap();
        cluster.start(lagging).unwrap();
        elect_other_than(&mut cluster, leader);
        assert_eq!(cluster.leader(), Some(lagging));
        assert_eq!(read_on(&mut cluster, lagging), [1]);
    }
}

#[test]
fn authentication_is_turned_on_and_off_node_by_node() {
    let (mut cluster, ..) = three_with(1, 1 << 20, |host| set_authentication(&mut host.node_settings, false));
    let steps = [true, false].into_iter().flat_map(|is_on| [2, 1, 0].map(|host| (host, is_on)));
    for (number, (host, is_on)) in (0..).zip(steps) {
        restart(&mut cluster, host, is_on);
        rounds(&mut cluster, 3 * ELECTION_ROUNDS);
        push(&mut cluster, number, 10);
        if number == 0 {
            assert_eq!((cluster.leader(), cluster.host(0).problems()), (Some(2), vec!["weaker_settings"; 2]));
        }
    }
    cluster.become_healthy().unwrap();
}

#[test]
fn followers_that_cannot_reach_each_other_are_not_healthy() {
    let (mut cluster, leader, [a, b]) = three(1, 0);
    cluster.become_healthy().unwrap();
    cluster.network.blocked.insert((a, b));
    rounds(&mut cluster, 2 * ELECTION_ROUNDS);
    assert_eq!(cluster.host(leader).problems(), ["unreachable"]);
}
