//! Executions that break naive replication of this engine (`docs/adr/0043`). The forgotten vote is a test of the Raft log.

use comb_broker::protocol::{Admission, Admit, Intent};
use comb_broker::sim;
use comb_storage::format::frame::FrameKind;
use comb_storage::io::sim::Crash;
use comb_storage::types::{Offset, OperationId};

use super::*;

const RETAINED: u64 = 16 << 20;

#[test]
fn a_deposed_leader_does_not_forward_its_proposal() {
    let (mut cluster, old, _) = three(1, RETAINED);
    push(&mut cluster, 1, 10);
    // The new leader's packets are in the inbox before the stale proposal.
    cluster.host(old).is_raft_paused = true;
    elect_other_than(&mut cluster, old);
    let mut stale = send_push(&mut cluster, old, 2, 10);
    rounds(&mut cluster, 3);
    assert_eq!(read_on(&mut cluster, old), [1]);
    assert!(!has_response(&mut cluster, &mut stale));
}

#[test]
fn another_leaders_group_with_the_same_seq_releases_no_response() {
    let (mut cluster, old, _) = three(2, RETAINED);
    push(&mut cluster, 1, 10);
    cluster.network.isolate(old, 3);
    let mut lost = send_push(&mut cluster, old, 2, 10);
    rounds(&mut cluster, 3);
    cluster.host(old).is_raft_paused = true;
    elect_other_than(&mut cluster, old);
    (3..6).for_each(|number| push(&mut cluster, number, 10));
    assert_eq!(read_on(&mut cluster, old), [1, 3, 4, 5]);
    assert!(!has_response(&mut cluster, &mut lost));
    assert_eq!(cluster.counts["unknown outcomes"], 1);
}

#[test]
fn an_isolated_leader_does_not_report_an_empty_queue() {
    let (mut cluster, old, _) = three(3, RETAINED);
    push(&mut cluster, 1, 10);
    let pop = |handle: &_| commands::pop(handle, (QUEUE.0, "g"), 10, 600);
    cluster.call(pop).unwrap();
    rounds(&mut cluster, 3);
    strand(&mut cluster, old);
    // Nothing is staged, and the only partition is leased.
    let mut empty = cluster.send(old, pop).unwrap();
    elect_other_than(&mut cluster, old);
    cluster.call(|handle| commands::push(handle, (QUEUE.0, "other"), 2, 10)).unwrap();
    let mut later = cluster.send(old, pop).unwrap();
    rounds(&mut cluster, ELECTION_ROUNDS);
    assert!(!has_response(&mut cluster, &mut empty) && !has_response(&mut cluster, &mut later));
}

/// Pushes a message to a partition of its own, and reserves its operation.
fn fence(cluster: &mut Cluster, number: u64) -> u64 {
    cluster.call(|handle| commands::push(handle, (QUEUE.0, &number.to_string()), number, 10)).unwrap();
    let Reply::Pop(pop) = cluster.call(|handle| commands::pop(handle, (QUEUE.0, "g"), 1, 600)).unwrap()
    else {
        panic!()
    };
    let intent = Intent { operation: OperationId(number.into()), is_keyed: true, fingerprint: [1; 32] };
    let messages = vec![Admission::new(pop.claims[0].partition, Offset(0), intent)];
    let admit = Admit::new(pop.lease.unwrap(), pop.contracted(), true, messages);
    let request = |admit: Admit| Request::task(admit, Reply::Admitted);
    let reply = cluster.call(|_| request(admit.clone())).unwrap();
    let Reply::Admitted(Some(admitted)) = reply else { panic!("{reply:?}") };
    admitted[0].fence
}

#[test]
fn fences_rise_although_the_next_leader_was_started_less_often() {
    let (mut cluster, _, [often, rarely]) = three(4, RETAINED);
    let contract = |handle| sim::put_contract(handle, (QUEUE.0, "g"), Default::default());
    cluster.call(|_| Request::call(contract, Reply::Contract)).unwrap();
    for _ in 0..9 {
        cluster.host(often).crash(Crash::Kill);
        cluster.heal().unwrap();
    }
    lead(&mut cluster, often);
    let first = fence(&mut cluster, 1);
    lead(&mut cluster, rarely);
    assert!(fence(&mut cluster, 2) > first);
}

#[test]
fn an_uncommitted_deletion_removes_no_segment() {
    let (mut cluster, old, _) = three(5, RETAINED);
    (0..12).for_each(|number| push(&mut cluster, number, 25_000));
    rounds(&mut cluster, ELECTION_ROUNDS);
    let first = files(&cluster, old, "seg").remove(0);
    let delete = |_: &_| Request::delete_queue(QUEUE.0, true);
    strand(&mut cluster, old);
    cluster.send(old, delete).unwrap();
    rounds(&mut cluster, 10 * ELECTION_ROUNDS);
    assert!(files(&cluster, old, "seg").contains(&first));
    assert_eq!(read_on(&mut cluster, old), Vec::from_iter(0..12));
    // Committed, the same deletion removes it from every node in less time.
    cluster.call(delete).unwrap();
    rounds(&mut cluster, 10 * ELECTION_ROUNDS);
    assert!((0..3).all(|host| !files(&cluster, host, "seg").contains(&first)));
}

