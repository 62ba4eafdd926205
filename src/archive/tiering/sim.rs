//! Tiering without threads, over a store in memory, for the simulator.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::broker::runtime::status::Status;
use crate::engine::Layout;
use crate::engine::tier::copies::Objects;
use crate::engine::tier::offload::{Node, Offloader, Policy};
use crate::engine::tier::{Limits, Tier};
use crate::io::sim::SimFs;
use crate::io::{Clock, Fs as _};
use crate::types::LogId;

/// An object store that survives the machine.
#[derive(Default)]
pub struct SimStore {
    /// The objects by name.
    pub objects: RefCell<BTreeMap<String, Bytes>>,
    /// Every request fails.
    pub is_down: Cell<bool>,
    /// Uploads succeed, but store other bytes.
    pub corrupts: Cell<bool>,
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
        Ok(range.map_or(object.clone(), |range| object.slice(range.start as usize..range.end as usize)))
    }

    fn list(&self, _: &str) -> io::Result<BTreeMap<String, u64>> {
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
    offloader: Offloader<SimFs>,
    tier: Arc<Tier>,
    fs: SimFs,
}

impl SimTiering {
    /// Attaches to a recovered process.
    #[must_use]
    pub fn new(fs: SimFs, data: &Path, log: LogId, status: &Status, clock: Clock) -> SimTiering {
        let (tier, pins) = (Arc::clone(&status.tier), status.pins().clone());
        tier.fetcher.configure(Limits { memory_bytes: 8 << 20, ..Limits::default() }, None);
        let node =
            Node { fs: fs.clone(), layout: Layout::new(data), log, pins, tier: Arc::clone(&tier), clock };
        SimTiering {
            offloader: Offloader::new(node, Policy { local_bytes: 1, ..Policy::default() }),
            tier,
            fs,
        }
    }

    /// One step of the offloader. Returns its current failure.
    pub fn offload(&mut self, store: &SimStore) -> Option<String> {
        let stepped = self.offloader.step(&Link(store, &self.fs), Some(&|_| ()));
        self.offloader.ask();
        stepped.err().map(|error| error.to_string()).or_else(|| self.offloader.failure())
    }

    /// Makes all requested fetches.
    pub fn fetch(&self, store: &SimStore) {
        while self.tier.fetcher.fetch(&Link(store, &self.fs), Duration::ZERO) {}
    }
}
