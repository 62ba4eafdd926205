//! Keeps the offloaded segments of one node safe: it holds them, checks them, and decides whether more may leave.
//!
//! Segments leave only for an archive that has this node's history and passed its last check. Segments in any other
//! archive get a hold, because another daemon runs the retention there. The file `TIERING` remembers the holds and the
//! suspect chunks, so that a restart neither leaves a hold behind nor makes a known corruption look healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use comb_storage::engine::{
    ArchiveCheck, ArchiveFaults, Objects, OffloadPolicy, Offloader, Spot, TierNode, Trust, Uploader,
};
use comb_storage::io::Fs;
use comb_storage::io::volumes::inode;
use comb_storage::meters::Meters;
use comb_storage::problems::{Code, Problem};
use comb_storage::sync::Mutex;
use serde::{Deserialize, Serialize};

use super::holds::Hold;
use crate::archive::home::Standing;
use crate::archive::memo;

const FILE: &str = "TIERING";

/// Held while the file is read, and while holds change. A member that installs a snapshot starts a second keeper while
/// the first may still be running. The second would never release a hold that the first places after this read.
static HOLDS: Mutex<()> = Mutex::new(());

/// The pause before a check or a hold that failed is repeated.
const RETRY_US: u64 = 5_000_000;

/// The minimum pause after a check for each listed object. It limits listings to one request in five seconds on average.
pub(in crate::archive) const OBJECT_US: u64 = 5_000;

/// The number of lost segments that a problem names.
const NAMED_MAX: usize = 10;

/// A copy of the directory must not release the holds of its original. The inode number shows a file copy. A disk image
/// keeps that, but runs on another host or path or has another archive. If in doubt, a hold is left in place, where the
/// archive's owner reports it.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Memory {
    /// The inode number of the data directory.
    directory: u64,
    /// While there are holds: the host and the path of the directory, and its own archive.
    place: Option<(String, Option<String>)>,
    /// Whether the hold that `combctl restore` has placed may belong to another directory.
    is_copy: bool,
    /// The name of this node's hold in each archive.
    holds: BTreeMap<String, String>,
    suspects: BTreeSet<Spot>,
}

/// Records that the hold of a restore belongs to this directory, and not to a later copy of it.
pub(super) fn note_restored(fs: &impl Fs, directory: &Path) {
    let memory = Memory { directory: inode(directory).unwrap_or_default(), ..Memory::default() };
    memo::write(fs, &directory.join(FILE), &memory);
}

pub(super) struct Keeper<F> {
    pub(super) offloader: Offloader<F>,
    node: TierNode<F>,
    meters: Arc<Meters>,
    interval_us: u64,
    check: ArchiveCheck,
    /// When the last check ended, and the standing that it had.
    checked: Option<(u64, Standing)>,
    sampled_us: u64,
    memory: Memory,
    /// The archives in which the hold was seen or placed since the last check.
    held: BTreeSet<String>,
    /// The last failure of a hold, and when to try again.
    hold_failure: Option<(String, u64)>,
}

impl<F: Fs> Keeper<F> {
    pub(super) fn new(
        node: TierNode<F>,
        policy: OffloadPolicy,
        meters: Arc<Meters>,
        interval_us: u64,
        directory: u64,
    ) -> Keeper<F> {
        let mut memory: Memory = {
            let _turn = HOLDS.lock();
            memo::read(&node.fs, &node.layout.root().join(FILE)).unwrap_or_default()
        };
        if ![0, directory].contains(&std::mem::replace(&mut memory.directory, directory)) {
            (memory.holds, memory.is_copy) = (BTreeMap::new(), true);
        }
        Keeper {
            offloader: Offloader::new(node.clone(), policy),
            sampled_us: node.clock.boot_us(),
            check: ArchiveCheck::new(memory.suspects.clone()),
            node,
            meters,
            interval_us,
            checked: None,
            memory,
            held: BTreeSet::new(),
            hold_failure: None,
        }
    }

