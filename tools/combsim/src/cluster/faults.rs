//! Chooses faults. Any number of nodes may be down, but only one at a time loses data or leaves the cluster.

use comb_cluster::replication::Change;
use comb_storage::io::sim::{Crash, Damage, Faults};

use super::{Cluster, ELECTION_ROUNDS, Host};
use crate::chance::Chance;
use crate::failure::{Failure, Invariant, check};

pub(super) struct Nemesis {
    chance: Chance,
    fault_one_in: u64,
    repair_one_in: u64,
    /// Rounds for which the cluster has been whole since the last loss of data.
    whole_rounds: u64,
}

impl Nemesis {
    pub(super) fn new(seed: u64) -> Nemesis {
        let mut chance = Chance::new(seed, 23);
        let fault_one_in = chance.pick(&[8, 20, 50]);
        Nemesis {
            fault_one_in,
            repair_one_in: chance.pick(&[3, 10, 2 * ELECTION_ROUNDS]),
            whole_rounds: 0,
            chance,
        }
    }

    pub(super) fn act(&mut self, cluster: &mut Cluster) -> Result<(), Failure> {
        let is_whole = cluster.excluded.is_none() && cluster.is_whole();
        let problems: Vec<_> = cluster.hosts.iter().flat_map(Host::problems).collect();
        check(!problems.contains(&"diverged"), Invariant::Consensus, || {
            "histories have diverged".to_owned()
        })?;
        self.whole_rounds =
            if is_whole && !problems.contains(&"corrupt") { self.whole_rounds + 1 } else { 0 };
        if self.chance.one_in(self.fault_one_in) {
            self.strike(cluster);
        }
        for index in 0..cluster.hosts.len() {
            if self.chance.one_in(self.repair_one_in) {
                let host = cluster.host(index);
                (host.is_paused, host.is_storage_paused, host.is_raft_paused) = (false, false, false);
                if host.node.is_none() && self.chance.one_in(2) {
                    calm(host);
                }
                cluster.start(index)?;
            }
        }
        if self.chance.one_in(2 * self.repair_one_in) {
            cluster.network.blocked.clear();
        }
        if self.chance.one_in(3) {
            cluster.add_missing();
            continue_removal(cluster);
        }
        Ok(())
    }

    fn strike(&mut self, cluster: &mut Cluster) {
        let hosts = cluster.hosts.len();
        let any = self.chance.index(hosts);
        let victim = cluster.leader().filter(|_| self.chance.one_in(2)).unwrap_or(any);
        let how = self.chance.pick(&[Crash::Power, Crash::Kill]);
        let (kind, may_lose) = (self.chance.below(25), self.whole_rounds > 2);
        let host = cluster.host(victim);
        let name = match kind {
            0 | 1 => {
                host.crash(how);
                "crashes"
            }
            2 | 3 => {
                host.disk.crash_after(self.chance.below(60));
                "crashes at a disk operation"
            }
            4 => {
                cluster.hosts.iter_mut().for_each(|host| host.crash(Crash::Power));
                "power cuts of all nodes"
            }
            5 => {
                host.is_paused = true;
                "pauses"
            }
            6 => {
                *(if self.chance.one_in(2) {
                    &mut host.is_storage_paused
                } else {
                    &mut host.is_raft_paused
                }) = true;
                "pauses of one thread"
            }
            7 => {
                host.disk.set_faults(Faults::storms());
                host.is_stormy = true;
                "failing disks"
            }
            8 => {
                host.node.iter().for_each(|node| node.stop());
                "clean stops"
            }
            9 | 10 => {
                cluster.network.isolate(victim, hosts);
                "isolations"
            }
            11 | 12 => {
                let is_deaf = self.chance.one_in(2);
                let others = (0..hosts).filter(|_| !self.chance.one_in(3));
                cluster
                    .network
                    .blocked
                    .extend(others.map(|other| if is_deaf { (other, victim) } else { (victim, other) }));
                "one-way partitions"
            }
            13 | 14 => {
                cluster.network.fault_one_in = self.chance.pick(&[0, 5, 20, 100]);
                "changes of packet loss"
            }
            15 => {
                let target = self.chance.one_in(2).then(|| host.address().to_owned());
                cluster.change(Change::Transfer(target));
                "transfers"
            }
            16 | 17 if may_lose => {
                host.wipe();
                "wiped disks"
            }
            18 if may_lose => {
                cluster.excluded = Some(victim);
                "removals"
            }
            19 | 20 if may_lose && self.corrupt(cluster, victim) => "corruptions",
            21 | 22 => {
                let host = cluster.host(victim);
                host.limit_disk(host.disk.used_bytes() + self.chance.pick(&[4 << 10, 100 << 10, 400 << 10]));
                // The Raft log's reserve can be smaller than a commit here.
                host.is_stormy = true;
                "small disks"
            }
            23 | 24 if may_lose && self.corrupt_segments(cluster, victim) => "corrupt segments on two nodes",
            _ => return,
        };
        tracing::debug!(victim, now = cluster.now(), blocked = ?cluster.network.blocked, "fault: {name}");
        cluster.count(name);
        if kind >= 16 {
            self.whole_rounds = 0;
        }
    }

