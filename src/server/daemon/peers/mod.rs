//! Establishes that this daemon is the current one of its shard, at its start and then periodically (`docs/adr/0105`).
//!
//! Each shard asks every other one at the URLs in the map. The response has the other shard's position, which this one
//! remembers, and what the other shard remembers of this one. A shard is confirmed once another has reached its present
//! run in this way. Requests wait for the first round, which is bounded. Without a confirmation, only work under a
//! contract keeps waiting.

mod client;
mod judge;
mod stray;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use comb_broker::config::{Config, TlsSettings};
use comb_broker::evidence::{Loss, LossCause, ReportLoss};
use comb_broker::runtime::{Handle, PeerView, ShardStatus, Verdict, origin};
use comb_broker::shards::{ChangeShard, Membership, ReadShard, ShardState};
use comb_broker::tasks;
use comb_storage::format::attribute::{Activity, PeerPosition, Position};
use comb_storage::io::{Clock, shard_marker};
use comb_storage::shards::Assignment;
use comb_storage::types::Seq;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use self::judge::{Finding, Own, Sightings, judge};
use crate::service::shards::{PeerResponse, hash_of};

/// The pause between two requests to a shard, in a deployment of up to ten. A larger one asks ten shards in this time.
const INTERVAL_US: u64 = 1_000_000;
/// The pause after a failure. It is short, so that an empty daemon at that address soon learns that it must not serve.
const RETRY_US: u64 = 200_000;
/// How long a daemon that has just started waits for such a request, where nothing else can tell it that it is not current.
const START_WAIT_US: u64 = 2 * RETRY_US + 100_000;
/// The minimum pause, which applies while a restarted shard waits for its confirmation.
const PAUSE_US: u64 = 20_000;
/// Maximum time that requests wait for the first round, and for one change of the history.
const ROUND_US: u64 = 2_000_000;
/// How long requests wait for shard 0, which has every change of the map, after another shard has confirmed this one.
const SHARD_0_WAIT_US: u64 = 250_000;
/// A process that has stood still for this long may have been replaced meanwhile.
const SUSPENSION_US: u64 = 5_000_000;
/// A position of the same run is stored once it has advanced by more commits than the storing itself causes.
const STORED_SEQS: u64 = 32;
/// The minimum time between two such writes, and between two readings of the TLS files.
const STORE_INTERVAL_US: u64 = 10_000_000;

fn now_us() -> u64 {
    Clock::system().boot_us()
}

/// Holds requests back until the returned task has made its first comparison. Call it before the broker serves.
pub(super) fn start(settings: &Config, handle: &Handle) -> BoxFuture<'static, ()> {
    let status = &handle.status().shard;
    // An empty member of a cluster waits to be added, so it needs neither the marker nor the wait.
    let is_single = settings.cluster_address().is_none();
    let marker = shard_marker::path_of(&settings.data).filter(|_| is_single);
    let verdict = match (
        status.membership(),
        marker.as_ref().and_then(|path| Some((path, shard_marker::read(path)?))),
    ) {
        (Some(own), _) if own.takes_part() => Verdict::Checking,
        (Some(own), _) => {
            own.inactivity().inspect(|cause| error!("{cause}"));
            Verdict::Current
        }
        (None, Some((path, (shard, _)))) => {
            let cause = format!(
                "{} says that shard {shard} belongs in this data directory, which has no map; check its volume. If the data \
                 is lost, run `combctl shards rejoin URL --replaces {shard}`. To run without shards, delete that file and restart",
                path.display()
            );
            error!("{cause}");
            Verdict::Vacant(cause.into())
        }
        (None, None) if is_single && !settings.bind.to_canonical().is_loopback() => Verdict::Checking,
        (None, None) => Verdict::Current,
    };
    status.decide(verdict, |_| true);
    run(handle.clone(), settings.tls(), marker).boxed()
}

