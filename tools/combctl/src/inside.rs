//! Stores messages in an offline data directory, through the embedded API.

use std::path::Path;
use std::thread;

use comb::{Comb, ErrorKind, Push};

use crate::directory::identify;
use crate::failure::Failure;
use crate::keys::KeySource;
use crate::push::{ATTEMPTS, PAUSE};

/// A data directory that is locked until this is dropped.
pub(crate) struct Inside(Comb);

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
        keys.configure(Comb::builder(path))
            .open()
            .map(Inside)
            .map_err(|error| Failure::Plain(error.to_string()))
    }

    /// Sets `encryptionEnabled` on a queue.
    pub(crate) fn encrypt(&self, queue: &str) -> Result<(), Failure> {
        let configured = self.0.configure(queue, serde_json::json!({"encryptionEnabled": true}));
        configured.map(drop).map_err(|error| Failure::Plain(error.to_string()))
    }

    /// Stores messages, retrying temporary failures, and returns the number of duplicates. A single message with a
    /// `message_id` is imported under that id.
    pub(crate) fn store(&self, messages: &[Push], message_id: Option<&str>) -> Result<usize, String> {
        let mut attempt = 1;
        loop {
            let result = match (messages, message_id) {
                ([message], Some(id)) => self.0.import(message.clone(), id).map(|pushed| vec![pushed]),
                _ => self.0.push_batch(messages),
            };
            let error = match result {
                Ok(pushed) => return Ok(pushed.iter().filter(|pushed| pushed.duplicate).count()),
                Err(error) => error,
            };
            let cause = format!("{error} ({})", error.code());
            // The batch alone exceeds the queue's maxBacklog.
            if cause.contains("send smaller requests") {
                return Err(format!("{cause}; use a smaller --batch"));
            }
            let is_temporary = error.retry_after().is_some() || error.kind() == ErrorKind::StorageFull;
            if !is_temporary || error.code() == "encryption_key_missing" || attempt == ATTEMPTS {
                return Err(cause);
            }
            thread::sleep(PAUSE);
            attempt += 1;
        }
    }
}
