//! Messages of a recovered directory, found by the daemon's own index and read from its segments.
//!
//! Must not: scan segments for what an index file knows.

use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use comb_broker::state::{Partition, PartitionsBySegment, State};
use comb_storage::engine::{Ask, Layout, LookedUp, LookupWorker, View, ViewFile};
use comb_storage::format::delta::CursorState;
use comb_storage::format::entry::Entry;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameHeader, MessageRef, body_hash};
use comb_storage::format::index::Filter;
use comb_storage::format::lost::repair_run;
use comb_storage::format::run::{Damage, RUN_HEADER_BYTES};
use comb_storage::index::{Found, Ids, Lookup, Place, Run};
use comb_storage::io::{Fs as _, OpenMode, ReadAt as _};
use comb_storage::log::{Sealed, walk};
use comb_storage::types::{FileNumber, GroupId, IdHash, LogId, LogTime, Offset, PartitionId, Seq, WallTime};

use crate::directory::files::Files;
use crate::directory::remote;
use crate::failure::Failure;

/// Reads messages.
pub(crate) struct Messages {
    layout: Layout,
    view: View,
    log: LogId,
    worker: LookupWorker<View>,
    /// The segment that was read last.
    open: Option<(FileNumber, ViewFile)>,
    /// Offloaded segments whose index is lost and cannot be rebuilt. Each attempt would scan the segment again.
    unindexed: HashSet<FileNumber>,
    partitions: Option<PartitionsBySegment>,
}

impl Messages {
    /// A reader of the messages in a view of a data directory.
    #[must_use]
    pub(crate) fn new(layout: &Layout, view: &View, log: LogId) -> Messages {
        let (layout, view) = (layout.clone(), view.clone());
        let worker = LookupWorker::new(view.clone(), layout.clone(), log);
        Messages { layout, view, log, worker, open: None, unindexed: HashSet::new(), partitions: None }
    }

    /// Sets the maximum number of open index files.
    pub(crate) fn set_open_max(&mut self, files: usize) {
        self.worker.set_open_max(files);
    }

    pub(crate) fn look(&mut self, lookup: Lookup) -> Result<Found, Failure> {
        let Some(segment) = lookup.segment() else { unreachable!("offline commands read no id maps") };
        if self.unindexed.contains(&segment) {
            return Err(Failure::Lost(remote::loss_in(segment).unwrap_or_default()));
        }
        let asked = self.worker.work(Ask::Look { key: 0, lookups: vec![lookup] });
        let Some(LookedUp::Index(_, answers)) = asked else {
            unreachable!("a question about the index has an answer from it")
        };
        let answer = answers.into_iter().next().map(|(_, answer)| answer.map_err(|error| error.to_string()));
        answer.unwrap_or_else(|| Err("no answer".to_owned())).or_else(|error| {
            remote::check_reachable()?;
            let loss = remote::loss_in(segment).inspect(|_| _ = self.unindexed.insert(segment));
            Err(loss.map_or_else(|| Failure::file(&self.layout.index(segment), 0, error), Failure::Lost))
        })
    }

