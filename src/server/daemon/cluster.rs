//! The life of a cluster node: it connects the replication node, the peer network and the HTTP server, and follows the
//! node's changes of role.
//!
//! A stop first hands over the leadership. The node then drains its connections as a follower, so that it knows where to
//! forward the last requests.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::config::cluster::ClusterSettings;
use comb_broker::encryption::Keyring;
use comb_broker::runtime::start::BrokerSettings;
use comb_broker::runtime::{Ended, Phase, Status};
use comb_broker::tasks;
use comb_cluster::archive::{self, Archiver};
use comb_cluster::peers::{Cluster, ClusterMeters, Network};
use comb_cluster::replication::{
    ArchivedSegments, Change, Event, Exit, Leadership, Node, NodeId, NodeSettings, Role,
};
use comb_storage::io::removal_marker;
use futures_util::FutureExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tracing::{error, info, warn};

use super::copied_member::CopiedMember;
use super::duties::Duties;
use super::notify::Notifier;
use super::{
    DaemonError, LAST_ANSWERS, Prepared, STORAGE_DRAIN, Signals, listen, listen_for_clients, memory,
    start_notifier,
};
use crate::http::App;
use crate::http::app::profile;
use crate::http::app::security::Security;
use crate::http::server::cluster::{Gateway, Peers, Term, serve_clients};

/// How often the node's status is read between events.
const REFRESH_INTERVAL: Duration = Duration::from_millis(50);
/// Time that a stopping leader gets to hand over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that the other nodes get to close their connections to a stopped node.
const PEERS_DRAIN: Duration = Duration::from_secs(2);
/// Minimum bytes that a repair keeps from one read of the archive, which always starts at the beginning of the segment.
const ARCHIVE_READ_BYTES: u64 = 16 << 20;

pub(super) async fn live(
    settings: Config,
    cluster_settings: ClusterSettings,
    broker: BrokerSettings,
    Prepared { key_files, security, archive }: Prepared,
) -> Result<Ended, DaemonError> {
    let mut signals = Signals::new().map_err(DaemonError::Signals)?;
    let tls = security.peers.clone().expect("the settings of a cluster node include its certificates");
    let mut due_reloads = key_files.watch(&security).map_err(DaemonError::Signals)?;
    let process = Arc::new(Status::default());
    let notifier = start_notifier(&process);
    let peer_listener = listen_for_peers(&cluster_settings)?;
    let listener = listen_for_clients(&settings)?;

    let copied = CopiedMember::inspect(settings.data.clone());
    let meters = Arc::new(ClusterMeters::default());
    let network = Network::start(Arc::clone(&tls), Arc::clone(&meters)).map_err(DaemonError::Runtime)?;
    let (event_sender, mut events) = mpsc::unbounded_channel();
    let keys = Arc::clone(&broker.keys);
    crate::service::configure::warn_about_defaults(&broker.queue_defaults);
    let (node, join) = Node::start(
        NodeSettings {
            address: cluster_settings.address.clone(),
            heartbeat_ms: cluster_settings.heartbeat_ms,
            election_ms: cluster_settings.election_ms,
            retained_bytes: cluster_settings.retained_bytes,
            profile: profile::of(&settings, &security, &keys),
            archive: archive.clone().map(archived_segments),
        },
        broker,
        Box::new(network.sender()),
        Box::new(move |event| drop(event_sender.send(event))),
    )
    .map_err(|error| DaemonError::Storage(with_remedy(error.to_string())))?;
    let mut exited = tasks::spawn_blocking(join);
    let receiver = node.clone();
    let forwarded = network
        .listen(peer_listener, move |packet| receiver.receive(packet))
        .map_err(DaemonError::Runtime)?;

    let cluster = Arc::new(Cluster::new(node, cluster_settings.address, meters));
    let app = App::in_cluster(Arc::clone(&cluster), security.clone(), settings.clone());
    let gateway = Gateway::new(Arc::clone(&cluster), Arc::clone(&tls), app);
    let peers = Peers::start(Arc::clone(&gateway), forwarded);
    let (stop_http, http_stops) = oneshot::channel::<()>();
    let mut serving = tasks::spawn(serve_clients(listener, Arc::clone(&gateway), async move {
        let _ = http_stops.await;
    }));
    let mut stop_http = Some(stop_http);

    let mut roles = Roles {
        settings,
        cluster: Arc::clone(&cluster),
        gateway,
        keys,
        archive,
        process: Arc::clone(&process),
        notifier: Arc::clone(&notifier),
        opening_tasks: JoinSet::new(),
        leading: None,
        unscrubbed: None,
        last_leader: None,
        was_removed: false,
        copied,
    };
    let exit = {
        let mut stopping = pin!(async {
            signals.next().await;
            info!("stopping");
            cluster.begin_stop();
            process.enter(Phase::Stopping);
            notifier.report();
            hand_over(&cluster.node).await;
            stop_http.take();
            let _ = (&mut serving).await;
            cluster.node.stop();
            tokio::time::sleep(TRANSFER_TIMEOUT + STORAGE_DRAIN).await;
        });
        let mut reloads = JoinSet::new();
        let mut refresh = interval(REFRESH_INTERVAL);
        refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(event) = events.recv() => roles.handle(event),
                _ = refresh.tick() => roles.refresh(),
                Ok(()) = due_reloads.changed() => {
                    notifier.set_reloading(true);
                    roles.reload_encryption_keys(&security).await;
                    reloads.spawn(reload_certificates(security.clone(), Arc::clone(&notifier)).boxed());
                }
                Some(_) = reloads.join_next() => {
                    cluster.node.set_profile(profile::of(&roles.settings, &security, &roles.keys));
                }
                exit = &mut exited => break exit.map_err(|_| DaemonError::Lost)?,
                () = &mut stopping => break Exit::Failed("the node did not shut down in time".to_owned()),
            }
        }
    };
    roles.end_leadership();
    roles.gateway.follow(None);
    if let Exit::Failed(cause) = &exit {
        process.poison(cause);
        notifier.report();
    }
    if stop_http.take().is_some() {
        cluster.begin_stop();
        let _ = timeout(LAST_ANSWERS, serving).await;
    }
    match exit {
        Exit::Stopped => {
            let _ = timeout(PEERS_DRAIN, peers.closed()).await;
            Ok(Ended::Cleanly)
        }
        Exit::Refused(cause) => Err(DaemonError::Storage(with_remedy(cause))),
        Exit::Failed(cause) => Ok(Ended::Poisoned(cause)),
    }
}

