//! `combctl migrate`: copies a running first-generation broker to Comb; see `docs/MIGRATION.md` and ADR 41.

mod frames;
mod journal;
mod messages;
mod positions;
mod report;
mod source;
mod target;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use comb_storage::types::QUEUE_MODE_GROUP;
use serde_json::{Value, json};

use self::frames::SourceKeys;
use self::journal::Journal;
use self::messages::Copier;
use self::positions::Positions;
use self::report::{Kind, Outcome};
use self::source::{Group, PAGE_ROWS, Partition, Queue, Source};
use self::target::{Target, diverged};
use super::{Session, input, print};
use crate::arguments;
use crate::failure::{Failure, failure};
use crate::output::warn;

const DEDUP_WINDOW: &str = "dedupWindowSeconds";

/// The minimum window while a queue is copied. It rejects a delayed request of a killed run.
const COPY_DEDUP_SECONDS: u64 = 3600;

#[derive(Debug, Args)]
pub(crate) struct Migrate {
    #[command(flatten)]
    source: Source,
    /// Directory that records the progress; use the same one for every run.
    #[arg(long, value_name = "DIRECTORY", default_value = "./comb-migration", value_parser = arguments::path())]
    state: PathBuf,
    /// Copy only this queue; can be repeated.
    #[arg(short, long = "queue", value_name = "QUEUE", value_parser = input::name)]
    queues: Vec<String>,
    /// File with the source's encryption keys, one per line [default: $QUEEN_ENCRYPTION_KEY]
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    source_key_file: Option<PathBuf>,
    /// Write the source's dead letters to this file, as decrypted NDJSON.
    #[arg(long, value_name = "FILE", value_parser = arguments::path(), conflicts_with = "dry_run")]
    dead_letters: Option<PathBuf>,
    /// Maximum messages per request.
    #[arg(long, value_name = "MESSAGES", default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..))]
    batch: u16,
    /// Show what would be copied, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

impl Migrate {
    pub(super) fn run(&self, Session { client, output }: &Session) -> Result<bool, Failure> {
        let keys = SourceKeys::load(self.source_key_file.as_deref())?;
        let is_selected = |name: &String| self.queues.is_empty() || self.queues.contains(name);
        let mut queues = self.source.queues()?;
        queues.retain(|queue| is_selected(&queue.name));
        if let Some(name) = self.queues.iter().find(|name| queues.iter().all(|queue| queue.name != **name)) {
            return Err(Failure::NotFound(format!(
                "the source has no queue {name:?}; --dry-run without --queue lists its queues"
            )));
        }
        let _lock = (!self.dry_run).then(|| journal::lock(&self.state)).transpose()?;
        let mut outcomes = Vec::new();
        for queue in &queues {
            let mut outcome = Outcome { queue: queue.name.clone(), ..Outcome::default() };
            match self.copy_queue(queue, Target { client, queue: &queue.name }, &keys, &mut outcome) {
                Ok(()) => {}
                Err(
                    Failure::Plain(error) | Failure::Rejected { text: error, .. } | Failure::TooLarge(error),
                ) => {
                    warn(&format!("queue {:?}: {error}", queue.name));
                    outcome.error = Some(error);
                }
                Err(failure) => {
                    return Err(failure.note(format!("run again to resume with queue {:?}", queue.name)));
                }
            }
            outcomes.push(outcome);
        }
        if let Some(path) = &self.dead_letters {
            self.save_dead_letters(&queues, &keys, path)?;
        }
        let mut omissions = self.source.omissions()?;
        omissions.retain(|(_, queue, _)| queue.as_ref().is_none_or(is_selected));
        report::print(*output, &outcomes, omissions, self.dry_run)
    }

    fn copy_queue(
        &self,
        queue: &Queue,
        target: Target<'_>,
        keys: &SourceKeys,
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        if queue.name.is_empty() {
            outcome.omit(Kind::EmptyNames, 1);
            return Ok(());
        }
        let mut journal = Journal::read(&self.state, &queue.id)?;
        recover(target, &mut journal)?;
        let mut groups = self.source.groups(queue)?;
        outcome.omit(Kind::EmptyNames, groups.extract_if(.., |group| group.name.is_empty()).count());
        outcome.groups = groups.len();
        if self.dry_run {
            return self.each_page(queue, &groups, &mut journal, outcome, |_, _, _| Ok(()));
        }
        journal.rewrite()?;
        let window = queue.options.get(DEDUP_WINDOW).and_then(Value::as_u64).unwrap_or_default();
        copy_options(queue, target, window.max(COPY_DEDUP_SECONDS), outcome)?;
        target.keep_partitions()?;
        // All groups are registered before any moves, so that retention waits for the slowest.
        let mut positions = Vec::new();
        for group in &groups {
            outcome.omit(Kind::Conflation, usize::from(!target.register(group)?));
            positions.push(Positions::read(target, &journal, &group.name)?);
        }
        self.each_page(queue, &groups, &mut journal, outcome, |page, journal, outcome| {
            let batch_messages = self.batch.into();
            Copier { source: &self.source, keys, target, journal, outcome, batch_messages }.copy(page)?;
            positions.iter().try_for_each(|group| group.copy(target, journal, page, outcome))?;
            journal.save(page.iter().map(|partition| partition.name.as_str()))
        })?;
        target.configure(json!({DEDUP_WINDOW: window})).map(drop)
    }

