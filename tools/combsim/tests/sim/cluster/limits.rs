//! 32 workers use a group's limits without exceeding them, while the leader is replaced twice. Time is simulated, so
//! the utilisation does not depend on the machine.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use comb_broker::protocol::Pop;
use comb_broker::sim::limit_group;
use comb_storage::io::sim::Crash;
use comb_storage::types::{LeaseId, PartitionId};

use super::*;

const GROUP: (&str, &str) = ("q", "g");
const ROUNDS_PER_SECOND: usize = (1_000_000 / ROUND_US) as usize;
const SECONDS: usize = 60;

#[derive(Default)]
struct Worker {
    pending: Option<Pending>,
    /// The round in which the job ends, and its ack.
    job: Option<(usize, PartitionId, LeaseId, u64)>,
}

/// For each round, the messages that workers receive and the jobs that are running.
fn work(rate: u32, concurrency: u32, job_rounds: usize) -> (Vec<usize>, Vec<usize>) {
    let (mut cluster, leader, [other, _]) = three(7, 1 << 20);
    for batch in 0..20 {
        let pushes = (0..64).map(|n| {
            cluster.send(leader, |handle| commands::push(handle, ("q", &n.to_string()), batch * 64 + n, 10))
        });
        let _pushes: Vec<_> = pushes.collect();
        rounds(&mut cluster, 2);
    }
    let mut limiting =
        pin!(limit_group(cluster.host(leader).broker().unwrap().1.clone(), GROUP, rate, concurrency));
    let is_set = |_: &mut Cluster| {
        limiting.as_mut().poll(&mut Context::from_waker(Waker::noop())) == Poll::Ready(true)
    };
    cluster.until("the limits are set", is_set).unwrap();
    let mut workers: [Worker; 32] = Default::default();
    let mut leaders = Vec::new();
    let counts = (0..SECONDS * ROUNDS_PER_SECOND).map(|round| {
        // The transfer is quick, and follows the first burst.
        if round == 3 {
            let target = cluster.host(other).address().to_owned();
            cluster.change(Change::Transfer(Some(target)));
        } else if round == 30 * ROUNDS_PER_SECOND {
            cluster.host(other).crash(Crash::Power);
        }
        cluster.round().unwrap();
        leaders.extend(cluster.leader());
        let received =
            workers.iter_mut().map(|worker| worker.act(&mut cluster, round, job_rounds)).sum::<usize>();
        (received, workers.iter().filter(|worker| worker.job.is_some_and(|(end, ..)| round < end)).count())
    });
    let counts = counts.collect();
    leaders.dedup();
    assert!(leaders.len() >= 3, "{leaders:?}");
    counts
}

impl Worker {
    /// Returns the number of messages that it has received.
    fn act(&mut self, cluster: &mut Cluster, round: usize, job_rounds: usize) -> usize {
        let mut received = 0;
        if let Some(pending) = &mut self.pending {
            match cluster.poll(pending).unwrap() {
                None => return 0,
                Some(Some((Reply::Pop(pop), guard))) => {
                    guard.unwrap().delivered();
                    self.job = pop.claims.first().map(|claim| {
                        let messages = commands::messages(claim).unwrap();
                        received = messages.len();
                        (round + job_rounds, claim.partition, pop.lease.unwrap(), messages.last().unwrap().1)
                    });
                }
                Some(Some((Reply::Ack(_), _))) => self.job = None,
                Some(_) => {}
            }
        }
        self.pending = cluster.leader().and_then(|leader| match self.job {
            Some((end, ..)) if round < end => None,
            Some((_, partition, lease, number)) => {
                cluster.send(leader, |handle| commands::ack(handle, GROUP.1, partition, lease, number))
            }
            None => cluster.send(leader, |handle| {
                let Request::Pop(pop) = commands::pop(handle, GROUP, 3, 6) else { unreachable!() };
                Request::Pop(Pop { wait_us: 30_000_000, ..pop })
            }),
        });
        received
    }
}

#[test]
fn a_rate_limit_is_used_and_never_exceeded_across_failovers() {
    let (received, _) = work(20, 0, 1);
    assert_eq!(received.windows(ROUNDS_PER_SECOND).map(|second| second.iter().sum()).max(), Some(20_usize));
    let percent = 100 * received.iter().sum::<usize>() / (20 * SECONDS);
    assert!(percent >= 90, "{percent} %");
}

#[test]
fn a_concurrency_limit_is_used_and_never_exceeded_across_failovers() {
    let (_, running) = work(0, 20, 4 * ROUNDS_PER_SECOND);
    assert_eq!(running.iter().max(), Some(&20));
    let percent = 100 * running.iter().sum::<usize>() / (20 * running.len());
    assert!(percent >= 90, "{percent} %");
}
