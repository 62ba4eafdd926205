//! The whole reasons of dead letters for one task, which is suspended while they are read from disk.

use std::sync::Arc;

use comb_storage::engine::ReasonRead;
use comb_storage::format::reason;

use crate::encryption::is_encrypted_text;
use crate::protocol::step::Wait;
use crate::staging::Staging;
use crate::state::DeadLetter;

/// Holds the batch of reasons that the task read last.
#[derive(Debug, Default)]
pub(crate) struct Reasons {
    batch: Option<Arc<ReasonRead>>,
}

impl Reasons {
    /// The whole reason in plaintext, or a placeholder if it is unreadable. `None` if it has to be read first.
    pub(crate) fn get(&self, cx: &Staging<'_>, letter: &DeadLetter) -> Option<Arc<str>> {
        let whole = match cx.state.dead_letters().reasons().get(letter.id) {
            None => Arc::clone(&letter.error),
            Some(stored) => match self.batch.as_ref()?.get(stored)? {
                Ok(text) => Arc::clone(text),
                Err(_) => reason::placeholder(&letter.error).into(),
            },
        };
        Some(cx.encryption.keys().decrypt_text(letter.id.0, &whole).map_or(whole, Arc::from))
    }

    /// Whether a reason contains a text, and the bytes that were searched. Of an unreadable reason only the prefix is
    /// searched. `None` if the reason has to be read first.
    pub(super) fn search(&self, cx: &Staging<'_>, letter: &DeadLetter, text: &str) -> Option<(bool, usize)> {
        if is_encrypted_text(&letter.error) {
            return self.get(cx, letter).map(|whole| (whole.contains(text), whole.len()));
        }
        let is_in_prefix = letter.error.contains(text);
        let Some(stored) = cx.state.dead_letters().reasons().get(letter.id).filter(|_| !is_in_prefix) else {
            return Some((is_in_prefix, letter.error.len()));
        };
        let whole = self.batch.as_ref()?.get(stored)?;
        Some((whole.as_ref().is_ok_and(|whole| whole.contains(text)), stored.bytes()))
    }

    /// Requests the reasons of the first of these dead letters, as many as fit a batch.
    pub(crate) fn read<'a>(
        &mut self,
        cx: &Staging<'_>,
        letters: impl IntoIterator<Item = &'a DeadLetter>,
    ) -> Wait {
        let stored =
            letters.into_iter().filter_map(|letter| cx.state.dead_letters().reasons().get(letter.id));
        Wait::Reasons(Arc::clone(self.batch.insert(ReasonRead::of_first(stored.copied()))))
    }
}
