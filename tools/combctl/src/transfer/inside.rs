//! Stores messages in an offline data directory, through the embedded API.

use std::cell::RefCell;
use std::path::Path;

use comb_server::embedded::{Builder, Comb};
use comb_server::service::ErrorKind;
use comb_storage::io::{Usage, keep_large_blocks_apart, memory_limit};
use comb_storage::log::files::UNFINISHED_SALVAGE;

use crate::directory::{identify, reject_corrupt_tail};
use crate::failure::{Failure, bail};
use crate::keys::KeySource;

/// By default the broker keeps partitions and caches in memory for consumers, and here there are none. Unlike a fixed
/// `memory.limit`, these settings reject no large message or directory.
const SETTINGS: [(&str, &str); 4] = [
    ("memory.partitions", "30000"),
    ("log.tail_cache_bytes", "0"),
    ("log.resident_index_bytes", "0"),
    ("io.index_reads", "positional"),
];

/// A partition stays in memory until its segment is sealed, so the segment size decides the peak.
const SEGMENT_BYTES: u64 = 16 << 20;

/// The lowest `memory.limit`.
const LIMIT_MIN: u64 = 32 << 20;

/// What the command leaves of its memory. The broker counts only its own, and `replay` has already opened its source.
fn memory_share() -> u64 {
    memory_limit().map_or(0, |limit| limit.saturating_sub(Usage::now().anonymous_bytes).max(LIMIT_MIN))
}

/// The text of an error. The user cannot change the settings of this broker.
pub(crate) fn explain(error: &comb_server::service::Error) -> String {
    error.to_string().replace("aise memory.limit", "aise the memory that this command may use")
}

/// A data directory that is locked until this is dropped.
pub(crate) struct Inside {
    comb: RefCell<Comb>,
    /// Opens it with segments of the default size. It is taken when a message needs them.
    for_large_messages: RefCell<Option<Builder>>,
}

impl Inside {
    /// Recovers a directory. One that is empty or missing becomes a new log.
    ///
    /// # Errors
    /// It holds other files, a daemon has it open, or recovery fails.
    pub(crate) fn open(path: &Path, keys: &KeySource) -> Result<Inside, Failure> {
        if comb_cluster::replication::is_member(path) {
            bail!(
                "{} belongs to a cluster, and writing to it would make it differ from the other members; \
                 send the messages to the running cluster with --to",
                path.display()
            );
        }
        if path.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
            match identify(path) {
                // A kill interrupted its creation, or a salvage is creating it.
                Err(Failure::NoDirectory(_))
                    if ["LOCK", UNFINISHED_SALVAGE].iter().any(|it| path.join(it).exists()) => {}
                found => drop(found?),
            }
        }
        reject_corrupt_tail(path)?;
        // Opening it would remove the list before a daemon has reported it.
        if path.join(crate::directory::gaps::NAME).exists() {
            bail!(
                "{} is an incomplete backup; `combctl verify` names its losses. Restore it, and write to the result",
                path.display()
            );
        }
        let builder =
            SETTINGS.iter().fold(Comb::builder(path), |builder, (key, value)| builder.set(key, value));
        let builder = keys.configure(builder.set("memory.limit", memory_share()));
        // Otherwise the allocator of the C library keeps the buffers of each index file that was built.
        keep_large_blocks_apart();
        let comb = builder.clone().set("log.segment_bytes", SEGMENT_BYTES).open();
        let comb = comb.map_err(|error| Failure::Plain(explain(&error)))?;
        Ok(Inside { comb: comb.into(), for_large_messages: Some(builder).into() })
    }

    /// Runs a write of so many messages.
    pub(crate) fn write<T>(
        &self,
        messages: usize,
        write: impl Fn(&Comb) -> Result<T, comb_server::service::Error>,
    ) -> Result<T, comb_server::service::Error> {
        let result = write(&self.comb.borrow());
        let is_too_large =
            messages == 1 && result.as_ref().is_err_and(|error| error.kind() == ErrorKind::TooLarge);
        let Some(builder) = self.for_large_messages.borrow_mut().take_if(|_| is_too_large) else {
            return result;
        };
        self.comb.borrow().close()?;
        self.comb.replace(builder.open()?);
        write(&self.comb.borrow())
    }
}