async fn run(handle: Handle, tls: Option<TlsSettings>, marker: Option<PathBuf>) {
    let (status, began_us) = (&handle.status().shard, now_us());
    if status.membership().is_some() {
        status.starting_until_us.store(began_us + START_WAIT_US, Ordering::Release);
    } else if read(&handle).await.is_some_and(|state| !state.has_queues) {
        status.began_empty_us.store(began_us, Ordering::Release);
        let _ = timeout(
            Duration::from_micros(START_WAIT_US),
            status.wait_for(|verdict| *verdict != Verdict::Checking),
        )
        .await;
    }
    loop {
        let Some(own) = status.membership().filter(|own| own.takes_part()) else {
            // After a restart it may have queues, and would no longer give way. The request's text is not stored.
            if let Some(shard) = status.expected.lock().take() {
                mark(marker.clone(), shard, "unknown".to_owned());
            }
            status.peers.lock().clear();
            status.due_us.store(0, Ordering::Release);
            status.decide(Verdict::Current, |verdict| {
                matches!(verdict, Verdict::Checking | Verdict::Unconfirmed)
            });
            tokio::select! {
                () = status.changed.notified() => {}
                () = stray::announce(&handle, tls.as_ref()) => {}
            }
            continue;
        };
        mark(marker.clone(), own.assignment.shard, own.assignment.map.deployment.clone());
        change(&handle, ChangeShard::Begin).await;
        match read(&handle).await {
            Some(state) => Comparison::new(&handle, tls.as_ref(), own, state).run().await,
            // Storage does not respond, so nothing can be delivered anyway.
            None => {
                status.decide(Verdict::Unconfirmed, |verdict| *verdict == Verdict::Checking);
                sleep(Duration::from_micros(RETRY_US)).await;
            }
        }
    }
}

fn mark(marker: Option<PathBuf>, shard: u8, deployment: String) {
    let Some(path) = marker else { return };
    tasks::spawn_blocking(move || {
        if let Err(error) = shard_marker::write(&path, shard, &deployment) {
            let path = path.display();
            error!(
                %error,
                "cannot write {path}, so only the other shards can notice a missing volume; make its directory writable"
            );
        }
    });
}

async fn read(handle: &Handle) -> Option<ShardState> {
    timeout(Duration::from_micros(ROUND_US), handle.run(ReadShard)).await.ok()?.ok()
}

/// Returns whether the change is durable. It fails if the disk does not respond.
async fn change(handle: &Handle, change: ChangeShard) -> bool {
    timeout(Duration::from_micros(ROUND_US), handle.run(change)).await.is_ok_and(|result| result.is_ok())
}

async fn connect(
    own: &Assignment,
    authorities: Option<String>,
    tls: Option<TlsSettings>,
) -> Result<reqwest::Client, String> {
    let uses_tls = own.map.shards.iter().flat_map(|it| &it.urls).any(|url| url.starts_with("https:"));
    let built =
        tasks::spawn_blocking(move || client::build(uses_tls, authorities.as_deref(), tls.as_ref())).await;
    built.unwrap_or_else(|error| Err(error.to_string()))
}

/// The URL that responded and its response, or the cause of the failure.
type Reply = Result<(String, PeerResponse), String>;

/// When and where to ask one shard.
#[derive(Default)]
struct Schedule {
    /// `None` while a request is in progress.
    due_us: Option<u64>,
    asked_us: u64,
    /// The URL that responded last.
    url: Option<String>,
    /// It responds, and has yet to reach this run.
    is_pending: bool,
    sightings: Sightings,
}

/// The comparison under one map.
struct Comparison<'a> {
    handle: &'a Handle,
    status: &'a ShardStatus,
    tls: Option<&'a TlsSettings>,
    own: Arc<Membership>,
    state: ShardState,
    /// When the current round of waiting requests began, and when it was first confirmed.
    round_us: u64,
    confirmed_us: Option<u64>,
    stored_us: u64,
    /// With the time at which it was built.
    client: Option<(Result<reqwest::Client, String>, u64)>,
    /// In the order of `ShardStatus::peers`.
    schedules: Vec<Schedule>,
    requests: JoinSet<(usize, Reply)>,
}

