//! The body of a log object: consecutive commits, in a form that is the same on every node of a cluster.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::block_sums::Intact;
use super::object::Entry;
use super::{ArchiveError, Result};
use crate::engine::rebuild::{Messages, RawCommit, Remains};
use crate::format::delta::Deltas;
use crate::format::frame::{MessageRef, frame_bytes};
use crate::types::{Epoch, FileNumber, LogTime, Seq};

const HEADER_BYTES: usize = 56;

/// Smaller runs are copied, so that they do not keep their read buffer alive.
const SHARED_BYTES: usize = 32 << 10;

/// Encodes commits.
#[derive(Default)]
pub(super) struct Batch {
    parts: Vec<Bytes>,
    open: BytesMut,
    /// The space that the commits take in a data directory.
    pub(super) log_bytes: u64,
    /// The last commit that is not empty.
    pub(super) changed: Seq,
}

impl Batch {
    pub(super) fn push(&mut self, group: RawCommit) {
        self.log_bytes += frame_bytes(MessageRef::BYTES + group.records.len())
            + group.messages.as_ref().map_or(0, |messages| frame_bytes(messages.runs.len()));
        let Messages { segment, segment_bytes, max_frame_bytes, run_count, runs } =
            group.messages.unwrap_or_default();
        for number in [group.seq.0, group.log_time.0, group.epoch.0, segment.0] {
            self.open.put_u64_le(number);
        }
        let (record_bytes, run_bytes) = (group.records.len() as u32, runs.len() as u32);
        for number in [segment_bytes, max_frame_bytes, group.record_count, record_bytes, run_count, run_bytes]
        {
            self.open.put_u32_le(number);
        }
        self.open.extend_from_slice(&group.records);
        if runs.len() < SHARED_BYTES {
            self.open.extend_from_slice(&runs);
        } else {
            self.parts.extend([self.open.split().freeze(), runs]);
        }
    }

    pub(super) fn into_parts(mut self) -> Vec<Bytes> {
        self.parts.extend(Some(self.open.freeze()).filter(|rest| !rest.is_empty()));
        self.parts
    }
}

/// Decodes the body of a log object, and checks it against the header.
pub(super) fn decode(entry: &Entry, mut body: Bytes) -> Result<Vec<RawCommit>> {
    let corrupt = || ArchiveError::corrupt(&Entry::name(entry.number), "its commits do not match its header");
    let mut groups = Vec::new();
    for seq in (entry.first_seq..=entry.last_seq).take_while(|_| !entry.is_gap()) {
        groups.push(next_group(&mut body).filter(|group| group.seq.0 == seq).ok_or_else(corrupt)?);
    }
    if body.is_empty() { Ok(groups) } else { Err(corrupt()) }
}

/// The commits after `after` whose headers are intact in a damaged log object, in order.
///
/// Each header gives the place of the next. At the start and after a damaged one, every position is tried. A header counts there
/// if its commit is well formed, and is followed by the next seq, by the end, or by more damage.
pub(super) fn remains(name: &str, object: &Bytes, after: Seq) -> Vec<Remains> {
    let (intact, mut found) = (Intact::check(name, object), Vec::<Remains>::new());
    let read = |at: usize| {
        let mut rest = intact.has(at..at + HEADER_BYTES).then(|| object.slice(at..intact.bytes()))?;
        let commit = next_group(&mut rest)?;
        let (records, end) = (at + HEADER_BYTES, intact.bytes() - rest.len());
        let runs = records + commit.records.len();
        let is_consistent = commit.messages.as_ref().map_or(end == runs, |it| it.run_count > 0 && end > runs);
        let remains =
            Remains { commit, has_records: intact.has(records..runs), has_runs: intact.has(runs..end) };
        is_consistent.then_some((remains, end))
    };
    let is_plausible = |Remains { commit, has_records, .. }: &Remains, end: usize| {
        let is_last =
            || object.get(end..intact.bytes()).is_some_and(|rest| rest.iter().all(|byte| *byte == 0));
        let count =
            || Deltas::new(&commit.records).records().try_fold(0, |count, it| it.map(|_| count + 1)).ok();
        commit.seq.0.abs_diff(after.0) <= object.len() as u64
            && commit.log_time.0 > 0
            && (!intact.has(end..end + HEADER_BYTES)
                || read(end).is_some_and(|(next, _)| next.commit.seq == commit.seq.next())
                || is_last())
            && (!has_records || count() == Some(commit.record_count))
    };
    let (mut at, mut is_chained) = (0, false);
    while at < intact.bytes() {
        let last = found.last().map_or(Seq(0), |it| it.commit.seq);
        let next =
            read(at).filter(|(it, end)| it.commit.seq > last && (is_chained || is_plausible(it, *end)));
        (at, is_chained) = next.as_ref().map_or((at + 1, false), |(_, end)| (*end, true));
        found.extend(next.map(|(remains, _)| remains));
    }
    found.retain(|it| it.commit.seq > after);
    found
}

fn next_group(body: &mut Bytes) -> Option<RawCommit> {
    let mut take = |bytes: usize| (bytes <= body.len()).then(|| body.split_to(bytes));
    let mut header = take(HEADER_BYTES)?;
    let [seq, log_time, epoch, segment] = std::array::from_fn(|_| header.get_u64_le());
    let [segment_bytes, max_frame_bytes, record_count, record_bytes, run_count, run_bytes] =
        std::array::from_fn(|_| header.get_u32_le());
    let (records, runs) = (take(record_bytes as usize)?, take(run_bytes as usize)?);
    let messages = Messages { segment: FileNumber(segment), segment_bytes, max_frame_bytes, run_count, runs };
    Some(RawCommit {
        seq: Seq(seq),
        log_time: LogTime(log_time),
        epoch: Epoch(epoch),
        record_count,
        records,
        messages: (segment > 0).then_some(messages),
    })
}