#[test]
fn an_uncommitted_roll_seals_no_segment() {
    let (mut cluster, old, _) = three(6, RETAINED);
    push(&mut cluster, 1, 28_000);
    rounds(&mut cluster, 5);
    let fetched = snapshot_packets(&cluster);
    let has_seal =
        |cluster: &Cluster| frames(cluster, old, "seg").iter().any(|frame| frame.kind == FrameKind::Seal);
    strand(&mut cluster, old);
    send_push(&mut cluster, old, 2, 28_000);
    elect_other_than(&mut cluster, old);
    assert!(!has_seal(&cluster));
    // The new leader continues in the first segment.
    push(&mut cluster, 3, 10);
    assert_eq!(read_on(&mut cluster, old), [1, 3]);
    assert!(!has_seal(&cluster));
    push(&mut cluster, 4, 28_000);
    rounds(&mut cluster, 5);
    assert!(has_seal(&cluster), "the same push does roll");
    assert_eq!(snapshot_packets(&cluster), fetched);
}

#[test]
fn no_frame_vouches_for_an_uncommitted_group() {
    let (mut cluster, old, _) = three(7, RETAINED);
    (0..5).for_each(|number| push(&mut cluster, number, 10));
    rounds(&mut cluster, 5);
    let fetched = snapshot_packets(&cluster);
    let positions = |cluster: &mut Cluster| cluster.host(old).broker().unwrap().1.status().positions();
    let (_, committed, _) = positions(&mut cluster);
    strand(&mut cluster, old);
    for number in 10..16 {
        send_push(&mut cluster, old, number, 20_000);
        rounds(&mut cluster, 3);
    }
    assert!(positions(&mut cluster).2 > committed + 2);
    let all = [frames(&cluster, old, "seg"), frames(&cluster, old, "wal")].concat();
    assert_eq!(all.iter().map(|frame| frame.seq.max(frame.watermark).0).max(), Some(committed));
    cluster.host(old).crash(Crash::Power);
    elect_other_than(&mut cluster, old);
    push(&mut cluster, 5, 10);
    assert_eq!(read_on(&mut cluster, old), Vec::from_iter(0..6));
    assert_eq!(snapshot_packets(&cluster), fetched);
}

#[test]
fn a_followers_checkpoint_skips_no_appended_entry() {
    let (mut cluster, leader, [follower, other]) = three(8, RETAINED);
    let fetched = snapshot_packets(&cluster);
    (0..6).for_each(|number| push(&mut cluster, number, 10));
    // The follower appends entries that cannot commit yet, while it writes the checkpoint that is due.
    cluster.network.blocked.extend([(follower, leader), (other, leader)]);
    for number in 6..9 {
        send_push(&mut cluster, leader, number, 10);
        rounds(&mut cluster, 3);
    }
    let status = cluster.host(follower).status().unwrap();
    assert!(
        status.last_index >= status.applied_index + 3 && !files(&cluster, follower, "ckpt").is_empty(),
        "{status:?}"
    );
    cluster.host(follower).crash(Crash::Power);
    assert_eq!(read_on(&mut cluster, follower), Vec::from_iter(0..9));
    assert_eq!(snapshot_packets(&cluster), fetched);
    cluster.compare_states().unwrap();
}

#[test]
fn a_lease_that_was_reported_expired_stays_expired_and_a_live_one_survives() {
    let (mut cluster, old, _) = three(9, RETAINED);
    push(&mut cluster, 1, 10);
    let lease = |cluster: &mut Cluster, group, seconds| {
        let Reply::Pop(pop) =
            cluster.call(|handle| commands::pop(handle, (QUEUE.0, group), 1, seconds)).unwrap()
        else {
            panic!()
        };
        pop.lease.unwrap()
    };
    let extends = |cluster: &mut Cluster, lease| matches!(cluster.call(|_| commands::extend(lease, 60)).unwrap(), Reply::Extend(reply) if reply.renewed == 1);
    let (long, short) = (lease(&mut cluster, "long", 4), lease(&mut cluster, "short", 1));
    // The last commit before the expiry is 0.3 s before it.
    rounds(&mut cluster, 12);
    push(&mut cluster, 2, 10);
    rounds(&mut cluster, 8);
    assert!(!extends(&mut cluster, short));
    cluster.host(old).crash(Crash::Power);
    elect_other_than(&mut cluster, old);
    assert!(!extends(&mut cluster, short) && extends(&mut cluster, long));
}