impl<'a> Comparison<'a> {
    fn new(
        handle: &'a Handle,
        tls: Option<&'a TlsSettings>,
        own: Arc<Membership>,
        state: ShardState,
    ) -> Self {
        let (status, Assignment { shard, map }) = (&handle.status().shard, &*own.assignment);
        let mut peers = status.peers.lock();
        let view = |(number, id): (u8, &String)| {
            let known = peers.iter().find(|peer| peer.id == *id);
            let stored = state.history.peers.iter().find(|it| it.peer == hash_of(id)).map(|it| it.position);
            PeerView {
                shard: number,
                id: id.clone(),
                position: known.map_or(stored, |peer| peer.position),
                ..PeerView::default()
            }
        };
        let others = (0..).zip(&map.shards).filter(|(number, other)| number != shard && !other.is_removed());
        *peers = others.map(|(number, other)| view((number, &other.id))).collect();
        let schedules = peers.iter().map(|_| Schedule { due_us: Some(0), ..Schedule::default() }).collect();
        drop(peers);
        let (round_us, requests) = (now_us(), JoinSet::new());
        Comparison {
            handle,
            status,
            tls,
            own,
            state,
            round_us,
            confirmed_us: None,
            stored_us: round_us,
            client: None,
            schedules,
            requests,
        }
    }

    /// Returns when it has to begin again, because the membership or the history has changed or the process was suspended.
    async fn run(mut self) {
        if self.schedules.is_empty() {
            self.status.due_us.store(0, Ordering::Release);
            if self.own.activity == Activity::Copy {
                change(self.handle, ChangeShard::Confirmed).await;
            }
            self.status.decide(Verdict::Current, |_| true);
            return self.status.changed.notified().await;
        }
        self.status.due_us.store(now_us() + SUSPENSION_US, Ordering::Release);
        while self.status.membership().is_some_and(|own| Arc::ptr_eq(&own, &self.own)) {
            if self.status.was_suspended() {
                self.status.decide(Verdict::Checking, |verdict| *verdict == Verdict::Current);
                return self.status.due_us.store(0, Ordering::Release);
            }
            self.status.due_us.store(now_us() + SUSPENSION_US, Ordering::Release);
            self.conclude();
            let wait_us = self.send_due().await;
            tokio::select! {
                Some(Ok((index, result))) = self.requests.join_next() => {
                    // A response from before a suspension proves nothing.
                    if !self.status.was_suspended() && !self.receive(index, result).await {
                        return;
                    }
                }
                () = self.status.changed.notified() => {}
                () = sleep(Duration::from_micros(wait_us)) => {}
            }
        }
    }

    /// Ends the wait of requests once the first round is complete, and the hold once a shard confirms this one.
    fn conclude(&mut self) {
        let (now_us, peers) = (now_us(), self.status.peers.lock());
        let has_responded = |peer: &PeerView| peer.outcome.is_some();
        let is_complete = now_us >= self.round_us + ROUND_US
            || (peers.iter().all(has_responded) && !self.schedules.iter().any(|it| it.is_pending));
        let has_shard_0 = peers.iter().filter(|peer| peer.shard == 0).all(has_responded);
        drop(peers);
        let is_waiting = |verdict: &Verdict| matches!(verdict, Verdict::Checking | Verdict::Unconfirmed);
        let [is_starting, is_contradicted] =
            [&self.status.starting_until_us, &self.status.contradicted_until_us]
                .map(|until_us| now_us < until_us.load(Ordering::Acquire));
        match self.confirmed_us {
            Some(since_us) if has_shard_0 || now_us >= since_us + SHARD_0_WAIT_US => {
                let was_held = self.status.verdict() == Verdict::Unconfirmed;
                if self.status.decide(Verdict::Current, is_waiting) && was_held {
                    info!("another shard has confirmed this one");
                }
            }
            // It cannot reach that shard, or the response would have shown the same.
            None if is_complete && is_contradicted => {
                let is_unheld = |it: &Verdict| matches!(it, Verdict::Checking | Verdict::Current);
                if self.status.decide(Verdict::Unconfirmed, is_unheld) {
                    error!(
                        "another shard has seen commits that this daemon lacks, so it is probably an older copy; see `combctl status`"
                    );
                }
            }
            None if is_starting => {}
            // A shard that was never confirmed does not wait, because the network may not let shards call each other.
            None if is_complete && !self.state.history.was_confirmed => {
                _ = self.status.decide(Verdict::Current, is_waiting)
            }
            None if is_complete
                && self.status.decide(Verdict::Unconfirmed, |it| *it == Verdict::Checking) =>
            {
                warn!(
                    "no other shard confirms that this one is current, so its work under a contract waits; see `combctl status`"
                );
            }
            _ => {}
        }
    }

