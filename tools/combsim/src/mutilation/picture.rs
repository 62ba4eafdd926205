//! What a start finds in a directory: every record of the state, and every message that can be read.

use std::collections::BTreeMap;
use std::path::Path;

use comb_broker::state::State;
use comb_storage::engine::recovery::{RecoveryError, recover};
use comb_storage::engine::{Ask, EngineSettings, Layout, LookedUp, LookupWorker, Machine as _};
use comb_storage::format::file_header::FileKind;
use comb_storage::format::run::RUN_HEADER_BYTES;
use comb_storage::index::{Found, Lookup, Run};
use comb_storage::io::sim::{SimDisk, SimFs};
use comb_storage::io::{Fs as _, OpenMode, ReadAt as _};
use comb_storage::types::{FileNumber, LogId, Offset, PartitionId, Seq};
use xxhash_rust::xxh3::xxh3_64;

/// A partition and an offset.
pub(super) type Place = (PartitionId, u64);

/// Everything that a start finds.
#[derive(Clone, Debug)]
pub(super) struct Picture {
    pub(super) last_seq: Seq,
    pub(super) cut: Option<Seq>,
    pub(super) records: Vec<String>,
    /// A hash of each message, or the segment in which it cannot be read.
    pub(super) messages: BTreeMap<Place, Result<u64, FileNumber>>,
}

struct Reader {
    fs: SimFs,
    layout: Layout,
    worker: LookupWorker<SimFs>,
    state: State,
}

/// Starts on a disk, and reads everything.
pub(super) fn picture(
    disk: &SimDisk,
    data: &Path,
    settings: &EngineSettings,
) -> Result<Picture, RecoveryError> {
    let (fs, layout) = (disk.fs(), Layout::new(data));
    let recovered = recover::<State, _>(&fs, &layout, settings, LogId(1), &|_, _| {})?;
    let state = recovered.machine;
    let mut records = Vec::new();
    state.snapshot(&mut |delta| records.push(format!("{delta:?}")));
    records.sort();
    let partitions: Vec<PartitionId> = state.partitions().values().map(|partition| partition.id).collect();
    let worker = LookupWorker::new(fs.clone(), layout.clone(), recovered.parts.log);
    let mut reader = Reader { fs, layout, worker, state };
    let mut messages = BTreeMap::new();
    for partition in partitions {
        reader.read(partition, &mut messages);
    }
    Ok(Picture { last_seq: recovered.parts.last_seq, cut: recovered.report.cut, records, messages })
}

impl Reader {
    /// The run that holds an offset, or the first one behind it.
    fn run(&mut self, partition: PartitionId, offset: Offset) -> Result<Option<Run>, FileNumber> {
        loop {
            let Some(known) = self.state.partitions().get(&partition) else { return Ok(None) };
            let lookup: Lookup = match self.state.runs(known, offset).next() {
                None => return Ok(None),
                Some(Ok(run)) => return Ok(Some(run)),
                Some(Err(lookup)) => lookup,
            };
            let segment = lookup.segment().expect("a lookup of runs names its segment");
            match self.worker.work(Ask::Look { key: 0, lookups: vec![lookup] }) {
                Some(LookedUp::Index(_, answers)) => match answers.into_iter().next() {
                    Some((_, Ok(Found::Runs(runs)))) => self.state.index_mut().cold.insert(partition, runs),
                    _ => return Err(segment),
                },
                _ => return Err(segment),
            }
        }
    }

    fn read(&mut self, id: PartitionId, messages: &mut BTreeMap<Place, Result<u64, FileNumber>>) {
        let Some((mut offset, end)) = self.state.partitions().get(&id).map(|known| (known.start, known.next))
        else {
            return;
        };
        while offset < end {
            let run = match self.run(id, offset) {
                Ok(None) => return,
                Ok(Some(run)) => run,
                Err(segment) => {
                    messages.insert((id, offset.0), Err(segment));
                    offset = offset.next();
                    continue;
                }
            };
            for at in run.base.max(offset).0..run.end().0 {
                let read = self.message(id, &run, Offset(at));
                messages.insert((id, at), read.ok_or(run.place.segment));
            }
            offset = run.end();
        }
    }

    /// A message as a consumer would get it.
    fn message(&self, partition: PartitionId, run: &Run, offset: Offset) -> Option<u64> {
        let path = self.layout.path(FileKind::Segment, run.place.segment);
        let file = self.fs.open(&path, OpenMode::Read).and_then(comb_storage::log::Content::new).ok()?;
        let read = file.read_at(run.place.position, RUN_HEADER_BYTES + run.bytes as usize).ok()?;
        let header = run.header(partition);
        header.check_identity(&read).ok()?;
        let mut hash = None;
        let read = header.messages(read.get(RUN_HEADER_BYTES..)?, offset, offset, |_, entry| {
            hash = Some(xxh3_64(format!("{entry:?}").as_bytes()));
        });
        read.ok().and(hash)
    }
}
