//! The marks by which an export shows that it is complete (ADR 113).
//!
//! Its first line has [`BEGIN`] before the closing brace, and its last line [`END`]. Both are white space, so every line
//! remains a message for other programs. A filter that rewrites JSON removes both, so it may drop any line.

use crate::failure::{Failure, failure};

pub(super) const BEGIN: &str = " \t\t ";
pub(super) const END: &str = "\t  \t";

/// What follows the marks of a line.
pub(super) const TAIL: &str = "}\n";

/// Finds the exports in an input that begin and do not end.
#[derive(Default)]
pub(crate) struct EndCheck {
    /// The queue of the export that has yet to end, and the number of its first line.
    open: Option<(String, u64)>,
}

impl EndCheck {
    /// Call it for each line in order. An export with `--after` has no description, and can complete the one before it.
    pub(crate) fn add(
        &mut self,
        number: u64,
        text: &str,
        queue: &str,
        is_described: bool,
    ) -> Result<(), Failure> {
        let text = text.strip_suffix('}').unwrap_or_default();
        let before_end = text.strip_suffix(END);
        if before_end.unwrap_or(text).ends_with(BEGIN) {
            if is_described || self.open.as_ref().is_some_and(|(open, _)| open != queue) {
                self.finish()?;
            }
            self.open.get_or_insert_with(|| (queue.to_owned(), number));
        }
        self.open.take_if(|(open, _)| before_end.is_some() && open == queue);
        Ok(())
    }

    pub(crate) fn finish(&self) -> Result<(), Failure> {
        let Some((queue, number)) = &self.open else { return Ok(()) };
        Err(failure!(
            "the export of queue {queue:?} that begins in line {number} lacks its last line, so it has failed or was cut; \
             import the whole file, or repeat the export. If you have removed lines on purpose, add --without end"
        ))
    }
}
