//! Keeps imported messages from repeating or reviving work under a contract.
//!
//! A replay gives a dead letter's message a new transaction id, and only the ledger of that daemon links the id to the operation.
//! Under a contract elsewhere, the message would be new work with another provider key. It is therefore stored under its original id.
//!
//! After a restore, an imported message is probably from the lost interval. A header lets the daemon hold it like the other work.

use std::collections::{HashMap, HashSet};

use crate::destination::Item;
use crate::failure::Failure;
use crate::import_line::Line;
use crate::live::{Client, contracts, lost_interval};
use crate::output::warn;

const REPLAY_PREFIX: &str = "dlq:";
pub(crate) const ORIGINAL_ID: &str = "comb-original-id";
const IN_DOUBT: &str = "comb-in-doubt";

#[derive(Default)]
pub(crate) struct ImportGuard {
    /// `None` for an offline target.
    client: Option<Client>,
    /// The queues with a group that is not released. `None` unless the target was restored lately.
    held_queues: Option<Vec<String>>,
    was_unavailable: bool,
    has_contract: HashMap<String, bool>,
    /// Every target queue is known to have a contract.
    pub(crate) is_all_contracted: bool,
    warnings: HashSet<String>,
}

impl ImportGuard {
    pub(crate) fn new(client: Option<&Client>) -> ImportGuard {
        let response = client.map_or(Ok(None), lost_interval::held_queues);
        let was_unavailable = matches!(response, Err(Failure::Unavailable(_)));
        let held_queues = response.unwrap_or_default();
        ImportGuard { client: client.cloned(), held_queues, was_unavailable, ..ImportGuard::default() }
    }

    /// Warns if the target was restored, but could not say so when the import began.
    pub(crate) fn finish(&self) {
        let client = self.client.as_ref().filter(|_| self.was_unavailable);
        if client.is_some_and(|client| matches!(lost_interval::held_queues(client), Ok(Some(_)))) {
            warn(
                "the daemon was restored, but was not ready when the import began, so these messages are not held; under a \
                 contract, run `combctl contracts declare-restore` before you start the workers",
            );
        }
    }

    pub(crate) fn prepare(&mut self, line: &Line<'_>, item: &mut Item) {
        if item.transaction_id.starts_with(REPLAY_PREFIX) && item.headers.contains_key(ORIGINAL_ID) {
            self.restore_id(line, item);
        }
        let Some(held) = &self.held_queues else { return };
        let queue = &item.queue;
        if held.contains(queue) {
            item.headers.insert(IN_DOUBT.to_owned(), "import".to_owned());
            self.warn(format!(
                "queue {queue:?} has held work, so these messages are held too, in each group that is not released yet"
            ));
        } else if self.is_contracted(queue) {
            self.warn(format!(
                "queue {queue:?} is released after a restore, so these messages run even if their work was cancelled in the lost \
                 interval; to hold them, stop the workers before the import and run `combctl contracts declare-restore` after it"
            ));
        }
    }

    fn restore_id(&mut self, line: &Line<'_>, item: &mut Item) {
        if !self.is_contracted(&item.queue) {
            self.warn(format!(
                "replayed dead letters keep their dlq: ids in queue {:?}, so a contract would take them for new work; if the \
                 queue needs a contract, create it first, and import with --to and a token that can read it",
                item.queue
            ));
        } else if let Some(original) = item.headers.remove(ORIGINAL_ID) {
            // It is a second message for that operation, and no duplicate of the first.
            (item.transaction_id, item.repeat_id) = (original, Some(line.identity()));
        }
    }

    fn is_contracted(&mut self, queue: &str) -> bool {
        self.is_all_contracted
            || *self.has_contract.entry(queue.to_owned()).or_insert_with(|| {
                let found =
                    self.client.as_ref().and_then(|it| contracts::matching(it, Some(queue), None).ok());
                found.is_some_and(|contracts| !contracts.is_empty())
            })
    }

    fn warn(&mut self, text: String) {
        if !self.warnings.contains(&text) {
            warn(&text);
            self.warnings.insert(text);
        }
    }
}
