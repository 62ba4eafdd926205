//! The threads of tiering, which every node runs: one checks the archive and offloads segments, and the others fetch chunks for readers.

mod holds;
mod keeper;
mod losses;
pub(crate) mod offline;
mod remains;
#[cfg(feature = "sim")]
pub(crate) mod sim;
mod stores;
pub mod stubs;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::memory::buffer_bytes;
use comb_broker::runtime::Status;
use comb_storage::engine::compression::compress_now;
use comb_storage::engine::{FetchLimits, Fetcher, Layout, OffloadPolicy, TierNode, superblock};
use comb_storage::io::background::sleep;
use comb_storage::io::volumes::inode;
use comb_storage::io::{Clock, OsFs, Scratch, spawn};
use comb_storage::meters::ArchiveMeters;
use comb_storage::problems::Code;
use comb_storage::sync::Mutex;
use comb_storage::types::{FileNumber, LogId};

use self::keeper::Keeper;
pub(super) use self::keeper::OBJECT_US;
pub(super) use self::stores::{Connection, Stores};
use super::Options;
use super::home::{Follower, Home, Standing};
use super::tail::LogFiles;

/// The maximum size of the responses in flight, at 8 MiB each, and of the chunks that a full disk keeps in memory.
const BUFFER_BYTES: u64 = 48 << 20;

/// The pause of an idle offloader. It grows by a millisecond per segment, because each step lists them.
const IDLE_MS: u64 = 200;

/// Starts tiering for a recovered directory. The threads end with its engine.
pub fn start_tiering(settings: &Config, options: Option<&Options>, status: &Arc<Status>) {
    let (tiering, log) = (settings.tiering(), &settings.log);
    let policy = OffloadPolicy {
        local_bytes: tiering.local_bytes,
        local_seconds: tiering.local_seconds,
        free_bytes: log.reserve_bytes + 4 * log.segment_bytes,
    };
    let (is_tiered, is_member) =
        (policy.is_enabled() || !status.tier.is_unused(), settings.cluster_address().is_some());
    if !(is_tiered || (is_member && options.is_some())) {
        return;
    }
    let (meters, layout) = (&status.meters().tiering, Layout::new(&settings.data));
    meters.enabled.set(is_tiered.into());
    meters.findings.store(Arc::new(vec![Code::NotReady.because("it has not checked the archive yet")]));
    let connection = options.map(Options::connection).unwrap_or_default();
    let (options, shared) = (options.cloned(), Arc::clone(status));
    let mut started = Ok(());
    if is_tiered {
        let limits = FetchLimits {
            cache_bytes: tiering.cache_bytes,
            keep_free_bytes: log.reserve_bytes + 2 * log.segment_bytes,
            memory_bytes: buffer_bytes(BUFFER_BYTES).clamp(8 << 20, tiering.cache_bytes),
            waits_for_failure: false,
        };
        let file = Scratch::create(&layout.spare_dir());
        let file =
            file.inspect_err(|error| tracing::warn!("old messages are cached only in memory: {error}"));
        status.tier.fetcher.configure(limits, file.ok());
        started = spawn_fetchers(&status.tier.fetcher, &connection);
    }
    let started = started.and_then(|()| {
        spawn("offload", move || {
            let stores = Stores::new(connection);
            while let Err(error) =
                offload(&stores, options.as_ref(), &shared, &layout, policy, (is_member, tiering.check_us))
            {
                report(&shared, Some(error.to_string()));
                sleep(Duration::from_secs(1));
                report(&shared, None);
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
    policy: OffloadPolicy,
    (is_member, interval_us): (bool, u64),
) -> io::Result<()> {
    let (tier, archive) = (&status.tier, &status.meters().archive);
    if tier.fetcher.is_closed() {
        return Ok(());
    }
    let (fs, clock) = (OsFs::for_serving(layout.root())?, Clock::system());
    let log = superblock::require(&fs, layout)?.0.log;
    let (pins, layout) = (status.pins().clone(), layout.clone());
    let node = TierNode { fs: fs.clone(), layout: layout.clone(), log, pins, tier: Arc::clone(tier), clock };
    let directory = inode(layout.root()).unwrap_or_default();
    let mut keeper = Keeper::new(node, policy, Arc::clone(status.meters()), interval_us, directory);
    let files = LogFiles { fs, layout, log, pins: status.pins().clone() };
    let mut follower =
        options.filter(|_| is_member).map(|options| Follower::new(Home { options, status, files: &files }));
    let compress = |segment| options.iter().for_each(|options| compress(options, status, log, segment));
    let mut was_failing = false;
    while !tier.fetcher.is_closed() {
        let (standing, unreachable) = match &mut follower {
            Some(follower) if archive.running.get() == 0 => follower.standing(),
            _ => (writer_standing(archive), None),
        };
        let mut findings = keeper.guard(stores, standing);
        findings.extend(unreachable);
        status.meters().tiering.findings.store(Arc::new(findings));
        let mut is_busy = false;
        if status.meters().tiering.enabled.get() == 1 {
            keeper.offloader.ask();
            sleep(Duration::from_millis(10));
            let failure;
            (is_busy, failure) =
                keeper.offload(stores, (writer_standing(archive) == Standing::Owned).then_some(&compress));
            if let (false, Some(cause)) = (std::mem::replace(&mut was_failing, failure.is_some()), &failure) {
                tracing::error!("tiering is failing: {cause}; the local files stay in place");
            }
            report(status, failure);
            tier.fetcher.trim();
        }
        if !is_busy {
            sleep(Duration::from_millis((IDLE_MS + keeper.offloader.segments() as u64).min(5_000)));
        }
    }
    Ok(())
}

fn writer_standing(archive: &ArchiveMeters) -> Standing {
    match archive.commits_problem.load_full() {
        Some(problem) if problem.is_conflict => Standing::Contested,
        None if archive.running.get() == 1 && archive.base_entry.get() != u64::MAX => Standing::Owned,
        _ => Standing::Unknown,
    }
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
