//! `pipeline`: producers and consumers at the same time, and whether each message came, once and in order.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use crate::LoadError;
use crate::args::{Args, Pipeline};
use crate::body::check_stamped;
use crate::client::{Client, allow_connections};
use crate::consume::{acknowledge, messages, pop};
use crate::keys::Keys;
use crate::ledger::Ledger;
use crate::push::{Pusher, gather, run_number};
use crate::stats::{Latency, Pacer, Report, Tally};
use crate::verify::{conclude, judge};
use crate::wire::{self, Pop};

/// Interval between checks of the backlog.
const BACKLOG_POLL: Duration = Duration::from_millis(5);

/// A producer of an observed run prunes the ledger after this many requests.
const PRUNE_EVERY: u64 = 1024;

/// What has happened since an observer last took this value.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) acknowledged: u64,
    pub(crate) confirmed_pushes: u64,
    /// For each failed push, when its connection was used before.
    pub(crate) failed_pushes: Vec<Instant>,
    /// From when a push was due to its response.
    pub(crate) push: Latency,
    /// From when a push was due to the delivery of each message.
    pub(crate) delivery: Latency,
}

/// What all workers share.
struct Shared {
    progress: Option<Arc<Mutex<Progress>>>,
    start: Instant,
    /// When consumers do not pop.
    pause: Option<Range<Instant>>,
    /// Messages that may still be pushed before consumers have to catch up.
    room: Semaphore,
    ledger: Mutex<Ledger>,
    /// When the last message was acknowledged, in microseconds after the start.
    last_us: AtomicU64,
    stop: watch::Sender<bool>,
}

impl Shared {
    fn observe(&self, update: impl FnOnce(&mut Progress)) {
        if let Some(progress) = &self.progress {
            update(&mut progress.lock().unwrap_or_else(PoisonError::into_inner));
        }
    }

    fn now_us(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }

