//! Reads and changes a shard's map (`docs/adr/0102`).
//!
//! A change never gives a name to a second shard. Existing rules stay, a name without a rule belongs to shard 0, and shard 0
//! gives up a prefix only in the step that finds nothing under it.

pub(crate) mod membership;

pub use self::membership::{ChangeShard, Membership, ReadShard, ShardState};

use std::sync::Arc;

use comb_storage::format::attribute::{
    Activity, Attribute, ContractVersion, Declaration, Owner, PeerAuthorities, ShardHistory, StoredAssignment,
};
use comb_storage::format::delta::Delta;
use comb_storage::format::row::Space;
use comb_storage::format::stream::{QUERIES, Query};
use comb_storage::format::timer::queue_of;
use comb_storage::shards::{Assignment, Rule, first_id, id_of_log};

use self::membership::{change_history, own_id};
use crate::kv::{Key, LOCK_NAMESPACE};
use crate::protocol::BrokerError;
use crate::protocol::step::Interrupt;
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::State;
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::rows::namespace_of;

/// Stores a map that has passed `ShardMap::validate`. Returns whether the operator has thereby declared the log current.
pub struct Assign {
    pub new: Arc<Assignment>,
    /// The shard stays inactive until it gets a map without this.
    pub is_joining: bool,
    /// The operator decides that the log is current, in place of the other shards.
    pub is_current: bool,
    pub authorities: Option<String>,
    /// The ephemeral queues in memory, which the storage thread cannot see.
    pub ephemeral: Vec<String>,
}

/// Rejects a contract that the naming rules forbid, so that a client can ask every shard before it changes one.
pub struct CheckContract {
    pub queue: String,
    pub key_pointer: Option<String>,
}

tasks! {
    impl Task for CheckContract => () {
        |task, cx| match cx.check_contract(&task.queue, task.key_pointer.as_deref())? {
            Ok(()) | Err(BrokerError::NotConfigured(_)) => Ok(()),
            Err(error) => Err(error.into()),
        };
        const READ_ONLY: bool = true;
    }
    impl Task for Assign => bool {
        |task, cx| task.store(cx);
    }
}

impl Assign {
    fn store(&self, cx: &mut Staging<'_>) -> Result<bool, Interrupt> {
        let old = Membership::of(cx.state);
        self.check(cx.state, old.as_ref()).map_err(BrokerError::MapRejected)?;
        let (stored, mut encoded) = (StoredAssignment(Arc::clone(&self.new)), Vec::new());
        stored.encode(&mut encoded);
        let known = cx.state.attributes().get::<PeerAuthorities>(Owner::Log);
        let authorities = self.authorities.clone().map(PeerAuthorities).filter(|new| known != Some(new));
        let bytes =
            (encoded.len() + authorities.as_ref().map_or(0, |it| it.0.len())) as u64 + 3 * DELTA_BYTES;
        if let Fit::TooLarge { limit } = cx.journal.fits(0, bytes) {
            let text =
                format!("the map takes {bytes} bytes, and the limit is {limit}; raise log.cursor_file_bytes");
            return Err(BrokerError::MapRejected(text).into());
        }
        let (is_admitted, log) = (!old.as_ref().is_some_and(Membership::takes_part), cx.state.log());
        let change = |history: &mut ShardHistory| {
            if is_admitted {
                (history.was_confirmed, history.peers) = (false, Vec::new());
            }
            if self.is_joining {
                (history.activity, history.activity_of) =
                    (Activity::Joining, id_of_log(log, history.incarnation));
            } else if is_admitted || self.is_current {
                (history.activity, history.unconfirmed_since) = (Activity::Active, None);
            }
        };
        change_history(cx, &change, bytes)?;
        authorities.into_iter().for_each(|authorities| cx.set_attribute(Owner::Log, authorities));
        if cx.state.assignment() != Some(&self.new) {
            let partition = first_id(self.new.shard).max(cx.state.next_partition());
            cx.stage(&Delta::NextIds {
                queue: cx.state.next_queue(),
                partition,
                group: cx.state.next_group(),
            });
            cx.set_attribute(Owner::Log, stored);
        }
        Ok(is_admitted || self.is_current)
    }

