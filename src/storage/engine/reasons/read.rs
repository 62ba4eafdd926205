//! Reads a batch of reasons on an I/O thread and verifies them.

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::{ReasonPlace, RecordFile, StoredReason};
use crate::engine::tables::Directory;
use crate::format::file_header::FileKind;
use crate::format::reason;
use crate::io::{ReadAt, with_path};

/// A batch is full at this size or count.
const BATCH_BYTES: usize = 256 << 10;
const BATCH_REASONS: usize = 256;

/// Reasons that are at most this far apart share one read.
const GAP_BYTES: u64 = 8 << 10;

/// The cursor files and checkpoints of a directory. Each read opens its file, so no obsolete file stays open.
pub(super) trait ReasonFiles: Send + Sync {
    fn read(&self, file: RecordFile, position: u64, bytes: usize) -> io::Result<Bytes>;

    fn path(&self, file: RecordFile) -> std::path::PathBuf;

    fn root(&self) -> &Path;
}

impl ReasonFiles for Directory {
    fn read(&self, file: RecordFile, position: u64, bytes: usize) -> io::Result<Bytes> {
        self.open_to_read(&ReasonFiles::path(self, file))?.read_at(position, bytes)
    }

    fn path(&self, file: RecordFile) -> std::path::PathBuf {
        match file {
            RecordFile::Cursor(number) => self.layout.path(FileKind::Cursor, number),
            RecordFile::Checkpoint(seq) => self.layout.checkpoint(seq),
        }
    }

    fn root(&self) -> &Path {
        self.layout.root()
    }
}

/// The text of a reason, or why it cannot be read.
pub(crate) type Text = io::Result<Arc<str>>;

/// Whether an error means that the bytes are gone or wrong. After any other error, a later read may succeed.
pub fn is_lost(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    matches!(error.kind(), InvalidData | NotFound | UnexpectedEof)
}

/// A batch of reasons to read, which also receives the results.
#[derive(Debug)]
pub struct ReasonRead {
    wanted: Vec<StoredReason>,
    texts: OnceLock<Vec<Text>>,
}

impl PartialEq for ReasonRead {
    fn eq(&self, other: &ReasonRead) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for ReasonRead {}

impl ReasonRead {
    /// Creates a batch with all these reasons.
    pub fn of(wanted: Vec<StoredReason>) -> Arc<ReasonRead> {
        Arc::new(ReasonRead { wanted, texts: OnceLock::new() })
    }

    /// Creates a batch with as many of the first reasons as fit. Identical reasons are read once.
    pub fn of_first(reasons: impl Iterator<Item = StoredReason>) -> Arc<ReasonRead> {
        let (mut wanted, mut bytes) = (Vec::<StoredReason>::new(), 0);
        for reason in reasons.take(BATCH_REASONS) {
            if bytes >= BATCH_BYTES {
                break;
            }
            if wanted.iter().all(|other| other.hash != reason.hash) {
                bytes += reason.bytes;
                wanted.push(reason);
            }
        }
        ReasonRead::of(wanted)
    }

    /// The results in the order of the request, when the read has ended.
    pub fn texts(&self) -> Option<&[Text]> {
        self.texts.get().map(Vec::as_slice)
    }

    /// Returns the result for a reason. An error is returned only if the reason still has the locations that were read,
    /// because a checkpoint may have moved it since.
    pub fn get(&self, reason: &StoredReason) -> Option<&Text> {
        let mut results = self.wanted.iter().zip(self.texts()?);
        let found =
            results.find(|(wanted, text)| wanted.hash == reason.hash && (text.is_ok() || *wanted == reason));
        found.map(|(_, text)| text)
    }

    /// Reads the batch on the calling thread.
    pub fn run_now(&self, directory: &Directory) {
        self.texts.get_or_init(|| self.run(directory));
    }

