//! Makes the intact messages of a damaged message frame readable again, by patches in a view of its file.
//!
//! A reader finds an entry by the lengths of the entries before it, and a run by the header before it. So a damaged block
//! hides whatever follows it in its frame. The patches restore that structure, but never make a frame or a message valid:
//!
//! - The entries of a damaged stretch are replaced by as many invalid ones of the right total size.
//! - A lost run header is taken from the index. Without one, the entries after the damage get a header of their own. Their
//!   checksums depend on their partition and offset, and a recovered state shows which partition fits.
//! - A block that belongs elsewhere is erased.
//! - A lost frame header is made up, so that `scan::headed` finds the runs.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use comb_broker::state::peek_partition;
use comb_storage::cursor::read_body;
use comb_storage::engine::Horizon;
use comb_storage::format::entry::{self, ENTRY_MIN_BYTES, Entry, bound_offset, entry_mask};
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, mark};
use comb_storage::format::id_hash;
use comb_storage::format::run::{Packing, RUN_HEADER_BYTES, RunForm, RunHeader, Runs};
use comb_storage::io::{BLOCK_BYTES, FsFile as _, ReadAt as _};
use comb_storage::log::walk::REPLACED_HEADER;
use comb_storage::types::{FileNumber, LogId, LogTime, MessageId, Offset, PartitionId, Seq, WallTime};

use crate::corruption::losses::indexed_runs;
use crate::corruption::stray_blocks::stray_blocks;
use crate::directory::Directory;
use crate::directory::files::Files;
use crate::directory::frame_copies::each_commit;
use crate::directory::partitions::load_only;
use crate::directory::scan::{Scan, frame_headers, next_run};
use crate::failure::Failure;

/// A damaged range of a segment.
struct Stretch {
    path: PathBuf,
    position: u64,
    found: Bytes,
    bytes: Vec<u8>,
}

/// Intact entries whose run header is lost.
struct Headless {
    stretch: usize,
    /// Where they are in the stretch.
    entries: Range<usize>,
    count: u32,
    /// The checksum mask and the id of the first.
    first: (u32, MessageId),
    /// At most this many entries before them are lost.
    lost_max: u64,
    logged: LogTime,
}

impl Headless {
    fn header(&self, partition: PartitionId, created: WallTime) -> RunHeader {
        let (form, packing, base) = (RunForm::Pushed, Packing::NONE, bound_offset(self.first.0, partition));
        let (count, bytes) = (self.count, self.entries.len() as u32);
        // The id is a UUIDv7 from just before the message was stored.
        let created = created.max(WallTime((self.first.1.0 >> 80) as u64 * 1000));
        RunHeader { form, packing, partition, base, count, bytes, created, logged: self.logged }
    }
}

/// No partition has this id.
const UNKNOWN: PartitionId = PartitionId(0);

#[derive(Default)]
pub(crate) struct FrameRepair {
    stretches: Vec<Stretch>,
    headless: Vec<Headless>,
}

fn put(bytes: &mut [u8], at: usize, new: &[u8]) {
    bytes.iter_mut().skip(at).zip(new).for_each(|(byte, new)| *byte = *new);
}

/// The number of entries that fill `bytes` exactly, by their lengths alone.
fn count_entries(mut bytes: &[u8]) -> Option<u64> {
    let mut count = 0;
    while !bytes.is_empty() {
        (bytes, count) = (bytes.get(entry::skip(bytes).ok()?..)?, count + 1);
    }
    Some(count)
}

/// The size and the number of the valid entries with which `bytes` begin.
fn valid_entries(bytes: &[u8], partition: PartitionId, base: Offset) -> (usize, u64) {
    let (mut at, mut count) = (0, 0);
    while let Some(Ok((_, size))) =
        bytes.get(at..).map(|it| Entry::decode_at(it, partition, Offset(base.0 + count)))
    {
        (at, count) = (at + size, count + 1);
    }
    (at, count)
}

