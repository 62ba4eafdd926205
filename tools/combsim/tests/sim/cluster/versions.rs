//! The upgrade to a made-up next format version, and nodes that meet something newer than their build.

use std::path::PathBuf;
use std::sync::mpsc;

use comb_broker::protocol::BrokerError;
use comb_cluster::replication::sim::{require_format, required_format, with_record};
use comb_storage::engine::Layout;
use comb_storage::format::FORMAT_VERSION as OLD;
use comb_storage::io::sim::Crash;
use comb_storage::io::{AlignedBuf, Fs, FsFile, OpenMode};
use combsim::cluster::NEXT_FORMAT as NEW;

use super::reads::run;
use super::*;

/// An attribute record of a kind that no build knows.
const UNKNOWN_RECORD: [u8; 6] = [200, 4, 0, 0, 0, 0];

fn superblock(cluster: &Cluster, host: usize) -> PathBuf {
    Layout::new(&cluster.hosts[host].settings.data).superblock()
}

/// The higher version of the two slots.
fn stored(cluster: &Cluster, host: usize) -> u16 {
    let bytes = cluster.hosts[host].disk.contents(&superblock(cluster, host)).unwrap();
    bytes.chunks(BLOCK_BYTES).map(|slot| u16::from_le_bytes([slot[4], slot[5]])).max().unwrap()
}

fn wait_for_commit(cluster: &mut Cluster) {
    let is_done = |cluster: &mut Cluster| (0..3).all(|host| stored(cluster, host) == NEW);
    cluster.until("all directories have the new version", is_done).unwrap();
}

/// Runs rounds until a node stops, and checks that it has kept its data. Returns the message.
fn stops_and_keeps_its_data(cluster: &mut Cluster, host: usize, mut act: impl FnMut(&mut Cluster)) -> String {
    let (segments, snapshots) = (files(cluster, host, "seg"), snapshot_packets(cluster));
    let mut round = || {
        act(cluster);
        cluster.round().err()
    };
    let failure = (0..10 * ELECTION_ROUNDS).find_map(|_| round()).expect("the node stops").to_string();
    assert!(failure.contains(&format!("node {host} ended with Refused")), "{failure}");
    assert!(segments.iter().all(|path| files(cluster, host, "seg").contains(path)));
    assert!(cluster.hosts[host].disk.contents(&superblock(cluster, host)).is_some());
    assert_eq!(snapshot_packets(cluster), snapshots);
    failure
}

#[test]
fn a_new_cluster_begins_at_the_newest_version() {
    let (cluster, ..) = three_with(1, 0, |host| host.installed_format = NEW);
    assert_eq!(committed_formats(&cluster), [Some(NEW); 3]);
    assert_eq!([0, 1, 2].map(|host| stored(&cluster, host)), [NEW; 3]);
}

#[test]
fn a_mixed_cluster_keeps_the_old_version_until_the_last_member_is_upgraded() {
    let (mut cluster, ..) = three(2, 0);
    cluster.network.recorded = Some(Vec::new());
    install(&mut cluster, 0, NEW);
    install(&mut cluster, 1, NEW);
    lead(&mut cluster, 0);
    (0..8).for_each(|number| push(&mut cluster, number, 25_000));
    // A snapshot for the old build, and one for the new.
    for host in [2, 1] {
        cluster.host(host).wipe();
        cluster.heal().unwrap();
    }
    lead(&mut cluster, 0);
    rounds(&mut cluster, 3 * ELECTION_ROUNDS);
    let members = cluster.host(0).status().unwrap().members;
    assert_eq!(Vec::from_iter(members.iter().map(|it| it.format_version)), [NEW, NEW, OLD].map(Some));
    assert_eq!(committed_formats(&cluster), [Some(OLD); 3]);
    assert_eq!([0, 1, 2].map(|host| stored(&cluster, host)), [OLD; 3]);
    let packets = cluster.network.recorded.take().unwrap();
    assert!(packets.iter().all(|(_, _, packet)| required_format(packet.clone()) <= Some(OLD)));
    let error = run(&mut cluster, |handle| require_format(handle, NEW)).unwrap_err();
    assert!(matches!(error, BrokerError::UpgradePending(_)), "{error}");

    install(&mut cluster, 2, NEW);
    cluster.heal().unwrap();
    wait_for_commit(&mut cluster);
    run(&mut cluster, |handle| require_format(handle, NEW)).unwrap();
    // Without a majority, each node can only remember the version.
    for host in 0..3 {
        cluster.hosts.iter_mut().for_each(|host| host.crash(Crash::Power));
        cluster.start(host).unwrap();
        rounds(&mut cluster, 2);
        assert_eq!(committed_formats(&cluster)[host], Some(NEW));
    }
    assert_eq!(read_on(&mut cluster, 2), Vec::from_iter(0..8));
}

#[test]
fn a_silent_member_holds_the_version_back_until_it_is_removed() {
    let (mut cluster, ..) = three(3, 0);
    // It was upgraded once, but may run any build when it returns.
    install(&mut cluster, 2, NEW);
    lead(&mut cluster, 0);
    cluster.host(2).crash(Crash::Kill);
    for host in [0, 1] {
        install(&mut cluster, host, NEW);
        cluster.start(host).unwrap();
    }
    rounds(&mut cluster, 10 * ELECTION_ROUNDS);
    assert!(cluster.leader().is_some());
    assert_eq!(committed_formats(&cluster), [Some(OLD), Some(OLD), None]);
    let address = cluster.host(2).address().to_owned();
    cluster.change(Change::Remove(address));
    cluster
        .until("the version is committed", |it| committed_formats(it) == [Some(NEW), Some(NEW), None])
        .unwrap();
}

