//! `push`: batches from many connections.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::StatusCode;
use memchr::memmem::Finder;
use tokio::task::JoinSet;

use crate::LoadError;
use crate::args::{Args, Messages, Push};
use crate::body::{Form, Producer, Shape, Template, check_stamped};
use crate::client::Client;
use crate::ids::unix_ms;
use crate::keys::Keys;
use crate::ledger::{LedgerWriter, Stretch};
use crate::resend::{IdSample, SAMPLE_EVERY};
use crate::samples::Samples;
use crate::stats::{Pacer, Report, Tally};
use crate::wire::{self, Counts, Pushed};

static QUEUED: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(br#""status":"queued""#));

/// A number that two runs hardly share: process id and time.
pub(crate) fn run_number() -> u32 {
    let nanos = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |since| since.as_nanos() as u64);
    let mixed = (nanos ^ (u64::from(std::process::id()) << 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 32) as u32
}

/// Collects the tallies of all workers. Each comes to its own end: what it sent last has to be in the ledger.
///
/// # Errors
/// The first worker that could not run.
pub(crate) async fn gather(mut workers: JoinSet<Result<Tally, LoadError>>) -> Result<Tally, LoadError> {
    let mut sum = Ok(Tally::new());
    while let Some(ended) = workers.join_next().await {
        match (ended, &mut sum) {
            (Ok(Ok(tally)), Ok(sum)) => sum.merge(tally),
            (Ok(Err(error)), Ok(_)) => sum = Err(error),
            (Err(error), Ok(sum)) => sum.errors.other("worker_lost", "a worker", &error),
            (_, Err(_)) => {}
        }
    }
    sum
}

/// One pushing connection.
pub(crate) struct Pusher {
    client: Client,
    template: Template,
    messages: Messages,
    shape: Shape,
    producer: Producer,
    keys: Keys,
    accept_204: bool,
    /// Pushers of the run, so that they take turns with the partitions.
    workers: usize,
    requests: u64,
}

impl Pusher {
    /// Connects.
    ///
    /// # Errors
    /// The server is not there, or the payload is too small.
    pub(crate) async fn new(
        args: &Args,
        messages: &Messages,
        keys: &Keys,
        run: u32,
        (worker, workers): (usize, usize),
    ) -> Result<Pusher, LoadError> {
        let form = if messages.binary { Form::Binary } else { Form::Json };
        let &Messages { batch, payload, spread, .. } = messages;
        let shape = Shape { form, batch, payload, spread };
        let producer = Producer { run, number: u16::try_from(worker).unwrap_or(u16::MAX) };
        Ok(Pusher {
            template: Template::new(&messages.queue, producer, shape, messages.fixed_payload.as_deref())?,
            messages: messages.clone(),
            shape,
            client: Client::connect(&args.address).await?,
            producer,
            keys: keys.clone(),
            accept_204: false,
            workers,
            requests: 0,
        })
    }

    /// Who it is.
    pub(crate) fn producer(&self) -> Producer {
        self.producer
    }

    /// Partition of a message of the next request.
    fn partition(&self, index: usize) -> usize {
        let request = usize::try_from(self.requests).unwrap_or(usize::MAX);
        let turn = request.wrapping_mul(self.workers).wrapping_add(usize::from(self.producer.number));
        if self.shape.spread {
            self.keys.partition(turn.wrapping_mul(self.shape.batch).wrapping_add(index))
        } else {
            self.keys.partition(turn)
        }
    }

    /// What the next request will push, by partition.
    pub(crate) fn upcoming(&self) -> impl Iterator<Item = Stretch> {
        let batch = self.shape.batch;
        let (stretches, count) = if self.shape.spread { (batch, 1) } else { (1, batch as u64) };
        let first = self.requests * batch as u64;
        (0..stretches).map(move |index| Stretch {
            producer: self.producer,
            partition: self.partition(index) as u64,
            first: first + index as u64,
            count,
        })
    }

    /// Pushes one batch and counts it; whether the broker answered that all of it is stored. A lost connection is counted
    /// and brought back.
    ///
    /// # Errors
    /// The server did not come back.
    pub(crate) async fn push(&mut self, time_us: u64, tally: &mut Tally) -> Result<bool, LoadError> {
        let first = self.requests * self.shape.batch as u64;
        let mut template = std::mem::take(&mut self.template);
        if let Some(lines) = &self.messages.payload_file {
            let mut numbers =
                first as usize + usize::from(self.producer.number) * lines.len() / self.workers..;
            let next = || lines.get(numbers.next()? % lines.len()).map(String::as_str);
            template = Template::with_payloads(&self.messages.queue, self.producer, self.shape, next)?;
        }
        let unix_ms = unix_ms();
        let id = |sequence| self.messages.ids.make(self.producer, sequence, unix_ms);
        let body = template.fill(|index| self.partition(index), id, first, time_us);
        let confirmed = tally.messages / self.shape.batch as u64;
        let path = self.messages.id_samples.as_ref().filter(|_| confirmed.is_multiple_of(SAMPLE_EVERY));
        let sample = path.map(|path| {
            let index = self.requests % self.shape.batch as u64;
            let (queue, id) = (self.messages.queue.clone(), id(first + index).to_string());
            (
                path,
                IdSample {
                    unix_ms,
                    queue,
                    partition: format!("p{:07x}", self.partition(index as usize)),
                    id,
                },
            )
        });
        self.requests += 1;
        let response = self.client.send("POST", wire::PUSH, body).await;
        self.template = template;
        let stored = match response {
            Ok((status, answer)) => self.judge(status, &answer, tally),
            Err(error) => {
                tally.errors.other("connection_lost", "push", &error);
                self.client.reconnect().await?;
                false
            }
        };
        if stored && let Some((path, sample)) = sample {
            sample.append(path)?;
        }
        Ok(stored)
    }

    fn judge(&self, status: StatusCode, answer: &Bytes, tally: &mut Tally) -> bool {
        tally.requests += 1;
        let batch = self.shape.batch;
        if self.accept_204 && status == StatusCode::NO_CONTENT {
            tally.messages += batch as u64;
            return true;
        }
        if status != StatusCode::CREATED && status != StatusCode::OK {
            tally.errors.status("push", status.as_u16(), answer);
            return false;
        }
        if self.shape.form == Form::Binary {
            let counts: Counts = serde_json::from_slice(answer).unwrap_or_default();
            tally.messages += counts.queued;
            tally.errors.add("item_not_queued", (batch as u64).saturating_sub(counts.queued));
            return counts.queued == batch as u64;
        }
        // Parsing takes half as long as the server needs for the push, so only unusual responses are parsed.
        if answer.starts_with(b"[") && answer.ends_with(b"]") && QUEUED.find_iter(answer).count() == batch {
            tally.messages += batch as u64;
            return true;
        }
        let items: Vec<Pushed> = match wire::parse(answer) {
            Ok(items) => items,
            Err(error) => {
                tally.errors.other("answer_unreadable", "push", &error);
                return false;
            }
        };
        if items.len() != batch {
            tally.errors.other(
                "answer_count",
                "push",
                &format!("{} verdicts for {} messages", items.len(), batch),
            );
            return false;
        }
        let mut all = true;
        for item in items {
            match &*item.status {
                "queued" => tally.messages += 1,
                // Sequences are never sent twice, so the broker is wrong about it.
                word => {
                    all = false;
                    let why = item.error.as_deref().unwrap_or("no reason given");
                    tally.errors.other(&format!("item_{word}"), "push", &why);
                }
            }
        }
        all
    }
}

/// Runs `push`.
///
/// # Errors
/// The server is not there or went away, the ledger cannot be written, the payload is too small.
pub(crate) async fn run(args: &Args, options: &Push) -> Result<Report, LoadError> {
    if options.ledger.is_some() {
        check_stamped(options.messages.payload)?;
    }
    let ledger = options.ledger.as_deref().map(LedgerWriter::open).transpose()?;
    let samples = options.samples.as_deref().map(Samples::open).transpose()?.map(Arc::new);
    let keys = Keys::new(options.messages.partitions, options.messages.zipf, options.messages.seed);
    let run = run_number();
    let mut pushers = Vec::with_capacity(options.connections);
    for worker in 0..options.connections {
        let mut pusher =
            Pusher::new(args, &options.messages, &keys, run, (worker, options.connections)).await?;
        pusher.accept_204 = options.target_204;
        pushers.push(pusher);
    }
    let start = Instant::now();
    let length = Duration::from_secs_f64(options.seconds);
    let mut workers = JoinSet::new();
    for (worker, pusher) in pushers.into_iter().enumerate() {
        let pacer = Pacer::new(options.rate, options.connections, worker, start, length);
        let most = options.messages_max.map(|most| {
            let (requests, others) =
                (most.div_ceil(options.messages.batch as u64), options.connections as u64);
            requests / others + u64::from((worker as u64) < requests % others)
        });
        workers.spawn(work(pusher, pacer, start, most, ledger.clone(), samples.clone()));
    }
    let tally = gather(workers).await;
    let elapsed = start.elapsed();
    if let Some(ledger) = ledger {
        ledger.finish()?;
    }
    Ok(tally?.report(elapsed))
}

async fn work(
    mut pusher: Pusher,
    mut pacer: Pacer,
    start: Instant,
    most: Option<u64>,
    ledger: Option<LedgerWriter>,
    samples: Option<Arc<Samples>>,
) -> Result<Tally, LoadError> {
    let mut tally = Tally::new();
    while pusher.requests < most.unwrap_or(u64::MAX) {
        let Some(begun) = pacer.turn().await else {
            tally.unsent(&pacer, 1);
            break;
        };
        let time_us = begun.saturating_duration_since(start).as_micros() as u64;
        let planned: Vec<Stretch> = ledger.iter().flat_map(|_| pusher.upcoming()).collect();
        let stored = pusher.push(time_us, &mut tally).await;
        let latency = begun.elapsed();
        tally.latency.record(latency);
        for stretch in &planned {
            ledger.iter().try_for_each(|ledger| ledger.line(stretch, matches!(stored, Ok(true))))?;
        }
        if let Some(samples) = &samples {
            samples.record(pusher.producer.number, latency, matches!(stored, Ok(true)))?;
        }
        stored?;
    }
    Ok(tally)
}
