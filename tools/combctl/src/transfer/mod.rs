//! `combctl import` and `replay`: copy the lines of an export into a daemon or a data directory (ADR 113).
//!
//! Both commands run the same three steps:
//!
//! 1. They summarize their input. `import` reads all of it for that (`input`), and `replay` asks the source's state.
//! 2. `plan` compares the summary with the target, and `limits` the largest lines. Whatever would make work repeat or
//!    vanish, or would not fit, stops the command here.
//! 3. `setup` creates the options and groups, and `sender` stores the lines that the target's `progress` does not cover.
//!
//! Must not: know how a message is stored.

#![expect(clippy::indexing_slicing, reason = "reading a missing member of a JSON value yields null")]

mod destination;
mod input;
pub(crate) mod inside;
mod letter_replays;
mod limits;
mod line;
mod ndjson;
mod plan;
mod progress;
pub(crate) mod repeats;
mod sender;
mod setup;
mod spool;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use comb_broker::encryption::Keyring;
use comb_storage::types::WallTime;

use self::destination::Destination;
use self::input::Input;
use self::limits::LimitCheck;
use self::line::Line;
use self::plan::Summary;
use self::progress::{Extent, identity};
use self::sender::{Counts, Sender};
use crate::directory::Directory;
use crate::export::{Exported, Order, Selection, StoredQueue, each_line, stored_timers};
use crate::failure::{Failure, bail, failure};
use crate::keys::KeySource;
use crate::live::Connection;
use crate::output::Output;
use crate::output::progress::Progress;

/// What a copy can go without.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// The target keeps its own options.
    Options,
    /// Finished messages are delivered again. A queue of another name gets no groups.
    Groups,
    /// Timers and delayed messages are left out.
    Timers,
    /// The target may store the messages in plaintext.
    Encryption,
    /// Workers may repeat effects, because the target has no evidence of them.
    Evidence,
    /// A group with a contract gets its finished messages again, as held work.
    ContractProgress,
    /// Dead letters stay behind, and so do recorded losses.
    DeadLetters,
    /// Schedules stay behind.
    Schedules,
    /// Streams and their state stay behind.
    Streams,
    /// Messages that have expired are delivered.
    Expiry,
    /// The input may be empty, or lack the last line of its export.
    End,
}

/// Where messages go, and how fast.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Target {
    /// URL of the target daemon [default: --url, COMB_URL, or 127.0.0.1:6632]
    #[arg(long, value_name = "URL")]
    to: Option<String>,
    /// Write to this offline data directory instead of a daemon; created if missing.
    ///
    /// It must not be in use or belong to a cluster member. It gets segments of 16 MiB.
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "to", value_parser = crate::arguments::target_directory())]
    to_data: Option<PathBuf>,
    /// Target queue; defaults to each message's original queue.
    #[arg(long, value_name = "QUEUE")]
    into: Option<String>,
    /// Copy without these parts, instead of carrying them or stopping because of them.
    #[arg(long, value_name = "PART,...", value_enum, value_delimiter = ',')]
    without: Vec<Part>,
    /// Ignore the progress of earlier runs, and store every message that the target does not have.
    #[arg(long)]
    again: bool,
    /// Maximum messages per second.
    #[arg(long, value_name = "MESSAGES", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Maximum messages per request, up to 1000 [default: 1000, or 100 with --rate]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    batch: Option<u32>,
}

impl Target {
    pub(crate) fn is_daemon(&self) -> bool {
        self.to_data.is_none()
    }

    /// Whether `--to` or `--to-data` was given.
    pub(crate) fn is_explicit(&self) -> bool {
        self.to.is_some() || self.to_data.is_some()
    }

    fn queue_for<'a>(&'a self, source: &'a str) -> &'a str {
        self.into.as_deref().unwrap_or(source)
    }

    fn wants(&self, part: Part) -> bool {
        !self.without.contains(&part)
    }
}

