//! Reads write nothing, and no failover takes back what they have shown (`docs/adr/0082`).

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use comb_broker::protocol::{OptionsPatch, Patch, Pop};
use comb_broker::runtime::Handle;
use comb_broker::sim::{limit_group, with_few_partitions};
use comb_cluster::replication::sim::access_key;
use comb_storage::io::sim::Crash;
use comb_storage::types::LeaseId;

use super::*;

const SECOND: u64 = 1_000_000 / ROUND_US;
const RETAINED: u64 = 16 << 20;

pub(super) fn run<F: Future>(cluster: &mut Cluster, request: impl FnOnce(Handle) -> F) -> F::Output {
    let handle = cluster.hosts[cluster.leader().unwrap()].broker().unwrap().1.clone();
    let mut request = pin!(request(handle));
    for _ in 0..10 * SECOND {
        if let Poll::Ready(result) = request.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
        rounds(cluster, 1);
    }
    panic!("the request gets no response")
}

fn poll(cluster: &mut Cluster, queue: &str, lease_seconds: u32, wait_us: u64) -> Option<LeaseId> {
    let reply = cluster.call(|handle| {
        let Request::Pop(pop) = commands::pop(handle, (queue, "g"), 1, lease_seconds) else { unreachable!() };
        Request::Pop(Pop { wait_us, ..pop })
    });
    let Reply::Pop(pop) = reply.unwrap() else { panic!() };
    pop.lease
}

/// The stored and the leased messages.
fn counts(cluster: &mut Cluster) -> (u64, u64) {
    let Reply::Survey(survey) = cluster.call(|_| commands::count(QUEUE.0)).unwrap() else { panic!() };
    (survey.queues[0].counts.total, survey.queues[0].counts.processing)
}

fn delay(cluster: &mut Cluster, queue: &str, seconds: u32) {
    let options = || OptionsPatch { delayed_processing_seconds: Patch::Set(seconds), ..Default::default() };
    cluster.call(|_| commands::configure(queue, options())).unwrap();
}

fn assert_polls_write_nothing(cluster: &mut Cluster, queues: &[&str]) {
    let read = |cluster: &mut Cluster| {
        for (queue, wait_us) in queues.iter().flat_map(|queue| [(queue, 0), (queue, 1_500_000)]) {
            assert_eq!(poll(cluster, queue, 1, wait_us), None);
            cluster.call(|_| commands::count(queue)).unwrap();
        }
    };
    let disks = |cluster: &Cluster| Vec::from_iter(cluster.hosts.iter().map(|host| host.disk.digest()));
    read(cluster);
    rounds(cluster, 5 * SECOND);
    let before = disks(cluster);
    (0..3).for_each(|_| read(cluster));
    assert_eq!(disks(cluster), before);
}

#[test]
fn polls_of_empty_delayed_and_limited_queues_write_nothing() {
    for resident in [1, 1000] {
        with_few_partitions(resident, || {
            let (mut cluster, ..) = three(1, RETAINED);
            delay(&mut cluster, "delayed", 600);
            for (queue, n) in (0..8).flat_map(|n| [("delayed", n), ("limited", n)]) {
                cluster.call(|handle| commands::push(handle, (queue, &n.to_string()), n, 12_000)).unwrap();
            }
            assert!(run(&mut cluster, |handle| limit_group(handle, ("limited", "g"), 1, 1)));
            poll(&mut cluster, "limited", 600, 0).unwrap();
            assert_polls_write_nothing(&mut cluster, &["empty", "delayed", "limited"]);
        });
    }
}

#[test]
fn an_earlier_confirmation_releases_no_later_read() {
    let (mut cluster, old, _) = three(3, RETAINED);
    push(&mut cluster, 1, 10);
    rounds(&mut cluster, SECOND);
    // The responses to the first read's heartbeats are delayed until another leader has stored a message.
    cluster.network.blocked.extend((0..3).map(|host| (host, old)));
    cluster.network.recorded = Some(Vec::new());
    let mut first = cluster.send(old, |_| commands::count(QUEUE.0)).unwrap();
    rounds(&mut cluster, 4);
    let delayed = cluster.network.recorded.take().unwrap();
    strand(&mut cluster, old);
    elect_other_than(&mut cluster, old);
    push(&mut cluster, 2, 10);
    let mut stale = cluster.send(old, |_| commands::count(QUEUE.0)).unwrap();
    rounds(&mut cluster, 2);
    cluster.host(old).is_raft_paused = false;
    for _ in 0..3 {
        for (.., packet) in delayed.iter().filter(|(_, to, _)| *to == old) {
            cluster.host(old).node.as_ref().unwrap().receive(packet.clone());
        }
        rounds(&mut cluster, 2);
    }
    assert!(!has_response(&mut cluster, &mut stale));
    assert!(has_response(&mut cluster, &mut first));
}

