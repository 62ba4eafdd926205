//! A shard's map, and the checks of ownership that run before a request reaches the storage thread.
//!
//! A shard also responds to another one that compares itself with it (`docs/adr/0105`). Shards have no tokens, so the
//! request is not authenticated. It therefore changes nothing in the log, and a shard believes only the responses to
//! its own requests. What a request claims can raise a problem or delay a confirmation, for a short time. A caller
//! that does not know the id of the deployment learns nothing about it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub(crate) use comb_broker::delivery::RegisterGroup;
use comb_broker::operation::Step;
pub(crate) use comb_broker::protocol::StartRequest;
use comb_broker::protocol::{BrokerError, StepRequest, WrongShard};
pub(crate) use comb_broker::runtime::{Stray, Verdict};
use comb_broker::shards::ReadShard;
pub(crate) use comb_broker::shards::{Assign, Membership, ShardState};
pub(crate) use comb_broker::staging::Parts;
use comb_storage::format::attribute::{Activity, Position};
use comb_storage::format::delta::StartPolicy;
use comb_storage::io::Clock;
use comb_storage::shards::ShardMap;
use comb_storage::types::{Seq, WallTime};
use serde::{Deserialize, Serialize};

use super::{Error, ErrorKind, Service};

/// How long a pop under a contract waits for another shard's confirmation, before it returns nothing.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(1);

/// For this long after an empty start, a daemon gives way to a deployment even if clients have created queues meanwhile.
const NEW_US: u64 = 600_000_000;

/// How long the claim of a request counts. Its sender repeats it sooner.
const CLAIM_US: u64 = 15_000_000;

/// How long the writes of a former shard stay reported after it has stopped, because nothing shows that they were copied.
const STRAY_US: u64 = 3_600_000_000;

/// What a shard says when it asks another.
pub(crate) struct PeerRequest<'a> {
    pub(crate) deployment: &'a str,
    pub(crate) from: u8,
    pub(crate) to: u8,
    /// The version of the sender's map.
    pub(crate) version: u64,
    /// The sender's position.
    pub(crate) position: Option<Position>,
    /// The latest position at which it has seen the recipient.
    pub(crate) seen: Option<Position>,
    /// The sender is no longer that shard, and has writes from after this time.
    pub(crate) stray_since: Option<WallTime>,
    /// Not a proof, but it keeps a link in a web page or an API explorer from stopping a new daemon.
    pub(crate) is_from_daemon: bool,
}

/// What a shard knows of itself, and of the shard that asks.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct PeerResponse {
    pub(crate) id: String,
    /// The version of its map.
    pub(crate) version: u64,
    /// Whether another shard has a newer map, so that this one may have missed a replacement.
    pub(crate) behind: bool,
    /// It has just started, and may yet hear of a newer map.
    pub(crate) starting: bool,
    /// Its map, if that is newer than the caller's.
    pub(crate) map: Option<ShardMap>,
    /// Its position. Null if its log lacks the one that the caller has seen.
    pub(crate) position: Option<String>,
    /// The id that its map has for the caller's number.
    pub(crate) caller_id: Option<String>,
    /// The latest position at which it has seen that shard.
    pub(crate) caller_position: Option<String>,
}

impl Service {
    /// Differs between two running copies of one directory, which have the same id.
    pub(crate) fn instance(&self) -> Result<String, Error> {
        let ids = self.handle()?.ids();
        Ok(format!("{:016x}", self.status.instance.get_or_init(|| ids.random_u64())))
    }

    /// The durable state, once this run has compared it with the other shards.
    pub(crate) async fn shard_state(&self) -> Result<ShardState, Error> {
        self.check_ready()?;
        let status = &self.status.shard;
        loop {
            let compared = status.wait_for(|verdict| *verdict != Verdict::Checking);
            self.in_time(tokio::time::timeout(self.patience(), compared).await.map(Ok::<_, Error>))?;
            let (verdict, state) = (status.verdict(), self.run(ReadShard).await?);
            // Callers combine the two, so the state must not be from before the verdict.
            if verdict != Verdict::Checking && verdict == status.verdict() {
                return Ok(state);
            }
        }
    }

