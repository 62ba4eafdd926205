//! Clusters whose format version is older than this build writes (`docs/adr/0049`).

use std::path::PathBuf;

use comb_cluster::replication::sim::{problem_messages, required_format};
use comb_storage::format::FORMAT_VERSION;
use comb_storage::io::sim::Crash;

use super::*;

/// The format versions of releases 0.2.0 to 0.4.0.
const FORMATS: [u16; 3] = [3, 4, 5];

/// A stopped cluster at an older format version, with the confirmed messages 0 to 7. The first host of the result has
/// led and has an uncommitted entry, the second has not applied the last four messages, and the third lacks them.
fn stopped_at(format: u16) -> (Cluster, [usize; 3]) {
    let (mut cluster, leader, [unapplied, behind]) = three(format.into(), 4 << 20);
    (0..4).for_each(|number| push(&mut cluster, number, 25_000));
    rounds(&mut cluster, ELECTION_ROUNDS);
    cluster.host(behind).crash(Crash::Kill);
    cluster.host(unapplied).is_storage_paused = true;
    (4..8).for_each(|number| push(&mut cluster, number, 100));
    cluster.network.isolate(leader, 3);
    let _pending = send_push(&mut cluster, leader, 8, 100);
    rounds(&mut cluster, 4);
    let [first, second] = [leader, unapplied].map(|host| cluster.host(host).status().unwrap());
    assert!(first.last_index > first.commit_index && second.applied_index < first.commit_index);
    cluster.network.blocked.clear();
    cluster.hosts.iter_mut().for_each(|host| host.lower_format(format).unwrap());
    (cluster, [leader, unapplied, behind])
}

fn assert_has_all_messages(cluster: &mut Cluster, host: usize) {
    let mut numbers = read_on(cluster, host);
    // It was not confirmed.
    numbers.pop_if(|last| *last == 8);
    assert_eq!(numbers, Vec::from_iter(0..8));
}

/// The files outside the Raft log, with their contents.
fn data(host: &Host) -> Vec<(PathBuf, Vec<u8>)> {
    let files = host.disk.files().into_iter().filter(|path| !path.starts_with("/data/raft"));
    files.map(|path| (path.clone(), host.disk.contents(&path).unwrap().to_vec())).collect()
}

fn problem(host: &Host) -> String {
    problem_messages(&host.status().unwrap()).concat()
}

#[test]
fn all_members_are_upgraded_together_in_any_order() {
    let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    for (order, format) in orders.into_iter().zip(FORMATS.into_iter().cycle()) {
        // With the long pause, the first two proceed without the third.
        for pause in [1, 10 * ELECTION_ROUNDS] {
            let (mut cluster, hosts) = stopped_at(format);
            for index in order {
                cluster.start(hosts[index]).unwrap();
                rounds(&mut cluster, pause);
            }
            assert_has_all_messages(&mut cluster, hosts[2]);
            assert_eq!(committed_formats(&cluster), [Some(FORMAT_VERSION); 3]);
            cluster.compare_states().unwrap();
        }
    }
}

#[test]
fn a_majority_is_upgraded_without_a_member_that_has_lost_its_disk() {
    let (mut cluster, [lost, first, _]) = stopped_at(5);
    cluster.host(lost).wipe();
    cluster.start(first).unwrap();
    rounds(&mut cluster, 10 * ELECTION_ROUNDS);
    let message = problem(&cluster.hosts[first]);
    assert!(message.contains("does not hear from node"), "{message}");
    assert_eq!(committed_formats(&cluster)[first], Some(5));
    assert_has_all_messages(&mut cluster, lost);
}

#[test]
fn upgraded_nodes_leave_their_data_alone_while_an_older_member_runs() {
    for (format, upgraded) in FORMATS.into_iter().flat_map(|format| [(format, 1), (format, 2)]) {
        let (mut cluster, hosts) = stopped_at(format);
        let (new, old) = hosts.split_at(upgraded);
        old.iter().for_each(|host| cluster.host(*host).installed_format = format);
        let before = Vec::from_iter(cluster.hosts.iter().map(data));
        cluster.network.recorded = Some(Vec::new());
        (0..3).for_each(|host| cluster.start(host).unwrap());
        rounds(&mut cluster, 15 * ELECTION_ROUNDS);

        let message = problem(&cluster.hosts[new[0]]);
        assert!(old.iter().all(|host| message.contains(cluster.hosts[*host].address())), "{message}");
        assert!(message.contains("stop all members, install this release on each"), "{message}");
        assert_eq!(committed_formats(&cluster), [Some(format); 3]);
        assert!(cluster.hosts.iter().map(data).eq(before));
        for (.., packet) in cluster.network.recorded.take().unwrap() {
            assert_eq!((required_format(packet.clone()), outline(packet).unwrap().term), (Some(3), None));
        }

        old.iter().for_each(|host| install(&mut cluster, *host, FORMAT_VERSION));
        assert_has_all_messages(&mut cluster, old[0]);
    }
}

#[test]
fn neither_a_member_nor_an_empty_node_responds_to_an_older_leader() {
    for is_empty in [false, true] {
        let (mut cluster, leader, [node, _]) = three(1, 4 << 20);
        cluster.network.recorded = Some(Vec::new());
        cluster.network.blocked.insert((leader, node));
        push(&mut cluster, 0, 100);
        rounds(&mut cluster, ELECTION_ROUNDS / 2);
        let mut packets = cluster.network.recorded.replace(Vec::new()).unwrap();
        packets.retain(|(from, to, _)| (*from, *to) == (leader, node));
        cluster.hosts.iter_mut().for_each(|host| host.lower_format(5).unwrap());
        if is_empty {
            cluster.host(node).wipe();
        }
        cluster.start(node).unwrap();
        rounds(&mut cluster, 2);
        let last_index = cluster.host(node).status().unwrap().last_index;
        for (.., packet) in &packets {
            let older = [&packet[..1], &5_u16.to_le_bytes(), &packet[3..]].concat();
            cluster.host(node).node.as_ref().unwrap().receive(older.into());
        }
        rounds(&mut cluster, ELECTION_ROUNDS);
        assert!(packets.into_iter().any(|(.., packet)| outline(packet).unwrap().term.is_some()));
        assert_eq!(cluster.host(node).status().unwrap().last_index, last_index);
        let sent = cluster.network.recorded.take().unwrap();
        assert!(sent.into_iter().all(|(.., packet)| required_format(packet) == Some(3)));
    }
}
