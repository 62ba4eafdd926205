//! The commits that a member holds in its Raft log but not yet in its data files, for the offline tools (ADR 66).
//!
//! Entries beyond the member's commit index count too: the leader may have confirmed them without the member learning of it.

use std::io;
use std::path::Path;

use comb_storage::engine::rebuild::{Messages, RawCommit, Rebuild, Stretch};
use comb_storage::engine::replicated::Commit;
use comb_storage::engine::{EngineSettings, Layout};
use comb_storage::format::file_header::FileKind;
use comb_storage::format::record::Records;
use comb_storage::io::{Clock, Fs, IdSource, OsFs};
use comb_storage::types::{Epoch, FileNumber, LogId, LogTime, Seq, WallTime};

use super::api::NodeId;
use super::log::{Found, Place};
use super::membership::Geometry;
use super::wire::{Entry, Payload};

/// The part of a member's Raft log that continues its data. It is held in memory.
#[derive(Debug, Default)]
pub struct RaftTail {
    /// The member, if any file of the log is readable.
    pub node: Option<NodeId>,
    /// The highest term that the member has seen.
    pub term: u64,
    /// The term of the last usable entry. `None` if the log does not connect to the data.
    pub last_term: Option<u64>,
    /// The last commit of the data and the usable entries.
    pub last_seq: Seq,
    /// Why later commits that the member had may be missing.
    pub problem: Option<String>,
    /// Whether the last batch is incomplete. A crash can tear it, and then this member never confirmed it.
    pub is_torn: bool,
    /// Something unreadable precedes an entry.
    pub has_corruption: bool,
    /// The log belongs to no cluster.
    is_blank: bool,
    /// Each with its term.
    commits: Vec<(u64, Commit)>,
    /// The commits after a corrupt one, each with what is left of the entries before it.
    later: Vec<(Vec<Stretch>, u64, Commit)>,
    /// What follows the last complete batch, and the messages in it that a salvage should get.
    rest: Option<Stretch>,
    incomplete: Option<Stretch>,
    /// Where the valid frames of damaged data files end.
    ends: Vec<(FileKind, FileNumber, u64)>,
    log_time: LogTime,
    geometry: Option<Geometry>,
}

impl RaftTail {
    /// Reads the Raft log of a directory whose data ends with commit `seq` at `log_time`.
    ///
    /// If a start has replaced a corrupt log with an empty one, it reads the former in the quarantine.
    ///
    /// # Errors
    /// A file cannot be read, or a newer build wrote it.
    pub fn read(data: &Path, seq: Seq, log_time: LogTime) -> io::Result<RaftTail> {
        let current = RaftTail::read_log(data, None, seq, log_time)?;
        let Some(node) = current.node.filter(|_| current.is_blank) else { return Ok(current) };
        let replaced = RaftTail::read_log(data, Some(node), seq, log_time)?;
        if replaced.node.is_none() || replaced.is_blank {
            return Ok(current);
        }
        let problem =
            replaced.problem.or_else(|| Some("a start has moved the Raft log to quarantine/".to_owned()));
        Ok(RaftTail { node: current.node, problem, ..replaced })
    }