    /// Sends the requests that are due, and returns the time until the next one.
    async fn send_due(&mut self) -> u64 {
        let has_failures = !self.status.failures().is_empty();
        let is_woken = self.status.peers.lock().iter().any(|peer| peer.has_restarted);
        if has_failures
            && is_woken
            && let Some(state) = read(self.handle).await
        {
            self.client.take_if(|_| state.authorities != self.state.authorities);
            self.state.authorities = state.authorities;
        }
        self.client.take_if(|(_, built_us)| {
            has_failures && self.tls.is_some() && now_us() > *built_us + STORE_INTERVAL_US
        });
        let client = match &self.client {
            Some((client, _)) => client.clone(),
            None => self.build_client().await,
        };
        let (Assignment { shard, map }, now_us) = (&*self.own.assignment, now_us());
        let own =
            self.state.run.map(|run| format!("&position={}", Position { run, seq: Seq(0), issued: run }));
        let mut wait_us = if self.status.verdict() == Verdict::Checking { PAUSE_US } else { INTERVAL_US };
        for (index, (peer, schedule)) in
            self.status.peers.lock().iter_mut().zip(&mut self.schedules).enumerate()
        {
            let Some(mut due_us) = schedule.due_us else { continue };
            if std::mem::take(&mut peer.has_restarted) {
                due_us = *schedule.due_us.insert(due_us.min(schedule.asked_us + PAUSE_US));
            }
            if due_us > now_us {
                wait_us = wait_us.min(due_us - now_us);
                continue;
            }
            let all =
                || map.shards.get(usize::from(peer.shard)).map(|it| it.urls.clone()).unwrap_or_default();
            let urls = schedule.url.take().map_or_else(all, |url| vec![url]);
            let query = format!(
                "deployment={}&from={shard}&to={}&version={}{}{}",
                map.deployment,
                peer.shard,
                map.version,
                own.as_deref().unwrap_or_default(),
                peer.position.map(|seen| format!("&seen={seen}")).unwrap_or_default(),
            );
            (schedule.due_us, schedule.asked_us) = (None, now_us);
            let client = client.clone();
            let request = async move { client::ask(&client?, &urls, &query).await };
            self.requests.spawn(request.map(move |result| (index, result)).boxed());
        }
        wait_us
    }

    async fn build_client(&mut self) -> Result<reqwest::Client, String> {
        let client = connect(&self.own.assignment, self.state.authorities.clone(), self.tls.cloned()).await;
        self.client.insert((client, now_us())).0.clone()
    }

    /// Returns false if the comparison has to begin again.
    async fn receive(&mut self, index: usize, result: Reply) -> bool {
        let Some(mut peer) = self.status.peers.lock().get(index).cloned() else { return false };
        let Some(&Schedule { asked_us, sightings, .. }) = self.schedules.get(index) else { return false };
        let interval_us = INTERVAL_US.max(self.schedules.len() as u64 * INTERVAL_US / 10);
        let (mut next, mut pause_us) = (Schedule { asked_us, sightings, ..Schedule::default() }, RETRY_US);
        peer.outcome = Some(match result {
            Err(cause) => Err(cause),
            Ok((url, response)) => {
                (next.url, pause_us) = (Some(url), interval_us);
                self.status.newest_version.fetch_max(response.version, Ordering::Relaxed);
                let position = response.position.as_deref().and_then(Position::parse);
                if let Some(position) = position.filter(|_| response.id == peer.id) {
                    peer.position = Some(position);
                    self.store(&peer.id, position).await;
                }
                let own = Own {
                    assignment: &self.own.assignment,
                    history: self.state.run.map(|run| (run, &self.state.history.runs)),
                    last: Seq(self.handle.status().positions().2),
                };
                let is_early = response.starting && self.status.verdict() != Verdict::Current;
                match judge(&own, peer.shard, response, &mut next.sightings) {
                    Finding::Confirmed if is_early => {
                        (next.is_pending, pause_us) = (true, PAUSE_US);
                        Err("it has just started".to_owned())
                    }
                    Finding::Confirmed => {
                        self.note_confirmation(position.is_some()).await;
                        Ok(())
                    }
                    Finding::NotSeen => {
                        next.is_pending = true;
                        pause_us =
                            if now_us() < self.round_us + ROUND_US { PAUSE_US } else { interval_us / 2 };
                        Err("it does not reach this daemon at the URLs in the map".to_owned())
                    }
                    Finding::Unknown(cause) => Err(cause.to_owned()),
                    Finding::Outdated => return self.retire(peer.shard, origin::outdated(self.handle)).await,
                    Finding::Replaced(map) => {
                        let newer = Arc::new(Assignment { shard: self.own.assignment.shard, map });
                        return self.retire(peer.shard, ChangeShard::Replaced(newer)).await;
                    }
                }
            }
        });
        next.due_us = Some(now_us() + pause_us);
        if let Some((known, schedule)) =
            self.status.peers.lock().get_mut(index).zip(self.schedules.get_mut(index))
        {
            (*known, *schedule) = (PeerView { has_restarted: known.has_restarted, ..peer }, next);
        }
        // If this run could not be listed, the comparison begins again and retries that.
        self.state.run.is_some() || now_us() < self.round_us + STORE_INTERVAL_US
    }

