//! The map of a sharded deployment, and which shard owns a name (`docs/adr/0102`).
//!
//! Stored data and the worker libraries depend on these functions, so their results never change.

pub(crate) mod typed;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub use self::typed::{check_new_prefix, parse_numbers};
use crate::types::{DEFAULT_PARTITION, LeaseId, LogId, PartitionId};

/// Maximum number of shards in a deployment.
pub const SHARDS_MAX: usize = 64;

const SLOTS: usize = 1024;
const RULES_MAX: usize = 256;
const URLS_MAX: usize = 16;
const TEXT_BYTES_MAX: usize = 255;

/// The bits of a partition id above these hold the number of its shard.
const PARTITION_BITS: u32 = 48;

/// The position of the shard's number in a lease id. These are the highest bits of its epoch, which no log reaches.
const LEASE_SHIFT: u32 = 70;

/// A key that starts with this, a shard's number and a colon lives on that shard. Outbox relays keep their receipts so.
const LOCAL_KEY: &str = "comb-shard-";

/// The start of the id of a removed shard.
const REMOVED: &str = "removed-";

/// The `autoPartitions` of a new queue under a rule with automatic partitions.
pub const DEFAULT_AUTO_PARTITIONS: u32 = 16;

/// What a shard stores: its number and its copy of the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assignment {
    /// The number of the shard.
    pub shard: u8,
    pub map: ShardMap,
}

impl Assignment {
    /// The id that the map has for this shard.
    pub fn id(&self) -> &str {
        self.map.shards.get(usize::from(self.shard)).map_or("", |shard| &shard.id)
    }
}

/// The id of a shard. It is a hash, because the log id seeds other hashes and stays secret. The incarnation 0 gives the
/// ids of release 0.4.0.
pub fn id_of_log(log: LogId, incarnation: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&log.0.to_le_bytes(), incarnation)
}

/// Marks a lease id with its shard. Those of shard 0 do not change.
pub fn mark_lease(lease: LeaseId, shard: u8) -> LeaseId {
    LeaseId(lease.0 | u128::from(shard) << LEASE_SHIFT)
}

pub fn shard_of_lease(lease: LeaseId) -> u64 {
    (lease.0 >> LEASE_SHIFT) as u64 % SHARDS_MAX as u64
}

/// The shard that a key names directly.
pub fn shard_in_key(key: &str) -> Option<u8> {
    key.strip_prefix(LOCAL_KEY)?.split_once(':')?.0.parse().ok()
}

/// The shards of a deployment and its rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ShardMap {
    /// The id of the deployment.
    pub deployment: String,
    /// Starts at 1, and grows with every change.
    pub version: u64,
    /// The position of a shard in this list is its number.
    pub shards: Vec<Shard>,
    /// A name without a rule belongs to shard 0.
    pub rules: Vec<Rule>,
}

/// A daemon or a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", schemars(rename = "ShardEntry"))]
pub struct Shard {
    /// Identifies its log. A restore changes it.
    pub id: String,
    /// The base URLs of its nodes.
    pub urls: Vec<String>,
}

/// Assigns the queues, key namespaces and locks whose names have a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[cfg_attr(feature = "schema", schemars(rename = "ShardRule"))]
pub struct Rule {
    /// The start of the names.
    pub prefix: String,
    /// One shard pins the names, and several spread them.
    pub shards: Vec<u8>,
    /// Whether the transaction id selects the shard of a message that names no partition.
    #[serde(default)]
    pub auto_partitions: bool,
}

/// The text between the first `{` of a name and the next `}`, unless it is empty.
#[must_use]
pub fn tag(name: &str) -> Option<&str> {
    Some(name.split_once('{')?.1.split_once('}')?.0).filter(|tag| !tag.is_empty())
}

/// The tag of a name, or else the whole name.
#[must_use]
pub fn routing_key(name: &str) -> &str {
    tag(name).unwrap_or(name)
}

