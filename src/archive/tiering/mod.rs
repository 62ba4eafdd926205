//! The threads of tiering, which every node runs: one offloads segments, and the others fetch chunks for readers.

mod holds;
#[cfg(feature = "unstable")]
pub(crate) mod offline;
#[cfg(feature = "sim")]
pub(crate) mod sim;
mod stores;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use self::holds::Hold;
pub(super) use self::stores::{Connection, Stores};
use super::Options;
use crate::broker::runtime::status::Status;
use crate::config::Settings;
use crate::engine::compression::compress_now;
use crate::engine::tier::copies::Objects as _;
use crate::engine::tier::offload::{Node, Offloader, Policy};
use crate::engine::tier::{Fetcher, Limits};
use crate::engine::{Layout, superblock};
use crate::io::background::sleep;
use crate::io::remote::Scratch;
use crate::io::{Clock, OsFs, spawn};
use crate::memory::buffer_bytes;
use crate::problems::Code;
use crate::types::{FileNumber, LogId};

/// The maximum size of the responses in flight, at 8 MiB each, and of the chunks that a full disk keeps in memory.
const BUFFER_BYTES: u64 = 48 << 20;

/// The pause of an idle offloader. It grows by a millisecond per segment, because each step lists them.
const IDLE_MS: u64 = 200;

/// Starts tiering for a recovered directory. The threads end with its engine.
pub(crate) fn start_tiering(settings: &Settings, options: Option<&Options>, status: &Arc<Status>) {
    let (tiering, log) = (settings.tiering(), &settings.config.log);
    let policy = Policy {
        local_bytes: tiering.local_bytes,
        local_seconds: tiering.local_seconds,
        free_bytes: log.reserve_bytes + 4 * log.segment_bytes,
    };
    if !policy.is_enabled() && status.tier.is_unused() {
        return;
    }
    status.meters().tiering.enabled.set(1);
    let layout = Layout::new(&settings.config.data);
    let limits = Limits {
        cache_bytes: tiering.cache_bytes,
        keep_free_bytes: log.reserve_bytes + 2 * log.segment_bytes,
        memory_bytes: buffer_bytes(BUFFER_BYTES).clamp(8 << 20, tiering.cache_bytes),
        waits_for_failure: false,
    };
    let file = Scratch::create(&layout.spare_dir());
    let file = file.inspect_err(|error| tracing::warn!("old messages are cached only in memory: {error}"));
    status.tier.fetcher.configure(limits, file.ok());
    let connection = options.map(Options::connection).unwrap_or_default();
    let (options, shared) = (options.cloned(), Arc::clone(status));
    let started = spawn_fetchers(&status.tier.fetcher, &connection).and_then(|()| {
        spawn("offload", move || {
            let stores = Stores::new(connection);
            while let Err(error) = offload(&stores, options.as_ref(), &shared, &layout, policy) {
                report(&shared, Some(error.to_string()));
                sleep(Duration::from_secs(1));
            }
        })
    });
    report(status, started.err().map(|error| format!("cannot start a thread: {error}")));
}

fn spawn_fetchers(fetcher: &Arc<Fetcher>, connection: &Connection) -> io::Result<()> {
    for _ in 0..(buffer_bytes(BUFFER_BYTES) >> 23).max(2) {
        let (fetcher, connection) = (Arc::clone(fetcher), connection.clone());
        spawn("fetch", move || {
            let stores = Stores::new(connection);
            while !fetcher.is_closed() {
                fetcher.fetch(&stores, Duration::from_secs(3600));
            }
        })?;
    }
    Ok(())
}

fn report(status: &Status, failure: Option<String>) {
    let problems = &status.meters().problems;
    match failure {
        Some(cause) => problems.raise(Code::TieringFailing.because(format!("tiering is failing: {cause}"))),
        None => problems.clear(Code::TieringFailing),
    }
}