    /// Corrupts a file that a start reads completely.
    fn corrupt(&mut self, cluster: &mut Cluster, victim: usize) -> bool {
        // Corruption of the last batch of a Raft log looks like a torn write. It is harmless only if all have that entry.
        let mut ends = cluster.hosts.iter().filter_map(Host::status).map(|status| status.last_index);
        let first = ends.next();
        let is_paused = |host: &Host| host.is_paused || host.is_raft_paused;
        if ends.any(|end| Some(end) != first) || cluster.hosts.iter().any(is_paused) {
            return false;
        }
        let host = cluster.host(victim);
        host.crash(Crash::Power);
        let kinds = self.chance.pick(&[["log", "log"], ["wal", "ckpt"]]);
        let mut files = host.disk.files();
        files.retain(|path| {
            path.extension().is_some_and(|extension| kinds.iter().any(|kind| extension == *kind))
        });
        let damage = self.chance.pick(&[Damage::FlipBit, Damage::ZeroBlock, Damage::Misdirect]);
        files.get(self.chance.index(files.len())).is_some_and(|path| host.disk.damage(path, damage))
    }

    /// Corrupts a sealed segment on two nodes, in different places. Pops do not read the headers that it chooses.
    fn corrupt_segments(&mut self, cluster: &mut Cluster, victim: usize) -> bool {
        if cluster.hosts.iter().any(|host| !host.problems().is_empty() || host.is_stormy) {
            return false;
        }
        [(victim, 30), ((victim + 1) % cluster.hosts.len(), 4096 + 30)].into_iter().all(
            |(index, position)| {
                let host = cluster.host(index);
                let mut files = host.disk.files();
                files.retain(|path| {
                    path.starts_with("/data/segments") && path.extension().is_some_and(|it| it == "idx")
                });
                let path = files.get(self.chance.index(files.len()));
                path.is_some_and(|path| host.flip_bit(&path.with_extension("seg"), position).is_ok())
            },
        )
    }

    /// Ends all faults and waits until the cluster is whole.
    pub(super) fn finish(&mut self, cluster: &mut Cluster) -> Result<(), Failure> {
        cluster.network.blocked.clear();
        cluster.network.fault_one_in = 0;
        for host in &mut cluster.hosts {
            (host.is_paused, host.is_storage_paused, host.is_raft_paused) = (false, false, false);
            // An error that was already returned may not have ended the process yet.
            if host.is_stormy || host.disk.crashed() {
                host.crash(Crash::Kill);
            }
            host.disk.crash_after(u64::MAX);
            calm(host);
        }
        let mut started = Ok(());
        cluster.until("the removal is complete", |cluster| {
            started = (0..cluster.hosts.len()).try_for_each(|index| cluster.start(index));
            continue_removal(cluster);
            started.is_err() || cluster.excluded.is_none()
        })?;
        started?;
        cluster.heal().map(drop)
    }
}

fn calm(host: &mut Host) {
    host.disk.set_faults(Faults::crashes_only());
    host.is_stormy = false;
}

/// Removes the excluded host, and then gives it an empty disk so that it can be added again.
fn continue_removal(cluster: &mut Cluster) {
    let Some((victim, leader)) = cluster.excluded.zip(cluster.leader()) else { return };
    let address = cluster.host(victim).address().to_owned();
    let members = cluster.host(leader).status().map(|status| status.members).unwrap_or_default();
    if members.iter().any(|member| *member.address == address) {
        return cluster.change(Change::Remove(address));
    }
    cluster.host(victim).wipe();
    cluster.excluded = None;
}