    fn run(&self, files: &dyn ReasonFiles) -> Vec<Text> {
        let mut sorted: Vec<(usize, &StoredReason)> = self.wanted.iter().enumerate().collect();
        sorted.sort_by_key(|(_, reason)| reason.place);
        let are_close = |(_, a): &(usize, &StoredReason), (_, b): &(usize, &StoredReason)| {
            a.place.file == b.place.file && start(b, b.place) <= a.place.end + GAP_BYTES
        };
        let mut texts = Vec::with_capacity(sorted.len());
        for close in sorted.chunk_by(are_close) {
            let (Some((_, first)), Some((_, last))) = (close.first(), close.last()) else { continue };
            let from = start(first, first.place);
            let within = |position: u64| usize::try_from(position - from).unwrap_or(usize::MAX);
            // If the combined read fails, each reason is read separately below and gets its own error.
            let extent = files.read(first.place.file, from, within(last.place.end)).unwrap_or_default();
            for (index, reason) in close {
                let bytes = extent.get(within(start(reason, reason.place))..within(reason.place.end));
                let text = bytes.and_then(|bytes| verified(reason, bytes));
                texts.push((*index, text.map_or_else(|| read_alone(files, reason), Ok)));
            }
        }
        texts.sort_by_key(|(index, _)| *index);
        let mut errors = texts.iter().filter_map(|(_, text)| text.as_ref().err());
        if let Some(error) = errors.next() {
            tracing::error!(
                reasons = 1 + errors.count(),
                "cannot read the reason of a dead letter; check the disk and run `combctl verify`: {error}"
            );
        }
        texts.into_iter().map(|(_, text)| text).collect()
    }
}

fn start(reason: &StoredReason, place: ReasonPlace) -> u64 {
    place.end - reason.bytes as u64
}

fn verified(reason: &StoredReason, bytes: &[u8]) -> Option<Arc<str>> {
    (reason::hash(bytes) == reason.hash).then(|| str::from_utf8(bytes).ok().map(Arc::from))?
}

/// Reads one reason from its current location, or else its previous one. If both fail, a possibly temporary error takes
/// precedence.
fn read_alone(files: &dyn ReasonFiles, reason: &StoredReason) -> Text {
    let read = |place: ReasonPlace| {
        let position = start(reason, place);
        verified(reason, &files.read(place.file, position, reason.bytes)?).ok_or_else(|| {
            let corrupt = io::Error::new(io::ErrorKind::InvalidData, "wrong checksum");
            with_path(&corrupt, &format!("reading at position {position} of"), &files.path(place.file))
        })
    };
    read(reason.place).or_else(|error| match reason.previous.map(read) {
        Some(Ok(text)) => Ok(text),
        Some(Err(other)) if !is_lost(&other) => Err(other),
        _ => Err(error),
    })
}

/// Adapts a batch to the ring's read interface. The ring calls `read_at` on an I/O thread, which stores the results in
/// the batch.
struct ReasonJob {
    files: Arc<dyn ReasonFiles>,
    read: Arc<ReasonRead>,
}

pub(super) fn job(files: Arc<dyn ReasonFiles>, read: Arc<ReasonRead>) -> Arc<dyn ReadAt> {
    Arc::new(ReasonJob { files, read })
}

impl ReadAt for ReasonJob {
    fn read_at(&self, _: u64, _: usize) -> io::Result<Bytes> {
        self.read.texts.get_or_init(|| self.read.run(&*self.files));
        Ok(Bytes::new())
    }

    fn path(&self) -> &Path {
        self.files.root()
    }
}

impl Drop for ReasonJob {
    /// Completes the batch with errors if the ring has rejected the job without running it.
    fn drop(&mut self) {
        let rejected = |_| Err(io::Error::other("no I/O thread is available for the read"));
        self.read.texts.get_or_init(|| self.read.wanted.iter().map(rejected).collect());
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use crate::types::{FileNumber, Seq};

    const OLD: RecordFile = RecordFile::Cursor(FileNumber(1));
    const NEW: RecordFile = RecordFile::Checkpoint(Seq(7));

    /// Two files, each with its contents or the error of reading it.
    struct Two([Result<&'static str, io::ErrorKind>; 2], AtomicUsize);

    impl ReasonFiles for Two {
        fn read(&self, file: RecordFile, position: u64, bytes: usize) -> io::Result<Bytes> {
            self.1.fetch_add(1, Relaxed);
            let contents =
                &self.0[usize::from(file == NEW)]?.as_bytes()[usize::try_from(position).unwrap()..];
            Ok(Bytes::from_static(contents.get(..bytes).ok_or(io::ErrorKind::UnexpectedEof)?))
        }

        fn path(&self, file: RecordFile) -> std::path::PathBuf {
            format!("{file:?}").into()
        }

        fn root(&self) -> &Path {
            Path::new("")
        }
    }

    fn moved(text: &str, end: u64) -> StoredReason {
        let mut reason = StoredReason::new(text, ReasonPlace { file: OLD, end });
        reason.move_to(ReasonPlace { file: NEW, end });
        reason
    }

    /// Reads "two" and "one" from files that should hold "one-two": the texts or whether they are lost, and the reads.
    fn read(files: [Result<&'static str, io::ErrorKind>; 2]) -> (Vec<Result<String, bool>>, usize) {
        let files = Two(files, AtomicUsize::new(0));
        let texts = ReasonRead::of(vec![moved("two", 7), moved("one", 3)]).run(&files);
        let texts = texts.iter().map(|text| text.as_ref().map(ToString::to_string).map_err(is_lost));
        (texts.collect(), files.1.into_inner())
    }

    #[test]
    fn adjacent_reasons_share_a_read_and_the_older_copy_stands_in_for_a_corrupt_one() {
        use io::ErrorKind::{NotFound, Other};
        let (one, two) = (Ok("one".to_owned()), Ok("two".to_owned()));
        assert_eq!(read([Err(NotFound), Ok("one-two")]), (vec![two.clone(), one.clone()], 1));
        for new in [Ok("one-twx"), Ok("one-"), Err(NotFound), Err(Other)] {
            assert_eq!(read([Ok("one-two"), new]).0, [two.clone(), one.clone()]);
        }
        assert_eq!(read([Err(NotFound), Ok("one-twx")]).0, [Err(true), one.clone()]);
        assert_eq!(read([Err(Other), Ok("one-twx")]).0, [Err(false), one]);
        assert_eq!(read([Err(NotFound), Err(Other)]).0, [Err(false), Err(false)]);
    }

    #[test]
    fn a_failure_counts_only_for_the_locations_that_were_read() {
        let reason = moved("one", 3);
        let batch = ReasonRead::of_first([reason, moved("one", 9)].into_iter());
        assert!(batch.get(&reason).is_none() && batch.wanted.len() == 1);
        drop(job(Arc::new(Two([Ok(""), Ok("")], AtomicUsize::new(0))), Arc::clone(&batch)));
        assert!(batch.get(&reason).is_some_and(|text| text.as_ref().is_err_and(|error| !is_lost(error))));
        assert!(batch.get(&moved("one", 9)).is_none());
    }
}
