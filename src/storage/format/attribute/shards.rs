//! The attributes in which a shard stores the map of its deployment, and its view of itself and the other shards.

use std::sync::Arc;

use super::lost_interval::{Position, Runs, numbered};
use super::{Attribute, attribute};
use crate::enum_table;
use crate::format::DecodeError;
use crate::format::field::Field;
use crate::format::wire::FieldReader;
use crate::shards::Assignment;
use crate::types::{Seq, WallTime};

/// This shard's number and the deployment's shard map, stored as JSON.
#[derive(Clone, Debug)]
pub struct StoredAssignment(pub Arc<Assignment>);

impl Attribute for StoredAssignment {
    const KIND: u8 = 105;
    const NAME: &'static str = "shardMap";

    fn encode(&self, out: &mut Vec<u8>) {
        serde_json::to_writer(out, &*self.0).expect("the map has only string keys");
    }

    fn decode(bytes: &[u8]) -> Result<StoredAssignment, DecodeError> {
        let invalid = |_| FieldReader::new(Self::NAME, bytes).field("JSON of length", bytes.len() as u64);
        serde_json::from_slice(bytes).map(Arc::new).map(StoredAssignment).map_err(invalid)
    }
}

/// When a queue that is spread over shards first accepted a message whose transaction id does not determine its shard.
/// Such a queue cannot have a contract.
#[derive(Clone, Copy, Debug)]
pub struct UnroutedIds(pub WallTime);

attribute!(UnroutedIds = 106, "unroutedIds" { 0 });

enum_table! {
    /// Whether a daemon may act as its shard. The variants are stored by position, so keep their order.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum Activity {
        #[default]
        Active => "active",
        /// The shard map names another log for this shard, as it does after a restore or a salvage.
        Restored => "restored",
        /// The daemon has the shard map, and `combctl` is still copying the deployment's configuration to it.
        Joining => "joining",
        /// The data directory is a copy of a stopped daemon's directory, and may only have been moved.
        Copy => "copy",
        /// The data directory is a copy whose original has newer commits or is still running.
        Outdated => "outdated",
        /// A newer shard map no longer names this daemon.
        Replaced => "replaced",
    }

    pub(crate) const ALL;
    pub fn name(self) -> &'static str;
}

numbered!(Activity "activity");

/// The latest position at which another shard was seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerPosition {
    /// The hash of the other shard's id.
    pub peer: u64,
    pub position: Position,
}

impl Field for PeerPosition {
    fn put(&self, out: &mut Vec<u8>) {
        let Position { run, seq, issued } = self.position;
        [self.peer, run.0, seq.0, issued.0].iter().for_each(|number| number.put(out));
    }

    fn get(reader: &mut FieldReader<'_>) -> Result<PeerPosition, DecodeError> {
        let (peer, run) = (reader.varint()?, WallTime::get(reader)?);
        let position = Position { run, seq: Seq(reader.varint()?), issued: WallTime::get(reader)? };
        Ok(PeerPosition { peer, position })
    }
}

/// The data with which a shard detects lost commits, by comparing its history with what the other shards have seen of
/// it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardHistory {
    /// The seed of the shard's id. It is 0 until the data directory turns out to be an outdated copy.
    pub incarnation: u64,
    pub activity: Activity,
    /// The shard id to which `activity` applies. A restore changes the id, after which `activity` no longer applies.
    pub activity_of: u64,
    /// Whether another shard has ever confirmed this one, which shows that they can reach each other.
    pub was_confirmed: bool,
    /// This shard's latest process starts or leader terms. Unlike the `Runs` attribute, it is not reset when a loss is
    /// declared.
    pub runs: Runs,
    /// The latest known position of each other shard.
    pub peers: Vec<PeerPosition>,
    /// The newest timestamp at a process start that no other shard has confirmed since. The rest of the deployment may
    /// not know about later writes.
    pub unconfirmed_since: Option<WallTime>,
}

attribute!(ShardHistory = 107, "shardHistory" {
    incarnation, activity, activity_of, was_confirmed, runs, peers,
    unconfirmed_since: or_zero(WallTime),
});

/// PEM certificates that a shard trusts when it connects to the others, besides those of the system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAuthorities(pub String);

attribute!(PeerAuthorities = 99, "peerAuthorities" { 0: varint_text("certificates") });