    /// Stores a map.
    pub(crate) async fn assign(&self, task: Assign) -> Result<(), Error> {
        task.new.map.validate().map_err(Error::bad_request)?;
        let is_current = self.run(task).await?;
        if is_current {
            self.status.shard.contradicted_until_us.store(0, Ordering::Release);
        }
        self.status.shard.decide(Verdict::Current, |_| is_current);
        // The certificates to trust may have changed.
        self.status.shard.peers.lock().iter_mut().for_each(|peer| peer.has_restarted = true);
        self.status.shard.changed.notify_one();
        Ok(())
    }

    pub(crate) async fn register_group(&self, task: RegisterGroup) -> Result<Option<StartPolicy>, Error> {
        super::names::check_names(&task.queue, "", &task.group, self.config.limits.name_bytes)?;
        self.run(task).await
    }

    /// Rejects a name that is not pinned to this shard. The error has no map, which may not be durable yet.
    pub(crate) fn check_pinned(&self, name: &str, feature: &str) -> Result<(), Error> {
        let Some(own) = self.status.shard.membership() else { return Ok(()) };
        Parts::check(&own.assignment, |parts| parts.pinned(name, feature))
            .map_err(|error| Error::from(error).without("map"))
    }

    /// Whether messages under a contract may be delivered. It waits briefly, so that workers do not poll in a tight loop.
    pub(super) async fn may_deliver_operations(&self) -> bool {
        let confirmed = self.status.shard.wait_for(|verdict| *verdict == Verdict::Current);
        let _ = tokio::time::timeout(CONFIRMATION_WAIT, confirmed).await;
        !self.status.shard.holds_attempts()
    }

    /// Rejects steps that would allow an effect, unless this daemon is known to be its shard.
    pub(super) fn check_may_attempt(&self, steps: &[StepRequest]) -> Result<(), Error> {
        let is_attempt = |step: &StepRequest| matches!(step.step, Step::Attempt { .. });
        if !self.status.shard.holds_attempts() || !steps.iter().any(is_attempt) {
            return Ok(());
        }
        let text = "no other shard has confirmed that this one is current, so nothing was recorded; see `combctl status`";
        Err(Error::new(ErrorKind::Unavailable, "shard_unconfirmed", text).retry_in(Some(1)))
    }

    /// Rejects a request for another shard. `expected` is its `Comb-Shard` header.
    pub(crate) fn check_addressee(
        &self,
        own: Option<&Membership>,
        expected: Option<&[u8]>,
        writes: bool,
    ) -> Result<(), Error> {
        let named = expected.and_then(|header| {
            let (id, version) = str::from_utf8(header).ok()?.split_once('/')?;
            Some((id, version.parse::<u64>().ok()?))
        });
        let assignment = own.map(|own| &own.assignment);
        let redirect = |text| {
            let wrong = WrongShard { text, own: assignment.map(Arc::clone), owner: None };
            Err(BrokerError::WrongShard(Box::new(wrong)).into())
        };
        if (writes || expected.is_some())
            && let Some(cause) = self.status.shard.inactivity(own)
        {
            match own.map(|own| (own.activity, named.is_some_and(|(id, _)| id == own.id))) {
                // Only `combctl` knows the id so far.
                Some((Activity::Joining, true)) => {}
                // Its map is the one that has replaced it.
                Some((Activity::Replaced, _)) if expected.is_some() => return redirect(cause),
                _ => {
                    return Err(Error::new(ErrorKind::Unavailable, "shard_inactive", cause).retry_in(Some(5)));
                }
            }
        }
        let Some(expected) = expected else { return Ok(()) };
        redirect(match (assignment, named) {
            (_, None) if expected != b"none" => {
                return Err(Error::bad_request("the header Comb-Shard must be `none` or ID/VERSION"));
            }
            (None, None) => return Ok(()),
            (Some(own), Some((id, version))) if id == own.id() && version >= own.map.version => return Ok(()),
            (None, Some((id, _))) => format!(
                "the client expects the shard with the id {id:?}, but this daemon is not a shard; check its data directory \
                 and run `combctl shards status`"
            ),
            (Some(own), Some((id, _))) if id != own.id() => format!(
                "the client expects the shard with the id {id:?}, but this is shard {} of the deployment {}; run \
                 `combctl shards status`",
                own.shard, own.map.deployment
            ),
            (Some(own), _) => format!("route the request with version {} of the shard map", own.map.version),
        })
    }

