//! Numbers that are counted where things happen and read elsewhere.
//!
//! Purpose: every counter, gauge and distribution of the process; `history` keeps them by the minute.
//!
//! Invariants:
//! - Counting never waits: it is an addition. A queue costs one allocation when something first happens to it.
//! - Counters begin at 0 with the process and only grow. Reading changes none of them.
//!
//! Must not: know requests, records or files.

pub(crate) mod archive;
mod clock;
pub(crate) mod debts;
pub(crate) mod erasure;
pub(crate) mod evidence;
pub(crate) mod history;
mod policies;
pub(crate) mod quotas;
pub(crate) mod rewrites;
pub(crate) mod scrub;
mod streams;
pub(crate) mod tables;
pub(crate) mod tiering;
pub(crate) mod timers;

pub use self::archive::{ArchiveMeters, Problem};
pub use self::debts::{Debt, DebtMeters, KINDS};
pub use self::erasure::Erased;
pub use self::evidence::{EvidenceEvent, EvidenceEvents};
pub use self::history::{History, Minute, QueuePoint, Sums, Window};
pub use self::quotas::PolicyReport;
pub use self::rewrites::Rewrites;
pub use self::scrub::{Finding, ScrubMeters};
pub use self::tables::{TableMeters, Tables};
pub use self::tiering::TieringMeters;
pub use self::timers::{LateQueue, TimerMeters};

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::sync::Mutex;

/// A number that one thread writes and any thread reads.
#[derive(Debug, Default)]
pub struct Number(AtomicU64);

impl Number {
    /// Its value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Sets it.
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Adds to it. Only its one writer may: this is no atomic addition, which would cost several times as much.
    pub fn add(&self, more: u64) {
        self.set(self.get().wrapping_add(more));
    }

    /// Adds to it from any thread.
    pub fn add_shared(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    /// Raises it to a value that is higher.
    pub fn raise(&self, value: u64) {
        if value > self.get() {
            self.set(value);
        }
    }

    /// Takes the value and leaves 0.
    fn take(&self) -> u64 {
        self.0.swap(0, Ordering::Relaxed)
    }
}

/// What is counted for the process and for each queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub enum Event {
    /// A push that is no part of a transaction.
    PushRequests,
    /// A message was stored.
    PushMessages,
    /// A pushed message was there already.
    PushDuplicates,
    /// A pop was answered.
    PopRequests,
    /// A message was handed out.
    PopMessages,
    /// A pop was answered with nothing.
    PopEmpty,
    /// A partition's messages were handed out from a file.
    PopCold,
    /// An ack call; acknowledgements in transactions belong to none.
    AckRequests,
    /// A message was reported as completed.
    AckCompleted,
    /// A message was reported as failed, to be tried again, or for the dead letters.
    AckFailed,
    /// An acknowledgement was refused.
    AckRefused,
    /// A group is through with a message, which may have been acknowledged by a later one.
    Processed,
    /// A message became a dead letter.
    DeadLetters,
    /// A transaction was committed.
    Transactions,
    /// A partition was created.
    PartitionsCreated,
    /// A partition was deleted.
    PartitionsDeleted,
    /// A message expired by `retentionSeconds`.
    ExpiredRetention,
    /// A message expired by `completedRetentionSeconds`.
    ExpiredCompleted,
    /// A message expired by `maxWaitTimeSeconds`.
    ExpiredWait,
    /// A message expired that a group had not read; counted for each such group.
    ExpiredUnread,
    /// Messages of a partition expired.
    Expirations,
    /// A message was passed over because a newer one took its place.
    Conflated,
}

/// How many kinds of events there are.
pub const EVENTS: usize = Event::Conflated as usize + 1;

/// Counters of the process or of a queue. One thread counts.
#[derive(Debug, Default)]
pub struct Flow {
    events: [Number; EVENTS],
    /// Time from push to delivery, in microseconds, summed over the messages that were handed out.
    pub lag_us: Number,
    /// The longest of this minute.
    lag_peak_us: Number,
}

