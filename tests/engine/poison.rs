//! A first failed write poisons the engine: what rests on it is never claimed, nor is anything after it.
//!
//! Method: the real ring behind a wrapper that turns the completion of one chosen write into an error.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use comb_broker::state::State;
use comb_storage::engine::recovery::recover;
use comb_storage::engine::{Engine, EngineSettings, Layout};
use comb_storage::format::delta::Delta;
use comb_storage::io::{
    AlignedBuf, AnyRing, Backend, Completion, DirectFile, OsFs, ReadAt, Ring, SyncMode, Waker, open_ring,
};
use comb_storage::types::{GroupId, LogId, PartitionId, QueueId, Seq};

/// Fails the write with this number, from 1.
struct Failing {
    inner: AnyRing,
    fails: u64,
    writes: Vec<u64>,
}

impl Ring for Failing {
    type File = DirectFile;

    fn write_sync(&mut self, file: &Arc<DirectFile>, position: u64, data: Arc<AlignedBuf>, token: u64) {
        self.writes.push(token);
        self.inner.write_sync(file, position, data, token);
    }

    fn read(&mut self, file: &Arc<dyn ReadAt>, position: u64, bytes: usize, token: u64) {
        self.inner.read(file, position, bytes, token);
    }

    fn submit(&mut self) -> io::Result<()> {
        self.inner.submit()
    }

    fn wait(&mut self, timeout: Option<Duration>, out: &mut Vec<Completion>) -> io::Result<()> {
        self.inner.wait(timeout, out)?;
        let chosen = usize::try_from(self.fails - 1).ok().and_then(|index| self.writes.get(index));
        for completion in out {
            if Some(&completion.token) == chosen {
                let result: io::Result<Option<Bytes>> = Err(io::Error::other("injected EIO"));
                completion.result = result;
            }
        }
        Ok(())
    }

    fn waker(&self) -> Waker {
        self.inner.waker()
    }

    fn name(&self) -> &'static str {
        "failing"
    }
}

#[test]
fn the_first_failed_write_poisons_and_nothing_is_claimed_after_it() {
    let dir = tempfile::TempDir::new().unwrap();
    let settings = EngineSettings { noop_idle_us: 3_600_000_000, tail_cache_bytes: 0, ..super::settings() };
    let fs = OsFs::new(dir.path()).unwrap();
    let layout = Layout::new(dir.path());
    let recovered = recover::<State, OsFs>(&fs, &layout, &settings, LogId(5), &|_, _| {}).unwrap();
    let inner = open_ring(Backend::Auto, 64, SyncMode::default()).unwrap();
    let ring = Failing { inner, fails: 3, writes: Vec::new() };
    // The workers do not run, because the first files are large enough.
    let (_, mut engine, _workers) = super::start_engine(dir.path(), ring, &settings, recovered);
    let stage = |engine: &mut Engine<Failing>, until: Seq| {
        engine.stage(&Delta::NextIds {
            queue: QueueId(until.0),
            partition: PartitionId(1),
            group: GroupId(1),
        });
        assert_eq!(engine.staged(), until);
        engine.submit();
        for _ in 0..500 {
            if engine.watermark() >= until || engine.poison().is_some() {
                break;
            }
            engine.poll(Some(Duration::from_millis(10)));
        }
    };
    stage(&mut engine, Seq(1));
    stage(&mut engine, Seq(2));
    assert_eq!(engine.watermark(), Seq(2));
    assert!(engine.poison().is_none());
    stage(&mut engine, Seq(3));
    assert_eq!(engine.watermark(), Seq(2), "what failed is not claimed");
    assert!(engine.poison().unwrap().0.contains("injected EIO"), "the first cause is kept");
    // Nothing is handed to the kernel any more, and the watermark stands for good.
    engine.stage(&Delta::QueueDeleted(QueueId(9)));
    assert!(!engine.submit());
    engine.poll(Some(Duration::from_millis(20)));
    assert_eq!(engine.watermark(), Seq(2));
    assert!(!engine.close(), "what was staged can never become durable");
    assert_eq!(engine.watermark(), Seq(2));
}
