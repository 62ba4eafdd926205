//! Where an interrupted export continues.

use std::collections::HashSet;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use comb_storage::io::with_path;
use comb_storage::types::{Offset, WallTime};
use serde::{Deserialize, Serialize};

use super::ends::END;
use super::scope::Scope;
use super::{After, Printer, Selection};
use crate::failure::{Failure, failure};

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
        let rejected = |problem: &str| failure!("{} {problem}", path.display());
        let file = File::options().read(true).append(true).create(true).open(path);
        let file = file.map_err(|error| with_path(&error, "opening", path))?;
        if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
            return Err(rejected("is being written by another export; wait for it or stop it"));
        }
        let bytes = file.metadata()?.len();
        if bytes > 0 && !self.resume {
            return Err(rejected("already exists; continue it with --resume, or name another file"));
        }
        let end = end_of_messages(&file, bytes)?;
        let scope =
            fs::read(unfinished_mark(path)).ok().and_then(|it| serde_json::from_slice::<Scope>(&it).ok());
        scope.filter(|_| end > 0).map_or(Ok(()), |scope| scope.resume(&mut selection))?;
        let foreign =
            || rejected(&format!("is not an export of queue {:?}; name another file", selection.queue));
        let mut kept_bytes = None;
        if end > 0 {
            let line = read(&file, line_start(&file, end - 1)?, end)?;
            let open = line.trim_ascii_end().strip_suffix(b"}").ok_or_else(foreign)?;
            kept_bytes =
                Some(end - (line.len() - open.strip_suffix(END.as_bytes()).unwrap_or(open).len()) as u64);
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
        Ok((Printer::to_file(file, kept_bytes), selection))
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

/// The file that exists until an export is complete. It contains the export's [`Scope`].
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

/// The position after the last complete line that is not a timer. A resumed export prints all timers again.
fn end_of_messages(file: &File, bytes: u64) -> io::Result<u64> {
    let mut end = line_start(file, bytes)?;
    while end > 0 {
        let start = line_start(file, end - 1)?;
        let line: serde_json::Value = serde_json::from_slice(&read(file, start, end)?).unwrap_or_default();
        if line.get("timerKey").is_none() {
            break;
        }
        end = start;
    }
    Ok(end)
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
