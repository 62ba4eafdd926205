//! Corruption on one node or several.

use comb_cluster::replication::sim::set_archived_segment;
use comb_storage::io::sim::Crash;
use comb_storage::io::{AlignedBuf, Fs, FsFile, OpenMode};

use super::*;

const SEGMENT_BYTES: u64 = 64 << 10;

/// Nine messages, in frames of four blocks and three to a segment. Without checkpoints, a start reads all of them.
fn filled(seed: u64, has_checkpoints: bool, retained_bytes: u64) -> (Cluster, usize, [usize; 2]) {
    let (mut cluster, leader, followers) = three_with(seed, retained_bytes, |host| {
        let engine = &mut host.settings.engine;
        engine.tail_cache_bytes = 0;
        if !has_checkpoints {
            (engine.checkpoint_cursor_bytes, engine.checkpoint_message_bytes) = (1 << 30, 1 << 30);
        }
    });
    (0..9).for_each(|number| push(&mut cluster, number, 15_000));
    rounds(&mut cluster, ELECTION_ROUNDS);
    (cluster, leader, followers)
}

fn flip(cluster: &mut Cluster, host: usize, (extension, file): (&str, usize), position: u64) {
    let path = files(cluster, host, extension).remove(file);
    cluster.host(host).flip_bit(&path, position).unwrap();
}

fn all_read(cluster: &mut Cluster, messages: u64) {
    for host in 0..3 {
        assert_eq!(read_on(cluster, host), Vec::from_iter(0..messages), "host {host}");
    }
    cluster.compare_states().unwrap();
}

/// In the file header, the first frame's header and body, and the last frame's header and body.
const POSITIONS: [u64; 5] = [20, 4096 + 30, 10_000, 9 * 4096 + 30, 45_000];

#[test]
fn a_running_node_repairs_a_segment_without_a_snapshot_or_an_election() {
    // The third segment is the active one.
    for (segment, position) in [0, 2].into_iter().flat_map(|segment| POSITIONS.map(|at| (segment, at))) {
        let (mut cluster, leader, [follower, down]) = filled(position, true, 1 << 20);
        let victim = if position % 4 == 0 { leader } else { follower };
        cluster.host(down).crash(Crash::Kill);
        let (before, leaderships) = (fetched_by(&mut cluster, victim), cluster.counts["leaderships"]);
        flip(&mut cluster, victim, ("seg", segment), position);
        rounds(&mut cluster, 4 * ELECTION_ROUNDS);
        assert_eq!(cluster.host(leader).problems(), ["unreachable"], "{segment} {position}");
        let after = fetched_by(&mut cluster, victim);
        assert!(
            after.0 == before.0 && (1..SEGMENT_BYTES).contains(&(after.1 - before.1)),
            "{before:?} {after:?}"
        );
        assert_eq!(cluster.counts["leaderships"], leaderships);
        all_read(&mut cluster, 9);
    }
}

#[test]
fn two_corrupt_survivors_repair_each_other() {
    for (has_checkpoints, restarts, second) in
        [(true, false, 1), (true, true, 0), (false, true, 1), (false, true, 0)]
    {
        for [a, b] in [[10_000, 45_000], [4096 + 30, 9 * 4096 + 30]] {
            let (mut cluster, leader, [follower, lost]) = filled(1, has_checkpoints, 0);
            cluster.host(lost).wipe();
            flip(&mut cluster, leader, ("seg", 0), a);
            flip(&mut cluster, follower, ("seg", second), b);
            if restarts {
                cluster.hosts.iter_mut().for_each(|host| host.crash(Crash::Power));
            }
            cluster.become_healthy().unwrap();
            assert_eq!(fetched_by(&mut cluster, leader).0, 0);
            all_read(&mut cluster, 9);
        }
    }
}

#[test]
fn a_power_cut_during_a_repair_loses_nothing() {
    for cut in (0..60).step_by(4) {
        let (mut cluster, _, [follower, _]) = filled(cut, cut % 8 == 0, 0);
        flip(&mut cluster, follower, ("seg", 0), 4096 + 30);
        cluster.host(follower).disk.crash_after(cut);
        cluster.until("the power fails", |cluster| cluster.host(follower).node.is_none()).unwrap();
        cluster.become_healthy().unwrap();
        assert_eq!(read_on(&mut cluster, follower), Vec::from_iter(0..9));
        cluster.compare_states().unwrap();
    }
}

#[test]
fn a_corrupt_segment_that_was_just_dropped_does_not_stop_the_next_recovery() {
    let (mut cluster, _, [follower, _]) = filled(2, true, 0);
    let path = files(&cluster, follower, "seg").remove(0);
    let mut bytes = cluster.host(follower).disk.contents(&path).unwrap().to_vec();
    bytes[20] ^= 4;
    cluster.call(|_| Request::delete_queue(QUEUE.0, true)).unwrap();
    cluster
        .until("the segment is removed", |cluster| !files(cluster, follower, "seg").contains(&path))
        .unwrap();

    // The file is still there, as if a snapshot transfer had pinned it.
    let fs = cluster.host(follower).disk.fs();
    let file = fs.open(&path, OpenMode::Create).unwrap();
    file.write_at(0, &AlignedBuf::from(&bytes[..])).and_then(|()| file.sync_data()).unwrap();
    fs.sync_dir(path.parent().unwrap()).unwrap();
    // This recovers each directory without its peers.
    cluster.compare_states().unwrap();
}