/// Receives each line of an input.
type Visit<'a> = &'a mut dyn FnMut(&Line<'_>) -> Result<(), Failure>;

/// Stores the lines of a file after the first `skip`, and returns whether the target has all of them.
///
/// # Errors
/// A line is invalid, `plan` rejects the copy, or the target does not take a message.
pub(crate) fn import(
    (file, skip): (&Path, u64),
    target: &Target,
    (connection, keys): (&Connection, &KeySource),
    output: &Output,
) -> Result<bool, Failure> {
    copy_file((file, skip), target, (connection, keys), false)?.print(output)
}

/// Stores the messages that a salvage has found in the directory that it has written, which holds their work itself.
///
/// # Errors
/// As `import`.
pub(crate) fn import_into(file: &Path, data: &Path, keys: &KeySource) -> Result<(), Failure> {
    let target = Target {
        to_data: Some(data.to_owned()),
        without: vec![Part::Evidence, Part::End],
        ..Target::default()
    };
    copy_file((file, 0), &target, (&Connection::default(), keys), true).map(drop)
}

fn copy_file(
    (file, skip): (&Path, u64),
    target: &Target,
    (connection, keys): (&Connection, &KeySource),
    is_salvage: bool,
) -> Result<Counts, Failure> {
    let (mut input, keyring) = (Input::open(file, skip)?, keys.load()?);
    let summaries = input.summarize(target, &keyring)?;
    let destination = Destination::open(target, connection, keys)?;
    let mut plans = BTreeMap::new();
    for (queue, summary) in summaries {
        let mut read = |visit: Visit<'_>| {
            input.each(|_, line| if target.queue_for(&line.queue) == queue { visit(line) } else { Ok(()) })
        };
        let mut plan = plan::check(&destination, target, &queue, summary, &mut read)?;
        plan.holds_work &= !is_salvage;
        plans.insert(queue, plan);
    }
    let mut limits = LimitCheck::new(&destination, target, &plans);
    input.each(|number, line| limits.add(line, &keyring, &number.to_string()))?;
    limits.finish("line")?;
    let mut sender = Sender::begin(&destination, target, plans, "line")?;
    let sent = input.each_with_repeats(target, |number, line| {
        sender.add(line, &keyring, (progress::of_line(number), true), number.to_string())
    });
    sender.finish(sent.map(|()| true))
}

