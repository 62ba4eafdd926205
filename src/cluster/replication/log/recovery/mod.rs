//! Reads the Raft log at startup, and tells a torn last batch from corruption.

mod remains;
pub(in crate::replication) mod scan;

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use comb_storage::format::OLDEST_CLUSTER_VERSION;
use comb_storage::io::{Fs, FsFile, OpenMode, ReadAt, remove_if_there};
use comb_storage::types::FileNumber;

use super::file::{BLOCK, Header, LogFile, corrupt};
use super::{Entries, LogError, Place, RaftLog};

struct Loaded<File> {
    header: Header,
    format: u16,
    file: LogFile<File>,
    contents: Bytes,
}

fn load<F: Fs>(place: &Place<F>, number: FileNumber) -> Result<Loaded<F::File>, LogError> {
    let path = place.path(number);
    let file = match place.fs.open(&path, OpenMode::Write) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(corrupt(&path, "the file is missing"));
        }
        file => file?,
    };
    let file_bytes = file.bytes()?;
    let contents = file.read_at(0, file_bytes as usize)?;
    // The last process may have died between a write and its fsync.
    file.sync_data()?;
    let (header, format, end) = Header::parse(&path, &contents)?;
    if header.number != number {
        return Err(corrupt(&path, format!("the header is that of file {}", header.number)));
    }
    Ok(Loaded {
        file: LogFile { number, file, salt: header.salt, end, file_bytes },
        header,
        format,
        contents,
    })
}

impl<F: Fs> RaftLog<F> {
    /// Whether there is a log that belongs to a cluster. It changes nothing.
    pub(in crate::replication) fn has_joined(place: &Place<F>) -> Result<bool, LogError> {
        let Some(last) = place.layout.raft_files(&place.fs)?.pop() else { return Ok(false) };
        Ok(!load(place, last)?.header.base.is_blank())
    }

    /// Opens the log, if there is one, and starts a new file.
    pub(in crate::replication) fn open(place: Place<F>) -> Result<Option<RaftLog<F>>, LogError> {
        let Some(last) = place.layout.raft_files(&place.fs)?.pop() else { return Ok(None) };
        // After a power cut during a rename, the spare can be a second name of a file in use.
        remove_if_there(&place.fs, &place.spare())?;
        place.fs.sync_dir(&place.layout.raft_dir())?;
        let newest = load(&place, last)?;
        let Header { node, first_file, mut hard, .. } = newest.header;
        // A node outside any cluster must not bring a version into the one that adds it.
        let format = if newest.header.base.is_blank() { OLDEST_CLUSTER_VERSION } else { newest.format };
        let mut entries = Entries::new(newest.header.base.clone());
        let mut files: VecDeque<LogFile<F::File>> = VecDeque::new();
        // A file can begin with entries that followed replaced ones in a purged file. They were replaced later too.
        let mut has_gap = false;
        let mut is_torn = false;
        let earlier = (first_file.0..last.0).map(|number| load(&place, FileNumber(number)));
        for loaded in earlier.chain([Ok(newest)]) {
            let Loaded { header, mut file, contents, .. } = loaded?;
            if let Some(previous) = files.back().filter(|previous| previous.end != header.previous_end) {
                return Err(corrupt(
                    previous.file.path(),
                    format!("the batch at byte {} is invalid", previous.end),
                ));
            }
            if header.node != node {
                return Err(corrupt(file.file.path(), "it belongs to another node"));
            }
            hard = header.hard;
            while let Some(batch) = file.batch(&contents, file.end)? {
                for (entry, extent) in batch.entries {
                    has_gap = !entries.push(entry, file.number, extent);
                }
                entries.evict(u64::MAX);
                (hard, file.end) = (batch.hard, batch.end);
            }
            let mut later = (file.end + BLOCK..file.file_bytes).step_by(BLOCK as usize);
            if later.any(|position| file.starts_batch(&contents, position)) {
                return Err(corrupt(file.file.path(), format!("the batch at byte {} is invalid", file.end)));
            }
            is_torn = file.starts_batch(&contents, file.end);
            files.push_back(file);
        }
        if let Some((number, end)) = place.last_durable()(node)
            && files.back().is_some_and(|last| (last.number, last.end) < (number, end))
        {
            let problem =
                format!("it was durable up to byte {end}, but its last batch is invalid or missing");
            return Err(corrupt(&place.path(number), problem));
        }
        if has_gap || hard.commit > entries.last_index() {
            return Err(corrupt(&place.path(last), format!("entry {} is missing", entries.last_index() + 1)));
        }
        if is_torn {
            tracing::warn!(
                "discarding the incomplete last batch of {}. After a crash this is normal, and the batch was not confirmed. After a \
                 power cut, damage to a confirmed batch looks the same, and only other members can supply it; check the disk",
                place.path(last).display()
            );
        }
        let mut log = RaftLog::new(place, node, format, hard, entries, files);
        log.roll()?;
        Ok(Some(log))
    }
}
