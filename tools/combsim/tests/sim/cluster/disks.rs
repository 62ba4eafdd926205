//! Members whose disks fill up. In these tests, no node may exit.

use comb_storage::io::sim::Crash;

use super::*;

fn with_disks(seed: u64, mib: [u64; 3]) -> Cluster {
    with_reserve(seed, mib, 256 << 10)
}

fn with_reserve(seed: u64, mib: [u64; 3], bytes: u64) -> Cluster {
    let (mut cluster, ..) = three_with(seed, 256 << 10, |host| host.settings.engine.reserve_bytes = bytes);
    lead(&mut cluster, 0);
    (0..3).for_each(|host| cluster.host(host).limit_disk(mib[host] << 20));
    cluster
}

/// Whether a push is accepted. It must get a response either way.
fn try_push(cluster: &mut Cluster, partition: (&str, &str), number: u64, bytes: u64) -> bool {
    cluster.until("a node leads", |cluster| cluster.leader().is_some()).unwrap();
    let sent =
        cluster.send(cluster.leader().unwrap(), |handle| commands::push(handle, partition, number, bytes));
    let (Some(mut pending), mut response) = (sent, None) else { return false };
    let ended = |cluster: &mut Cluster| {
        response = cluster.poll(&mut pending).unwrap();
        response.is_some()
    };
    cluster.until("the push ends", ended).unwrap();
    response.flatten().is_some()
}

/// Pushes until the rejections last, with a small message to another queue in most segments. Returns their number.
fn fill(cluster: &mut Cluster) -> u64 {
    let (mut kept, mut rejections) = (0, 0);
    for number in 0..1000 {
        if try_push(cluster, ("bulk", "p"), number, 20_000) {
            rejections = 0;
            kept += u64::from(number % 3 == 0 && try_push(cluster, QUEUE, kept, 10));
        } else if rejections == 3 {
            return kept;
        } else {
            rejections += 1;
            rounds(cluster, ELECTION_ROUNDS);
        }
    }
    panic!("pushes are never rejected");
}

fn delete_bulk(cluster: &mut Cluster) {
    cluster.call(|_| Request::delete_queue("bulk", true)).unwrap();
}

#[test]
fn pushes_end_when_a_majority_is_full_and_a_deletion_frees_every_node() {
    for (seed, mib) in (0..).zip([[4, 2, 2], [2, 2, 2], [4, 4, 2], [2, 4, 4], [8, 2, 3]]) {
        println!("disks of {mib:?} MiB");
        let mut cluster = with_disks(seed, mib);
        let kept = fill(&mut cluster);
        let leader = cluster.leader().unwrap();
        assert!(cluster.host(leader).problems().contains(&"disk_full"));
        let mut sorted = mib;
        sorted.sort_unstable();
        let stored = files(&cluster, leader, "seg").len() as u64 * (64 << 10);
        // Reserves and indexes are large beside segments of 64 KiB.
        assert!((sorted[1] * 400_000..sorted[1] << 20).contains(&stored), "{stored}");
        delete_bulk(&mut cluster);
        cluster.become_healthy().unwrap();
        push(&mut cluster, kept, 20_000);
        (0..3).for_each(|host| assert_eq!(read_on(&mut cluster, host), Vec::from_iter(0..=kept)));
        assert!(!cluster.counts.contains_key("unknown outcomes"));
    }
}

#[test]
fn deleting_a_seventh_of_each_segment_frees_a_full_cluster() {
    for (seed, mib) in (0..).zip([[4, 4, 4], [8, 4, 4]]) {
        // This is the smallest reserve that the manual advises: eight cursor files.
        let mut cluster = with_reserve(seed, mib, 512 << 10);
        let (mut kept, mut rejections) = (0, 0);
        while rejections < 4 {
            // A message of each queue nearly fills two blocks, so the segments have little padding.
            let is_stored = (kept % 6 != 0 || try_push(&mut cluster, ("bulk", "p"), kept, 7600))
                && try_push(&mut cluster, QUEUE, kept, 7600);
            (kept, rejections) = if is_stored { (kept + 1, 0) } else { (kept, rejections + 1) };
            rounds(&mut cluster, if is_stored { 0 } else { ELECTION_ROUNDS });
        }
        delete_bulk(&mut cluster);
        let is_accepted = (0..200).any(|_| {
            rounds(&mut cluster, ELECTION_ROUNDS);
            try_push(&mut cluster, QUEUE, kept, 7600)
        });
        assert!(is_accepted, "disks of {mib:?} MiB, {kept} messages");
        (0..3).for_each(|host| cluster.host(host).limit_disk(64 << 20));
        cluster.become_healthy().unwrap();
        (0..3).for_each(|host| assert_eq!(read_on(&mut cluster, host), Vec::from_iter(0..=kept)));
    }
}

#[test]
fn a_node_survives_a_disk_that_another_program_fills() {
    for full in [0, 1] {
        let mut cluster = with_disks(1, [64; 3]);
        (0..3).for_each(|number| push(&mut cluster, number, 20_000));
        let used = cluster.host(full).disk.used_bytes();
        cluster.host(full).limit_disk(used);
        (3..40).for_each(|number| push(&mut cluster, number, 20_000));
        assert!(cluster.leader() != Some(full) && cluster.host(2).problems().contains(&"disk_full"));
        cluster.host(full).limit_disk(64 << 20);
        cluster.become_healthy().unwrap();
        assert_eq!(read_on(&mut cluster, full), Vec::from_iter(0..40));
    }
}

#[test]
fn a_node_that_cannot_apply_is_not_elected() {
    for seed in 0..4 {
        let mut cluster = with_disks(seed, [64, 2, 64]);
        (0..70).for_each(|number| push(&mut cluster, number, 20_000));
        rounds(&mut cluster, ELECTION_ROUNDS);
        assert!(cluster.host(0).problems().contains(&"not_ready"));
        cluster.host(0).crash(Crash::Kill);
        let is_elected = |cluster: &mut Cluster| {
            assert_eq!(cluster.host(1).status().unwrap().role, Role::Follower);
            cluster.host(2).status().unwrap().role == Role::Leader
        };
        cluster.until("the other node is elected", is_elected).unwrap();
    }
}

#[test]
fn the_next_leader_finishes_an_interrupted_batch() {
    for operations in [10, 20, 40] {
        let (mut cluster, leader, _) = three(1, 1 << 20);
        for number in 0..12 {
            push(&mut cluster, number, 2000);
            cluster.call(|handle| commands::push(handle, ("bulk", "p"), number, 20_000)).unwrap();
        }
        let fourth = files(&cluster, leader, "seg").remove(3);
        cluster.call(|_| Request::delete_queue("bulk", true)).unwrap();
        cluster.host(leader).disk.crash_after(operations);
        rounds(&mut cluster, 2 * ELECTION_ROUNDS);
        cluster.host(leader).crash(Crash::Power);
        cluster.become_healthy().unwrap();
        for host in 0..3 {
            assert_eq!(read_on(&mut cluster, host), Vec::from_iter(0..12));
            cluster
                .until("the segments are freed", |cluster| files(cluster, host, "seg")[0] > fourth)
                .unwrap();
        }
    }
}
