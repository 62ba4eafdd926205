//! Members whose segments are in different forms.

use comb_storage::io::sim::Crash;

use super::*;

const MESSAGES: u64 = 45;

fn fill(cluster: &mut Cluster, numbers: std::ops::Range<u64>) {
    numbers.for_each(|number| push(cluster, number, 1500));
    rounds(cluster, 2 * ELECTION_ROUNDS);
}

fn is_compressed(cluster: &Cluster, host: usize) -> bool {
    cluster.hosts[host].disk.contents(&files(cluster, host, "seg")[0]).unwrap().starts_with(b"CbZs")
}

#[test]
fn a_snapshot_keeps_local_segments_of_either_form_and_sends_the_rest_compressed() {
    for donors_compress in [true, false] {
        let (mut cluster, _, [behind, _]) = three_with(1, 0, |host| host.compresses = donors_compress);
        cluster.host(behind).compresses = !donors_compress;
        fill(&mut cluster, 0..MESSAGES);
        cluster.host(behind).crash(Crash::Power);
        fill(&mut cluster, MESSAGES..MESSAGES + 15);
        (MESSAGES + 15..2 * MESSAGES).for_each(|number| push(&mut cluster, number, 15_000));
        cluster.host(behind).compresses = false;
        cluster.become_healthy().unwrap();
        assert_eq!(fetched_by(&mut cluster, behind).0, 1);
        assert_eq!(is_compressed(&cluster, behind), !donors_compress);
        let received = cluster.hosts[behind].disk.contents(&files(&cluster, behind, "seg")[3]).unwrap();
        assert_eq!(received.starts_with(b"CbZs"), donors_compress);
        assert_eq!(read_on(&mut cluster, behind), Vec::from_iter(0..2 * MESSAGES));
    }
}

#[test]
fn a_corrupt_compressed_segment_is_repaired_from_compressed_copies_and_compressed_again() {
    // The header, the dictionary and a block; the last ones with a power cut during the repair.
    for (position, cut) in [(30, 0), (4096 + 30, 0), (12_000, 0), (12_000, 20), (12_000, 30), (12_000, 45)] {
        let (mut cluster, leader, _) = three_with(2, 1 << 20, |host| {
            (host.compresses, host.settings.engine.tail_cache_bytes) = (true, 0)
        });
        fill(&mut cluster, 0..MESSAGES);
        // The leader now has the file open.
        assert_eq!(read_on(&mut cluster, leader), Vec::from_iter(0..MESSAGES));
        assert!(is_compressed(&cluster, leader));
        let path = files(&cluster, leader, "seg").remove(0);
        cluster.host(leader).flip_bit(&path, position).unwrap();
        let corrupt = cluster.host(leader).disk.contents(&path);
        if cut > 0 {
            cluster.host(leader).disk.crash_after(cut);
        }
        rounds(&mut cluster, 2 * ELECTION_ROUNDS);
        cluster.become_healthy().unwrap();
        assert_eq!(read_on(&mut cluster, leader), Vec::from_iter(0..MESSAGES));
        cluster.until("it is compressed again", |cluster| is_compressed(cluster, leader)).unwrap();
        assert!(cluster.host(leader).disk.contents(&path) != corrupt);
    }
}