/// Exports a selection of a data directory, and imports it.
///
/// # Errors
/// The source cannot be read, or as `import`.
pub(crate) fn replay(
    directory: &mut Directory,
    selection: &Selection,
    target: &Target,
    (connection, keys): (&Connection, &KeySource),
    output: &Output,
) -> Result<bool, Failure> {
    let root = directory.layout.root().canonicalize().ok();
    if let Some(path) =
        target.to_data.as_ref().filter(|path| root.is_some() && path.canonicalize().ok() == root)
    {
        bail!("{} is the source directory; name another target", path.display());
    }
    let (keyring, queue, mut selection) =
        (keys.load()?, target.queue_for(&selection.queue), selection.clone());
    let stored = StoredQueue::read(directory, &selection)?;
    check_keys(directory, &selection, &keyring)?;
    let destination = Destination::open(target, connection, keys)?;
    let Selection { queue: name, partition, offsets, seq, after, .. } = &selection;
    let ends = |range: &crate::arguments::range::Range| (range.first, range.last);
    let (log, after) = (directory.log().to_string(), after.as_ref().map(ToString::to_string));
    let source = serde_json::json!([log, name, partition, ends(offsets), seq.as_ref().map(ends), after]);
    let (id, typed) = (identity(source.to_string()), selection.typed_times[0].as_ref().map(identity));
    if let Some(since) = plan::unfinished_since(&destination, target, queue, &id, typed.as_deref())? {
        selection.since = Some(since);
    }
    let summary = summarize(directory, &selection, &stored, (id, typed), queue)?;
    let first_pass = Selection { is_quiet: true, ..selection.clone() };
    let run = |directory: &mut Directory, selection, action, each: &mut dyn FnMut(&Exported<'_>) -> _| {
        each_line(directory, (selection, &stored), Order::Partition, &keyring, &Progress::new(action), each)
    };
    let mut read = |visit: Visit<'_>| {
        run(directory, &first_pass, "checking", &mut |it| visit(&Line::parse(it.line)?)).map(drop)
    };
    let plan = plan::check(&destination, target, queue, summary, &mut read)?;
    let (is_move, plans) = (plan.is_move, BTreeMap::from([(queue.to_owned(), plan)]));
    let mut limits = LimitCheck::new(&destination, target, &plans);
    let checked = run(directory, &first_pass, "checking", &mut |exported| {
        let line = Line::parse(exported.line)?;
        limits.add(&line, &keyring, &name_of(exported, &line))
    });
    checked.map_err(|failure| failure.note("nothing was stored"))?;
    limits.finish("message")?;
    let mut sender = Sender::begin(&destination, target, plans, "message")?;
    let lost = run(directory, &selection, "replaying", &mut |exported| {
        let line = Line::parse(exported.line)?;
        // A repaired source can have a lost message again, so the progress must not pass it.
        sender.add(&line, &keyring, (exported.position, !exported.follows_loss), name_of(exported, &line))
    });
    let is_whole = lost.as_ref().is_ok_and(|lost| *lost == 0);
    let counts = sender.finish(lost.map(|lost| lost == 0))?;
    crate::export::left_behind::report(
        &directory.state,
        &selection.queue,
        is_move,
        stored.description.as_ref(),
    );
    Ok(counts.print(output)? && is_whole)
}

fn name_of(exported: &Exported<'_>, line: &Line<'_>) -> String {
    let timer = || format!("with the id {:?}", line.transaction_id);
    exported.offset.map_or_else(timer, |offset| format!("{}:{offset}", exported.partition))
}

/// Fails if a copy of the whole queue would stop at a message whose key is missing.
fn check_keys(directory: &Directory, selection: &Selection, keyring: &Keyring) -> Result<(), Failure> {
    let mut needed = directory.state.encrypted_messages().into_keys();
    let missing = needed.find(|(key, queue)| *queue == selection.queue && !keyring.ids().contains(key));
    match missing.filter(|_| selection.is_whole_queue()) {
        None => Ok(()),
        Some((key, _)) => Err(failure!(
            "the queue has messages that are encrypted with the key {key}; pass it with --encryption-key-file \
             (encryption_key_missing)"
        )),
    }
}

/// What `Input::summarize` would find in the export of a selection.
fn summarize(
    directory: &Directory,
    selection: &Selection,
    stored: &StoredQueue,
    (id, typed_since): (String, Option<String>),
    queue: &str,
) -> Result<Summary, Failure> {
    let (timers, stamp) =
        (stored_timers(&directory.state, selection)?.len() as u64, directory.state.last_stamp());
    let mut description = stored.description.clone();
    if let Some(description) = description.as_mut().filter(|_| selection.after.is_some()) {
        description.whole = None;
    }
    let tracked = description.iter().flat_map(|it| it.tracked()).map(|group| group.name.clone());
    let tracked: BTreeSet<_> = tracked.collect();
    let until = selection.before.map_or(stamp, |before| stamp.min(WallTime(before.0.saturating_sub(1))));
    Ok(Summary {
        id,
        version: stamp.0.to_string(),
        extent: Extent { since: selection.since.unwrap_or_default().0, until: until.0, stamp: stamp.0 },
        typed_since,
        newest: stamp,
        open_work: stored.unfinished + timers * tracked.len().max(1) as u64,
        has_timers: timers > 0,
        finishers: if stored.finished > 0 { tracked } else { BTreeSet::new() },
        is_encrypted: stored.is_encrypted,
        is_exported: true,
        keeps_name: queue == selection.queue,
        description,
    })
}
