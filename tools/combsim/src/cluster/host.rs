//! One machine: a disk, a clock, and perhaps a running node.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use comb_broker::runtime::start::BrokerSettings;
use comb_broker::runtime::{Handle, Status};
use comb_cluster::replication::sim::{
    SimNode, critical_problems, lower_format, node_settings, report_corruption,
};
use comb_cluster::replication::{ClusterStatus, Event, Exit, Leadership, NodeSettings};
use comb_storage::format::{FORMAT_VERSION, with_newest_version};
use comb_storage::io::sim::{Crash, Faults, SimDisk};
use comb_storage::io::{AlignedBuf, BLOCK_BYTES, Clock, Fs, FsFile, IdSource, ManualClock, OpenMode, ReadAt};

use crate::chance::Chance;
use crate::profile::{self, Profile};

/// A machine of the cluster.
pub struct Host {
    /// Its disk.
    pub disk: SimDisk,
    /// The running process.
    pub node: Option<SimNode>,
    /// While set, the whole process stands still.
    pub is_paused: bool,
    /// While set, the storage thread stands still.
    pub is_storage_paused: bool,
    /// While set, the Raft thread stands still.
    pub is_raft_paused: bool,
    /// Whether its disk returns errors, so that the node may exit.
    pub is_stormy: bool,
    /// Whether its compression thread runs.
    pub compresses: bool,
    /// The settings of the next start.
    pub settings: BrokerSettings,
    /// The cluster settings of the next start.
    pub node_settings: NodeSettings,
    /// The newest format version that the build of the next start reads.
    pub installed_format: u16,
    /// The same for the build that was started last.
    pub(super) running_format: u16,
    pub(crate) hands: ManualClock,
    /// The broker that serves here, and its term.
    pub(super) broker: Option<(u64, Handle)>,
    pub(super) clock: Clock,
    /// The directory that was opened last.
    opened: Option<Arc<Status>>,
    /// Files that were corrupted. The scrub reports them after each recovery.
    corrupted: Vec<PathBuf>,
    chance: Chance,
}

impl Host {
    pub(super) fn new(seed: u64, index: usize) -> Host {
        let mut chance = Chance::new(seed, 30 + index as u64);
        // Boot times are unrelated, and wall clocks differ by up to a minute.
        let (clock, hands) =
            Clock::manual(1 + chance.below(1 << 40), 1_800_000_000_000_000 + chance.below(60_000_000));
        let mut settings = Profile::new(seed).settings;
        settings.engine = profile::engine(&mut chance);
        let node_settings = node_settings(format!("node{index}:1"), chance.pick(&[0, 100 << 10, 4 << 20]));
        Host {
            disk: SimDisk::new(chance.bits(), Faults::crashes_only()),
            node: None,
            is_paused: false,
            is_storage_paused: false,
            is_raft_paused: false,
            is_stormy: false,
            compresses: false,
            settings,
            node_settings,
            installed_format: FORMAT_VERSION,
            running_format: FORMAT_VERSION,
            hands,
            broker: None,
            clock,
            opened: None,
            corrupted: Vec::new(),
            chance,
        }
    }

    pub(super) fn ids(&mut self) -> IdSource {
        IdSource::seeded(self.clock.clone(), self.chance.bits())
    }