    /// Held for moments, never over an await.
    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs `pipeline`.
///
/// # Errors
/// The server is not there or went away, the payload is too small.
pub(crate) async fn run(
    args: &Args,
    options: &Pipeline,
    progress: Option<Arc<Mutex<Progress>>>,
) -> Result<Report, LoadError> {
    check_stamped(options.messages.payload)?;
    allow_connections(options.producers + options.consumers)?;
    let keys = Keys::new(options.messages.partitions, options.messages.zipf, options.messages.seed);
    let run = run_number();
    let mut pushers = Vec::with_capacity(options.producers);
    for worker in 0..options.producers {
        pushers.push(Pusher::new(args, &options.messages, &keys, run, (worker, options.producers)).await?);
    }
    let mut clients = Vec::with_capacity(options.consumers);
    for _ in 0..options.consumers {
        clients.push(Client::connect(&args.address).await?);
    }
    let path: Arc<str> = Pop {
        queue: &options.messages.queue,
        group: options.group.as_deref(),
        batch: options.pop_batch,
        claim: options.claim,
        wait_ms: Some((options.wait * 1e3) as u32),
        auto_ack: false,
        reserve: false,
    }
    .path()
    .into();
    let start = Instant::now() + Duration::from_secs_f64(options.head_start.unwrap_or(0.0));
    let pause = options.pause.map(|length| {
        let after = options.pause_after.map(Duration::from_secs_f64);
        let end = start + after.unwrap_or_default() + Duration::from_secs_f64(length);
        after.map_or_else(Instant::now, |after| start + after)..end
    });
    let ahead = if pause.is_some() { usize::MAX } else { options.ahead };
    let room = ahead.max(options.producers).saturating_mul(options.messages.batch);
    let shared = Arc::new(Shared {
        progress,
        start,
        pause,
        // Redeliveries return extra permits, which must not overflow the semaphore.
        room: Semaphore::new(room.min(Semaphore::MAX_PERMITS / 2)),
        ledger: Mutex::default(),
        last_us: AtomicU64::new(0),
        stop: watch::Sender::new(false),
    });
    let length = Duration::from_secs_f64(options.seconds);
    let mut consumers = JoinSet::new();
    for client in clients {
        consumers.spawn(consume(Arc::clone(&shared), client, Arc::clone(&path), options.group.clone()));
    }

    tokio::time::sleep_until(shared.start.into()).await;
    let mut producers = JoinSet::new();
    for (worker, pusher) in pushers.into_iter().enumerate() {
        let pacer = Pacer::new(options.rate, options.producers, worker, shared.start, length);
        producers.spawn(produce(Arc::clone(&shared), pusher, pacer, options.messages.batch));
    }

    // Consumers that stop early with an error would leave producers waiting for room.
    let producing = async {
        let (mut tally, catch_up) =
            tokio::try_join!(gather(producers), async { Ok(watch_catch_up(&shared, options).await) })?;
        tally.merge(catch_up);
        let deadline = Instant::now() + Duration::from_secs_f64(options.grace);
        while shared.ledger().backlog() > 0 && Instant::now() < deadline {
            tokio::time::sleep(BACKLOG_POLL).await;
        }
        shared.stop.send_replace(true);
        Ok(tally)
    };
    let consuming = async {
        let tally = gather(consumers).await;
        shared.room.close();
        tally
    };
    let (produced, consumed) = tokio::try_join!(producing, consuming)?;
    let mut tally = consumed;
    tally.merge(produced);
    conclude(&shared.ledger(), &mut tally);
    Ok(tally.report(Duration::from_micros(shared.last_us.load(Ordering::SeqCst))))
}

/// Waits for the end of the pause, then measures how long consumers take to catch up while producers continue.
async fn watch_catch_up(shared: &Shared, options: &Pipeline) -> Tally {
    let mut tally = Tally::new();
    let Some(pause) = &shared.pause else { return tally };
    tokio::time::sleep_until(pause.end.into()).await;
    tally.count("backlog_after_pause", shared.ledger().backlog());
    while shared.start.elapsed().as_secs_f64() < options.seconds {
        if shared.ledger().backlog() <= (options.consumers * options.pop_batch) as u64 {
            tally.count("catch_up_ms", pause.end.elapsed().as_millis() as u64);
            if options.until_caught_up {
                shared.room.close();
            }
            return tally;
        }
        tokio::time::sleep(BACKLOG_POLL).await;
    }
    if options.until_caught_up {
        let text = format!("{} messages were undelivered when --seconds elapsed", shared.ledger().backlog());
        tally.errors.other("not_caught_up", "catching up", &text);
    }
    tally
}

async fn produce(
    shared: Arc<Shared>,
    mut pusher: Pusher,
    mut pacer: Pacer,
    batch: usize,
) -> Result<Tally, LoadError> {
    let mut tally = Tally::new();
    let permits = u32::try_from(batch).unwrap_or(u32::MAX);
    let mut last_used = Instant::now();
    while let Some(begun) = pacer.turn().await {
        let Ok(room) = shared.room.acquire_many(permits).await else { break };
        room.forget();
        // Paced messages count from when they were due, so that waiting for room shows as latency.
        let stamp = if pacer.paced() {
            begun.saturating_duration_since(shared.start).as_micros() as u64
        } else {
            shared.now_us()
        };
        let sent = Instant::now();
        let mut stretches = 0;
        for stretch in pusher.upcoming() {
            shared.ledger().expect(stretch, false);
            stretches += 1;
        }
        let stored = pusher.push(stamp, &mut tally).await?;
        tally.other("push_us", sent.elapsed());
        shared.observe(|progress| {
            progress.push.record(begun.elapsed());
            progress.confirmed_pushes += u64::from(stored);
            progress.failed_pushes.extend((!stored).then_some(last_used));
        });
        last_used = Instant::now();
        if shared.progress.is_some() && tally.requests.is_multiple_of(PRUNE_EVERY) {
            shared.ledger().prune();
        }
        if stored {
            shared.ledger().stored(pusher.producer(), stretches);
        } else {
            // Nobody will hand that room back.
            shared.room.add_permits(batch);
        }
    }
    if !shared.room.is_closed() {
        tally.unsent(&pacer, batch as u64);
    }
    tally.messages = 0;
    Ok(tally)
}

async fn consume(
    shared: Arc<Shared>,
    mut client: Client,
    path: Arc<str>,
    group: Option<String>,
) -> Result<Tally, LoadError> {
    let mut tally = Tally::new();
    let mut stop = shared.stop.subscribe();
    loop {
        if let Some(pause) = shared.pause.as_ref().filter(|pause| pause.contains(&Instant::now())) {
            tokio::time::sleep_until(pause.end.into()).await;
        }
        let popped = tokio::select! {
            popped = pop(&mut client, &path, &mut tally) => popped?,
            _ = stop.wait_for(|stop| *stop) => return Ok(tally),
        };
        let Some(answer) = popped else { continue };
        let now_us = shared.now_us();
        let messages = messages(&answer, &mut tally);
        if messages.is_empty() {
            continue;
        }
        let mut own = 0;
        for message in &messages {
            if let Some(stamp) = judge(&mut shared.ledger(), message, &mut tally) {
                own += 1;
                let latency = Duration::from_micros(now_us.saturating_sub(stamp.time_us));
                tally.latency.record(latency);
                shared.observe(|progress| progress.delivery.record(latency));
            }
        }
        let asked = Instant::now();
        let body = wire::ack_batch_body(&messages, group.as_deref());
        let acknowledged =
            acknowledge(&mut client, wire::ACK_BATCH, body, messages.len(), &mut tally).await?;
        tally.messages += acknowledged;
        tally.count("unconfirmed_acks", (messages.len() as u64).saturating_sub(acknowledged));
        shared.observe(|progress| progress.acknowledged += acknowledged);
        tally.other("ack_us", asked.elapsed());
        shared.last_us.fetch_max(shared.now_us(), Ordering::SeqCst);
        shared.room.add_permits(own);
    }
}
