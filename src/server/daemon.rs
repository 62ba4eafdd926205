//! The daemon's life: listen, recover, serve, stop.
//!
//! Purpose: put configuration, storage and HTTP together, and turn how it ends into an exit status: 0 after a clean
//! stop, 1 when it cannot start, 2 for a bad configuration (`main`), 74 when storage failed.
//!
//! Invariants:
//! - The port is bound before recovery, so that health checks are answered while it runs; data routes answer 503.
//! - A stop answers what is in work: parked polls with 204, everything else as storage decides.
//!
//! Must not: know how storage starts or works; that comes in as one function.

mod check;
mod cluster;
mod copied_member;
mod duties;
mod memory;
mod notify;
mod peers;
mod reload;

use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::encryption::{Encryption, Keyring};
use comb_broker::runtime::start::{BrokerSettings, Running, StartError};
use comb_broker::runtime::{Ended, Phase, Status, origin};
use comb_broker::tasks;
use comb_cluster::archive;
use comb_storage::format::file_header::FileKind;
use comb_storage::io::origin::{Renewal, renew};
use comb_storage::io::{WatchedDirectory, keep_large_blocks_apart};
use comb_storage::log::files::{Layout, UNFINISHED_SALVAGE};
use comb_storage::types::FileNumber;
use thiserror::Error;
use tokio::net::{TcpListener, TcpSocket};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tracing::{error, info, warn};

use self::duties::Duties;
use self::notify::Notifier;
use self::reload::KeyFiles;
use crate::http::app::security::Security;
use crate::http::routing::audit::log::AuditLog;
use crate::http::{App, server};

/// A key or certificate is invalid.
const EXIT_CONFIGURATION: u8 = 2;
/// Storage failed while serving (`EX_IOERR`).
const EXIT_POISONED: u8 = 74;
/// Connections that the kernel keeps for us until they are accepted.
const BACKLOG: u32 = 4096;
/// Time that storage gets to finish after a stop, beyond the time that connections get.
const STORAGE_DRAIN: Duration = Duration::from_secs(10);
/// Tasks that the runtime runs before it polls the sockets again. Longer rounds make larger commits.
const TASKS_PER_POLL: u32 = 255;
/// Time for the last answers after storage failed.
const LAST_ANSWERS: Duration = Duration::from_millis(500);
/// Maximum time that a start waits for the archive to show whether the log has gone back in time.
const ARCHIVE_WAIT: Duration = Duration::from_secs(5);
/// Interval between checks that the data directory still exists.
const DELETION_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between status reports to the service manager.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);

/// Why the daemon does not start.
#[derive(Debug, Error)]
enum DaemonError {
    #[error("cannot start the HTTP threads: {0}")]
    Runtime(std::io::Error),
    #[error(
        "cannot listen on {address}: {error}; choose another --bind or --port, or stop the process that is using this port"
    )]
    Listen { address: SocketAddr, error: std::io::Error },
    #[error(
        "cannot listen for peers on {address}: {error}; set cluster.bind to a local address, or stop the process that is using this port"
    )]
    ListenForPeers { address: String, error: std::io::Error },
    #[error("cannot receive signals: {0}")]
    Signals(std::io::Error),
    #[error("cannot open storage: {0}")]
    Storage(String),
    #[error("the storage startup thread exited unexpectedly")]
    Lost,
    #[error(
        "{0} was deleted while the daemon was running, so its data is lost; restore a backup or the archive, or run `combctl salvage`"
    )]
    Deleted(String),
}

/// Runs the daemon to its end: as a cluster node if `cluster.address` is set, and otherwise as a single node.
pub fn run_node(settings: Config, broker: BrokerSettings) -> ExitCode {
    let settings = crate::wiring::follow_memory_limit(settings);
    broker.memory_limit.into_iter().for_each(comb_broker::memory::scale_buffers_to);
    if settings.is_check() {
        return check::run(&settings, &broker);
    }
    let Some(cluster) = settings.cluster() else {
        return run(settings, |status| crate::wiring::start_storage(broker, status));
    };
    let Some(prepared) = Prepared::load(&settings) else { return ExitCode::from(EXIT_CONFIGURATION) };
    run_to_end(&settings.clone(), cluster::live(settings, cluster, broker, prepared))
}

/// Runs a single node to its end. `start` recovers storage and starts the storage thread. It may block, and reports its
/// progress through the status.
pub fn run(
    settings: Config,
    start: impl FnOnce(Arc<Status>) -> Result<Running, StartError> + Send + 'static,
) -> ExitCode {
    let Some(prepared) = Prepared::load(&settings) else { return ExitCode::from(EXIT_CONFIGURATION) };
    run_to_end(&settings.clone(), live(settings, prepared, start))
}

/// What a start reads before it opens a port or the data directory.
struct Prepared {
    key_files: KeyFiles,
    security: Security,
    archive: Option<archive::Options>,
}