/// Whether the checksum of an entry shows that it belongs to this run. Entries from older versions fit any run.
fn is_bound(run: &RunHeader, mut body: &[u8]) -> bool {
    for offset in (run.base.0..run.end().0).map(Offset) {
        if Entry::decode_at(body, run.partition, offset).is_ok() && entry_mask(body) != Some(0) {
            return true;
        }
        body = entry::skip(body).ok().and_then(|size| body.get(size..)).unwrap_or_default();
    }
    false
}

/// Whether the damage of a message frame is confined to headers, so that a salvage keeps all its messages.
pub(crate) fn has_all_messages(mut body: &[u8], log: LogId) -> bool {
    loop {
        let next = next_run(body, LogTime(0));
        let (gap, rest) = body.split_at(next.map_or(body.len(), |(skipped, _)| skipped));
        if !gap.is_empty()
            && find_headless(gap, log).is_none_or(|(entries, ..)| entries != (RUN_HEADER_BYTES..gap.len()))
        {
            return false;
        }
        let Some((_, run)) = next else { return true };
        let (entries, later) = rest.split_at(RUN_HEADER_BYTES).1.split_at(run.bytes as usize);
        if run.form != RunForm::Bare
            && run.messages(entries, run.base, Offset(run.end().0 - 1), |_, _| ()).is_err()
        {
            return false;
        }
        body = later;
    }
}

/// Restores the lengths in the body of a run. Returns whether it has a valid entry.
fn repair_entries(run: &RunHeader, body: &mut [u8]) -> bool {
    if run.packing.is_packed() || run.form == RunForm::Bare {
        return true;
    }
    let (start, valid) = valid_entries(body, run.partition, run.base);
    let rest = u64::from(run.count).saturating_sub(valid);
    if body.get(start..).and_then(count_entries) == Some(rest) {
        return true;
    }
    let lost_before = |at: usize| {
        let later = body.get(at..)?;
        let lost = rest.checked_sub(count_entries(later)?)?;
        let fits = lost > 0 && lost * ENTRY_MIN_BYTES as u64 <= (at - start) as u64;
        (fits && valid_entries(later, run.partition, Offset(run.base.0 + valid + lost)).1 > 0)
            .then_some((at, lost))
    };
    let (end, lost) = (start..body.len()).find_map(lost_before).unwrap_or((body.len(), rest));
    for (index, offset) in (0..lost as usize).zip(run.base.0 + valid..) {
        let at = start + index * ENTRY_MIN_BYTES;
        let size = if index + 1 < lost as usize { ENTRY_MIN_BYTES } else { end.saturating_sub(at) };
        put(body, at, &comb_storage::format::entry::invalid_entry(size, Offset(offset)));
    }
    valid > 0 || end < body.len()
}

/// A header for the frame in a range of a segment, from its commit's cursor frame or else from the header of a neighbour.
fn made_up_header(
    files: Files<'_>,
    (segment, range): (FileNumber, Range<u64>),
    neighbour: Option<FrameHeader>,
) -> Result<FrameHeader, Failure> {
    let first = files.walk(FileKind::Segment, segment).ok().map(|walk| walk.header().after_seq);
    let first = first.filter(|seq| *seq != REPLACED_HEADER && range.start == BLOCK_BYTES as u64);
    let mut header = FrameHeader {
        kind: FrameKind::Commit,
        file: segment,
        epoch: neighbour.map(|it| it.epoch).unwrap_or_default(),
        seq: first.or(neighbour.map(|it| it.seq)).unwrap_or_default().next(),
        watermark: Seq(0),
        chain: 0,
        body_bytes: (range.end - range.start) as u32 - FRAME_HEADER_BYTES as u32,
        records: 0,
        mark: mark(files.log, segment),
        body_hash: range.start,
        log_time: neighbour.map(|it| it.log_time).unwrap_or_default(),
    };
    each_commit(files, |found| match read_body(&found.body) {
        Ok((Some(at), _)) if (at.segment, at.position) == (segment, range.start) => {
            let (FrameHeader { epoch, seq, log_time, .. }, body_bytes) =
                (found.header, at.body_bytes.min(header.body_bytes));
            header = FrameHeader { epoch, seq, log_time, body_bytes, ..header };
        }
        _ if header.log_time == LogTime(0) => header.log_time = found.header.log_time,
        _ => {}
    })?;
    Ok(header)
}