    /// Its peer address.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.node_settings.address
    }

    /// The running node's view of the cluster.
    #[must_use]
    pub fn status(&self) -> Option<ClusterStatus> {
        self.node.as_ref().map(|node| node.status())
    }

    /// The broker that serves here, and its term.
    #[must_use]
    pub fn broker(&self) -> Option<(u64, &Handle)> {
        self.broker.as_ref().map(|(term, handle)| (*term, handle))
    }

    /// The codes of the critical problems that the running node reports.
    #[must_use]
    pub fn problems(&self) -> Vec<&'static str> {
        self.status().as_ref().map(critical_problems).unwrap_or_default()
    }

    /// Steps the wall clock.
    pub fn step_wall_clock(&self, seconds: i64) {
        self.hands.set_wall_us(self.clock.wall_us().saturating_add_signed(seconds * 1_000_000));
    }

    /// Sets the size of the disk.
    pub fn limit_disk(&self, capacity_bytes: u64) {
        self.disk.set_faults(Faults { capacity_bytes, ..Faults::crashes_only() });
    }

    /// Corrupts a byte, and has the scrub find it.
    ///
    /// # Errors
    /// The disk fails, or the file is shorter.
    pub fn flip_bit(&mut self, path: &Path, position: u64) -> io::Result<()> {
        self.opened.iter().for_each(|status| report_corruption(status, path));
        self.corrupted.push(path.to_owned());
        let (file, offset) = (self.disk.fs().open(path, OpenMode::Write)?, position % BLOCK_BYTES as u64);
        let mut block = AlignedBuf::from(&file.read_at(position - offset, BLOCK_BYTES)?[..]);
        block.as_mut_slice().get_mut(offset as usize).into_iter().for_each(|byte| *byte ^= 4);
        file.write_at(position - offset, &block)?;
        file.sync_data()
    }

    /// Ends the process, and makes its Raft log state the format version of an older release.
    ///
    /// # Errors
    /// The Raft log cannot be read or written.
    pub fn lower_format(&mut self, version: u16) -> io::Result<()> {
        self.crash(Crash::Kill);
        let ids = self.ids();
        lower_format(self.disk.fs(), &self.settings.data, ids, version)
    }

    pub(super) fn start(&mut self) -> Result<(), Exit> {
        self.running_format = self.installed_format;
        let ids = self.ids();
        let start =
            || SimNode::start(&self.disk, &self.clock, ids, &self.node_settings, self.settings.clone());
        self.node = Some(with_newest_version(self.running_format, start)?);
        Ok(())
    }

    /// Ends the process, or the machine.
    pub fn crash(&mut self, how: Crash) {
        (self.node, self.broker) = (None, None);
        (self.is_paused, self.is_storage_paused, self.is_raft_paused) = (false, false, false);
        self.disk.crash();
        self.disk.settle(how);
        self.disk.crash_after(u64::MAX);
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&mut self) {
        self.crash(Crash::Power);
        self.corrupted.clear();
        (self.disk, self.is_stormy) = (SimDisk::new(self.chance.bits(), Faults::crashes_only()), false);
    }

    /// Runs each thread once or a few times. Returns how the node ended, if it has, and the term it began to serve.
    pub(super) fn step(&mut self) -> (Option<Exit>, Option<u64>) {
        with_newest_version(self.running_format, || self.step_threads())
    }

    fn step_threads(&mut self) -> (Option<Exit>, Option<u64>) {
        let Some(node) = self.node.as_mut().filter(|_| !self.is_paused) else { return (None, None) };
        let mut exit = None;
        for _ in 0..2 {
            if !self.is_raft_paused && exit.is_none() {
                exit = node.step_consensus();
            }
            for _ in 0..if self.is_storage_paused { 0 } else { self.chance.between(1, 3) } {
                if self.compresses {
                    node.step_compression();
                }
                node.step_storage();
                while !self.chance.one_in(3) && node.step_background() {}
            }
        }
        let mut serves = None;
        loop {
            match node.take_event() {
                Some(Event::Leading(Leadership { term, handle, status })) => {
                    assert!(Arc::ptr_eq(&status, handle.status()));
                    (self.broker, serves) = (Some((term, handle)), Some(term));
                }
                Some(Event::Opening(status)) => {
                    self.corrupted.iter().for_each(|path| report_corruption(&status, path));
                    self.opened = Some(status);
                }
                Some(Event::Deposed) => self.broker = None,
                Some(Event::Resigning) => node.drained(),
                Some(_) => {}
                None => return (exit, serves),
            }
        }
    }
}
