//! What a shard of a deployment stores about it.

use std::sync::Arc;

use super::lost_interval::{Position, Runs, numbered};
use super::{Attribute, attribute};
use crate::format::DecodeError;
use crate::format::field::Field;
use crate::format::wire::FieldReader;
use crate::shards::Assignment;
use crate::types::{Seq, WallTime, enum_table};

pub(crate) const SINCE_FORMAT: u16 = 5;

/// The format version that introduced `ShardHistory` and `PeerAuthorities`.
pub(crate) const HISTORY_SINCE_FORMAT: u16 = 6;

/// The shard's number and the map, stored as JSON.
#[derive(Clone, Debug)]
pub(crate) struct StoredAssignment(pub(crate) Arc<Assignment>);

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

/// When a spread queue first took a message whose transaction id does not determine its shard. It can have no contract.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnroutedIds(pub(crate) WallTime);

attribute!(UnroutedIds = 106, "unroutedIds" { 0 });

enum_table! {
    /// Whether a daemon may act as its shard. The order is that of the stored numbers.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) enum Activity {
        #[default]
        Active => "active",
        /// The map names another log, as it does after a restore or a salvage.
        Restored => "restored",
        /// It has the map, and `combctl` is giving it the configuration of the deployment.
        Joining => "joining",
        /// A copy of a stopped daemon, which may only have been moved.
        Copy => "copy",
        /// A copy whose original has commits that it lacks, or still runs.
        Outdated => "outdated",
        /// A newer map no longer names it.
        Replaced => "replaced",
    }

    pub(crate) const ALL;
    pub(crate) fn name(self) -> &'static str;
}

numbered!(Activity "activity");

/// The latest position at which another shard was seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerPosition {
    /// The hash of its id.
    pub(crate) peer: u64,
    pub(crate) position: Position,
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

/// What a shard needs in order to compare its history with what the other shards have seen of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardHistory {
    /// Seeds the shard's id. It is 0 until the directory turns out to be an outdated copy.
    pub(crate) incarnation: u64,
    pub(crate) activity: Activity,
    /// The id to which `activity` applies. A restore changes the id, and so ends that activity.
    pub(crate) activity_of: u64,
    /// Whether another shard has ever confirmed this one, which shows that they can reach each other.
    pub(crate) was_confirmed: bool,
    /// Unlike the ledger's list, this one is not reset when a loss is declared.
    pub(crate) runs: Runs,
    /// At most one for each other shard.
    pub(crate) peers: Vec<PeerPosition>,
    /// The newest stamp at a start that no other shard has confirmed since. Later writes may be outside the deployment.
    pub(crate) unconfirmed_since: Option<WallTime>,
}

attribute!(ShardHistory = 107, "shardHistory" {
    incarnation, activity, activity_of, was_confirmed, runs, peers,
    unconfirmed_since: or_zero(WallTime),
});

/// PEM certificates that a shard trusts when it connects to the others, besides those of the system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerAuthorities(pub(crate) String);

attribute!(PeerAuthorities = 99, "peerAuthorities" { 0: varint_text("certificates") });
