//! Stores messages in an offline data directory, through the embedded API.

use std::path::Path;

use comb::Comb;
use comb::io::{Usage, memory_limit};

use crate::directory::identify;
use crate::failure::Failure;
use crate::keys::KeySource;

/// By default the broker keeps partitions and caches in memory for consumers, and here there are none. Unlike a fixed
/// `memory.limit`, these settings reject no large message or directory.
const SETTINGS: [(&str, &str); 4] = [
    ("memory.partitions", "30000"),
    ("log.tail_cache_bytes", "0"),
    ("log.resident_index_bytes", "0"),
    ("io.index_reads", "positional"),
];

/// The lowest `memory.limit`.
const LIMIT_MIN: u64 = 32 << 20;

/// What the command leaves of its memory. The broker counts only its own, and `replay` has already opened its source.
fn memory_share() -> u64 {
    memory_limit().map_or(0, |limit| limit.saturating_sub(Usage::now().anonymous_bytes).max(LIMIT_MIN))
}

/// The text of an error. The user cannot change the settings of this broker.
pub(crate) fn explain(error: &comb::Error) -> String {
    error.to_string().replace("aise memory.limit", "aise the memory that this command may use")
}

/// A data directory that is locked until this is dropped.
pub(crate) struct Inside(pub(crate) Comb);

impl Inside {
    /// Recovers a directory. One that is empty or missing becomes a new log.
    ///
    /// # Errors
    /// It holds other files, a daemon has it open, or recovery fails.
    pub(crate) fn open(path: &Path, keys: &KeySource) -> Result<Inside, Failure> {
        if comb::replication::is_member(path) {
            return Err(Failure::Plain(format!(
                "{} belongs to a cluster, and writing to it would make it differ from the other members; \
                 send the messages to the running cluster with --to",
                path.display()
            )));
        }
        if path.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
            identify(path)?;
        }
        let builder =
            SETTINGS.iter().fold(Comb::builder(path), |builder, (key, value)| builder.set(key, value));
        keys.configure(builder.set("memory.limit", memory_share()))
            .open()
            .map(Inside)
            .map_err(|error| Failure::Plain(explain(&error)))
    }

    /// Sets `encryptionEnabled` on a queue.
    pub(crate) fn encrypt(&self, queue: &str) -> Result<(), Failure> {
        let configured = self.0.configure(queue, serde_json::json!({"encryptionEnabled": true}));
        configured.map(drop).map_err(|error| Failure::Plain(error.to_string()))
    }
}