    pub(crate) async fn respond_to_peer(&self, request: PeerRequest<'_>) -> Result<PeerResponse, Error> {
        let (state, status) = (self.run(ReadShard).await?, &self.status.shard);
        let (now_us, began_us) = (Clock::system().boot_us(), status.began_empty_us.load(Ordering::Acquire));
        let is_new = began_us > 0 && (!state.has_queues || now_us < began_us + NEW_US);
        if state.membership.is_none() && is_new && request.is_from_daemon {
            let cause = format!(
                "shard {} of a deployment expects shard {1} at this address, but this daemon has started without data; \
                 {2}check its data directory, or run `combctl shards rejoin URL --replaces {1}` if the data is lost",
                request.from,
                request.to,
                if state.has_queues {
                    "export the messages that it has accepted since, and then "
                } else {
                    ""
                }
            );
            if status.decide(Verdict::Vacant(cause.as_str().into()), |now| !matches!(now, Verdict::Vacant(_)))
            {
                tracing::error!("{cause}");
                *status.expected.lock() = Some(request.to);
                status.changed.notify_one();
            }
        }
        let is_addressed = |own: &Membership| {
            own.takes_part()
                && (own.assignment.shard, &*own.assignment.map.deployment) == (request.to, request.deployment)
        };
        let Some(own) = state.membership.filter(is_addressed) else {
            return Err(Error::conflict("shard_inactive", "this daemon is not that shard, or is inactive"));
        };
        let (map, (_, durable, staged)) = (&own.assignment.map, self.status.positions());
        let is_whole = request.seen.is_none_or(|seen| !state.history.runs.lacks(seen, Seq(staged)));
        if let Some(since) = request.stray_since {
            let stray = Stray { shard: request.from, since, until_us: now_us + STRAY_US };
            if status.stray.lock().replace(stray).is_none_or(|earlier| earlier.until_us <= now_us) {
                let (shard, since) = (stray.shard, super::json::wire_time(since));
                tracing::error!(
                    shard,
                    since,
                    "a former daemon of a shard has accepted writes that the deployment lacks"
                );
            }
        } else if request.version > map.version {
            *status.claimed_version.lock() = (request.version, now_us + CLAIM_US);
        } else if !is_whole {
            status.contradicted_until_us.store(now_us + CLAIM_US, Ordering::Release);
            status.changed.notify_one();
        }
        let (claimed, claimed_until_us) = *status.claimed_version.lock();
        let issued = WallTime(self.handle()?.ids().wall_us());
        let position = state.run.filter(|_| is_whole).map(|run| Position { run, seq: Seq(durable), issued });
        let caller_id = map.shards.get(usize::from(request.from)).map(|shard| shard.id.clone());
        let mut peers = status.peers.lock();
        let mut caller = peers.iter_mut().find(|peer| Some(&peer.id) == caller_id.as_ref());
        let run_of = |position: Option<Position>| position.map(|it| it.run);
        if let Some(caller) = caller
            .as_mut()
            .filter(|it| request.stray_since.is_none() && run_of(it.position) != run_of(request.position))
        {
            caller.has_restarted = true;
            status.changed.notify_one();
        }
        // The stored positions stand in until the comparison has loaded them.
        let stored = || {
            let hash = hash_of(caller_id.as_deref()?);
            state.history.peers.iter().find(|it| it.peer == hash).map(|it| it.position)
        };
        Ok(PeerResponse {
            id: own.id.clone(),
            version: map.version,
            behind: status.newest_version.load(Ordering::Relaxed) > map.version
                || (claimed > map.version.max(request.version) && now_us < claimed_until_us),
            starting: now_us < status.starting_until_us.load(Ordering::Acquire),
            map: (map.version > request.version).then(|| map.clone()),
            position: position.map(|it| it.to_string()),
            caller_position: caller
                .as_ref()
                .and_then(|it| it.position)
                .or_else(stored)
                .map(|it| it.to_string()),
            caller_id,
        })
    }
}

/// Identifies a shard among the stored positions.
pub(crate) fn hash_of(id: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(id.as_bytes())
}