impl Flow {
    /// Counts events.
    pub fn add(&self, event: Event, more: u64) {
        if let Some(count) = self.events.get(event as usize) {
            count.add(more);
        }
    }

    /// Notes how old so many messages were when they were handed out.
    pub fn lagged(&self, messages: u64, lag_us: u64) {
        self.lag_us.add(lag_us.saturating_mul(messages));
        self.lag_peak_us.raise(lag_us);
    }

    /// How often something happened.
    #[must_use]
    pub fn get(&self, event: Event) -> u64 {
        self.events.get(event as usize).map_or(0, Number::get)
    }
}

/// A queue's meters, from its first event to its deletion.
#[derive(Debug)]
pub struct QueueMeter {
    /// Its name.
    pub name: Arc<str>,
    /// What happened.
    pub flow: Flow,
    /// Polls that wait for it.
    pub parked: Number,
    /// Its partitions.
    pub partitions: Number,
    /// It was deleted; nothing is counted any more.
    pub gone: AtomicBool,
}

/// A distribution: how many values were how large.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static [u64],
    /// One for each bound and one for what is above them all.
    counts: Vec<Number>,
    sum: Number,
}

impl Histogram {
    /// Bounds for times in microseconds.
    const TIMES: &'static [u64] = &[
        100, 250, 500, 1000, 2500, 5000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
        2_500_000, 10_000_000,
    ];
    /// Bounds for bytes.
    const BYTES: &'static [u64] = &[4096, 16_384, 65_536, 262_144, 1 << 20, 4 << 20, 16 << 20, 64 << 20];
    /// Bounds for numbers of things.
    const NUMBERS: &'static [u64] = &[1, 4, 16, 64, 256, 1024, 4096, 16_384];

    fn new(bounds: &'static [u64]) -> Histogram {
        let counts = (0..=bounds.len()).map(|_| Number::default()).collect();
        Histogram { bounds, counts, sum: Number::default() }
    }

    /// Takes a value in, from any thread.
    pub fn note(&self, value: u64) {
        let at = self.bounds.partition_point(|bound| *bound < value);
        if let Some(count) = self.counts.get(at) {
            count.add_shared(1);
        }
        self.sum.add_shared(value);
    }

    /// Sum of all values.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.sum.get()
    }

    /// How many values there were up to each bound and above the one before; the last has no bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<u64>, u64)> {
        let bounds = self.bounds.iter().copied().map(Some).chain([None]);
        bounds.zip(self.counts.iter().map(Number::get))
    }
}

/// A histogram of times in microseconds.
impl Default for Histogram {
    fn default() -> Histogram {
        Histogram::new(Histogram::TIMES)
    }
}

/// What the engine measures of its group commits.
#[derive(Debug)]
pub struct Commits {
    /// Time from the hand-over to the kernel until everything was written and synced, in microseconds.
    pub sync_us: Histogram,
    /// Records and runs of a group.
    pub entries: Histogram,
    /// Bytes written for a group.
    pub bytes: Histogram,
}

impl Default for Commits {
    fn default() -> Commits {
        let (entries, bytes) = (Histogram::new(Histogram::NUMBERS), Histogram::new(Histogram::BYTES));
        Commits { sync_us: Histogram::default(), entries, bytes }
    }
}

/// What HTTP measures.
#[derive(Debug, Default)]
pub struct Requests {
    /// Time that pushes took from the complete request to the verdict, in microseconds.
    pub push_us: Histogram,
    /// The same for pops that did not wait for messages.
    pub pop_us: Histogram,
    /// The same for acks and transactions.
    pub ack_us: Histogram,
    /// Pushes, pops, acks and transactions that took long.
    pub slow: Number,
    /// Answers below 400.
    pub ok: Number,
    /// Answers that refuse a request for what it is.
    pub invalid: Number,
    /// Answers that ask to come back later.
    pub overloaded: Number,
    /// Answers that say that the disk is full.
    pub storage_full: Number,
    /// Other answers that say that something is wrong here.
    pub failed: Number,
    /// Timers of the scheduler that were looked at.
    pub timers: Number,
    /// How late they fired, in microseconds.
    pub late_us: Number,
    /// How late one of them fired at most in this minute.
    pub late_peak_us: Number,
}