    /// The run that holds an offset of a partition, or the first one behind it.
    ///
    /// # Errors
    /// An index file is damaged, and so is its segment.
    pub(crate) fn run(
        &mut self,
        state: &mut State,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Option<Run>, Failure> {
        loop {
            let Some(known) = state.partitions().get(&partition) else { return Ok(None) };
            let lookup = match state.runs(known, offset).next() {
                None => return Ok(None),
                Some(Ok(run)) => return Ok(Some(run)),
                Some(Err(lookup)) => lookup,
            };
            self.cache_runs(state, lookup)?;
        }
    }

    /// Some consecutive runs of a partition in a segment, from the one that holds an offset. The partition can be on disk.
    pub(crate) fn runs(
        &mut self,
        state: &mut State,
        segment: FileNumber,
        partition: PartitionId,
        from: Offset,
    ) -> Result<Vec<Run>, Failure> {
        if state.index().rows(segment).is_some() && state.partitions().contains_key(&partition) {
            return Ok(self.run(state, partition, from)?.into_iter().collect());
        }
        match self.look(Lookup::Runs { segment, partition, from })? {
            Found::Runs(runs) => Ok(runs),
            other => unreachable!("{other:?} is no answer to a lookup of runs"),
        }
    }

    /// The partitions that have messages in a segment.
    pub(crate) fn partitions_in(&mut self, state: &State, segment: FileNumber) -> Vec<PartitionId> {
        self.partitions.get_or_insert_with(|| PartitionsBySegment::new(state)).of(segment)
    }

    /// Looks up runs and adds them to the state's cache.
    ///
    /// # Errors
    /// As `run`.
    pub(crate) fn cache_runs(&mut self, state: &mut State, lookup: Lookup) -> Result<(), Failure> {
        if let Found::Runs(runs) = self.look(lookup)? {
            state.index_mut().cold.insert(lookup.partition(), runs);
        }
        Ok(())
    }

    /// A run with its header, unverified.
    pub(crate) fn stored_run(&mut self, run: &Run) -> Result<bytes::Bytes, Failure> {
        let file = self.segment(run.place.segment)?;
        Ok(file.read_at(run.place.position, RUN_HEADER_BYTES + run.bytes as usize)?)
    }

    /// Where a group stands in a partition, also where it has yet to begin. If only an unreadable offloaded index
    /// knows its start, this is the earliest that is possible.
    ///
    /// # Errors
    /// As `run`.
    pub(crate) fn cursor(
        &mut self,
        state: &mut State,
        partition: PartitionId,
        group: GroupId,
    ) -> Result<Option<CursorState>, Failure> {
        loop {
            let known = state.partitions().get(&partition).zip(state.groups().get(&group));
            let Some((known, group)) = known else { return Ok(None) };
            let lookup = match state.cursor_or_seed(known, group) {
                Ok(cursor) => return Ok(Some(cursor)),
                Err(lookup) => lookup,
            };
            match (lookup, self.look(lookup)) {
                (Lookup::Created { time, .. }, Ok(Found::Created(offset)))
                | (Lookup::Created { time, base: offset, .. }, Err(Failure::Lost(_) | Failure::Outage(_))) => {
                    state.seed(partition, time, offset);
                }
                (_, other) => drop(other?),
            }
        }
    }

    /// The messages of a partition with an id, in no order.
    ///
    /// # Errors
    /// As `run`.
    pub(crate) fn find(
        &mut self,
        state: &State,
        partition: PartitionId,
        hash: IdHash,
    ) -> Result<Ids, Failure> {
        let mut hits: Ids = state.index().find_resident(partition, hash, LogTime(0)).collect();
        for segment in state.index().elsewhere(partition, hash, LogTime(0)) {
            if let Found::Ids(ids) = self.look(Lookup::Find { segment, partition, hash })? {
                hits.extend(ids);
            }
        }
        Ok(hits)
    }

    /// The filter of the ids in a segment; `None` if its index file is unreadable.
    pub(crate) fn id_filter(&self, segment: FileNumber) -> Option<Filter> {
        let file = self.view.open(&self.layout.index(segment), OpenMode::Cached).ok()?;
        Sealed::open(file, self.log, segment).ok()?.filter().ok()
    }

    fn segment(&mut self, segment: FileNumber) -> Result<&ViewFile, Failure> {
        let file = match self.open.take() {
            Some((number, file)) if number == segment => file,
            _ => self.view.open(&self.path(segment), OpenMode::Cached)?,
        };
        Ok(&self.open.insert((segment, file)).1)
    }

    /// Header of the message frame that a commit names. Nothing where the segment is gone: that is what becomes of those
    /// in which nothing counts any more.
    ///
    /// # Errors
    /// There is no header that belongs to the commit.
    pub(crate) fn pair(&mut self, seq: Seq, reference: &MessageRef) -> Result<Option<FrameHeader>, Failure> {
        let MessageRef { segment, position, body_bytes, body_hash } = *reference;
        let path = self.path(segment);
        let bytes = match self.segment(segment) {
            Err(Failure::Io(error)) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?.read_at(position, FRAME_HEADER_BYTES)?,
        };
        let header = match FrameHeader::decode(&bytes, segment) {
            // A daemon writes over dead files once their names are gone.
            Err(_) if !path.exists() => return Ok(None),
            header => header.map_err(|error| Failure::file(&path, position, error))?,
        };
        if (header.seq, header.body_bytes, header.body_hash) != (seq, body_bytes, body_hash) {
            let other = format!("expected the messages of seq {seq}, found those of seq {}", header.seq);
            return Err(Failure::file(&path, position, other));
        }
        Ok(Some(header))
    }

    /// The message frame that a commit names, as `pair` finds it.
    ///
    /// # Errors
    /// As `pair`, or its body is damaged.
    pub(crate) fn frame_of(
        &mut self,
        seq: Seq,
        reference: &MessageRef,
    ) -> Result<Option<walk::Found>, Failure> {
        let Some(header) = self.pair(seq, reference)? else { return Ok(None) };
        let (segment, position, log) = (reference.segment, reference.position, self.log);
        let begins = position + FRAME_HEADER_BYTES as u64;
        let body = self.segment(segment)?.read_at(begins, reference.body_bytes as usize)?;
        if body_hash(log, segment, seq, &body) != header.body_hash {
            let path = self.path(segment);
            return match path.exists() {
                true => Err(Failure::file(&path, begins, "the frame's body is damaged")),
                false => Ok(None), // as in `pair`
            };
        }
        Ok(Some(walk::Found { header, position, body }))
    }

    /// Offset of the first message of a partition that was created at a time or later; behind the last where there is none.
    /// It is the start and the end of the result, unless it is somewhere in a range of lost messages.
    ///
    /// # Errors
    /// As `run`.
    pub(crate) fn first_since(
        &mut self,
        state: &State,
        partition: &Partition,
        time: WallTime,
    ) -> Result<Range<Offset>, Failure> {
        let known = state.index().first_created_from(partition.id, &partition.spans, time, partition.next);
        let lookup = match known {
            Ok(offset) => return Ok(offset..offset),
            Err(lookup) => lookup,
        };
        match (lookup, self.look(lookup)) {
            (_, Ok(Found::Created(offset))) => Ok(offset..offset),
            (Lookup::Created { base, end, .. }, Err(Failure::Lost(_))) => Ok(base..end),
            (_, Err(error)) => Err(error),
            (_, Ok(other)) => unreachable!("{other:?} is no answer to {lookup:?}"),
        }
    }

    /// Path of a segment.
    #[must_use]
    pub(crate) fn path(&self, segment: FileNumber) -> PathBuf {
        self.layout.path(FileKind::Segment, segment)
    }

    /// Calls `each` with the messages of a run from `first` to `last`.
    ///
    /// # Errors
    /// One of them is damaged; those in front of it were handed out.
    pub(crate) fn read(
        &mut self,
        partition: PartitionId,
        run: &Run,
        (first, last): (Offset, Offset),
        each: impl FnMut(Offset, &Entry<'_>),
    ) -> Result<(), Failure> {
        let bytes = self.stored_run(run)?;
        decode_run(&self.layout, partition, run, &bytes, (first, last), each)
    }

    /// The messages of a run that no repair can recover.
    pub(crate) fn lost(&mut self, partition: PartitionId, run: &Run) -> Vec<Offset> {
        let bytes = RUN_HEADER_BYTES + run.bytes as usize;
        let stored = self.readable_bytes(run.place.segment, run.place.position, bytes).unwrap_or_default();
        let lost = repair_run(self.log, &run.header(partition), &stored).lost;
        lost.into_iter().flat_map(|range| range.start.0..range.end.0).map(Offset).collect()
    }

    /// Bytes of a segment, with invalid ones in place of those that are lost.
    pub(crate) fn readable_bytes(
        &mut self,
        segment: FileNumber,
        position: u64,
        bytes: usize,
    ) -> Result<bytes::Bytes, Failure> {
        Ok(comb_storage::engine::extraction::read_despite_loss(self.segment(segment)?, position, bytes)?)
    }

    /// Calls `each` with every readable message of a run, and returns the offsets of the others.
    pub(crate) fn each_readable(
        &mut self,
        partition: PartitionId,
        run: &Run,
        mut each: impl FnMut(Offset, &Entry<'_>),
    ) -> Vec<Offset> {
        let header = run.header(partition);
        let body = self
            .stored_run(run)
            .ok()
            .filter(|bytes| header.check_identity(bytes).is_ok())
            .map(|bytes| bytes.slice(RUN_HEADER_BYTES..));
        let (mut lost, mut next, last) = (Vec::new(), run.base, Offset(run.end().0 - 1));
        while let Some(body) = body.as_ref().filter(|_| next <= last) {
            let read = header.messages(body, next, last, |offset, entry| {
                each(offset, entry);
                next = offset.next();
            });
            // A compressed run has one checksum for all its messages.
            if read.is_ok() || run.packing.is_packed() {
                break;
            }
            lost.push(next);
            next = next.next();
        }
        lost.extend((next.0..=last.0).map(Offset));
        lost
    }

    /// The frame that holds a byte of a segment. Every frame up to it is verified on the way.
    ///
    /// # Errors
    /// There is none that is whole.
    pub(crate) fn frame(&self, place: Place) -> Result<walk::Found, Failure> {
        let path = self.path(place.segment);
        let mut walk =
            Files::new(&self.view, &self.layout, self.log).walk(FileKind::Segment, place.segment)?;
        while let Some(found) = walk.next_frame()? {
            if walk.resume().position > place.position {
                return Ok(found);
            }
        }
        Err(Failure::file(&path, walk.resume().position, "no valid frame at a position where one is needed"))
    }
}

/// Like [`Messages::read`], for a run that was read with its header.
pub(crate) fn decode_run(
    layout: &Layout,
    partition: PartitionId,
    run: &Run,
    bytes: &[u8],
    (first, last): (Offset, Offset),
    each: impl FnMut(Offset, &Entry<'_>),
) -> Result<(), Failure> {
    let (header, body) = (run.header(partition), bytes.get(RUN_HEADER_BYTES..).unwrap_or_default());
    let read = header.check_identity(bytes).map_err(|error| Damage { at: 0, error });
    read.and_then(|()| header.messages(body, first, last, each)).map_err(|damage| {
        if let Some(objects) = remote::loss_in(run.place.segment) {
            return Failure::Plain(objects);
        }
        let (path, begins) =
            (layout.path(FileKind::Segment, run.place.segment), run.place.position + RUN_HEADER_BYTES as u64);
        match path.exists() {
            true => Failure::file(&path, begins + damage.at, damage.error),
            // A daemon writes over dead files once their names are gone.
            false => Failure::file(&path, begins, "it was removed while it was read; try again"),
        }
    })
}

/// Whether a read failed because the data is gone: a missing or truncated file, or a bad sector.
pub(crate) fn is_loss(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof)
        || comb_storage::io::error_number(error) == Some(rustix::io::Errno::IO.raw_os_error())
}
