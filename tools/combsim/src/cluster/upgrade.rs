//! A rolling upgrade in the middle of a history: hosts start with a released build and get the current one.

use comb::format::FORMAT_VERSION;

use super::{Cluster, Host};
use crate::chance::Chance;
use crate::failure::{Failure, Invariant, check};

/// The operator who installs the current build.
pub(super) struct Upgrade {
    chance: Chance,
}

impl Upgrade {
    /// One history in three begins with a released build on all hosts: 0.2.0 or the last one.
    pub(super) fn new(seed: u64, cluster: &mut Cluster) -> Upgrade {
        let mut chance = Chance::new(seed, 29);
        if chance.one_in(3) {
            let format = if seed.is_multiple_of(2) {
                FORMAT_VERSION - 1 - u16::from(seed.is_multiple_of(4))
            } else {
                3
            };
            cluster.hosts.iter_mut().for_each(|host| host.installed_format = format);
        }
        Upgrade { chance }
    }

    /// Now and then upgrades a host. Checks that no node has committed a version that one of its members lacks.
    pub(super) fn act(&mut self, cluster: &mut Cluster) -> Result<(), Failure> {
        if self.chance.one_in(15) {
            install(cluster, self.chance.index(cluster.hosts.len()));
        }
        let statuses = || cluster.hosts.iter().filter_map(|host| Some((host, host.status()?)));
        let Some(leader) = cluster.leader().and_then(|leader| cluster.hosts.get(leader)?.status()) else {
            return Ok(());
        };
        statuses().try_for_each(|(host, status)| {
            let is_member = leader.members.iter().any(|member| Some(member.id) == status.node);
            check(
                !is_member || leader.format_version <= Some(host.running_format),
                Invariant::Consensus,
                || {
                    format!(
                        "version {:?} is committed before {} was upgraded",
                        leader.format_version,
                        host.address()
                    )
                },
            )
        })
    }

    /// Upgrades the remaining hosts.
    pub(super) fn finish(cluster: &mut Cluster) {
        (0..cluster.hosts.len()).for_each(|index| install(cluster, index));
    }

    /// Waits until every node has committed the current version.
    pub(super) fn confirm(cluster: &mut Cluster) -> Result<(), Failure> {
        let unknown = "packets that the release does not know";
        check(!cluster.counts.contains_key(unknown), Invariant::Consensus, || {
            format!("an old node got {unknown}")
        })?;
        let is_upgraded =
            |host: &Host| host.status().is_some_and(|it| it.format_version == Some(FORMAT_VERSION));
        cluster.until("the format version is committed", |cluster| cluster.hosts.iter().all(is_upgraded))
    }
}

fn install(cluster: &mut Cluster, index: usize) {
    let host = cluster.host(index);
    if std::mem::replace(&mut host.installed_format, FORMAT_VERSION) < FORMAT_VERSION {
        host.crash(comb::io::sim::Crash::Kill);
        cluster.count("upgrades");
    }
}