    /// Updates the holds, and checks the archives if that is due. Returns the problems that the last check found.
    pub(super) fn guard(&mut self, objects: &dyn Objects, standing: Standing) -> Vec<Problem> {
        let now_us = self.node.clock.boot_us();
        if self.hold_failure.as_ref().is_none_or(|(_, retry_us)| now_us >= *retry_us) {
            let failure = self.update_holds(objects, standing).err();
            self.hold_failure =
                failure.map(|error| (format!("cannot update a hold: {error}"), now_us + RETRY_US));
        }
        let is_troubled = !self.problems().is_empty()
            || self.node.tier.fetcher.has_suspects()
            || self.offloader.failure().is_some();
        let is_due = self.checked.is_none_or(|(ended_us, then)| {
            let pause_us = match is_troubled || self.check.repaired > 0 {
                // The archive may have been replaced while it was away.
                _ if then != standing && standing == Standing::Owned => 0,
                true => self.interval_us.min(RETRY_US),
                false => self.interval_us,
            };
            now_us >= ended_us + pause_us.max(self.check.listed as u64 * OBJECT_US)
        });
        if is_due && !self.is_replaced() {
            self.run_check(objects, standing, now_us);
        }
        if let Some((_, then)) = self.checked.as_mut().filter(|_| standing != Standing::Owned) {
            *then = standing;
        }
        self.problems()
    }

    fn run_check(&mut self, objects: &dyn Objects, standing: Standing, now_us: u64) {
        let (samples, was_valid) = (now_us >= self.sampled_us + self.interval_us, self.problems().is_empty());
        if samples {
            self.sampled_us = now_us;
            // A hold that was deleted is placed again.
            self.held.clear();
        }
        self.check.run(&self.node, objects, samples, standing == Standing::Owned);
        self.checked = Some((self.node.clock.boot_us(), standing));
        self.meters.tiering.checked_us.set(self.node.clock.wall_us());
        if self.is_replaced() {
            return;
        }
        self.remember(Memory { suspects: self.check.suspects.clone(), ..self.memory.clone() });
        if self.check.repaired > 0 {
            let cause = "the archive had lost objects under segments/, which this node has uploaded again";
            tracing::warn!(segments = self.check.repaired, "{cause}");
            self.meters.problems.note(Code::ArchiveDamaged.because(cause).subject("segments/"));
        }
        match self.problems().first() {
            Some(problem) if was_valid => tracing::error!("{}", problem.message()),
            None if !was_valid => {
                tracing::info!("the archive holds all offloaded segments");
                self.meters.problems.clear(Code::RemoteUnavailable);
            }
            _ => {}
        }
    }

    fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (url, ArchiveFaults { lost, failure, segments }) in &self.check.archives {
            if let Some(object) = lost.values().next() {
                let more = (lost.len() > NAMED_MAX).then(|| "…".to_owned());
                let named: Vec<_> = lost.keys().take(NAMED_MAX).map(u64::to_string).chain(more).collect();
                let cause = format!(
                    "{url} has lost {} of {segments} offloaded segments ({}): {object} is missing or corrupt",
                    lost.len(),
                    named.join(", ")
                );
                problems.push(Code::ArchiveIncomplete.because(cause).subject(url).count(lost.len() as u64));
            }
            if let Some(failure) = failure {
                let cause = format!("the check of {segments} offloaded segments failed: {failure}");
                problems.push(Code::RemoteUnavailable.because(cause).subject(url));
            }
        }
        problems
    }

    /// One step of the offloader, after [`Keeper::guard`]. Returns whether the next should follow soon, and the failure.
    pub(super) fn offload(
        &mut self,
        objects: &dyn Objects,
        uploader: Uploader<'_>,
    ) -> (bool, Option<String>) {
        let standing = self.checked.map_or(Standing::Unknown, |(_, standing)| standing);
        let (trust, cause) = match objects.own().and_then(|own| self.check.archives.get(own)) {
            _ if self.node.clock.boot_us() < self.meters.archive.emptied_until_us.get() => {
                (Trust::None, Some("the archive was found empty in the last five minutes"))
            }
            Some(faults) if faults.failure.is_some() => (Trust::None, Some("the archive cannot be read")),
            _ if standing != Standing::Owned => {
                (Trust::None, self.meters.archive.problem().map(|_| "the archive cannot be written"))
            }
            // Whatever deleted these objects may delete the next ones too.
            Some(faults) if !faults.lost.is_empty() => (
                if faults.lost.len() < faults.segments { Trust::Low } else { Trust::None },
                Some("the archive has lost segments"),
            ),
            _ => (Trust::Full, None),
        };
        let stepped = self.offloader.step(objects, uploader, trust);
        let paused = cause
            .filter(|_| self.offloader.is_enabled())
            .map(|cause| format!("segments stay local because {cause}"));
        let failure = self
            .hold_failure
            .clone()
            .map(|(failure, _)| failure)
            .or(paused)
            .or_else(|| self.offloader.failure());
        (matches!(stepped, Ok(true)), stepped.err().map(|error| error.to_string()).or(failure))
    }

    /// Places a hold in each archive that has segments of this node and another owner, and releases the others.
    fn update_holds(&mut self, objects: &dyn Objects, standing: Standing) -> io::Result<()> {
        let _turn = HOLDS.lock();
        if self.is_replaced() {
            return Ok(());
        }
        let mut needed = BTreeMap::<String, BTreeSet<u64>>::new();
        for copy in self.node.tier.fetcher.copies() {
            let is_foreign = match standing {
                _ if objects.own() != Some(&copy.archive) => true,
                Standing::Unknown => self.memory.holds.contains_key(&copy.archive),
                standing => standing == Standing::Contested,
            };
            if is_foreign {
                needed.entry(copy.archive.clone()).or_default().insert(copy.segment.0);
            }
        }
        self.meters.tiering.foreign_segments.set(needed.values().map(|all| all.len() as u64).sum());
        let (restored, mut memory) = (Hold::name_of(self.node.log), self.memory.clone());
        let place = (Hold::holder(self.node.layout.root()), objects.own().map(str::to_owned));
        if let Some((holder, archive)) = memory.place.take().filter(|former| *former != place) {
            // A node that shares its archive with another is given a new one, and then releases its hold in the old one.
            let count = memory.holds.len();
            memory.holds.retain(|url, _| holder == place.0 && Some(url) == archive.as_ref());
            if memory.holds.len() < count {
                memory.is_copy = true;
                tracing::warn!(
                    "the host, the path or the archive has changed, so this may be a clone of {holder}, whose holds stay; if it \
                     is not, delete them as `combctl inspect --from` lists them, once the segments have moved"
                );
            }
        }
        // Copies of one directory need different names, so that each releases only its own hold.
        for url in needed.keys() {
            memory.holds.entry(url.clone()).or_insert_with(|| {
                format!("{restored}-{:x}-{:x}", memory.directory, self.node.clock.wall_us())
            });
        }
        memory.place = (!memory.holds.is_empty()).then_some(place);
        self.remember(memory.clone());
        let mut result = Ok(());
        for (url, name) in memory.holds.clone() {
            let updated = match needed.remove(&url) {
                Some(_) if self.held.contains(&url) => continue,
                Some(segments) => Hold::new(self.node.layout.root(), segments)
                    .place(objects, &url, &name)
                    .map(|()| _ = self.held.insert(url)),
                // A release is tried once, because an archive that is no longer needed may be gone for good.
                None => {
                    self.held.remove(&url);
                    memory.holds.remove(&url);
                    let is_restored = objects.own() != Some(&url) && !memory.is_copy;
                    let mut names = [&name].into_iter().chain(is_restored.then_some(&restored));
                    names.try_for_each(|name| objects.delete(&url, name))
                }
            };
            result = result.and(updated);
        }
        self.remember(memory);
        result
    }

    /// Whether its engine has ended. Its segments and its memory are outdated then.
    fn is_replaced(&self) -> bool {
        self.node.tier.fetcher.is_closed()
    }

    fn remember(&mut self, memory: Memory) {
        if memory != self.memory {
            memo::write(&self.node.fs, &self.node.layout.root().join(FILE), &memory);
            self.memory = memory;
        }
    }
}