#[test]
fn an_old_learner_holds_the_version_back() {
    let (mut cluster, ..) = three(4, 0);
    // Without its storage thread, it never gets the data and stays a learner.
    cluster.host(2).wipe();
    cluster.start(2).unwrap();
    cluster.host(2).is_storage_paused = true;
    for host in [0, 1] {
        install(&mut cluster, host, NEW);
        cluster.start(host).unwrap();
    }
    rounds(&mut cluster, 15 * ELECTION_ROUNDS);
    assert_eq!(cluster.host(2).status().unwrap().role, Role::Learner);
    assert_eq!(committed_formats(&cluster), [Some(OLD); 3]);
}

#[test]
fn a_power_cut_at_any_operation_of_the_commit_loses_nothing() {
    for (victim, operations) in (0..2).flat_map(|victim| (0..24).step_by(2).map(move |count| (victim, count)))
    {
        let (mut cluster, ..) = three(5, 0);
        (0..2).for_each(|host| install(&mut cluster, host, NEW));
        lead(&mut cluster, 0);
        push(&mut cluster, 0, 100);
        rounds(&mut cluster, ELECTION_ROUNDS);
        install(&mut cluster, 2, NEW);
        cluster.host(victim).disk.crash_after(operations);
        cluster.heal().unwrap();
        rounds(&mut cluster, ELECTION_ROUNDS);
        cluster.host(victim).crash(Crash::Power);
        cluster.heal().unwrap();
        wait_for_commit(&mut cluster);
        assert_eq!(read_on(&mut cluster, victim), [0], "host {victim}, operation {operations}");
    }
}

#[test]
fn an_old_build_neither_replaces_a_member_nor_can_be_added() {
    let (mut cluster, leader, [old, _]) = three_with(6, 0, |host| host.installed_format = NEW);
    cluster.host(old).wipe();
    install(&mut cluster, old, OLD);
    cluster.start(old).unwrap();
    rounds(&mut cluster, 3 * ELECTION_ROUNDS);
    assert_eq!(cluster.host(old).status().unwrap().role, Role::Waiting);
    let address = cluster.host(old).address().to_owned();
    cluster.change(Change::Remove(address.clone()));
    rounds(&mut cluster, ELECTION_ROUNDS);
    let (sender, result) = mpsc::channel();
    let done = Box::new(move |result| sender.send(result).unwrap());
    cluster.host(leader).node.as_ref().unwrap().change(Change::Add(address), done);
    rounds(&mut cluster, 3 * ELECTION_ROUNDS);
    let error = result.try_recv().unwrap().unwrap_err().to_string();
    assert!(error.contains(&format!("up to {OLD}, and the cluster has committed version {NEW}")), "{error}");
    assert_eq!(cluster.host(leader).status().unwrap().members.len(), 2);
    install(&mut cluster, old, NEW);
    cluster.heal().unwrap();
}

#[test]
fn a_packet_of_a_newer_format_version_stops_a_node() {
    let (mut cluster, leader, [node, _]) = three(7, 0);
    cluster.network.recorded = Some(Vec::new());
    push(&mut cluster, 0, 100);
    let packets = cluster.network.recorded.take().unwrap();
    let (.., packet) = packets.iter().find(|(from, to, _)| (*from, *to) == (leader, node)).unwrap();
    let newer = bytes::Bytes::from([&packet[..1], &NEW.to_le_bytes(), &packet[3..]].concat());
    assert_eq!(required_format(newer.clone()), Some(NEW));
    cluster.host(node).node.as_ref().unwrap().receive(newer);
    let message = stops_and_keeps_its_data(&mut cluster, node, |_| ());
    assert!(message.contains(&format!("the cluster uses format version {NEW}")), "{message}");
}

#[test]
fn an_unknown_record_stops_a_follower_at_every_start() {
    let (mut cluster, leader, [node, _]) = three(8, 4 << 20);
    (0..4).for_each(|number| push(&mut cluster, number, 25_000));
    rounds(&mut cluster, ELECTION_ROUNDS);
    cluster.network.blocked.insert((leader, node));
    cluster.network.recorded = Some(Vec::new());
    let _pending = send_push(&mut cluster, leader, 4, 100);
    let relay = |cluster: &mut Cluster| {
        for (from, to, packet) in cluster.network.recorded.replace(Vec::new()).unwrap() {
            if let Some(receiver) = cluster.host(to).node.as_ref().filter(|_| (from, to) == (leader, node)) {
                receiver.receive(with_record(packet, &UNKNOWN_RECORD));
            }
        }
    };
    for _ in 0..2 {
        cluster.start(node).unwrap();
        let message = stops_and_keeps_its_data(&mut cluster, node, relay);
        assert!(message.contains("that this build does not know"), "{message}");
    }
}

#[test]
fn a_newer_superblock_stops_a_member() {
    let (mut cluster, _, [node, _]) = three(9, 0);
    cluster.host(node).crash(Crash::Kill);
    let path = superblock(&cluster, node);
    let mut slot = cluster.host(node).disk.contents(&path).unwrap()[..BLOCK_BYTES].to_vec();
    slot[4..6].copy_from_slice(&NEW.to_le_bytes());
    let checksum = crc32fast::hash(&[&slot[..8], &slot[12..]].concat());
    slot[8..12].copy_from_slice(&checksum.to_le_bytes());
    let file = cluster.host(node).disk.fs().open(&path, OpenMode::Write).unwrap();
    file.write_at(0, &AlignedBuf::from(&slot[..])).unwrap();
    cluster.start(node).unwrap();
    let message = stops_and_keeps_its_data(&mut cluster, node, |_| ());
    assert!(message.contains(&format!("format version {NEW}")), "{message}");
}