impl Prepared {
    /// Logs its errors.
    fn load(settings: &Config) -> Option<Prepared> {
        if settings.data.join(UNFINISHED_SALVAGE).exists() {
            let data = settings.data.display();
            error!(
                "{data} holds an unfinished salvage, backup or restore, which lacks messages; empty it, and repeat that command"
            );
            return None;
        }
        settings.check_exposure().inspect_err(|error| error!("{error}")).ok()?;
        let key_files = KeyFiles::new(settings);
        let archive =
            archive::Options::load(settings).inspect_err(|error| error!(%error, "invalid archive settings"));
        let security = Security::load(settings).inspect_err(|error| error!(%error, "invalid key material"));
        Some(Prepared { key_files, security: security.ok()?, archive: archive.ok()? })
    }
}

fn run_to_end(config: &Config, life: impl Future<Output = Result<Ended, DaemonError>>) -> ExitCode {
    keep_large_blocks_apart();
    let mut runtime = match config.http.workers as usize {
        // One thread needs no queue that others take work from.
        1 => {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            runtime.max_io_events_per_tick(crate::http::SOCKETS_PER_POLL);
            runtime
        }
        workers => {
            let mut runtime = tokio::runtime::Builder::new_multi_thread();
            runtime.worker_threads(workers);
            runtime
        }
    };
    let runtime = runtime.event_interval(TASKS_PER_POLL).thread_name("comb-http").enable_all().build();
    let ended = match runtime {
        Err(error) => Err(DaemonError::Runtime(error)),
        Ok(runtime) => {
            let ended = runtime.block_on(life);
            // Whatever still runs was given its time.
            runtime.shutdown_background();
            AuditLog::flush();
            ended
        }
    };
    match ended {
        Ok(Ended::Cleanly) => {
            renew(&config.data, || ());
            info!("stopped");
            ExitCode::SUCCESS
        }
        Ok(Ended::Poisoned(cause)) => {
            error!(%cause, "storage failed; acknowledged writes are durable, and the outcome of writes in flight is unknown");
            ExitCode::from(EXIT_POISONED)
        }
        Err(error @ DaemonError::Deleted(_)) => {
            error!(%error, "storage failed");
            ExitCode::from(EXIT_POISONED)
        }
        Err(error) => {
            error!(%error, "the daemon failed to start");
            ExitCode::FAILURE
        }
    }
}

async fn live(
    settings: Config,
    Prepared { key_files, security, archive }: Prepared,
    start: impl FnOnce(Arc<Status>) -> Result<Running, StartError> + Send + 'static,
) -> Result<Ended, DaemonError> {
    let mut signals = Signals::new().map_err(DaemonError::Signals)?;
    let status = Arc::new(Status::default());
    let notifier = start_notifier(&status);
    let reloads = key_files.watch(&security).map_err(DaemonError::Signals)?;
    tasks::spawn(reload_security(reloads.clone(), security.clone(), Arc::clone(&notifier)));
    let listener = listen_for_clients(&settings)?;
    let app = App::with_security(security.clone(), settings.clone(), Arc::clone(&status));
    let (stop_http, http_stops) = oneshot::channel::<()>();
    let mut serving = tasks::spawn(server::serve(listener, Arc::clone(&app), async move {
        let _ = http_stops.await;
    }));

    let archive = archive.map(|options| (options.pin(&status), options));
    let copy = origin::inspect(&settings.data);
    let starting = {
        let status = Arc::clone(&status);
        tasks::spawn_blocking(move || start(status))
    };
    let running = tokio::select! {
        started = starting => started.map_err(|_| DaemonError::Lost)?.map_err(|error| DaemonError::Storage(error.to_string()))?,
        () = signals.next() => {
            // Recovery changes nothing that the next recovery could not take, so it needs no goodbye.
            info!("stopping during recovery");
            status.enter(Phase::Stopping);
            notifier.report();
            let _ = stop_http.send(());
            let _ = serving.await;
            return Ok(Ended::Cleanly);
        }
    };
    let Running { handle, stop, join } = running;
    let settling = origin::settle(&handle, &settings.data, copy);
    comb_cluster::scrub::start(&settings, handle.clone());
    let _duties = Duties::start(&settings, &handle);
    archive::start_tiering(&settings, archive.as_ref().map(|(_, options)| options), &status);
    let archiver = archive.map(|(_pin, options)| archive::start(&options, &status));
    if copy.is_some() && archiver.is_some() {
        warn!(
            "the data directory is a copy, and may share its archive with the original; if that is still in use, stop this daemon \
             and give it a new archive.url, because the first of the two to change its data keeps the archive"
        );
    }
    // This fails only if storage has failed, which ends the daemon below. The next start then reports the copy.
    let _ = settling.await;
    let _renewal = Renewal::start(&settings.data, &status.meters().reservation);
    if archiver.is_some() && status.has_contracts() {
        let _ = tokio::time::timeout(ARCHIVE_WAIT, origin::follow_archive(&handle, false)).await;
        if !origin::is_archive_compared(&status) {
            warn!(
                "the archive cannot show yet whether this data is old, and work continues meanwhile; if it was rolled back, run \
                 `combctl contracts declare-restore` before you start the workers"
            );
        }
    }
    let data = WatchedDirectory::open(&settings.data);
    app.ready(handle);
    if settings.encryption_key_file().is_some() {
        tasks::spawn(reload_encryption_keys(
            reloads,
            settings.clone(),
            security,
            Arc::clone(&status.encryption),
        ));
    }
    let mut ended = tasks::spawn_blocking(join);
    info!(backend = status.backend(), "ready");
    notifier.ready();

    tokio::select! {
        ended = &mut ended => {
            // Nobody asked it to end. Its last answers are on their way to the connections.
            notifier.report();
            let ended = ended.map_err(|_| DaemonError::Lost)?;
            let _ = stop_http.send(());
            let _ = tokio::time::timeout(LAST_ANSWERS, serving).await;
            return Ok(ended);
        }
        what = deletion(data, &status) => {
            status.poison(&format!("{what} was deleted"));
            notifier.report();
            return Err(DaemonError::Deleted(what));
        }
        () = signals.next() => {}
    }
    info!("stopping");
    status.enter(Phase::Stopping);
    notifier.report();
    stop();
    let _ = stop_http.send(());
    let drained = async {
        let _ = (&mut serving).await;
        tokio::time::timeout(STORAGE_DRAIN, &mut ended).await
    };
    let mut drained = std::pin::pin!(drained);
    loop {
        tokio::select! {
            drained = drained.as_mut() => return match drained {
                Ok(Ok(ended)) => {
                    archiver.into_iter().for_each(archive::Archiver::finish);
                    Ok(ended)
                }
                Ok(Err(_)) => Err(DaemonError::Lost),
                Err(_) => Ok(Ended::Poisoned(format!(
                    "storage did not shut down within {} s",
                    STORAGE_DRAIN.as_secs()
                ))),
            },
            () = signals.next() => warn!("already stopping"),
        }
    }
}