impl Requests {
    /// Counts an answer with this status.
    pub fn answered(&self, status: u16) {
        let answers = match status {
            ..400 => &self.ok,
            429 => &self.overloaded,
            507 => &self.storage_full,
            500.. => &self.failed,
            _ => &self.invalid,
        };
        answers.add_shared(1);
    }

    /// All answers.
    #[must_use]
    pub fn all(&self) -> u64 {
        [&self.ok, &self.invalid, &self.overloaded, &self.storage_full, &self.failed]
            .into_iter()
            .map(Number::get)
            .sum()
    }
}

/// All meters of the process.
#[derive(Debug, Default)]
pub struct Meters {
    pub rewrites: rewrites::Rewrites,
    pub erasure: erasure::ErasureMeters,
    /// What happened to all queues together, deleted ones included.
    pub flow: Flow,
    /// Transactions that rolled back.
    pub rolled_back: Number,
    /// Times that a pop or fetch met an unreadable message.
    pub corrupt_reads: Number,
    /// The numbers of the segment and the cursor file to which the last frames went, or 0 before the first.
    pub written_files: [Number; 2],
    /// Whether the space of those files is still reserved.
    pub reservation: crate::io::reservation::Reservation,
    /// Polls that wait.
    pub parked: Number,
    /// Commands that storage took and did not answer, parked polls and fetches excepted.
    pub unanswered: Number,
    /// Consumer groups with a contract.
    pub contracts: Number,
    pub evidence: evidence::EvidenceEvents,
    /// Group commits.
    pub commits: Commits,
    /// Requests.
    pub requests: Requests,
    pub policies: policies::PolicyMeters,
    pub scrub: scrub::ScrubMeters,
    pub tiering: tiering::TieringMeters,
    pub archive: archive::ArchiveMeters,
    pub locks: streams::LockMeters,
    pub streams: streams::StreamMeters,
    pub timers: timers::TimerMeters,
    pub tables: tables::Tables,
    pub debts: debts::DebtMeters,
    pub clock: clock::ClockMeters,
    pub problems: crate::problems::Board,
    /// Storage steps and index lookups.
    pub steps: Steps,
    /// Queues that the history does not know of yet.
    new_queues: Mutex<Vec<Arc<QueueMeter>>>,
}

/// The work of the storage thread and of the lookup thread.
#[derive(Debug, Default)]
pub struct Steps {
    /// Time that a step of the storage thread took, without its wait for work.
    pub duration_us: Histogram,
    /// Lookups in index files.
    pub lookups: Number,
    /// Index pages that were read and verified for them.
    pub index_pages: Number,
}

impl Meters {
    /// Meters for a queue. The lock is held for a moment, once in the life of a queue.
    pub fn queue(&self, name: &Arc<str>, partitions: u64) -> Arc<QueueMeter> {
        let meter = Arc::new(QueueMeter {
            name: Arc::clone(name),
            flow: Flow::default(),
            parked: Number::default(),
            partitions: Number::default(),
            gone: AtomicBool::new(false),
        });
        meter.partitions.set(partitions);
        let mut new = self.new_queues.lock();
        if new.len() == new.capacity() {
            new.retain(|meter| !meter.gone.load(Ordering::Relaxed)); // before it takes more room
        }
        new.push(Arc::clone(&meter));
        meter
    }

    fn take_new_queues(&self) -> Vec<Arc<QueueMeter>> {
        std::mem::take(&mut *self.new_queues.lock())
    }
}
