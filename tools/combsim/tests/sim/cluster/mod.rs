//! Simulated clusters: random histories, and scenarios that they would rarely reach.

mod behind;
mod compression;
mod counterexamples;
mod disks;
mod limits;
pub(crate) mod mistakes;
mod outdated;
mod reads;
mod repair;
mod snapshots;
mod versions;

use comb_cluster::replication::sim::outline;
use comb_cluster::replication::{Change, Role};
use comb_storage::format::frame::FrameHeader;
use comb_storage::io::BLOCK_BYTES;
use comb_storage::types::FileNumber;
use combsim::cluster::{Cluster, ELECTION_ROUNDS, Host, Pending, ROUND_US, commands};
use combsim::requests::{Reply, Request};

const QUEUE: (&str, &str) = ("q", "p");

/// Three whole nodes with 64 KiB segments. Returns the leader, and the followers.
fn three(seed: u64, retained_bytes: u64) -> (Cluster, usize, [usize; 2]) {
    three_with(seed, retained_bytes, |_| ())
}

fn three_with(seed: u64, retained_bytes: u64, adjust: impl Fn(&mut Host)) -> (Cluster, usize, [usize; 2]) {
    let mut cluster = Cluster::new(seed, 3);
    for host in &mut cluster.hosts {
        let engine = &mut host.settings.engine;
        (engine.segment_bytes, engine.cursor_file_bytes, engine.atomic_group_bytes) =
            (64 << 10, 64 << 10, 48 << 10);
        (engine.pipeline_depth, engine.checkpoint_cursor_bytes, engine.noop_idle_us) = (3, 4 << 10, 1000);
        host.node_settings.retained_bytes = retained_bytes;
        adjust(host);
    }
    cluster.found().unwrap();
    let leader = cluster.heal().unwrap();
    (cluster, leader, [(leader + 1) % 3, (leader + 2) % 3])
}

fn rounds(cluster: &mut Cluster, count: u64) {
    (0..count).for_each(|_| cluster.round().unwrap());
}

fn push(cluster: &mut Cluster, number: u64, bytes: u64) {
    cluster.call(|handle| commands::push(handle, QUEUE, number, bytes)).unwrap();
}

fn send_push(cluster: &mut Cluster, host: usize, number: u64, bytes: u64) -> Pending {
    cluster.send(host, |handle| commands::push(handle, QUEUE, number, bytes)).unwrap()
}

/// The numbers of all messages, as read on this host by a new group.
fn read_on(cluster: &mut Cluster, host: usize) -> Vec<u64> {
    lead(cluster, host);
    let (group, mut numbers) = (format!("reader {}", cluster.now()), Vec::new());
    loop {
        let Reply::Pop(pop) =
            cluster.call(|handle| commands::pop(handle, (QUEUE.0, &group), 1000, 60)).unwrap()
        else {
            panic!()
        };
        let Some(claim) = pop.claims.first() else { return numbers };
        numbers.extend(commands::messages(claim).unwrap().into_iter().map(|(_, number)| number));
        let last = *numbers.last().unwrap();
        cluster
            .call(|handle| commands::ack(handle, &group, claim.partition, pop.lease.unwrap(), last))
            .unwrap();
    }
}

/// Heals the cluster and transfers leadership to a host.
fn lead(cluster: &mut Cluster, host: usize) {
    cluster.heal().unwrap();
    let address = cluster.host(host).address().to_owned();
    let leads = |cluster: &mut Cluster| {
        cluster.change(Change::Transfer(Some(address.clone())));
        cluster.leader() == Some(host)
    };
    cluster.until("the host leads", leads).unwrap();
}

/// Stops a host, and installs a build whose newest format version is `format`.
fn install(cluster: &mut Cluster, host: usize, format: u16) {
    cluster.host(host).installed_format = format;
    cluster.host(host).crash(comb_storage::io::sim::Crash::Kill);
}

fn committed_formats(cluster: &Cluster) -> Vec<Option<u16>> {
    cluster.hosts.iter().map(|host| host.status().and_then(|status| status.format_version)).collect()
}

/// Cuts a leader off, and keeps it from noticing.
fn strand(cluster: &mut Cluster, host: usize) {
    cluster.network.isolate(host, 3);
    cluster.host(host).is_raft_paused = true;
}

fn elect_other_than(cluster: &mut Cluster, host: usize) {
    cluster
        .until("another node leads", |cluster| cluster.leader().is_some_and(|leader| leader != host))
        .unwrap();
}

fn has_response(cluster: &mut Cluster, pending: &mut Pending) -> bool {
    cluster.poll(pending).unwrap().flatten().is_some()
}

fn snapshot_packets(cluster: &Cluster) -> u64 {
    cluster.counts.get("snapshot packets").copied().unwrap_or(0)
}

/// The snapshots and bytes that a host has fetched since its last start.
fn fetched_by(cluster: &mut Cluster, host: usize) -> (u64, u64) {
    comb_cluster::replication::sim::fetched(&cluster.host(host).status().unwrap())
}