fn offload(
    stores: &Stores,
    options: Option<&Options>,
    status: &Status,
    layout: &Layout,
    policy: Policy,
) -> io::Result<()> {
    let (tier, archive) = (&status.tier, &status.meters().archive);
    if tier.fetcher.is_closed() {
        return Ok(());
    }
    let (fs, clock) = (OsFs::for_serving(layout.root())?, Clock::system());
    let log = superblock::read(&fs, layout).map_err(io::Error::other)?.ok_or(io::ErrorKind::NotFound)?.0.log;
    let (pins, layout) = (status.pins().clone(), layout.clone());
    let node = Node { fs: fs.clone(), layout: layout.clone(), log, pins, tier: Arc::clone(tier), clock };
    let (mut offloader, mut was_failing) = (Offloader::new(node, policy), false);
    let mut sources = Sources { layout: &layout, log, held: BTreeSet::new(), failure: None };
    let compress = |segment| options.iter().for_each(|options| compress(options, status, log, segment));
    while !tier.fetcher.is_closed() {
        offloader.ask();
        sleep(Duration::from_millis(10));
        let problem = archive.commits_problem.load_full();
        let writes = archive.running.get() == 1 && archive.base_entry.get() != u64::MAX && problem.is_none();
        let has_diverged = problem.is_some() && options.is_some_and(Options::has_conflict_hint);
        sources.update(stores, status, has_diverged);
        // A hold does not cover segments that leave after it was placed.
        let stepped =
            if has_diverged { Ok(false) } else { offloader.step(stores, writes.then_some(&compress)) };
        let is_busy = matches!(stepped, Ok(true));
        let failure = stepped.err().map(|error| error.to_string());
        let failure = failure.or_else(|| offloader.failure()).or_else(|| Some(sources.failure.clone()?.0));
        if let (false, Some(cause)) = (std::mem::replace(&mut was_failing, failure.is_some()), &failure) {
            tracing::error!("tiering is failing: {cause}; the local files stay in place");
        }
        report(status, failure);
        tier.fetcher.trim();
        if !is_busy {
            sleep(Duration::from_millis((IDLE_MS + offloader.segments() as u64).min(10_000)));
        }
    }
    Ok(())
}

/// Compresses a segment ahead of its turn. If that fails, it is uploaded as it is.
pub(super) fn compress(options: &Options, status: &Status, log: LogId, segment: FileNumber) {
    // The offloader and a snapshot would use the same temporary file.
    static TURN: Mutex<()> = Mutex::new(());
    let (_turn, layout) = (TURN.lock(), Layout::new(&options.data));
    let compress = |fs| compress_now(&fs, &layout, (log, segment), status.pins());
    if options.compresses
        && !status.tier.fetcher.is_closed()
        && let Err(error) = OsFs::new(&options.data).and_then(compress)
    {
        tracing::warn!("cannot compress segment {segment} before its upload: {error}");
    }
}

/// The archives that this node reads from, but whose retention another daemon runs.
struct Sources<'a> {
    layout: &'a Layout,
    log: LogId,
    /// The archives in which this node has a hold.
    held: BTreeSet<String>,
    /// The last failure, and when to try again.
    failure: Option<(String, u64)>,
}

impl Sources<'_> {
    /// Places a hold in each of them, and releases it when this node's own archive has the segments.
    fn update(&mut self, stores: &Stores, status: &Status, has_diverged: bool) {
        let mut needed = BTreeMap::<String, BTreeSet<u64>>::new();
        for copy in
            status.tier.fetcher.copies().iter().filter(|it| has_diverged || stores.own() != Some(&it.archive))
        {
            needed.entry(copy.archive.clone()).or_default().insert(copy.segment.0);
        }
        status.meters().tiering.foreign_segments.set(needed.values().map(|all| all.len() as u64).sum());
        let (name, now_us) = (Hold::name_of(self.log), Clock::system().boot_us());
        if self.failure.as_ref().is_some_and(|(_, retry_us)| now_us < *retry_us) {
            return;
        }
        let urls: BTreeSet<String> = needed.keys().cloned().collect();
        let result = (&urls ^ &self.held).into_iter().try_for_each(|url| match needed.remove(&url) {
            Some(segments) => {
                let placed = Hold::new(self.layout.root(), segments).place(stores, &url, &name);
                placed.map(|()| _ = self.held.insert(url))
            }
            None => stores.delete(&url, &name).map(|()| _ = self.held.remove(&url)),
        });
        self.failure =
            result.err().map(|error| (format!("cannot update {name}: {error}"), now_us + 30_000_000));
    }
}
