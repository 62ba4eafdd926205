//! Tiering without threads, over a store in memory, for the simulator.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use comb_broker::runtime::Status;
use comb_storage::engine::{FetchLimits, Layout, Objects, OffloadPolicy, Tier, TierNode};
use comb_storage::io::sim::SimFs;
use comb_storage::io::{Clock, Fs as _};
use comb_storage::types::LogId;

use super::holds::Hold;
use super::keeper::Keeper;
use crate::archive::home::Standing;
use crate::archive::object::{self, HOLDS};

/// An object store that survives the machine.
#[derive(Default)]
pub struct SimStore {
    /// The objects by name.
    pub objects: RefCell<BTreeMap<String, Bytes>>,
    /// Every request fails.
    pub is_down: Cell<bool>,
    /// Uploads succeed, but store other bytes.
    pub corrupts: Cell<bool>,
    /// The objects that are listed but cannot be read.
    pub denied: RefCell<BTreeSet<String>>,
    /// An empty archive has taken the place of the real one, and the writer has not noticed.
    pub is_replaced: Cell<bool>,
}

impl SimStore {
    /// The segments that holds protect.
    #[must_use]
    pub fn held(&self) -> BTreeSet<u64> {
        let objects = self.objects.borrow();
        let holds = objects.iter().filter(|(name, _)| name.starts_with(HOLDS));
        holds
            .flat_map(|(name, data)| object::decode::<Hold>(name, data))
            .flat_map(|(hold, _)| hold.segments)
            .collect()
    }
}

struct Link<'a>(&'a SimStore, &'a SimFs);

impl Link<'_> {
    /// The machine can stop before a request, or before it gets the response.
    fn request<T>(&self, work: impl FnOnce(&mut BTreeMap<String, Bytes>) -> T) -> io::Result<T> {
        self.1.free_bytes(Path::new(""))?;
        if self.0.is_down.get() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let result = work(&mut self.0.objects.borrow_mut());
        self.1.free_bytes(Path::new("")).map(|_| result)
    }
}

impl Objects for Link<'_> {
    fn own(&self) -> Option<&str> {
        Some("/archive")
    }

    fn read(&self, _: &str, name: &str, range: Option<Range<u64>>) -> io::Result<Bytes> {
        let object = self.request(|objects| objects.get(name).cloned())?.ok_or(io::ErrorKind::NotFound)?;
        if self.0.denied.borrow().contains(name) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let within = |position: u64| object.len().min(position as usize);
        Ok(range.map_or(object.clone(), |range| object.slice(within(range.start)..within(range.end))))
    }

    fn check_in_place(&self, _: &str) -> io::Result<()> {
        self.request(|_| (!self.0.is_replaced.get()).then_some(()))?.ok_or(io::ErrorKind::NotFound.into())
    }

    fn list(&self, _: &str) -> io::Result<std::collections::BTreeMap<String, u64>> {
        self.request(|objects| objects.iter().map(|(name, data)| (name.clone(), data.len() as u64)).collect())
    }

    fn create(&self, _: &str, name: &str, data: Bytes) -> io::Result<()> {
        let data = if self.0.corrupts.get() { vec![1; data.len()].into() } else { data };
        self.request(|objects| _ = objects.entry(name.to_owned()).or_insert(data))
    }

    fn delete(&self, _: &str, name: &str) -> io::Result<()> {
        self.request(|objects| drop(objects.remove(name)))
    }
}

/// The tiering threads of one process. They offload every sealed segment.
pub struct SimTiering {
    /// Another machine writes the archive's log, which the simulator does not have.
    pub is_contested: bool,
    /// The causes of the critical problems after the last step.
    pub problems: Vec<String>,
    keeper: Keeper<SimFs>,
    tier: Arc<Tier>,
    fs: SimFs,
}

impl SimTiering {
    /// The interval between checks.
    pub const CHECK_US: u64 = 60_000_000;

    /// Attaches to a recovered process.
    #[must_use]
    pub fn new(fs: SimFs, data: &Path, log: LogId, status: &Status, clock: Clock) -> SimTiering {
        let (tier, pins) = (Arc::clone(&status.tier), status.pins().clone());
        tier.fetcher.configure(FetchLimits { memory_bytes: 8 << 20, ..FetchLimits::default() }, None);
        let node =
            TierNode { fs: fs.clone(), layout: Layout::new(data), log, pins, tier: Arc::clone(&tier), clock };
        SimTiering {
            is_contested: false,
            problems: Vec::new(),
            keeper: Keeper::new(
                node,
                OffloadPolicy { local_bytes: 1, ..OffloadPolicy::default() },
                Arc::clone(status.meters()),
                Self::CHECK_US,
                0,
            ),
            tier,
            fs,
        }
    }

    /// One step of the offloader. Returns its current failure.
    pub fn offload(&mut self, store: &SimStore) -> Option<String> {
        let (link, standing) =
            (Link(store, &self.fs), if self.is_contested { Standing::Contested } else { Standing::Owned });
        self.problems = self.keeper.guard(&link, standing).into_iter().map(|problem| problem.cause).collect();
        let (_, failure) = self.keeper.offload(&link, Some(&|_| ()));
        self.keeper.offloader.ask();
        failure
    }

    /// Makes all requested fetches.
    pub fn fetch(&self, store: &SimStore) {
        while self.tier.fetcher.fetch(&Link(store, &self.fs), Duration::ZERO) {}
    }
}