/// Whether a partition is `Default` or one of its automatic partitions.
#[must_use]
pub fn is_keyless(partition: &str) -> bool {
    let rest = partition.strip_prefix(DEFAULT_PARTITION);
    partition.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

/// The shard that issued a partition id.
#[must_use]
pub fn shard_of_id(id: PartitionId) -> u64 {
    id.0 >> PARTITION_BITS
}

/// The lowest partition id of a shard.
pub fn first_id(shard: u8) -> PartitionId {
    PartitionId(u64::from(shard) << PARTITION_BITS | 1)
}

impl Shard {
    /// Whether this entry only keeps the place of a removed shard.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.id.starts_with(REMOVED)
    }
}

impl Rule {
    /// Whether it has several shards.
    #[must_use]
    pub fn is_spread(&self) -> bool {
        self.shards.len() > 1
    }

    /// The shard of a routing key. The shards take the slots in turn, and the first one also has what has no key.
    #[must_use]
    pub fn shard(&self, key: Option<&str>) -> u8 {
        let slot = key.map_or(0, |key| crc32fast::hash(key.as_bytes()) as usize % SLOTS);
        self.shards.get(slot % self.shards.len().max(1)).copied().unwrap_or(0)
    }

    /// The routing key of a message.
    #[must_use]
    pub fn message_key<'a>(&self, partition: &'a str, transaction_id: &'a str) -> &'a str {
        match is_keyless(partition) {
            true if self.auto_partitions => routing_key(transaction_id),
            true => DEFAULT_PARTITION,
            false => routing_key(partition),
        }
    }
}

impl ShardMap {
    /// The numbers of the shards that have not been removed.
    #[must_use]
    pub fn numbers(&self) -> Vec<u8> {
        (0..).zip(&self.shards).filter(|(_, shard)| !shard.is_removed()).map(|(number, _)| number).collect()
    }

    /// Replaces a shard with a placeholder, so that the others keep their numbers. Like every shard of a valid map,
    /// it has a URL, with TLS if shard 0 has it.
    pub fn remove(&mut self, number: u8) {
        let first = self.shards.first().and_then(|shard| shard.urls.first()?.split_once("://"));
        let url = format!("{}://{REMOVED}{number}.invalid", first.map_or("http", |(scheme, _)| scheme));
        if let Some(shard) = self.shards.get_mut(usize::from(number)) {
            *shard = Shard { id: format!("{REMOVED}{number}"), urls: vec![url] };
        }
    }

    /// The rule for a queue, a key namespace or a lock.
    #[must_use]
    pub fn rule(&self, name: &str) -> Option<&Rule> {
        self.rules.iter().find(|rule| name.starts_with(&rule.prefix))
    }

    /// The shards that hold a part of a queue or a key namespace.
    #[must_use]
    pub fn shards_of(&self, name: &str) -> &[u8] {
        self.rule(name).map_or(&[0], |rule| &rule.shards)
    }

    /// The shard of a message.
    #[must_use]
    pub fn owner_of_message(&self, queue: &str, partition: &str, transaction_id: &str) -> u8 {
        self.rule(queue).map_or(0, |rule| rule.shard(Some(rule.message_key(partition, transaction_id))))
    }

    /// The shard of a key in a namespace. For a lock, pass its name twice.
    #[must_use]
    pub fn owner_of_key(&self, namespace: &str, key: &str) -> u8 {
        let named = shard_in_key(key).filter(|shard| usize::from(*shard) < self.shards.len());
        named.unwrap_or_else(|| self.rule(namespace).map_or(0, |rule| rule.shard(tag(key))))
    }

    /// The shard of a schedule.
    #[must_use]
    pub fn owner_of_schedule(&self, queue: &str, name: &str) -> u8 {
        self.rule(queue).map_or(0, |rule| rule.shard(Some(tag(name).unwrap_or(DEFAULT_PARTITION))))
    }

