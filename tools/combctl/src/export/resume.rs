//! Where an interrupted export or replay continues.

use std::collections::HashSet;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use comb::io::with_path;
use comb::types::{Offset, WallTime};
use serde::{Deserialize, Serialize};

use super::scope::Scope;
use super::{After, Printer, Selection};
use crate::failure::Failure;
use crate::live::deployment::spread::Counts;
use crate::live::{Client, Route};

/// Where an export goes.
#[derive(Clone, Debug, Args)]
pub(crate) struct OutputFile {
    /// Write to this new file instead of standard output.
    #[arg(long, short, value_name = "FILE", value_parser = crate::arguments::path())]
    pub(super) output: Option<PathBuf>,
    /// If the --output file exists, continue after its last complete line. Use the same selection as before.
    #[arg(long, requires = "output")]
    resume: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Place {
    created_at: String,
    queue: String,
    partition: String,
    offset: u64,
}

impl OutputFile {
    /// Returns the output, and the part of the selection that it lacks.
    pub(crate) fn open(&self, selection: &Selection) -> Result<(Printer, Selection), Failure> {
        let mut selection = selection.clone();
        let Some(path) = &self.output else { return Ok((Printer::to_stdout()?, selection)) };
        let rejected = |problem: &str| Failure::Plain(format!("{} {problem}", path.display()));
        let file = File::options().read(true).append(true).create(true).open(path);
        let file = file.map_err(|error| with_path(&error, "opening", path))?;
        if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
            return Err(rejected("is being written by another export; wait for it or stop it"));
        }
        let bytes = file.metadata()?.len();
        if bytes > 0 && !self.resume {
            return Err(rejected("already exists; continue it with --resume, or name another file"));
        }
        let end = line_start(&file, bytes)?;
        let scope =
            fs::read(unfinished_mark(path)).ok().and_then(|it| serde_json::from_slice::<Scope>(&it).ok());
        scope.filter(|_| end > 0).map_or(Ok(()), |scope| scope.resume(&mut selection))?;
        let foreign =
            || rejected(&format!("is not an export of queue {:?}; name another file", selection.queue));
        if end > 0 {
            let line = read(&file, line_start(&file, end - 1)?, end)?;
            let place =
                serde_json::from_slice::<Place>(&line).ok().filter(|place| place.queue == selection.queue);
            let Place { partition, offset, created_at, .. } = place.ok_or_else(foreign)?;
            let unordered =
                || rejected("is not in partition order, so it cannot be resumed; name another file");
            let (count, newest) = count_lines(&file, end)?.ok_or_else(unordered)?;
            // A line has whole milliseconds.
            let seen =
                Some(WallTime(super::parse_time(&newest.max(created_at)).ok_or_else(foreign)?.0 + 999));
            (selection.after, selection.copied) =
                (Some(After { partition, offset: Offset(offset), seen }), Some(count));
        } else if !br#"{"createdAt":"#.starts_with(&read(&file, 0, bytes.min(13))?) {
            return Err(foreign());
        }
        if end < bytes {
            file.set_len(end)?;
        }
        // A device or a link has no mark, and neither has a file in a directory that cannot be written.
        if path.symlink_metadata().is_ok_and(|it| it.is_file()) {
            let mark = unfinished_mark(path);
            // An empty mark fits on a full disk too.
            let _ = File::options().append(true).create(true).open(&mark).and_then(|mark| mark.sync_all());
            let _ = replace(&mark, &Scope::of(&selection));
        }
        Ok((Printer::to_file(file), selection))
    }

    /// Call it when the export has reached its end.
    pub(crate) fn finish(&self) -> io::Result<()> {
        match self.output.as_deref().map(unfinished_mark).filter(|mark| mark.exists()) {
            Some(mark) => fs::remove_file(&mark).map_err(|error| with_path(&error, "removing", &mark)),
            None => Ok(()),
        }
    }
}

/// Replaces a file with a JSON value, atomically.
fn replace(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let file = File::create(&temporary)?;
    file.write_all_at(&serde_json::to_vec(value)?, 0)?;
    file.sync_data()?;
    fs::rename(&temporary, path)
}

/// The file that exists until an export is complete, because its lines do not show that. It contains the export's [`Scope`].
pub(crate) fn unfinished_mark(export: &Path) -> PathBuf {
    let mut name = export.as_os_str().to_owned();
    name.push(".unfinished");
    name.into()
}

fn read(file: &File, start: u64, end: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; (end - start) as usize];
    file.read_exact_at(&mut bytes, start).map(|()| bytes)
}

/// Counts the lines before `end`, and finds their latest `createdAt`. `None` if the lines of a partition are not consecutive.
fn count_lines(file: &File, end: u64) -> io::Result<Option<(u64, String)>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Line {
        created_at: String,
        partition: String,
    }
    let (hasher, mut seen) = (RandomState::new(), HashSet::new());
    let (mut count, mut current, mut newest) = (0, None, String::new());
    for line in BufReader::with_capacity(1 << 20, file.take(end)).split(b'\n') {
        let Ok(Line { created_at, partition }) = serde_json::from_slice(&line?) else { continue };
        // These times have a fixed width, so they sort as text.
        newest = newest.max(created_at);
        let name = hasher.hash_one(partition);
        if current.replace(name) != Some(name) && !seen.insert(name) {
            return Ok(None);
        }
        count += 1;
    }
    Ok(Some((count, newest)))
}

