//! Responds to another shard that compares itself with this one (`docs/adr/0105`).
//!
//! Shards have no tokens, so the request is not authenticated. It therefore changes nothing that is stored, and a shard believes
//! only the responses to its own requests. A caller that does not know the id of the deployment learns nothing about it.

use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::{Membership, ReadShard, Verdict};
use crate::format::attribute::lost_interval::Position;
use crate::io::Clock;
use crate::service::{Error, Service};
use crate::shards::ShardMap;
use crate::types::{Seq, WallTime};

/// For this long after an empty start, a daemon gives way to a deployment even if clients have created queues meanwhile.
const NEW_US: u64 = 600_000_000;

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
        if state.membership.is_none() && began_us > 0 && (!state.has_queues || now_us < began_us + NEW_US) {
            let cause = format!(
                "shard {} of a deployment expects shard {1} at this address, but this daemon has started without data; \
                 check its data directory, or run `combctl shards rejoin URL --replaces {1}` if the data is lost",
                request.from, request.to
            );
            if status.decide(Verdict::Vacant(cause.as_str().into()), |now| !matches!(now, Verdict::Vacant(_)))
            {
                tracing::error!("{cause}");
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
        let issued = WallTime(self.handle()?.ids().wall_us());
        let position = state.run.filter(|_| is_whole).map(|run| Position { run, seq: Seq(durable), issued });
        let caller_id = map.shards.get(usize::from(request.from)).map(|shard| shard.id.clone());
        let mut peers = status.peers.lock();
        let mut caller = peers.iter_mut().find(|peer| Some(&peer.id) == caller_id.as_ref());
        let run_of = |position: Option<Position>| position.map(|it| it.run);
        if let Some(caller) = caller.as_mut().filter(|it| run_of(it.position) != run_of(request.position)) {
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
            behind: status.newest_version.load(Ordering::Relaxed) > map.version,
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