    /// Checks everything that does not depend on an earlier map.
    ///
    /// # Errors
    /// The cause and the remedy.
    pub fn validate(&self) -> Result<(), String> {
        let is_token = |text: &str| {
            (1..=64).contains(&text.len())
                && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        if !is_token(&self.deployment) || !self.shards.iter().all(|shard| is_token(&shard.id)) {
            return Err("the deployment and each id must have 1 to 64 letters, digits or hyphens".to_owned());
        }
        if !(1..1 << 53).contains(&self.version) {
            return Err("the version must be at least 1 and below 2^53".to_owned());
        }
        if !(1..=SHARDS_MAX).contains(&self.shards.len()) || self.rules.len() > RULES_MAX {
            return Err(format!("a deployment has 1 to {SHARDS_MAX} shards and up to {RULES_MAX} rules"));
        }
        let numbers = self.numbers();
        if numbers.first() != Some(&0) {
            return Err("shard 0 cannot be removed, because it has all names without a rule".to_owned());
        }
        let mut seen = BTreeSet::new();
        for (number, Shard { id, urls }) in self.shards.iter().enumerate() {
            if !(1..=URLS_MAX).contains(&urls.len()) {
                return Err(format!("shard {number} needs 1 to {URLS_MAX} URLs"));
            }
            if let Some(url) = urls.iter().find(|url| !is_base_url(url)) {
                let url: String = url.chars().take(TEXT_BYTES_MAX).collect();
                return Err(format!(
                    "the URL {url:?} is invalid; use http://HOST:PORT or https://HOST:PORT, without credentials, a query \
                     or a final slash"
                ));
            }
            if let Some(repeated) = urls.iter().chain([id]).find(|text| !seen.insert(*text)) {
                return Err(format!("{repeated:?} occurs twice; each shard needs its own daemon or cluster"));
            }
        }
        for (index, rule) in self.rules.iter().enumerate() {
            let Rule { prefix, shards, auto_partitions } = rule;
            if !(1..=TEXT_BYTES_MAX).contains(&prefix.len()) {
                return Err(format!("a prefix must have 1 to {TEXT_BYTES_MAX} bytes"));
            }
            let overlaps =
                |other: &&Rule| prefix.starts_with(&other.prefix) || other.prefix.starts_with(prefix);
            if let Some(other) = self.rules.iter().take(index).find(overlaps) {
                return Err(format!(
                    "the prefix {prefix:?} overlaps the rule for {:?}, and rules never change; choose another prefix",
                    other.prefix
                ));
            }
            let known = shards.iter().filter(|shard| usize::from(**shard) < self.shards.len());
            if shards.is_empty() || known.collect::<BTreeSet<_>>().len() < shards.len() {
                let last = self.shards.len() - 1;
                return Err(format!("the rule for {prefix:?} must name different shards from 0 to {last}"));
            }
            if let Some(removed) = shards.iter().find(|shard| !numbers.contains(shard)) {
                return Err(format!(
                    "a rule cannot name a removed shard, as that for {prefix:?} would name shard {removed}"
                ));
            }
            if *auto_partitions && !rule.is_spread() {
                return Err(format!(
                    "the rule for {prefix:?} has one shard, so its queues choose automatic partitions with their own option"
                ));
            }
        }
        Ok(())
    }
}

fn is_base_url(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"@?#,\"<>\\".contains(&byte);
    let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    rest.is_some_and(|rest| !rest.is_empty() && !rest.starts_with(['/', ':']) && !rest.ends_with('/'))
        && text.len() <= TEXT_BYTES_MAX
        && text.bytes().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spread(count: u8) -> Rule {
        Rule { prefix: "orders".into(), shards: (0..count).collect(), auto_partitions: false }
    }

    #[test]
    fn the_mapping_is_stable() {
        let keys = ["c9", "order-4711", "Default", "é客"];
        assert_eq!(keys.map(|key| spread(64).shard(Some(key))), [19, 15, 3, 49]);
        assert_eq!(["a{c9}b{x}", "{}{c9}", "{c9", "{{c9}}"].map(routing_key), ["c9", "{}{c9}", "{c9", "{c9"]);
    }

    #[test]
    fn the_first_incarnation_keeps_the_released_id() {
        assert_eq!(id_of_log(LogId(7), 0), xxhash_rust::xxh3::xxh3_64(&7_u128.to_le_bytes()));
        assert_ne!(id_of_log(LogId(7), 1), id_of_log(LogId(7), 0));
    }

    #[test]
    fn a_few_numbered_partitions_use_every_shard() {
        for (prefix, count) in [("", 2), ("p", 2), ("p", 4), ("partition-", 3), ("partition-", 4)] {
            let used: BTreeSet<u8> =
                (0..16).map(|number| spread(count).shard(Some(&format!("{prefix}{number}")))).collect();
            assert_eq!(used.len(), usize::from(count), "{prefix}");
        }
    }
}
