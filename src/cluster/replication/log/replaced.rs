//! Files in the quarantine with commits that a leader has replaced, although they may have been confirmed.

use std::io;
use std::sync::Arc;

use comb_storage::engine::replicated::Commit;
use comb_storage::engine::{Layout, SAVED_COMMITS_SUFFIX as SUFFIX};
use comb_storage::format::record::Records;
use comb_storage::format::run::Runs;
use comb_storage::io::{AlignedBuf, BLOCK_BYTES, Fs, write_new};

use super::{LogError, RaftLog};
use crate::replication::membership::Base;
use crate::replication::wire::{Entry, Payload, Wire as _, fields};

const VERSION: u8 = 1;

/// Maximum files that a member reports.
const NAMED_MAX: usize = 4;

/// The commits that a member has saved in one file. Their CRC-32 follows them, and then zeros up to the end of the block.
pub struct ReplacedCommits {
    version: u8,
    /// A snapshot has replaced them, so the cluster may have had some of them too.
    pub may_be_committed: bool,
    commits: Vec<Commit>,
}

fields! {
    ReplacedCommits { version, may_be_committed, commits }
}

impl ReplacedCommits {
    /// `None` if the content is corrupt, or that of another kind of file.
    #[must_use]
    pub fn decode(content: Vec<u8>) -> Option<ReplacedCommits> {
        let content = bytes::Bytes::from(content);
        let mut rest = content.clone();
        let replaced = ReplacedCommits::take(&mut rest).ok().filter(|it| it.version == VERSION)?;
        let sum = crc32fast::hash(content.get(..content.len() - rest.len())?);
        (u32::take(&mut rest) == Ok(sum)).then_some(replaced)
    }

    /// The records and the messages of each commit.
    pub fn commits(&self) -> impl Iterator<Item = (Records<'_>, Runs<'_>)> {
        self.commits.iter().map(|it| (Records::new(&it.deltas), Runs::new(&it.messages)))
    }
}

/// The paths of the first few files.
pub(in crate::replication) fn files(fs: &impl Fs, layout: &Layout) -> io::Result<Vec<Arc<str>>> {
    let directory = layout.quarantine_dir();
    let names =
        fs.list(&directory)?.into_iter().map(|entry| entry.name).filter(|name| name.ends_with(SUFFIX));
    Ok(names.take(NAMED_MAX).map(|name| directory.join(name).to_string_lossy().into()).collect())
}

impl<F: Fs> RaftLog<F> {
    /// Saves the commits that `append` would replace with entries from this index on.
    pub(in crate::replication) fn save_before_append(&self, first: u64) -> Result<(), LogError> {
        self.save(first, false)
    }

    /// Saves the commits that `restore` would drop, unless they are certainly part of the snapshot.
    pub(in crate::replication) fn save_before_restore(
        &self,
        base: &Base,
        commit: u64,
    ) -> Result<(), LogError> {
        let last = self.entries.last_index();
        let is_included = self.entries.term(last) == Some(base.term) && last <= base.index;
        if is_included { Ok(()) } else { self.save(commit + 1, true) }
    }

    fn save(&self, first: u64, may_be_committed: bool) -> Result<(), LogError> {
        let mut commits = Vec::new();
        for index in first..=self.entries.last_index() {
            if let Some(Entry { payload: Payload::Commit(commit), .. }) =
                self.read(index, index + 1, 0)?.pop()
            {
                commits.extend((commit.runs + commit.records > 0).then_some(commit));
            }
        }
        if commits.is_empty() {
            return Ok(());
        }
        let mut content = ReplacedCommits { version: VERSION, may_be_committed, commits }.encode();
        content.extend(crc32fast::hash(&content).to_le_bytes());
        content.resize(content.len().next_multiple_of(BLOCK_BYTES), 0);
        let blocks = AlignedBuf::from(&content[..]);
        // After a crash, the same commits are saved again under the same name.
        let (last, place) = (self.entries.last_index(), &self.place);
        let name = format!("raft.{}-{last}{SUFFIX}", self.entries.term(last).unwrap_or(0));
        let (fs, directory) = (&place.fs, place.layout.quarantine_dir());
        Ok(place.write(|| {
            fs.create_dir(&directory)?;
            write_new(fs, &directory.join(&name), &blocks)?;
            fs.sync_dir(&directory).and_then(|()| fs.sync_dir(place.layout.root()))
        })?)
    }
}
