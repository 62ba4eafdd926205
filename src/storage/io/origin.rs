//! The file `ORIGIN`, which shows whether a data directory is a copy.
//!
//! It contains its own inode number and birth time, and the path of its directory. A copy of the file has another birth
//! time, so it no longer describes itself. A daemon replaces the file whenever it has been opened, so a copy that is
//! later written over it in place is noticed too. A snapshot of a whole file system keeps both values and cannot be
//! recognized.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify;

use super::reservation::Reservation;
use crate::sync::Mutex;

const NAME: &str = "ORIGIN";

/// The file is also replaced at this interval, because inotify may be unavailable and does not see other machines.
const INTERVAL: Timespec = Timespec { tv_sec: 60, tv_nsec: 0 };

/// The interval while the space of the log cannot be reserved.
const RETRY: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

/// The minimum time between two replacements of the file.
const PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// Serializes writers, because they all use the same temporary file.
static WRITING: Mutex<()> = Mutex::new(());

/// What the file says about its directory.
#[derive(Debug, PartialEq, Eq)]
pub enum Origin {
    /// The file is missing or invalid.
    Unknown,
    Original,
    /// A copy of the directory that was at this path.
    CopyOf(PathBuf),
}

/// The inode number, and the birth time in nanoseconds or 0 if the file system has none.
fn identity(file: &Metadata) -> (u64, u128) {
    let born = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    (file.ino(), born.map_or(0, |time| time.as_nanos()))
}

pub fn read(directory: &Path) -> Origin {
    let parse = || {
        // Read the content and the metadata through one descriptor, because a daemon may replace the file meanwhile.
        let (mut file, mut content) = (File::open(directory.join(NAME)).ok()?, Vec::new());
        let (inode, born) = identity(&file.read_to_end(&mut content).and_then(|_| file.metadata()).ok()?);
        let mut fields = content.strip_suffix(b"\n")?.splitn(3, |byte| *byte == b' ');
        let mut number = || str::from_utf8(fields.next()?).ok()?.parse::<u128>().ok();
        let (then_inode, then_born) = (number()?, number()?);
        // Some file systems renumber their inodes at each mount, so the birth time decides if it is available.
        let is_same = if born > 0 && then_born > 0 { born == then_born } else { then_inode == inode.into() };
        let source = Path::new(OsStr::from_bytes(fields.next()?));
        let is_moved =
            || directory.canonicalize().is_ok_and(|own| own != source) && source.join(NAME).exists();
        // Birth times are coarse, so an immediate copy can have the same one. It is recognized by its different inode
        // and path.
        Some(match is_same && (then_inode == inode.into() || !is_moved()) {
            true => Origin::Original,
            false => Origin::CopyOf(source.to_owned()),
        })
    };
    parse().unwrap_or(Origin::Unknown)
}

/// Records that a directory is an original, or with `source` that it is a copy of that directory.
///
/// # Errors
/// The file cannot be written. The previous one is then unchanged.
pub fn write(directory: &Path, source: Option<&Path>) -> io::Result<()> {
    let (path, temporary) = (directory.join(NAME), directory.join(NAME).with_extension("tmp"));
    let _only_writer = WRITING.lock();
    let replace = || {
        // Do not reuse a leftover temporary file, which could itself be a copy or belong to another user.
        let _ = std::fs::remove_file(&temporary);
        let mut file = File::options().write(true).create_new(true).mode(0o640).open(&temporary)?;
        let (inode, born) = if source.is_some() { (0, 0) } else { identity(&file.metadata()?) };
        let origin = source.unwrap_or(directory).canonicalize()?;
        file.write_all(
            &[format!("{inode} {born} ").as_bytes(), origin.as_os_str().as_bytes(), b"\n"].concat(),
        )?;
        // Advance the modification time by at least a second, because `rsync` skips a file whose size and time are
        // unchanged.
        if let Ok(previous) = path.metadata().and_then(|previous| previous.modified()) {
            let _ = file.set_modified(SystemTime::now().max(previous + Duration::from_secs(1)));
        }
        file.sync_all()?;
        std::fs::rename(&temporary, &path)?;
        File::open(directory)?.sync_all()
    };
    replace().map_err(|error| super::with_path(&error, "writing", &path))
}

/// Replaces the file if the directory is an original. `before_writing` runs after this function has read the old file.
pub fn renew(directory: &Path, before_writing: impl FnOnce()) {
    let is_original = read(directory) == Origin::Original;
    before_writing();
    if is_original && let Err(error) = write(directory, None) {
        tracing::warn!(%error, "a later start may not recognize whether this directory is a copy");
    }
}