/// The partition and first offset of each run that a frame of this segment cannot have, because a valid frame has it. Only
/// compaction repeats a run, and it does so in a later segment.
fn valid_runs(files: Files<'_>, segment: FileNumber) -> Result<HashSet<RunKey>, Failure> {
    let mut runs = HashSet::new();
    for number in [FileNumber(segment.0 - 1), segment] {
        let Some(mut scan) = files.local_walk(number).map(Scan::new) else { continue };
        while let Some(found) = scan.next()? {
            let headers = Runs::new(&found.body).map_while(Result::ok).map(|it| it.header);
            runs.extend(
                headers.filter(|it| it.form == RunForm::Pushed || number == segment).map(|it| key_of(&it)),
            );
        }
    }
    Ok(runs)
}

type RunKey = (PartitionId, Offset, u8);

fn key_of(run: &RunHeader) -> RunKey {
    (run.partition, run.base, run.form as u8)
}

impl FrameRepair {
    /// Reads every local segment.
    pub(crate) fn new(files: Files<'_>) -> Result<FrameRepair, Failure> {
        let mut repair = FrameRepair::default();
        for segment in files.numbers(FileKind::Segment)? {
            if let Some(scan) = files.local_walk(segment).map(Scan::new) {
                repair.add(files, segment, scan)?;
            }
        }
        Ok(repair)
    }

    /// Reads one segment, also if it is offloaded.
    pub(crate) fn of_segment(directory: &Directory, segment: FileNumber) -> Result<FrameRepair, Failure> {
        let mut repair = FrameRepair::default();
        if let Some(scan) = directory.files().scan(FileKind::Segment, segment)? {
            repair.add(directory.files(), segment, scan)?;
        }
        Ok(repair)
    }

    fn add(&mut self, files: Files<'_>, segment: FileNumber, mut scan: Scan) -> Result<(), Failure> {
        let path = files.layout.path(FileKind::Segment, segment);
        let open = || files.open(FileKind::Segment, segment);
        let mut last_valid = 0;
        while let Some(found) = scan.next()? {
            last_valid = found.position;
        }
        // The last frame can end in zeros, which a scan takes for unused space.
        if let Some((from, to)) = scan.damaged.last_mut().filter(|(from, _)| *from > last_valid) {
            let file = open()?;
            let last = frame_headers(&file, files.log, segment)?.pop().filter(|(at, _)| at >= from);
            *to = last.map_or(0, |(at, header)| at + header.frame_bytes()).min(file.bytes()?).max(*to);
        }
        for (position, end) in scan.damaged.into_iter().filter(|(from, to)| from < to) {
            let found = open()?.read_at(position, (end - position) as usize)?;
            let mut bytes = found.to_vec();
            for at in stray_blocks(files, (segment, position), &found)? {
                put(&mut bytes, at, &[0; BLOCK_BYTES]);
            }
            self.stretches.push(Stretch { path: path.clone(), position, bytes, found });
            if !self.use_index(files, segment) {
                self.use_headers(files, segment)?;
            }
        }
        Ok(())
    }

    /// Repairs the last stretch, if its segment has an index.
    fn use_index(&mut self, files: Files<'_>, segment: FileNumber) -> bool {
        let (Some(runs), Some(stretch)) = (indexed_runs(files, segment), self.stretches.last_mut()) else {
            return false;
        };
        for (partition, run) in runs.iter().filter(|(_, run)| run.place.position >= stretch.position) {
            let (header, at) = (run.header(*partition), (run.place.position - stretch.position) as usize);
            let Some(stored) = stretch.bytes.get_mut(at..at + RUN_HEADER_BYTES + run.bytes as usize) else {
                continue;
            };
            let mut repaired = stored.to_vec();
            put(&mut repaired, 0, &header.encode());
            let Some(body) = repaired.get_mut(RUN_HEADER_BYTES..) else { continue };
            if header.check_identity(stored).is_ok() {
                stored.get_mut(RUN_HEADER_BYTES..).map(|body| repair_entries(&header, body));
            } else if RunHeader::decode(stored).is_err()
                && repair_entries(&header, body)
                && is_bound(&header, body)
            {
                stored.copy_from_slice(&repaired);
            }
        }
        true
    }

