//! The body of a log object: consecutive commits, in a form that is the same on every node of a cluster.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use comb_storage::engine::rebuild::{Messages, RawCommit};
use comb_storage::format::frame::{MessageRef, frame_bytes};
use comb_storage::types::{Epoch, FileNumber, LogTime, Seq};

use super::object::Entry;
use super::{ArchiveError, Result};

pub(super) const HEADER_BYTES: usize = 56;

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

pub(super) fn next_group(body: &mut Bytes) -> Option<RawCommit> {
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
