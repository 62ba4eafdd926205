//! Recognizes an import that undoes a deletion in the queue from which its file was exported.
//!
//! Such a target still has some of the exported messages. If it has all of them, the import can only be meant to deliver
//! them again. If it lacks a partition, the import is meant to bring that back, and must not repeat the others.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::path::PathBuf;

use crate::export::parse_time;
use crate::failure::Failure;
use crate::import_line::Line;
use crate::ndjson::Lines;
use crate::target_view::TargetView;

/// The input of an import, if it can be read again.
pub(crate) struct ExportFile {
    pub(crate) path: PathBuf,
    /// The value of `--into`.
    pub(crate) into: Option<String>,
}

impl ExportFile {
    /// Calls `each` with the valid lines for a queue of the target, and their numbers.
    fn each_line(
        &self,
        queue: &str,
        mut each: impl FnMut(u64, &Line<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (mut lines, mut number) = (Lines::new(Box::new(File::open(&self.path)?))?, 0);
        // The import itself reports an invalid line when it gets there.
        while let Ok(Some(text)) = lines.next() {
            number += 1;
            match Line::parse(&text) {
                Ok(line) if self.into.as_ref().unwrap_or(&line.queue) == queue => each(number, &line)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Whether the target lacks the last exported message of a partition. Retention removes that one last.
    pub(crate) fn has_lost_partition(&self, view: &mut TargetView, queue: &str) -> Result<bool, Failure> {
        let mut last = HashMap::new();
        self.each_line(queue, |number, line| {
            last.insert(line.partition().to_owned(), number);
            Ok(())
        })?;
        let (last, mut is_lost): (HashSet<u64>, _) = (last.into_values().collect(), false);
        self.each_line(queue, |number, line| {
            if let Some(created) = line.created_at.as_deref().and_then(parse_time)
                && !is_lost
                && last.contains(&number)
            {
                is_lost = !view.has_original((queue, line.partition()), &line.transaction_id, created)?;
            }
            Ok(())
        })?;
        Ok(is_lost)
    }
}