/// Running `combctl cluster init` as root leaves files that the daemon cannot open.
pub(super) fn with_remedy(mut cause: String) -> String {
    if cause.contains("Permission denied") {
        cause += "; make the daemon's user the owner of the data directory with `chown -R`";
    }
    cause
}

fn archived_segments(options: archive::Options) -> ArchivedSegments {
    Arc::new(move |log, segment, range| {
        let (mut kept, mut position) = (Vec::new(), 0);
        let end = range.end.max(range.start + ARCHIVE_READ_BYTES);
        let result = archive::fetch_segment(&options, log, segment, &mut |bytes| {
            kept.extend_from_slice(
                bytes.get(range.start.saturating_sub(position) as usize..).unwrap_or_default(),
            );
            position += bytes.len() as u64;
            if position < end { Ok(()) } else { Err(std::io::Error::other("the range is complete")) }
        });
        // The repair verifies each frame, so it can use a part of the segment.
        match result {
            Err(error) if kept.is_empty() => Err(std::io::Error::other(error.to_string())),
            _ => Ok(kept.into()),
        }
    })
}

pub(super) fn listen_for_peers(settings: &ClusterSettings) -> Result<std::net::TcpListener, DaemonError> {
    let bind = || {
        let resolved: Vec<SocketAddr> = match settings.bind {
            Some(address) => vec![address],
            None => settings.address.to_socket_addrs()?.collect(),
        };
        let mut failure = std::io::Error::other("the host name has no address");
        for address in resolved {
            match listen(address) {
                Ok(listener) => {
                    info!(%address, advertised = settings.address, "accepting peers");
                    return listener.into_std();
                }
                // Another node may be using this port on the first of several addresses.
                Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => return Err(error),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    };
    let address = settings.bind.map_or_else(|| settings.address.clone(), |address| address.to_string());
    bind().map_err(|error| DaemonError::ListenForPeers { address, error })
}

/// Makes another voter the leader, if this node leads.
async fn hand_over(node: &Node) {
    let status = node.status();
    if status.role != Role::Leader || status.members.iter().filter(|member| member.is_voter).count() < 2 {
        return;
    }
    let (done, result) = oneshot::channel();
    node.change(Change::Transfer(None), Box::new(move |result| drop(done.send(result))));
    if let Ok(Ok(Err(error))) = timeout(TRANSFER_TIMEOUT, result).await {
        warn!(%error, "cannot hand over the leadership before stopping");
    }
}

async fn reload_certificates(security: Security, notifier: Arc<Notifier>) {
    security.reload().await;
    notifier.set_reloading(false);
}

/// What exists for one leadership.
struct Leading {
    number: u64,
    status: Arc<Status>,
    term: Arc<Term>,
    /// Waits for requests in progress before a transfer.
    draining: JoinSet<()>,
    _duties: Duties,
    _archiver: Option<Archiver>,
}

/// Applies the node's events to the HTTP server.
struct Roles {
    settings: Config,
    cluster: Arc<Cluster>,
    gateway: Arc<Gateway>,
    /// Shared with the node, which copies them whenever it opens the data directory.
    keys: Arc<Keyring>,
    archive: Option<archive::Options>,
    /// What the service manager is told.
    process: Arc<Status>,
    notifier: Arc<Notifier>,
    /// Tasks that belong to the gateway's current `App`.
    opening_tasks: JoinSet<()>,
    leading: Option<Leading>,
    /// A directory whose scrub starts when it is recovered.
    unscrubbed: Option<Arc<Status>>,
    last_leader: Option<(NodeId, u64)>,
    was_removed: bool,
    copied: CopiedMember,
}

impl Roles {
    fn handle(&mut self, event: Event) {
        match event {
            Event::Opening(status) => {
                self.end_leadership();
                self.unscrubbed = Some(Arc::clone(&status));
                self.open(status);
                self.opening_tasks.spawn(memory::release_periodically(None).boxed());
            }
            Event::Leading(leadership) => self.lead(leadership),
            Event::Resigning => self.resign(),
            Event::Deposed => self.end_leadership(),
            Event::Changed => {}
        }
        self.refresh();
    }

    /// Replaces the `App` and its tasks.
    fn open(&mut self, status: Arc<Status>) -> Arc<App> {
        let app = self.gateway.app().reopened(self.settings.clone(), status);
        self.opening_tasks = JoinSet::new();
        self.opening_tasks.spawn(crate::http::server::sample(Arc::clone(&app)).boxed());
        self.gateway.set_app(Arc::clone(&app));
        app
    }

    fn lead(&mut self, Leadership { term: number, status, handle }: Leadership) {
        self.end_leadership();
        // The keys may have been reloaded while the directory was being opened.
        self.share_keys(&status);
        let app = self.open(Arc::clone(&status));
        self.copied.lead(number, &handle);
        let duties = Duties::start(&self.settings, &handle);
        let archiver = self.archive.as_ref().map(|options| archive::start(options, &status));
        app.ready(handle);
        let term = Term::new(app);
        self.gateway.lead(Arc::clone(&term));
        self.leading = Some(Leading {
            number,
            status,
            term,
            draining: JoinSet::new(),
            _duties: duties,
            _archiver: archiver,
        });
    }

    fn resign(&mut self) {
        let node = self.cluster.node.clone();
        let Some(leading) = &mut self.leading else { return node.drained() };
        self.gateway.follow(None);
        let term = Arc::clone(&leading.term);
        leading.draining.spawn(async move {
            term.drain().await;
            node.drained();
        });
    }

    fn end_leadership(&mut self) {
        if let Some(leading) = self.leading.take() {
            self.gateway.follow(None);
            // This ends the scrub and the polls of ephemeral queues.
            leading.status.enter(Phase::Stopping);
        }
    }

    fn refresh(&mut self) {
        if let Some(opened) = self.unscrubbed.take_if(|opened| opened.phase().serves()) {
            let node = self.cluster.node.clone();
            archive::start_tiering(&self.settings, self.archive.as_ref(), &opened);
            comb_cluster::scrub::start_member(&self.settings, opened, move |from| node.find_segment(from));
        }
        let status = self.cluster.node.status();
        if let Some((leader, _)) = status.leader
            && self.last_leader.replace((leader, status.term)) != Some((leader, status.term))
        {
            self.cluster.meters.leader_changes.add_shared(1);
        }
        if self.gateway.app().status.phase().serves() {
            self.copied.observe(&status, &self.gateway.app());
        }
        self.copied.publish(&self.gateway.app());
        if status.role == Role::Removed
            && !std::mem::replace(&mut self.was_removed, true)
            && let Err(error) = removal_marker::write(&self.settings.data)
        {
            warn!(%error, "a backup of this removed member will not know that it is outdated");
        }
        self.gateway.set_weaknesses(&status.weaknesses);
        // A storage thread that is stuck reports the end of its leadership late.
        if self.leading.as_ref().is_none_or(|leading| leading.number < status.term) {
            self.gateway.follow(status.leader.clone().filter(|(leader, _)| Some(*leader) != status.node));
        }
        // The start is complete without a leader, because the other nodes may be started only after this one.
        let opened = Arc::clone(&self.gateway.app().status);
        let has_no_data = matches!(status.role, Role::Waiting | Role::Removed)
            || status.snapshot.is_some()
            || status.is_outdated();
        let is_started = status.node.is_some() && (has_no_data || opened.phase() != Phase::Recovering);
        self.process.set_backend(opened.backend());
        if self.process.phase() == Phase::Recovering {
            let (done, total) = opened.progress();
            self.process.set_progress(done, total);
            if is_started {
                self.process.recovered();
                info!(role = ?status.role, "ready");
                self.notifier.ready();
            }
        }
    }

    async fn reload_encryption_keys(&self, security: &Security) {
        let (settings, keys) = (self.settings.clone(), Arc::clone(&self.keys));
        if settings.encryption_key_file().is_none() {
            return;
        }
        if let Ok(result) =
            tasks::spawn_blocking(move || keys.prepend(&Keyring::from_settings(&settings)?)).await
        {
            self.leading
                .iter()
                .filter(|_| result.is_ok())
                .for_each(|leading| self.share_keys(&leading.status));
            security.report_reload("encryption keys", result);
        }
    }

    fn share_keys(&self, status: &Status) {
        if let Err(error) = status.encryption.add_keys(&self.keys) {
            error!(%error, "cannot use the reloaded encryption keys");
        }
    }
}