    /// Counts the source's partitions, and calls `copy` with each page of them.
    fn each_page(
        &self,
        queue: &Queue,
        groups: &[Group],
        journal: &mut Journal,
        outcome: &mut Outcome,
        copy: impl Fn(&[Partition], &mut Journal, &mut Outcome) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut after = None;
        loop {
            let mut page = self.source.partitions(queue, after.as_deref())?;
            after = page.get(PAGE_ROWS - 1).map(|last| last.name.clone());
            outcome
                .omit(Kind::EmptyNames, page.extract_if(.., |partition| partition.name.is_empty()).count());
            page.iter().try_for_each(|partition| survey(partition, groups, journal, outcome))?;
            if !page.is_empty() {
                copy(&page, journal, outcome)?;
            }
            if after.is_none() {
                break;
            }
        }
        let mut deleted: BTreeSet<_> =
            journal.partitions.values().flat_map(|copied| copied.seeks.keys()).collect();
        deleted.retain(|name| groups.iter().all(|group| group.name != **name));
        outcome.omit(Kind::Deletions, deleted.len() + journal.partitions.len() - outcome.partitions);
        Ok(())
    }

    fn save_dead_letters(&self, queues: &[Queue], keys: &SourceKeys, path: &Path) -> Result<(), Failure> {
        let failed = |error: io::Error| input::invalid(path, error);
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
        let mut file = BufWriter::new(file.map_err(failed)?);
        for queue in queues {
            let mut page = self.source.dead_letters(queue, None)?;
            loop {
                for letter in &mut page {
                    letter.queue.clone_from(&queue.name);
                    let plaintext = keys.decrypt(letter.payload.get().as_bytes());
                    if let Some(payload) = plaintext.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
                        letter.payload = payload;
                    }
                    let line = serde_json::to_string(letter).map_err(io::Error::from)?;
                    writeln!(file, "{}", print::one_line(&line)).map_err(failed)?;
                }
                if page.len() < PAGE_ROWS {
                    break;
                }
                page = self.source.dead_letters(queue, page.last())?;
            }
        }
        file.flush().map_err(failed)
    }
}

/// Finds out which unconfirmed requests were applied, and fails if anything else has written to the queue.
fn recover(target: Target<'_>, journal: &mut Journal) -> Result<(), Failure> {
    let ends = target.ends()?;
    if ends.is_empty() {
        // The queue is new, or was deleted to start over.
        journal.partitions.retain(|_, copied| copied.end == 0);
    }
    for name in ends.keys() {
        journal.partition(name);
    }
    for (name, copied) in &mut journal.partitions {
        let end = ends.get(name).copied().unwrap_or_default();
        match copied.unconfirmed.get(&end) {
            None if end == copied.end => {}
            Some(last) if target.holds(name, end - 1, last)? => copied.confirm(end),
            _ => return Err(diverged(name)),
        }
    }
    Ok(())
}

/// The source does not validate options, so those that Comb rejects are reported and skipped.
fn copy_options(
    queue: &Queue,
    target: Target<'_>,
    window: u64,
    outcome: &mut Outcome,
) -> Result<(), Failure> {
    let mut options = queue.options.clone();
    // Unlike the other options, it must not be left out if it is rejected.
    if options.get("encryptionEnabled").is_some_and(|it| it == true) {
        target.require_encryption()?;
    }
    options.insert(DEDUP_WINDOW.into(), window.into());
    // The source stores the default like an explicit value.
    options.retain(|name, value| name != "retryDelay" || !super::input::edits::is_default_delay(value));
    match target.configure(json!(options)) {
        Err(Failure::Rejected { .. }) => target.configure(json!({DEDUP_WINDOW: window}))?,
        result => return result.map(drop),
    };
    for (name, value) in options {
        match target.configure(json!({name: value})) {
            Err(Failure::Rejected { text: error, .. } | Failure::TooLarge(error)) => {
                warn(&format!("queue {:?}: {error}", queue.name));
                outcome.omit(Kind::Options, 1);
            }
            result => drop(result?),
        }
    }
    Ok(())
}

/// Adds a partition to the report.
fn survey(
    partition: &Partition,
    groups: &[Group],
    journal: &mut Journal,
    outcome: &mut Outcome,
) -> Result<(), Failure> {
    let Partition { id, name, start, end, cursors } = partition;
    outcome.partitions += 1;
    outcome.retained += end.saturating_sub(*start);
    outcome.new += end.checked_sub(journal.partition(name).resume(id).max(*start)).ok_or_else(|| {
        failure!(
            "partition {name:?} of the source ends before the messages that were already copied; check that --from \
             is not an older copy of the database"
        )
    })?;
    outcome.omit(Kind::Leases, cursors.values().filter(|cursor| cursor.leased).count());
    outcome.omit(Kind::RetryCounts, cursors.values().filter(|cursor| cursor.retrying).count());
    let is_unknown =
        |group: &&Group| start < end && group.name != QUEUE_MODE_GROUP && !cursors.contains_key(&group.name);
    outcome.omit(Kind::UnknownPositions, groups.iter().filter(is_unknown).count());
    Ok(())
}