#[test]
fn a_missing_segment_is_fetched_alone() {
    let (mut cluster, _, [follower, _]) = filled(2, true, 0);
    cluster.host(follower).crash(Crash::Kill);
    let path = files(&cluster, follower, "seg").remove(0);
    cluster.host(follower).disk.fs().remove(&path).unwrap();
    cluster.become_healthy().unwrap();
    let (snapshots, bytes) = fetched_by(&mut cluster, follower);
    assert!(snapshots == 0 && bytes < 2 * SEGMENT_BYTES, "{snapshots} {bytes}");
    all_read(&mut cluster, 9);
}

#[test]
fn a_frame_that_is_corrupt_on_all_nodes_is_reported_until_the_archive_supplies_it() {
    let (mut cluster, leader, [follower, _]) = filled(3, true, 1 << 20);
    let intact = cluster.hosts[leader].disk.contents(&files(&cluster, leader, "seg")[0]).unwrap();
    (0..3).for_each(|host| flip(&mut cluster, host, ("seg", 0), 10_000));
    rounds(&mut cluster, 3 * ELECTION_ROUNDS);
    assert_eq!(cluster.host(leader).problems(), ["corrupt"; 3]);
    push(&mut cluster, 9, 10);
    set_archived_segment(&mut cluster.host(follower).node_settings, 1, intact);
    cluster.host(follower).crash(Crash::Kill);
    cluster.become_healthy().unwrap();
    all_read(&mut cluster, 10);
}

#[test]
fn corrupt_cursor_files_on_all_nodes_are_replaced_from_memory_or_from_the_raft_log() {
    for restarts in [false, true] {
        let (mut cluster, ..) = filled(4, false, 1 << 20);
        let packets = snapshot_packets(&cluster);
        for host in 0..3 {
            flip(&mut cluster, host, ("wal", 0), 8 * 4096 + 30);
            if restarts {
                cluster.host(host).crash(Crash::Power);
            }
        }
        let corrupt = files(&cluster, 0, "wal").remove(0);
        cluster.become_healthy().unwrap();
        assert!((0..3).all(|host| !files(&cluster, host, "wal").contains(&corrupt)));
        assert_eq!(snapshot_packets(&cluster), packets);
        all_read(&mut cluster, 9);
    }
}

#[test]
fn a_corrupt_index_is_rebuilt() {
    let (mut cluster, _, [follower, _]) = filled(5, true, 0);
    let path = files(&cluster, follower, "idx").remove(0);
    let intact = cluster.host(follower).disk.contents(&path);
    cluster.host(follower).flip_bit(&path, 4096 + 10).unwrap();
    cluster.become_healthy().unwrap();
    assert!(cluster.host(follower).disk.contents(&path) == intact);
}

#[test]
fn a_node_with_a_corrupt_raft_log_keeps_its_segments() {
    let (mut cluster, _, [follower, _]) = filled(6, true, 1 << 20);
    (9..60).for_each(|number| push(&mut cluster, number, 15_000));
    rounds(&mut cluster, ELECTION_ROUNDS);
    cluster.host(follower).crash(Crash::Kill);
    flip(&mut cluster, follower, ("log", 0), 30);
    cluster.become_healthy().unwrap();
    let (snapshots, bytes) = fetched_by(&mut cluster, follower);
    assert!(
        snapshots == 1 && bytes < 5 * SEGMENT_BYTES,
        "{snapshots} snapshots with {bytes} bytes of 20 segments"
    );
    all_read(&mut cluster, 60);
}

#[test]
fn a_member_that_lost_the_end_of_its_raft_log_elects_no_one_that_lacks_commits() {
    for seed in 0..12 {
        let (mut cluster, leader, [follower, behind]) = three(seed, 4 << 20);
        (0..3).for_each(|number| push(&mut cluster, number, 100));
        cluster.host(behind).crash(Crash::Kill);
        (3..20).for_each(|number| push(&mut cluster, number, 100));
        rounds(&mut cluster, ELECTION_ROUNDS);
        let how = if seed % 2 == 0 { Crash::Kill } else { Crash::Power };
        [leader, follower].into_iter().for_each(|host| cluster.host(host).crash(how));
        let (damaged, intact) = if seed % 3 == 0 { (leader, follower) } else { (follower, leader) };

        let path = files(&cluster, damaged, "log").into_iter().max().unwrap();
        let disk = &cluster.hosts[damaged].disk;
        let end = disk
            .contents(&path)
            .unwrap()
            .iter()
            .rposition(|byte| *byte != 0)
            .unwrap()
            .next_multiple_of(BLOCK_BYTES);
        let zeros = vec![0; (4 + seed as usize) * BLOCK_BYTES];
        let file = disk.fs().open(&path, OpenMode::Write).unwrap();
        file.write_at((end - zeros.len()) as u64, &AlignedBuf::from(&zeros[..])).unwrap();
        file.sync_data().unwrap();

        [damaged, behind].into_iter().for_each(|host| cluster.start(host).unwrap());
        rounds(&mut cluster, 6 * ELECTION_ROUNDS);
        assert_eq!(cluster.leader(), None, "seed {seed}");
        assert!(cluster.host(damaged).problems().contains(&"corrupt"), "seed {seed}");
        // The damaged member's vote is enough for one that has every commit.
        if seed % 4 == 0 {
            cluster.host(behind).crash(Crash::Kill);
        }
        cluster.start(intact).unwrap();
        cluster.until("the intact member leads", |cluster| cluster.leader() == Some(intact)).unwrap();
        cluster.become_healthy().unwrap();
        all_read(&mut cluster, 20);
    }
}