/// The position after the last line break before `end`, or 0.
fn line_start(file: &File, mut end: u64) -> io::Result<u64> {
    while end > 0 {
        let start = end.saturating_sub(64 << 10);
        if let Some(at) = read(file, start, end)?.iter().rposition(|byte| *byte == b'\n') {
            return Ok(start + at as u64 + 1);
        }
        end = start;
    }
    Ok(0)
}

/// The `--progress-file` of a replay. It never names a message that the target has not confirmed.
#[derive(Serialize, Deserialize)]
pub(crate) struct ProgressFile {
    #[serde(skip)]
    path: PathBuf,
    /// Describes the source and the target.
    replay: String,
    /// The log id of an offline target.
    target_log: Option<String>,
    /// When the queue of a running target was created, if the token may read that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target_created: Option<String>,
    /// The target queue, until its creation time has been asked for.
    #[serde(skip)]
    new_target: Option<String>,
    after: Option<String>,
    /// How many messages are stored. Files of version 0.4.0 and earlier lack it.
    pub(crate) messages: Option<u64>,
    /// What the shards of a deployment have stored beyond that.
    #[serde(default, skip_serializing_if = "Counts::is_empty")]
    pub(crate) stored: Counts,
    /// The selection, until a run has reached its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unfinished: Option<Scope>,
}

/// `None` if the queue does not exist.
pub(crate) fn creation_time(client: &Client, queue: &str) -> Result<Option<String>, Failure> {
    match client.get::<serde_json::Value>(&Route::api(&["resources", "queues", queue])) {
        Err(Failure::NotFound(_)) => Ok(None),
        found => Ok(found?.get("createdAt").and_then(serde_json::Value::as_str).map(str::to_owned)),
    }
}

impl ProgressFile {
    /// Reads or creates the file, and removes from the selection what is already stored.
    pub(crate) fn open(
        path: &Path,
        replay: String,
        target_log: Option<String>,
        selection: &mut Selection,
    ) -> Result<ProgressFile, Failure> {
        let rejected = |problem: &str| {
            Failure::Plain(format!("{} {problem}; name another --progress-file", path.display()))
        };
        let mut file = ProgressFile {
            path: path.to_owned(),
            replay,
            target_log,
            target_created: None,
            new_target: None,
            after: None,
            messages: Some(0),
            stored: Counts::default(),
            unfinished: None,
        };
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            bytes => bytes.map_err(|error| with_path(&error, "reading", path))?,
        };
        if !bytes.is_empty() {
            let saved: ProgressFile =
                serde_json::from_slice(&bytes).map_err(|_| rejected("is not a progress file"))?;
            if saved.replay != file.replay {
                return Err(rejected(&format!("belongs to the replay of {}", saved.replay)));
            }
            if saved.after.is_some() && saved.target_log.is_some() && saved.target_log != file.target_log {
                return Err(rejected("belongs to an earlier target at the same path, which was replaced"));
            }
            if let Some(scope) = saved.unfinished.as_ref().filter(|_| saved.has_progress()) {
                scope.resume(selection)?;
            }
            file.target_created = saved.target_created;
            (file.after, file.messages, file.stored) = (saved.after, saved.messages, saved.stored);
        }
        if let Some(after) = &file.after {
            selection.after = Some(after.parse().map_err(Failure::Plain)?);
            selection.copied = file.messages;
            crate::output::warn(&format!(
                "resuming after {after:?}; if the target has lost the earlier messages, delete {} and repeat",
                path.display()
            ));
        }
        file.unfinished = Some(Scope::of(selection));
        file.save(file.after.clone())?;
        Ok(file)
    }

    /// Fails if the target's queue has been deleted since an earlier run stored messages in it.
    pub(crate) fn check_target(&mut self, client: Option<&Client>, queue: &str) -> Result<(), Failure> {
        self.new_target = self.target_created.is_none().then(|| queue.to_owned());
        let now = client.filter(|_| self.target_created.is_some()).map(|client| creation_time(client, queue));
        match now {
            Some(Ok(now)) if now != self.target_created => Err(Failure::Plain(format!(
                "the target's queue {queue:?} was deleted after the earlier run, with the messages that it had stored; \
                 delete {} and repeat",
                self.path.display()
            ))),
            _ => Ok(()),
        }
    }

    /// Call it after messages were stored, because the first ones may create the queue.
    pub(crate) fn note_target(&mut self, client: Option<&Client>) {
        if let Some((client, queue)) = client.zip(self.new_target.take()) {
            self.target_created = creation_time(client, &queue).ok().flatten();
        }
    }

    pub(crate) fn has_progress(&self) -> bool {
        self.after.is_some() || !self.stored.is_empty()
    }

    /// Without a place, the earlier one stays.
    pub(crate) fn save(&mut self, after: Option<String>) -> io::Result<()> {
        self.after = after.or(self.after.take());
        replace(&self.path, self).map_err(|error| with_path(&error, "writing", &self.path))
    }

    /// Call it when the replay has reached its end. A later one can then select other messages.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        self.unfinished = None;
        self.save(None)
    }
}