#[test]
fn a_read_survives_lost_heartbeats_and_needs_only_a_majority() {
    let (mut cluster, leader, [down, other]) = three(4, RETAINED);
    push(&mut cluster, 1, 10);
    cluster.host(down).crash(Crash::Power);
    rounds(&mut cluster, SECOND);
    cluster.network.blocked.insert((leader, other));
    let mut read = cluster.send(leader, |_| commands::count(QUEUE.0)).unwrap();
    rounds(&mut cluster, 5);
    assert!(!has_response(&mut cluster, &mut read));
    cluster.network.blocked.clear();
    rounds(&mut cluster, SECOND / 2);
    assert!(has_response(&mut cluster, &mut read));
}

/// Reads until something has expired. Then all nodes lose power, and the followers return with slow wall clocks.
fn assert_stays_expired(begin: impl Fn(&mut Cluster), has_expired: impl Fn(&mut Cluster) -> bool) {
    for seed in 0..4 {
        let (mut cluster, _, followers) = three(seed, RETAINED);
        begin(&mut cluster);
        assert!(!has_expired(&mut cluster));
        cluster.until("it has expired", &has_expired).unwrap();
        restart_all(&mut cluster, followers);
        assert!(has_expired(&mut cluster), "seed {seed}");
    }
}

fn restart_all(cluster: &mut Cluster, returning: [usize; 2]) {
    cluster.hosts.iter_mut().for_each(|host| host.crash(Crash::Power));
    for host in returning {
        cluster.host(host).step_wall_clock(-3600);
        cluster.start(host).unwrap();
    }
    cluster.until("a node leads", |cluster| cluster.leader().is_some()).unwrap();
}

#[test]
fn a_lease_that_a_read_showed_as_expired_stays_expired() {
    let begin = |cluster: &mut Cluster| {
        push(cluster, 1, 10);
        poll(cluster, QUEUE.0, 3, 0).unwrap();
    };
    assert_stays_expired(begin, |cluster| counts(cluster) == (1, 0));
}

#[test]
fn a_message_that_a_read_showed_as_expired_stays_expired() {
    let begin = |cluster: &mut Cluster| {
        cluster.call(|_| commands::expire_quickly(QUEUE.0)).unwrap();
        push(cluster, 1, 10);
    };
    assert_stays_expired(begin, |cluster| counts(cluster) == (0, 0));
}

#[test]
fn a_key_that_a_read_showed_as_expired_stays_expired() {
    let access = |cluster: &mut Cluster, ttl| run(cluster, |handle| access_key(handle, "k", ttl)).unwrap();
    assert_stays_expired(|cluster| assert!(access(cluster, Some(3))), |cluster| !access(cluster, None));
}

#[test]
fn a_delay_that_ended_before_a_read_stays_ended() {
    let (mut cluster, _, followers) = three(5, RETAINED);
    delay(&mut cluster, QUEUE.0, 3);
    push(&mut cluster, 1, 10);
    assert_eq!(poll(&mut cluster, QUEUE.0, 1, 0), None);
    rounds(&mut cluster, 4 * SECOND);
    counts(&mut cluster);
    restart_all(&mut cluster, followers);
    assert!(poll(&mut cluster, QUEUE.0, 1, 0).is_some());
}

#[test]
fn a_failover_lengthens_a_lease_only_by_the_outage() {
    for skew in [-3600, 3600] {
        let (mut cluster, old, followers) = three(6, RETAINED);
        followers.into_iter().for_each(|host| cluster.host(host).step_wall_clock(skew));
        push(&mut cluster, 1, 10);
        let began = cluster.now();
        poll(&mut cluster, QUEUE.0, 10, 0).unwrap();
        rounds(&mut cluster, 8 * SECOND);
        cluster.host(old).crash(Crash::Power);
        poll(&mut cluster, QUEUE.0, 10, 30_000_000).unwrap();
        let seconds = (cluster.now() - began) / 1_000_000;
        assert!((10..14).contains(&seconds), "{seconds} s");
    }
}
