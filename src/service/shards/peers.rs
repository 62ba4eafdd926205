//! Responds to another shard that compares itself with this one (`docs/adr/0105`).
//!
//! Shards have no tokens, so the request is not authenticated. It therefore changes nothing in the log, and a shard believes
//! only the responses to its own requests. What a request claims can raise a problem or delay a confirmation, for a short
//! time. A caller that does not know the id of the deployment learns nothing about it.

use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::{Membership, ReadShard, Stray, Verdict};
use crate::format::attribute::lost_interval::Position;
use crate::io::Clock;
use crate::service::{Error, Service};
use crate::shards::ShardMap;
use crate::types::{Seq, WallTime};

/// For this long after an empty start, a daemon gives way to a deployment even if clients have created queues meanwhile.
const NEW_US: u64 = 600_000_000;

/// How long the claim of a request counts. Its sender repeats it sooner.
const CLAIM_US: u64 = 15_000_000;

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
            *status.stray.lock() = Some(Stray { shard: request.from, since, until_us: now_us + CLAIM_US });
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