/// A thread that replaces the file whenever a process has opened it, and then renews the [`Reservation`], which a copy
/// can have cancelled. The thread ends when this is dropped.
pub struct Renewal {
    stop: io::PipeWriter,
    thread: JoinHandle<()>,
}

impl Renewal {
    /// Starts the thread. A failure is only logged, because it must not prevent the daemon from starting.
    pub fn start(directory: &Path, reservation: &Reservation) -> Option<Renewal> {
        let watch = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)
            .and_then(|watch| inotify::add_watch(&watch, directory, inotify::WatchFlags::OPEN).map(|_| watch))
            .inspect_err(|error| {
                tracing::warn!(%error, "inotify is unavailable, so a copy from the last minute before a crash may not be recognized");
            });
        let (directory, reservation) = (directory.to_owned(), reservation.clone());
        let spawn = || {
            let (stopped, stop) = io::pipe()?;
            let run = move || keep_renewing(&directory, &reservation, watch.ok().as_ref(), &stopped);
            let thread = super::spawn("origin", run)?;
            io::Result::Ok(Renewal { stop, thread })
        };
        spawn().inspect_err(|error| tracing::warn!(%error, "a later start may not recognize a copy")).ok()
    }

    /// Waits until the thread no longer uses the directory.
    pub fn finish(self) {
        drop(self.stop);
        let _ = self.thread.join();
    }
}

fn keep_renewing(
    directory: &Path,
    reservation: &Reservation,
    watch: Option<&OwnedFd>,
    stopped: &io::PipeReader,
) {
    loop {
        reservation.renew(directory);
        let mut events = vec![PollFd::new(stopped, PollFlags::IN)];
        events.extend(watch.map(|watch| PollFd::new(watch, PollFlags::IN)));
        let is_short = reservation.shortage().is_some();
        let is_due = poll(&mut events, Some(if is_short { &RETRY } else { &INTERVAL })) == Ok(0) && !is_short;
        if is_due || watch.is_some_and(was_opened) {
            // Discard the pending events, including the one for this thread's own read, because they concern the old
            // file.
            renew(directory, || watch.into_iter().for_each(|watch| _ = was_opened(watch)));
        }
        if poll(&mut [PollFd::new(stopped, PollFlags::IN)], Some(&PAUSE)) == Ok(1) {
            return;
        }
    }
}

/// Takes the waiting events, and returns whether the file may have been opened.
fn was_opened(watch: &OwnedFd) -> bool {
    let mut buffer = [MaybeUninit::uninit(); 1024];
    let (mut events, mut was_opened) = (inotify::Reader::new(watch, &mut buffer), false);
    while let Ok(event) = events.next() {
        was_opened |= event.events().contains(inotify::ReadFlags::QUEUE_OVERFLOW)
            || event.file_name().is_some_and(|name| name.to_bytes() == NAME.as_bytes());
    }
    was_opened
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_recognized_and_a_renamed_directory_is_not() {
        let parent = tempfile::tempdir().unwrap();
        let [first, copy, renamed] =
            ["a b\nc", "copy", "renamed"].map(|name| parent.path().canonicalize().unwrap().join(name));
        [&first, &copy].iter().for_each(|directory| std::fs::create_dir(directory).unwrap());
        assert_eq!(read(&first), Origin::Unknown);
        write(&first, None).unwrap();
        std::fs::copy(first.join(NAME), copy.join(NAME)).unwrap();
        assert_eq!([read(&first), read(&copy)], [Origin::Original, Origin::CopyOf(first.clone())]);
        std::fs::rename(&first, &renamed).unwrap();
        assert_eq!(read(&renamed), Origin::Original);
        write(&copy, Some(&renamed)).unwrap();
        assert_eq!(read(&copy), Origin::CopyOf(renamed));
        write(&copy, None).unwrap();
        assert_eq!(read(&copy), Origin::Original);
    }

    #[test]
    fn a_copy_that_is_written_over_the_file_is_recognized_and_has_another_second() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, path) = (directory.path(), directory.path().join(NAME));
        write(directory, None).unwrap();
        let (renewal, before) =
            (Renewal::start(directory, &Reservation::default()).unwrap(), path.metadata().unwrap());
        // The open file keeps its inode number from being used again.
        let mut copy = File::open(&path).unwrap();
        testkit::wait::block_until(|| path.metadata().unwrap().ino() != before.ino());
        renewal.finish();
        assert!(path.metadata().unwrap().mtime() > before.mtime());
        assert_eq!(read(directory), Origin::Original);
        io::copy(&mut copy, &mut File::create(&path).unwrap()).unwrap();
        assert!(matches!(read(directory), Origin::CopyOf(_)));
    }
}