fn files(cluster: &Cluster, host: usize, extension: &str) -> Vec<std::path::PathBuf> {
    let mut files = cluster.hosts[host].disk.files();
    files.retain(|path| {
        path.extension().is_some_and(|found| found == extension) && !path.starts_with("/data/incoming")
    });
    files
}

/// The frame headers in a host's files with this extension.
fn frames(cluster: &Cluster, host: usize, extension: &str) -> Vec<FrameHeader> {
    let headers = |path: std::path::PathBuf| -> Vec<FrameHeader> {
        let number = FileNumber(path.file_stem().unwrap().to_str().unwrap().parse().unwrap());
        let bytes = cluster.hosts[host].disk.contents(&path).unwrap();
        bytes.chunks(BLOCK_BYTES).filter_map(|block| FrameHeader::decode(block, number).ok()).collect()
    };
    files(cluster, host, extension).into_iter().flat_map(headers).collect()
}

#[test]
fn random_histories_keep_every_rule() {
    let seeds = std::env::var("COMBSIM_CLUSTER_SEEDS").map_or(20, |text| text.parse().unwrap());
    let (counts, failures) = combsim::cluster::run_many(0..seeds, 2);
    assert!(failures.is_empty(), "{failures:#?}");
    if seeds < 100 {
        return println!("the rules hold; COMBSIM_CLUSTER_SEEDS=100 also checks that every fault occurs");
    }
    for event in [
        "wiped disks",
        "corruptions",
        "removals",
        "one-way partitions",
        "unknown outcomes",
        "proven effects",
        "reads without a commit",
        "upgrades",
        "upgrades of all members",
        "conversions",
        "small disks",
        "corrupt segments on two nodes",
    ] {
        assert!(counts.contains_key(event), "no history has {event}: {counts:?}");
    }
}

#[test]
fn a_seed_repeats_its_history() {
    for seed in 0..4 {
        assert_eq!(combsim::cluster::run(seed), combsim::cluster::run(seed), "seed {seed}");
    }
}

#[test]
fn followers_that_hear_a_deaf_leader_elect_another_within_two_timeouts() {
    for seed in 0..5 {
        let (mut cluster, deaf, followers) = three(seed, 0);
        cluster.network.blocked.extend(followers.map(|follower| (follower, deaf)));
        let began = cluster.now();
        elect_other_than(&mut cluster, deaf);
        assert!(
            cluster.now() - began <= 2 * ELECTION_ROUNDS * ROUND_US,
            "seed {seed}: {}",
            cluster.now() - began
        );
    }
}

#[test]
fn a_node_that_is_elected_and_then_commits_its_own_removal_steps_down() {
    let (mut cluster, leader, [leaving, staying]) = three(1, 0);
    // Only the leaving node gets the entry, so the third one cannot win the election.
    cluster.network.blocked.extend([(leader, staying), (leaving, leader)]);
    let address = cluster.host(leaving).address().to_owned();
    cluster.change(Change::Remove(address));
    rounds(&mut cluster, 3);
    cluster.host(leader).crash(comb_storage::io::sim::Crash::Kill);
    cluster.network.blocked.clear();
    // Otherwise it would also step down when its broker closes.
    cluster.host(leaving).is_storage_paused = true;
    let is_removed = |cluster: &mut Cluster| cluster.host(leaving).status().unwrap().role == Role::Removed;
    cluster.until("the removal is committed", is_removed).unwrap();
    cluster.start(leader).unwrap();
    // Its heartbeats would keep the others from electing a leader. They end at once, not after a timeout.
    cluster.network.recorded = Some(Vec::new());
    rounds(&mut cluster, ELECTION_ROUNDS / 2);
    let sent = cluster.network.recorded.take().unwrap();
    let raft_messages = sent
        .into_iter()
        .filter(|(from, _, packet)| *from == leaving && outline(packet.clone()).unwrap().term.is_some());
    assert_eq!(raft_messages.count(), 0);
    push(&mut cluster, 1, 10);
    assert_ne!(cluster.leader(), Some(leaving));
}

#[test]
fn full_disks_reject_pushes_and_still_commit_pops_and_acks() {
    let (mut cluster, leader, followers) = three(1, 256 << 10);
    for host in &cluster.hosts {
        host.disk.set_faults(comb_storage::io::sim::Faults { capacity_bytes: 3 << 20, ..Default::default() });
    }
    let mut stored = Vec::new();
    for number in 0.. {
        let mut pending = send_push(&mut cluster, leader, number, 20_000);
        let mut response = None;
        let ended = |cluster: &mut Cluster| {
            response = cluster.poll(&mut pending).unwrap();
            response.is_some()
        };
        cluster.until("the push ends", ended).unwrap();
        if response.flatten().is_none() {
            break;
        }
        stored.push(number);
    }
    assert!(stored.len() > 30 && !cluster.counts.contains_key("unknown outcomes"), "{stored:?}");
    assert_eq!(read_on(&mut cluster, leader), stored);
    assert_eq!(read_on(&mut cluster, followers[0]), stored);
}
