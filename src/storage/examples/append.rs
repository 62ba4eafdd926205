//! Appends two messages, commits them, reopens the directory and reads them.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use comb_storage::engine::recovery::recover;
use comb_storage::engine::start::{Contents, Environment, start};
use comb_storage::engine::{
    Engine, EngineSettings, Impossible, Layout, Machine, Room, SnapshotCursor, Source,
};
use comb_storage::format::delta::Delta;
use comb_storage::format::entry::Entry;
use comb_storage::format::id_hash;
use comb_storage::format::index::{IndexInfo, SpanRow};
use comb_storage::format::run::{Packing, RUN_HEADER_BYTES, RunForm, RunHeader};
use comb_storage::index::{Index, Place, Run};
use comb_storage::io::{AnyRing, Backend, Clock, LockGuard, OsFs, Ring as _, SyncMode, entropy, open_ring};
use comb_storage::types::{FileNumber, IdHash, LogId, MessageId, Offset, PartitionId, WallTime};

const PARTITION: PartitionId = PartitionId(1);

/// The state that recovery rebuilds.
#[derive(Default)]
struct State {
    /// The runs of the only partition.
    runs: Vec<Run>,
    /// A broker adds its runs here, to find them by offset and by id.
    index: Index,
}

impl Machine for State {
    fn apply_run(
        &mut self,
        run: &RunHeader,
        _: &[(IdHash, MessageId)],
        place: Place,
    ) -> Result<(), Impossible> {
        let RunHeader { base, count, bytes, packing, created, logged, .. } = *run;
        self.runs.push(Run { base, count, bytes, packing, created, logged, place });
        Ok(())
    }

    // This program stages no records and takes no checkpoint, so recovery replays every run and needs nothing else.
    fn apply(&mut self, _: &Delta<'_>) -> Result<(), Impossible> {
        Ok(())
    }
    fn attach_segment(&mut self, _: &IndexInfo) {}
    fn attach_span(&mut self, _: FileNumber, _: &SpanRow, _: &dyn Fn(Offset) -> Option<u64>) {}
    fn is_dropped(&self, _: FileNumber) -> bool {
        false
    }
    fn forget_notes(&mut self) {}
    fn verify(&self) -> Result<(), Impossible> {
        Ok(())
    }
    fn set_catching_up(&mut self, _: bool) {}
    fn snapshot_slice(&self, _: &mut SnapshotCursor, _: usize, _: &mut dyn FnMut(&Delta<'_>)) -> bool {
        true
    }
}

type Outcome = Result<(), Box<dyn Error>>;

/// Recovers or creates the directory, runs `work` on its engine, and shuts down.
fn with_log(
    directory: &Path,
    work: impl FnOnce(&mut Engine<AnyRing>, LogId, &mut State) -> Outcome,
) -> Outcome {
    let _lock = LockGuard::acquire(directory)?;
    let (fs, layout, settings) = (OsFs::new(directory)?, Layout::new(directory), EngineSettings::small());
    let new_log = LogId(u128::from_le_bytes(entropy::random_bytes()));
    let recovered = recover::<State, _>(&fs, &layout, &settings, new_log, &|_, _| {})?;
    let (log, ring) = (recovered.parts.log, open_ring(Backend::Auto, 64, SyncMode::default())?);

    let waker = ring.waker();
    let environment = Environment { fs, layout, ring, clock: Clock::system(), shared: Default::default() };
    let (mut state, mut engine, workers) =
        start(environment, &settings, recovered, |state| Contents::of(&mut state.index))?;
    let join_workers = workers.spawn(&waker)?;

    let outcome = work(&mut engine, log, &mut state).and_then(|()| drive(&mut engine, Engine::close));
    drop(engine);
    join_workers();
    outcome
}

/// Submits what is staged and collects finished writes, until `is_done` holds or a write fails.
fn drive(engine: &mut Engine<AnyRing>, is_done: impl Fn(&mut Engine<AnyRing>) -> bool) -> Outcome {
    while !is_done(engine) {
        engine.submit();
        engine.poll(Some(Duration::from_millis(10)));
        if let Some(poison) = engine.poison() {
            return Err(format!("{poison:?}").into());
        }
    }
    Ok(())
}

fn main() -> Outcome {
    let directory = tempfile::tempdir()?;
    let payloads = [b"first".as_slice(), b"second"];

    with_log(directory.path(), |engine, log, state| {
        for (offset, payload) in (0..).zip(payloads) {
            // Encode the message, and stage it as a run of one in the open commit.
            let id = MessageId(offset.into());
            let (text, mut entry) = (id.text(), Vec::new());
            let hash = id_hash(log, &text);
            Entry { id, hash, transaction_id: text.into(), trace: None, producer: None, payload }
                .encode(&mut entry);
            drive(engine, |engine| {
                matches!(engine.room((RUN_HEADER_BYTES + entry.len()) as u64, 0), Room::Now)
            })?;
            let run = RunHeader {
                form: RunForm::Pushed,
                packing: Packing::NONE,
                partition: PARTITION,
                base: Offset(offset),
                count: 1,
                bytes: entry.len().try_into()?,
                created: WallTime(1 + offset),
                logged: engine.log_time(),
            };
            let place = engine.stage_run(&run, &[&entry]);
            state.apply_run(&run, &[(hash, id)], place)?;
        }
        // Both messages are durable when the watermark reaches their commit.
        let seq = engine.staged();
        drive(engine, |engine| engine.watermark() >= seq)
    })?;

    with_log(directory.path(), |engine, _, state| {
        assert_eq!(state.runs.len(), payloads.len());
        for (run, payload) in state.runs.iter().zip(payloads) {
            let body = match engine.source(run) {
                Source::Memory(body) => body,
                Source::File { file, position, bytes } => file.read_at(position, bytes as usize)?,
            };
            // The checksum also covers the partition and the offset, so a misdirected write is detected.
            let (entry, _) = Entry::decode_at(&body, PARTITION, run.base)?;
            assert_eq!(entry.payload, payload);
        }
        Ok(())
    })
}