    /// Stores a new run before the other shard can learn that it was seen, and otherwise a position that has advanced.
    async fn store(&mut self, id: &str, position: Position) {
        let stored = self.state.history.peers.iter().find(|it| it.peer == hash_of(id)).map(|it| it.position);
        let has_advanced = |stored: Position| {
            position.seq.0 >= stored.seq.0 + STORED_SEQS && now_us() >= self.stored_us + STORE_INTERVAL_US
        };
        if stored.is_none_or(|stored| stored.run != position.run || has_advanced(stored)) {
            let latest = |peer: &PeerView| {
                let position = if peer.id == id { position } else { peer.position? };
                Some(PeerPosition { peer: hash_of(&peer.id), position })
            };
            self.state.history.peers = self.status.peers.lock().iter().filter_map(latest).collect();
            self.stored_us = now_us();
            change(self.handle, ChangeShard::Saw(self.state.history.peers.clone())).await;
        }
    }

    /// A peer without a position has not listed its run, so later starts must not depend on its confirmation.
    async fn note_confirmation(&mut self, has_position: bool) {
        let history = &mut self.state.history;
        let is_new = (has_position && !history.was_confirmed)
            || history.unconfirmed_since.is_some()
            || self.own.activity == Activity::Copy;
        if self.state.run.is_some() && is_new && change(self.handle, ChangeShard::Confirmed).await {
            (history.was_confirmed, history.unconfirmed_since) = (true, None);
        }
        self.confirmed_us.get_or_insert_with(now_us);
    }

    /// Stops serving at once, and then makes that durable. Requests wait meanwhile, so that those of a replaced shard get
    /// the newer map. Returns false, because the comparison ends.
    async fn retire(&self, informant: u8, retirement: ChangeShard) -> bool {
        let is_outdated = matches!(retirement, ChangeShard::Outdated(_));
        let cause = match is_outdated {
            true => format!(
                "shard {informant} has seen a later state of this shard; start the original, or run `combctl shards rejoin`"
            ),
            false => format!(
                "shard {informant} has a newer map without this daemon; stop it, and keep it from starting again"
            ),
        };
        if !matches!(self.status.verdict(), Verdict::Superseded(_)) {
            self.status.decide(Verdict::Checking, |_| true);
            error!("{cause}");
        }
        self.status.due_us.store(0, Ordering::Release);
        change(self.handle, ChangeShard::Settle).await;
        let is_held =
            !is_outdated || self.handle.run(ReportLoss::new(Loss::certain(LossCause::Copy))).await.is_ok();
        let is_stored = is_held && change(self.handle, retirement).await;
        self.status.decide(Verdict::Superseded(cause.into()), |verdict| *verdict == Verdict::Checking);
        if !is_stored {
            sleep(Duration::from_micros(INTERVAL_US)).await;
        }
        false
    }
}