/// Resolves when the data directory has been deleted, or a file in it that receives commits. It returns which.
async fn deletion(directory: Option<WatchedDirectory>, status: &Status) -> String {
    let (layout, Some(directory)) = (Layout::new(Path::new("")), directory) else {
        return std::future::pending().await;
    };
    let written = || {
        let [segment, cursors] =
            status.meters().written_files.each_ref().map(|number| FileNumber(number.get()));
        let files = [(FileKind::Segment, segment), (FileKind::Cursor, cursors)].into_iter();
        files.filter(|(_, number)| number.0 > 0).map(|(kind, number)| layout.path(kind, number))
    };
    loop {
        tokio::time::sleep(DELETION_INTERVAL).await;
        if directory.is_deleted() || directory.lacks(&layout.dir(FileKind::Segment)) {
            return "the data directory".to_owned();
        }
        // The second look excludes a file that the engine has finished and removed since the first.
        if let Some(path) = written().find(|path| directory.lacks(path) && written().any(|now| now == *path))
        {
            return format!("{} of the data directory", path.display());
        }
    }
}

async fn reload_security(mut reloads: watch::Receiver<()>, security: Security, notifier: Arc<Notifier>) {
    while reloads.changed().await.is_ok() {
        notifier.set_reloading(true);
        security.reload().await;
        notifier.set_reloading(false);
    }
}

/// Keeps the service manager informed, if there is one.
fn start_notifier(status: &Arc<Status>) -> Arc<Notifier> {
    let notifier = Arc::new(Notifier::new(std::env::var_os("NOTIFY_SOCKET"), Arc::clone(status)));
    if notifier.is_enabled() {
        notifier.report();
        let notifier = Arc::clone(&notifier);
        tasks::spawn(async move {
            loop {
                tokio::time::sleep(NOTIFY_INTERVAL).await;
                notifier.report();
            }
        });
    }
    notifier
}

async fn reload_encryption_keys(
    mut reloads: watch::Receiver<()>,
    settings: Config,
    security: Security,
    encryption: Arc<Encryption>,
) {
    while reloads.changed().await.is_ok() {
        let settings = settings.clone();
        if let Ok(keys) = tasks::spawn_blocking(move || Keyring::from_settings(&settings)).await {
            security.report_reload("encryption keys", keys.and_then(|keys| encryption.add_keys(&keys)));
        }
    }
}

/// Binds the client port, and starts the audit log that its requests need.
fn listen_for_clients(settings: &Config) -> Result<TcpListener, DaemonError> {
    let address = SocketAddr::new(settings.bind, settings.port);
    let listener = listen(address).map_err(|error| DaemonError::Listen { address, error })?;
    info!(configuration = settings.changes_in_one_line(), "effective configuration, without the defaults");
    settings.erasure_warnings().iter().for_each(|text| tracing::warn!("{text}"));
    if let Ok(address) = listener.local_addr() {
        // Test helpers that start a daemon enable this target, and read the port from this line.
        info!(target: "comb::daemon", %address, version = env!("CARGO_PKG_VERSION"), "listening");
    }
    AuditLog::start(settings.log_json).map_err(DaemonError::Runtime)?;
    Ok(listener)
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // A restart must not wait for connections of the last life to time out.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// The signals that stop the daemon.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> std::io::Result<Signals> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