    /// Repairs the frames of the last stretch by what is left of their headers.
    fn use_headers(&mut self, files: Files<'_>, segment: FileNumber) -> Result<(), Failure> {
        let index = self.stretches.len() - 1;
        let Some(Stretch { position, bytes, .. }) = self.stretches.last_mut() else { return Ok(()) };
        let mut headers = frame_headers(&files.open(FileKind::Segment, segment)?, files.log, segment)?;
        let range = *position..*position + bytes.len() as u64;
        let is_erased = |at: u64| bytes.get((at - range.start) as usize).is_some_and(|byte| *byte == 0);
        headers.retain(|(at, _)| !(range.contains(at) && is_erased(*at)));
        let before = headers.iter().rfind(|(at, _)| *at < range.start).map(|(_, header)| *header);
        let after = headers.iter().find(|(at, _)| *at >= range.start).map(|(_, header)| *header);
        let mut frames: Vec<_> = headers.into_iter().filter(|(at, _)| range.contains(at)).collect();
        let end = frames.first().map_or(range.end, |(at, _)| *at);
        if end > range.start + BLOCK_BYTES as u64 {
            let header = made_up_header(files, (segment, range.start..end), before.or(after))?;
            let header = FrameHeader { seq: header.seq.min(after.map_or(header.seq, |it| it.seq)), ..header };
            let mut encoded = [0; FRAME_HEADER_BYTES];
            header.encode(&mut encoded);
            put(bytes, 0, &encoded);
            frames.insert(0, (range.start, header));
        }
        let since = before.map(|it| it.log_time).unwrap_or_default();
        let elsewhere = valid_runs(files, segment)?;
        for (frame, header) in frames {
            let start = (frame - range.start) as usize + FRAME_HEADER_BYTES;
            let end = bytes.len().min(start + header.body_bytes as usize);
            let Some(body) = bytes.get_mut(start..end) else { continue };
            let is_stray = |run: &RunHeader| {
                (run.form == RunForm::Pushed && run.logged < since) || elsewhere.contains(&key_of(run))
            };
            let mut at = 0;
            while let Some(rest) = body.get_mut(at..).filter(|rest| !rest.is_empty()) {
                let next = next_run(rest, LogTime(0));
                if let Some((skipped, _)) = next.filter(|(_, run)| is_stray(run)) {
                    // It came with a block of another frame, whose own place may be gone.
                    put(rest, skipped, &[0; RUN_HEADER_BYTES]);
                    continue;
                }
                let (mut from, gap) = (0, next.map_or(rest.len(), |(skipped, _)| skipped));
                while let Some((entries, count, first)) =
                    rest.get(from..gap).and_then(|it| find_headless(it, files.log))
                {
                    let position = start + at + from;
                    self.headless.push(Headless {
                        stretch: index,
                        lost_max: ((from + entries.start) / ENTRY_MIN_BYTES) as u64,
                        entries: position + entries.start..position + entries.end,
                        count,
                        first,
                        logged: header.log_time.max(next.map_or(LogTime(0), |(_, run)| run.logged)),
                    });
                    from += entries.end;
                }
                let Some((skipped, run)) = next else { break };
                let entries = skipped + RUN_HEADER_BYTES..skipped + RUN_HEADER_BYTES + run.bytes as usize;
                at += entries.end;
                rest.get_mut(entries).map(|entries| repair_entries(&run, entries));
            }
        }
        Ok(())
    }