    fn read_log(
        data: &Path,
        replaced_by: Option<NodeId>,
        seq: Seq,
        log_time: LogTime,
    ) -> io::Result<RaftTail> {
        let ids = IdSource::system(Clock::system());
        let place = Place::new(OsFs::uncached(), Layout::new(data), ids, u64::MAX);
        let (mut found, mut tail) =
            (Vec::<Found>::new(), RaftTail { last_seq: seq, log_time, ..RaftTail::default() });
        let scanned = place.scan(replaced_by, &mut |mut next| {
            tail.has_corruption |= next.follows_corruption;
            if let Payload::Commit(commit) = &mut next.entry.payload
                && commit.mark.seq <= seq
            {
                *commit = Commit { mark: commit.mark, ..Commit::default() };
            }
            found.truncate(found.partition_point(|earlier| earlier.entry.index < next.entry.index));
            found.push(next);
        });
        let Some(log) = scanned.map_err(io::Error::other)? else {
            let problem = Some("no file of the Raft log is readable".to_owned());
            return Ok(RaftTail { problem, ..tail });
        };
        (tail.node, tail.term, tail.geometry) = (Some(log.node), log.hard.term, log.base.geometry);
        (tail.is_torn, tail.has_corruption) = (log.is_torn, tail.has_corruption || log.has_corrupt_header);
        (tail.rest, tail.is_blank) = (log.rest, log.base.is_blank() && found.is_empty());
        found.retain(|found| found.entry.index > log.base.index);
        tail.last_term = (log.base.mark.seq == seq).then_some(log.base.term);
        let last = found.iter().rev().find_map(|found| match &found.entry.payload {
            Payload::Commit(commit) => Some(commit.mark.seq),
            _ => None,
        });
        let last = last.unwrap_or(log.base.mark.seq);
        let used = tail.follow(&found, (log.base.index, log.base.term), log.hard.commit, log_time);
        let term = found.iter().take(used).next_back().map_or(log.base.term, |last| last.entry.term);
        tail.keep_later(found.split_off(used), term, log.hard.commit);
        if tail.last_seq < last {
            let next = tail.last_seq.next();
            tail.problem =
                Some(format!("the Raft log reaches seq {last}, but has no valid entry for seq {next}"));
        } else if log.ends_corrupt {
            tail.problem = Some("the end of the Raft log is corrupt".to_owned());
        } else if last < seq {
            tail.problem = Some(format!("the Raft log ends at seq {last}, before the data at seq {seq}"));
        }
        Ok(tail)
    }

    /// Takes the entries that provably continue the data, and returns the position of the first that does not. `previous` is the
    /// index and the term before the first.
    fn follow(
        &mut self,
        found: &[Found],
        mut previous: (u64, u64),
        committed: u64,
        log_time: LogTime,
    ) -> usize {
        let (data_seq, mut has_skipped) = (self.last_seq, false);
        for (position, Found { entry, follows_corruption, .. }) in found.iter().enumerate() {
            let Entry { index, term, ref payload } = *entry;
            // An unreadable batch may have replaced the previous entry, unless both entries are from one leader.
            let is_next = index == previous.0 + 1 && (!follows_corruption || term == previous.1);
            (previous, has_skipped) = ((index, term), has_skipped || *follows_corruption);
            let is_connected = match payload {
                Payload::Commit(commit) if commit.mark.seq <= data_seq => {
                    // Data from a snapshot can be newer than uncommitted entries, and differ from them.
                    let is_same = index <= committed || commit.mark.log_time == log_time;
                    self.last_term = (commit.mark.seq == data_seq && is_same).then_some(term);
                    has_skipped = false;
                    continue;
                }
                Payload::Commit(commit) => {
                    // If the entry of the data's last commit is unreadable, only the time shows that the data is not newer.
                    let follows_data =
                        index <= committed || (has_skipped && commit.mark.log_time >= log_time);
                    let is_connected =
                        (is_next && self.last_term.is_some()) || (self.commits.is_empty() && follows_data);
                    if !is_connected || commit.mark.seq != self.last_seq.next() {
                        return position;
                    }
                    self.last_seq = commit.mark.seq;
                    self.commits.push((term, commit.clone()));
                    true
                }
                _ if !is_next && !self.commits.is_empty() => return position,
                _ => is_next && self.last_term.is_some(),
            };
            self.last_term = is_connected.then_some(term);
        }
        found.len()
    }

