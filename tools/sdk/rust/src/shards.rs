//! The map of a sharded deployment, and which shard owns a name. The daemon's `src/shards.rs` has the same functions.

use serde::Deserialize;

const SLOTS: usize = 1024;
const DEFAULT_PARTITION: &str = "Default";

/// The default, with version 0, stands for a deployment without shards.
#[derive(Default, Deserialize)]
pub(crate) struct Map {
    pub(crate) deployment: String,
    pub(crate) version: u64,
    pub(crate) shards: Vec<Shard>,
    /// Rules are only ever added, so two versions with equally many route alike.
    pub(crate) rules: Vec<Rule>,
}

#[derive(Deserialize)]
pub(crate) struct Shard {
    pub(crate) id: String,
    pub(crate) urls: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Rule {
    prefix: String,
    pub(crate) shards: Vec<u8>,
    #[serde(default)]
    auto_partitions: bool,
}

impl Shard {
    /// A removed shard keeps its position in the map, but must not be contacted.
    pub(crate) fn is_removed(&self) -> bool {
        self.id.starts_with("removed-")
    }
}

fn tag(name: &str) -> Option<&str> {
    Some(name.split_once('{')?.1.split_once('}')?.0).filter(|tag| !tag.is_empty())
}

fn routing_key(name: &str) -> &str {
    tag(name).unwrap_or(name)
}

fn slot(key: &str) -> usize {
    crc32fast::hash(key.as_bytes()) as usize % SLOTS
}

pub(crate) fn is_keyless(partition: &str) -> bool {
    let rest = partition.strip_prefix(DEFAULT_PARTITION);
    partition.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

impl Rule {
    fn shard(&self, key: &str) -> u8 {
        self.shards.get(slot(key) % self.shards.len().max(1)).copied().unwrap_or(0)
    }

    fn message_key<'a>(&self, partition: &'a str, id: &'a str) -> &'a str {
        match is_keyless(partition) {
            true if self.auto_partitions => routing_key(id),
            true => DEFAULT_PARTITION,
            false => routing_key(partition),
        }
    }
}

impl Map {
    fn rule(&self, queue: &str) -> Option<&Rule> {
        self.rules.iter().find(|rule| queue.starts_with(&rule.prefix))
    }

    pub(crate) fn shards_of(&self, queue: &str) -> &[u8] {
        self.rule(queue).map_or(&[0], |rule| &rule.shards)
    }

    /// Whether the transaction id selects the shard of a keyless message.
    pub(crate) fn uses_ids(&self, queue: &str) -> bool {
        self.rule(queue).is_some_and(|rule| rule.auto_partitions)
    }

    pub(crate) fn owner_of_message(&self, queue: &str, partition: &str, id: &str) -> u8 {
        self.rule(queue).map_or(0, |rule| rule.shard(rule.message_key(partition, id)))
    }

    pub(crate) fn owner_of_schedule(&self, queue: &str, name: &str) -> u8 {
        self.rule(queue).map_or(0, |rule| rule.shard(tag(name).unwrap_or(DEFAULT_PARTITION)))
    }

    /// A generated id with its message's routing key as a tag, if a contract on a spread queue would need that.
    pub(crate) fn tagged_id(&self, queue: &str, partition: &str, id: &str) -> Option<String> {
        let key = self.rule(queue).filter(|rule| rule.shards.len() > 1)?.message_key(partition, id);
        (key != id && !key.contains('}')).then(|| ["{", key, "}", id].concat())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn map() -> Map {
        let rules = json!([
            {"prefix": "orders", "shards": [3, 1]},
            {"prefix": "jobs", "shards": [3, 1], "autoPartitions": true},
            {"prefix": "mail", "shards": [2]},
        ]);
        Map { rules: Vec::deserialize(rules).expect("the rules are valid"), ..Map::default() }
    }

    #[test]
    fn slots_are_those_of_the_daemon() {
        assert_eq!(["c9", "order-4711", "Default", "é客"].map(slot), [659, 463, 323, 625]);
    }

    #[test]
    fn a_tag_ends_at_the_next_closing_brace_and_is_not_empty() {
        let names = ["a{c9}b{x}", "{}{c9}", "{c9", "}{c9}", "{{c9}}"];
        assert_eq!(names.map(routing_key), ["c9", "{}{c9}", "{c9", "c9", "{c9"]);
    }

    #[test]
    fn a_message_follows_its_partition_or_else_its_id_if_the_rule_says_so() {
        for (queue, partition, id, shard) in [
            ("orders-eu", "c9", "order-4711", 1),
            ("orders", "x{eu}", "c9", 3),
            ("orders", "Default-7", "eu", 1),
            ("jobs", "", "{c9}1", 1),
            ("jobs", "Default-7", "eu", 3),
            ("jobs", "eu", "c9", 3),
            ("mail", "c9", "c9", 2),
            ("order", "c9", "c9", 0),
        ] {
            assert_eq!(map().owner_of_message(queue, partition, id), shard, "{queue} {partition} {id}");
        }
    }

    #[test]
    fn a_schedule_without_a_tag_lives_with_the_default_partition() {
        assert_eq!(["eu", "{eu}nightly"].map(|name| map().owner_of_schedule("jobs", name)), [1, 3]);
    }

    #[test]
    fn a_generated_id_is_tagged_only_if_it_lacks_the_routing_key() {
        for (queue, partition, tagged) in [
            ("orders", "x{c9}", Some("{c9}id")),
            ("orders", "Default", Some("{Default}id")),
            ("orders", "a}b", None),
            ("jobs", "Default", None),
            ("mail", "c9", None),
            ("other", "c9", None),
        ] {
            assert_eq!(map().tagged_id(queue, partition, "id").as_deref(), tagged, "{queue} {partition}");
        }
    }
}
