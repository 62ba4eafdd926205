//! Keeps a replayed dead letter with its operation when it is imported.
//!
//! A replay gives its message a new transaction id, and only the ledger of that daemon links the id to the operation. Under a
//! contract elsewhere, the message would be new work with another provider key. It is therefore stored under its original id.

use std::collections::HashMap;

use crate::destination::Item;
use crate::import_line::Line;
use crate::live::{Client, contracts};
use crate::output::warn;

const ID_PREFIX: &str = "dlq:";
pub(crate) const ORIGINAL_ID: &str = "comb-original-id";

#[derive(Default)]
pub(crate) struct Replayed {
    /// Whether each target queue has a contract.
    has_contract: HashMap<String, bool>,
    /// Every target queue is known to have one.
    pub(crate) is_all_contracted: bool,
}

impl Replayed {
    /// Gives a replayed message its original id if its target queue has a contract. `client` is `None` for an offline target.
    pub(crate) fn restore_id(&mut self, client: Option<&Client>, line: &Line<'_>, item: &mut Item) {
        if item.transaction_id.starts_with(ID_PREFIX)
            && item.headers.contains_key(ORIGINAL_ID)
            && self.is_contracted(client, &item.queue)
            && let Some(original) = item.headers.remove(ORIGINAL_ID)
        {
            // It is a second message for that operation, and no duplicate of the first.
            (item.transaction_id, item.repeat_id) = (original, Some(line.identity()));
        }
    }

    fn is_contracted(&mut self, client: Option<&Client>, queue: &str) -> bool {
        self.is_all_contracted
            || *self.has_contract.entry(queue.to_owned()).or_insert_with(|| {
                let found = client.and_then(|client| contracts::matching(client, Some(queue), None).ok());
                let has_contract = found.is_some_and(|contracts| !contracts.is_empty());
                if !has_contract {
                    warn(&format!(
                        "replayed dead letters keep their dlq: ids in queue {queue:?}, so a contract would take them for new work; \
                         if the queue needs a contract, create it first, and import with --to and a token that can read it"
                    ));
                }
                has_contract
            })
    }
}