    /// Keeps the commits after corruption, as long as they belong to the same history. `term` is that of the entry before `rest`.
    ///
    /// A leader never replaces its own entries, so one term on both sides of the corruption proves that. The data itself has only
    /// committed entries, which every later leader continues.
    fn keep_later(&mut self, rest: Vec<Found>, mut term: u64, committed: u64) {
        let is_connected = |Found { entry, follows_corruption, .. }: &Found| {
            let is_newer = matches!(&entry.payload, Payload::Commit(it) if it.mark.log_time >= self.log_time);
            self.last_term.is_some() || entry.index <= committed || (*follows_corruption && is_newer)
        };
        if !rest.first().is_some_and(is_connected) {
            return;
        }
        let (mut stretches, mut last_seq) = (Vec::new(), self.last_seq);
        for Found { entry, follows_corruption, skipped } in rest {
            if follows_corruption && entry.term != term && !(self.commits.is_empty() && self.later.is_empty())
            {
                return;
            }
            term = entry.term;
            stretches.extend(skipped);
            match entry.payload {
                Payload::Commit(commit) if commit.mark.seq <= last_seq => return,
                Payload::Commit(commit) => {
                    last_seq = commit.mark.seq;
                    self.later.push((std::mem::take(&mut stretches), term, commit));
                }
                _ => {}
            }
        }
    }

    /// Whether the log continues after a corrupt entry that the data lacks.
    #[must_use]
    pub fn has_later_commits(&self) -> bool {
        !self.later.is_empty()
    }

    /// Looks for the messages and timers of an incomplete last batch, which show it even if its header is lost. `data_time` is that of the data's
    /// last change; a reused file has only older messages.
    pub fn find_incomplete(&mut self, log: LogId, data_time: WallTime) {
        let Some(rest) = self.rest.take() else { return };
        let ends: Vec<_> = rest.newer_entries(data_time, log, true).collect();
        self.is_torn |= !ends.is_empty() || rest.newer_entries(data_time, log, false).next().is_some();
        // A single one can be a damaged timer or message, because any checksum fits some offset.
        if let [_, .., end] = *ends {
            self.incomplete = Some(Stretch { range: rest.range.start..end, ..rest });
        }
    }

    /// Has `append_to` keep a file up to `end`, although it has an invalid frame before that.
    pub fn keep(&mut self, kind: FileKind, number: FileNumber, end: u64) {
        self.ends.push((kind, number, end));
    }

    /// The seq, the log time and the records of each usable commit.
    pub fn commits(&self) -> impl Iterator<Item = (Seq, LogTime, Records<'_>)> {
        self.commits.iter().map(|(_, it)| (it.mark.seq, it.mark.log_time, Records::new(&it.deltas)))
    }

