//! Upgrades in the middle of a history: a rolling one to a made-up next format version, or one of all members of an
//! older cluster together.

use comb_storage::format::FORMAT_VERSION;
use comb_storage::io::sim::Crash;

use super::{Cluster, Host};
use crate::chance::Chance;
use crate::failure::{Failure, Invariant, check};

/// The format version of a made-up next release, which adds no records.
pub const NEXT_FORMAT: u16 = FORMAT_VERSION + 1;

/// The operator who installs builds.
pub(super) struct Upgrade {
    chance: Chance,
    /// The format version at which the history ends.
    target: u16,
    /// The older format version whose directories are still to be upgraded together.
    outdated: Option<u16>,
}

impl Upgrade {
    /// One history in three has an upgrade, half of them of each kind.
    pub(super) fn new(seed: u64) -> Upgrade {
        let mut chance = Chance::new(seed, 29);
        let (target, outdated) = match chance.below(6) {
            0 => (NEXT_FORMAT, None),
            1 => (FORMAT_VERSION, Some(chance.pick(&[3, 4, 5]))),
            _ => (FORMAT_VERSION, None),
        };
        Upgrade { chance, target, outdated }
    }

    /// Now and then upgrades hosts. Checks that no node has committed a version that one of its members lacks.
    pub(super) fn act(&mut self, cluster: &mut Cluster) -> Result<(), Failure> {
        if self.chance.one_in(15) {
            let index = self.chance.index(cluster.hosts.len());
            self.install(cluster, index);
        }
        // A release with an older format version does not wait for the others after a power cut.
        let is_calm = |host: &Host| host.node.is_some() && !host.is_stormy && host.problems().is_empty();
        if let Some(format) =
            self.outdated.take_if(|_| self.chance.one_in(10) && cluster.hosts.iter().all(is_calm))
        {
            // A full disk keeps the current version, like a member that has already been upgraded.
            cluster.hosts.iter_mut().for_each(|host| _ = host.lower_format(format));
            cluster.count("upgrades of all members");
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
    pub(super) fn finish(&self, cluster: &mut Cluster) {
        (0..cluster.hosts.len()).for_each(|index| self.install(cluster, index));
    }

    /// Waits until every node has committed the version of its build.
    pub(super) fn confirm(&self, cluster: &mut Cluster) -> Result<(), Failure> {
        let is_upgraded =
            |host: &Host| host.status().is_some_and(|it| it.format_version == Some(self.target));
        cluster.until("the format version is committed", |cluster| cluster.hosts.iter().all(is_upgraded))
    }

    fn install(&self, cluster: &mut Cluster, index: usize) {
        let host = cluster.host(index);
        if std::mem::replace(&mut host.installed_format, self.target) < self.target {
            host.crash(Crash::Kill);
            cluster.count("upgrades");
        }
    }
}