    fn check(&self, state: &State, membership: Option<&Membership>) -> Result<(), String> {
        let (Assignment { shard, map }, id) = (&*self.new, own_id(state));
        if let Some(cause) =
            membership.filter(|own| own.activity == Activity::Replaced).and_then(Membership::inactivity)
        {
            return Err(format!("{cause}. To use all its data, rejoin a copy from `combctl restore`"));
        }
        if self.new.id() != id {
            return Err(format!(
                "this daemon has the id {id}, which is not that of shard {shard} in the map; check the shard's URLs"
            ));
        }
        let (old, is_member) = (state.assignment(), membership.is_some_and(Membership::takes_part));
        if is_member && self.is_joining {
            return Err(format!(
                "this daemon is already shard {}; use a new data directory",
                old.map_or(0, |old| old.shard)
            ));
        }
        if let Some(old) = old.filter(|old| **old != self.new) {
            check_succession(old, &self.new, is_member)?;
        }
        if *shard > 0 {
            return match old.is_none().then(|| self.held_under(state, "")).flatten() {
                Some(held) => Err(format!(
                    "a new shard must be empty, but this one has {held}; export any messages that it has accepted, and use a new data directory"
                )),
                None => Ok(()),
            };
        }
        let added = map.rules.iter().skip(old.map_or(0, |old| old.map.rules.len()));
        added.filter(|rule| rule.shards != [0]).try_for_each(|rule| match self.held_under(state, &rule.prefix) {
            Some(held) => Err(format!(
                "shard 0 has {held} under the prefix {:?}, and stored data does not move; choose an unused prefix, or stop \
                 its clients and delete it",
                rule.prefix
            )),
            None => Ok(()),
        })
    }

    /// Describes something that this log holds under a prefix.
    fn held_under(&self, state: &State, prefix: &str) -> Option<String> {
        let first = |what: &str, names: &mut dyn Iterator<Item = &[u8]>| {
            let name = names.filter(|name| !name.is_empty() && name.starts_with(prefix.as_bytes())).min()?;
            Some(format!("{what} {:?}", String::from_utf8_lossy(name)))
        };
        let (keys, lock) = (state.rows(Space::KeyValue), Key::new(LOCK_NAMESPACE, prefix));
        let namespaces = keys.scan(prefix.as_bytes(), None).map(|row| namespace_of(row.key()));
        let locks =
            keys.scan(lock.as_bytes(), None).filter_map(|row| row.key().get(LOCK_NAMESPACE.len() + 1..));
        let timers = state.rows(Space::Timers).scan(prefix.as_bytes(), None).map(|row| queue_of(row.key()));
        let queries =
            state.rows(Space::Streams).scan(QUERIES, None).filter_map(|row| Query::decode(row.value()).ok());
        // A worker declares its queues and contracts on whichever daemon responds at the address of a lost shard.
        let is_named = |rule: &Rule| rule.shards.contains(&self.new.shard);
        let has_names = self.new.shard == 0 || self.new.map.rules.iter().any(is_named);
        let replaces = self.is_joining && has_names && state.assignment().is_none();
        let queues = state.queues().values().filter(|queue| !(replaces && queue.partitions.is_empty()));
        let versions = state.attributes().range::<ContractVersion>(..).filter(|_| !replaces);
        let evidence = versions.map(|(_, version)| version.queue.as_bytes());
        let declared = state.attributes().range::<Declaration>(..).map(|(_, declared)| &declared.queue);
        first("the queue", &mut queues.map(|queue| queue.name.as_bytes()))
            .or_else(|| {
                first("keys in", &mut namespaces.filter(|name| *name != LOCK_NAMESPACE.as_bytes()).take(1))
            })
            .or_else(|| first("the lock", &mut locks.take(1)))
            .or_else(|| first("timers for", &mut timers.take(1)))
            .or_else(|| {
                first(
                    "a stream on",
                    &mut queries.flat_map(|query| [query.source, query.sink].map(str::as_bytes)),
                )
            })
            .or_else(|| first("evidence of the deleted queue", &mut evidence.into_iter()))
            .or_else(|| {
                first("the ephemeral queue", &mut declared.chain(&self.ephemeral).map(String::as_bytes))
            })
    }
}

/// Whether `new` may replace `old`. An inactive copy may also start another deployment, and keep the version while it joins.
fn check_succession(old: &Assignment, new: &Assignment, is_active: bool) -> Result<(), String> {
    let (Assignment { shard, map }, version) = (old, old.map.version);
    let is_same_deployment = map.deployment == new.map.deployment;
    if *shard != new.shard || (is_active && !is_same_deployment) {
        return Err(format!(
            "this daemon is already shard {shard} of the deployment {}; use a new data directory",
            map.deployment
        ));
    }
    // Shard 0 orders all changes, so two concurrent ones cannot both succeed.
    let is_skipping = is_active && *shard == 0 && new.map.version != version + 1;
    if is_same_deployment && (new.map.version < version + u64::from(is_active) || is_skipping) {
        return Err(format!(
            "shard {shard} has version {version} of the map, which version {} cannot follow; repeat the command",
            new.map.version
        ));
    }
    if !new.map.rules.starts_with(&map.rules) || new.map.shards.len() < map.shards.len() {
        return Err(format!(
            "the map lacks or changes a rule or a shard that shard {shard} has; those never change"
        ));
    }
    Ok(())
}