    /// Adds the patches to a horizon.
    pub(crate) fn applied_to(&self, mut horizon: Horizon) -> Horizon {
        let mut patches = HashMap::<_, Vec<_>>::new();
        for Stretch { path, position, found, bytes } in &self.stretches {
            let blocks = (*position..)
                .step_by(BLOCK_BYTES)
                .zip(bytes.chunks(BLOCK_BYTES).zip(found.chunks(BLOCK_BYTES)));
            let changed = blocks
                .filter(|(_, (new, old))| new != old)
                .map(|(at, (new, _))| (at, Bytes::copy_from_slice(new)));
            patches.entry(path).or_default().extend(changed);
        }
        for (path, blocks) in patches.into_iter().filter(|(_, blocks)| !blocks.is_empty()) {
            horizon.patches.entry(path.clone()).or_default().extend(blocks);
        }
        horizon
    }

    /// Gives a header to the entries that fit exactly one partition of a state which was recovered without them.
    pub(crate) fn identify(&mut self, directory: &mut Directory) -> Result<(), Failure> {
        let (mut messages, state) = (directory.messages(), &mut directory.state);
        for lost in std::mem::take(&mut self.headless) {
            let (mut fitting, mut is_stored) = (Vec::new(), false);
            for id in (1..state.next_partition().0).map(PartitionId).filter(|_| lost.first.0 != 0) {
                let base = bound_offset(lost.first.0, id);
                if peek_partition(state, id)?.is_none_or(|(_, _, next)| base.0 > next.0 + lost.lost_max) {
                    continue;
                }
                load_only(state, &[id])?;
                let Some((start, next, created)) =
                    state.partitions().get(&id).map(|it| (it.start, it.next, it.last_created))
                else {
                    continue;
                };
                let (first, mut readable) = (base.max(start), None);
                let run = messages.run(state, id, first).ok().flatten().filter(|_| first < next);
                run.inspect(|run| {
                    drop(messages.read(id, run, (first, first), |_, entry| readable = Some(entry.id)))
                });
                is_stored |= readable == Some(lost.first.1);
                if readable.is_none() && start.0 < base.0 + u64::from(lost.count) {
                    // A placeholder has the time of the message before it.
                    fitting.push(lost.header(id, run.map_or(created, |run| run.created)));
                }
            }
            match (fitting.as_slice(), self.stretches.get_mut(lost.stretch)) {
                _ if is_stored => {}
                ([header], Some(stretch)) => {
                    put(&mut stretch.bytes, lost.entries.start - RUN_HEADER_BYTES, &header.encode());
                }
                _ => self.headless.push(lost),
            }
        }
        Ok(())
    }

    pub(crate) fn has_unidentified(&self) -> bool {
        !self.headless.is_empty()
    }

    /// The intact entries whose partition is unknown, each with a header under which they can be read.
    pub(crate) fn unidentified(&self) -> impl Iterator<Item = (RunHeader, &[u8])> {
        self.headless.iter().filter_map(|lost| {
            let entries = self.stretches.get(lost.stretch)?.bytes.get(lost.entries.clone())?;
            Some((lost.header(UNKNOWN, WallTime(0)), entries))
        })
    }
}

/// The valid entries after the damage in a stretch without a run header: their range, their number, and the checksum mask
/// and id of the first. That one is recognized by the hash of its transaction id.
fn find_headless(gap: &[u8], log: LogId) -> Option<(Range<usize>, u32, (u32, MessageId))> {
    (RUN_HEADER_BYTES..gap.len()).find_map(|at| {
        let rest = gap.get(at..)?;
        let mask = entry_mask(rest)?;
        let base = bound_offset(mask, UNKNOWN);
        let (first, _) = Entry::decode_at(rest, UNKNOWN, base).ok()?;
        let (bytes, count) = valid_entries(rest, UNKNOWN, base);
        // Only a neighbour or the end of the run shows that a single entry is complete.
        let is_complete = count > 1 || rest.iter().skip(bytes).all(|byte| *byte == 0);
        (is_complete && first.hash == id_hash(log, &first.transaction_id)).then_some((
            at..at + bytes,
            count as u32,
            (mask, first.id),
        ))
    })
}