    /// Appends the commits up to `until` to recovered data whose active segment is `segment`. The next recovery replays
    /// them. `fs` must be a private copy or overlay, because a member's own files may hold only committed entries.
    ///
    /// If `until` is after `last_seq`, the result also has what follows a corrupt entry and what is left of an incomplete one, and only a salvage can read it.
    ///
    /// # Errors
    /// The files cannot be read or written, or the commits do not fit them.
    pub fn append_to<F: Fs>(
        self,
        fs: &F,
        layout: &Layout,
        mut settings: EngineSettings,
        segment: FileNumber,
        until: Seq,
    ) -> io::Result<()> {
        self.geometry.iter().for_each(|geometry| geometry.impose(&mut settings));
        let mut rebuild = Rebuild::open(fs.clone(), layout.clone(), segment)?;
        rebuild.seq = Seq(self.last_seq.0 - self.commits.len() as u64);
        self.ends.into_iter().for_each(|(kind, number, end)| rebuild.keep(Some((kind, number)), end));
        rebuild.continue_at(Epoch(2 * self.term), self.log_time);
        let all = self.commits.into_iter().map(|(term, commit)| (Vec::new(), term, commit)).chain(self.later);
        for (skipped, term, commit) in all.take_while(|(.., commit)| commit.mark.seq <= until) {
            skipped.into_iter().for_each(|stretch| rebuild.append_headless(stretch));
            let messages = (commit.runs > 0).then(|| Messages {
                segment: commit.mark.segment,
                segment_bytes: settings.segment_bytes as u32,
                max_frame_bytes: settings.message_frame_bytes_max() as u32,
                run_count: commit.runs,
                runs: commit.messages,
            });
            rebuild.append(&RawCommit {
                seq: commit.mark.seq,
                log_time: commit.mark.log_time,
                epoch: Epoch(2 * term),
                record_count: commit.records,
                records: commit.deltas,
                messages,
            })?;
        }
        self.incomplete
            .into_iter()
            .filter(|_| until > self.last_seq)
            .for_each(|stretch| rebuild.append_headless(stretch));
        rebuild.finish()
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
mod tests {
    use comb_storage::engine::replicated::Mark;

    use super::*;
    use crate::replication::log::{Hard, RaftLog};
    use crate::replication::membership::Base;

    /// Writes one batch for each term and seq, erases one of them, counted from 1, and reads the log for data that ends at `seq`.
    /// An entry's index is its seq, and its log time is its term. Only the first entry is known to be committed.
    fn tail(batches: &[(u64, u64)], corrupt: Option<usize>, seq: u64, time: u64) -> RaftTail {
        let data = tempfile::tempdir().unwrap();
        let (layout, ids) = (Layout::new(data.path()), IdSource::system(Clock::system()));
        let place = Place::new(OsFs::buffered(), layout, ids, u64::MAX);
        let mut log = RaftLog::create(place, comb_storage::format::FORMAT_VERSION, |_| Base {
            term: 2,
            ..Base::default()
        })
        .unwrap();
        for &(term, index) in batches {
            let mark = Mark { seq: Seq(index), log_time: LogTime(term), ..Mark::default() };
            let payload = Payload::Commit(Commit { mark, ..Commit::default() });
            log.append(Hard { term: 2, vote: 0, commit: 1 }, vec![Entry { index, term, payload }]).unwrap();
        }
        let path = data.path().join("raft/0000000000000001.log");
        let mut contents = std::fs::read(&path).unwrap();
        corrupt.iter().for_each(|batch| contents[(batch + 1) * 4096..][..4096].fill(0));
        std::fs::write(path, contents).unwrap();
        RaftTail::read(data.path(), Seq(seq), LogTime(time)).unwrap()
    }

    fn read(batches: &[(u64, u64)], corrupt: Option<usize>, seq: u64, time: u64) -> (Option<u64>, u64, bool) {
        let tail = tail(batches, corrupt, seq, time);
        (tail.last_term, tail.last_seq.0, tail.problem.is_some())
    }

    #[test]
    fn uncommitted_entries_are_used_and_replaced_ones_are_not() {
        assert_eq!(read(&[(1, 1), (1, 2), (1, 3)], None, 1, 1), (Some(1), 3, false));
        assert_eq!(read(&[(1, 1), (1, 2), (1, 3), (2, 2)], None, 1, 1), (Some(2), 2, false));
    }

    #[test]
    fn corruption_matters_only_after_the_data() {
        let batches = [(1, 1), (1, 2), (1, 3), (1, 4)];
        assert_eq!(read(&batches, Some(1), 2, 1), (Some(1), 4, false));
        assert_eq!(read(&batches, Some(3), 1, 1), (Some(1), 2, true));
        assert_eq!(read(&batches, Some(3), 3, 1), (Some(1), 4, false));
        // The copy of the header.
        assert_eq!(read(&batches, Some(0), 1, 1), (Some(1), 4, false));
    }

    #[test]
    fn a_salvage_gets_the_commits_after_corruption_only_from_the_same_history() {
        assert!(tail(&[(1, 1), (1, 2), (1, 3), (1, 4)], Some(3), 1, 1).has_later_commits());
        assert!(tail(&[(1, 1), (1, 2), (2, 2), (2, 3)], Some(3), 1, 1).later.is_empty());
        assert!(tail(&[(1, 1), (1, 2), (1, 3)], None, 2, 7).later.is_empty());
    }

    #[test]
    fn two_histories_are_never_joined() {
        // The batch that replaced entry 2 is lost.
        assert_eq!(read(&[(1, 1), (1, 2), (2, 2), (2, 3)], Some(3), 1, 1), (Some(1), 2, true));
        // The data has another commit 2.
        assert_eq!(read(&[(1, 1), (1, 2), (1, 3)], None, 2, 7), (None, 2, true));
    }
}
