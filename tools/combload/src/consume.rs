//! `drain`, `ack` and `transact`: pop and acknowledge until nothing is left.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::StatusCode;
use tokio::task::JoinSet;

use crate::args::{Args, Drain};
use crate::client::{Client, SendError};
use crate::ledger::Ledger;
use crate::push::gather;
use crate::stats::{Pacer, Report, Tally};
use crate::verify::{conclude, judge};
use crate::wire::{self, Acked, AckedAndPopped, Message, Pop, Popped};
use crate::{LoadError, attempts, transact};

/// Pause before another look at a queue that is empty while others still hold leases.
const EMPTY_PAUSE: Duration = Duration::from_millis(2);

/// Pause after a bad answer, so that a server in trouble is not hammered.
const TROUBLE_PAUSE: Duration = Duration::from_millis(100);

/// Pops once. `None`: nothing there, or trouble that was counted.
///
/// # Errors
/// The server did not come back.
pub(crate) async fn pop(
    client: &mut Client,
    path: &str,
    tally: &mut Tally,
) -> Result<Option<Bytes>, LoadError> {
    match client.get(path).await {
        Ok((StatusCode::OK, answer)) => {
            tally.requests += 1;
            Ok(Some(answer))
        }
        Ok((StatusCode::NO_CONTENT, _)) => {
            tally.requests += 1;
            tally.count("empty_pops", 1);
            Ok(None)
        }
        Ok((status, answer)) => {
            tally.requests += 1;
            tally.errors.status("pop", status.as_u16(), &answer);
            tokio::time::sleep(TROUBLE_PAUSE).await;
            Ok(None)
        }
        Err(error) => lost(client, "pop", &error, tally).await.map(|()| None),
    }
}

/// The messages of a pop's answer; an unreadable one is counted and empty.
pub(crate) fn messages<'a>(answer: &'a Bytes, tally: &mut Tally) -> Vec<Message<'a>> {
    match wire::parse::<Popped<'a>>(answer) {
        Ok(popped) => popped.messages,
        Err(error) => {
            tally.errors.other("answer_unreadable", "pop", &error);
            Vec::new()
        }
    }
}

/// Sends an acknowledgement of `count` messages and counts its verdicts. Returns how many succeeded.
///
/// # Errors
/// The server did not come back.
pub(crate) async fn acknowledge(
    client: &mut Client,
    path: &str,
    body: Bytes,
    count: usize,
    tally: &mut Tally,
) -> Result<u64, LoadError> {
    let Some(answer) = post(client, path, body, tally).await? else { return Ok(0) };
    Ok(parse(path, &answer, tally).map_or(0, |verdicts| count_verdicts(verdicts, count, tally)))
}

/// Returns the body of a successful response, and counts any other outcome as an error.
pub(crate) async fn post(
    client: &mut Client,
    path: &str,
    body: Bytes,
    tally: &mut Tally,
) -> Result<Option<Bytes>, LoadError> {
    let (status, answer) = match client.post(path, body).await {
        Ok(answered) => answered,
        Err(error) => return lost(client, path, &error, tally).await.map(|()| None),
    };
    tally.requests += 1;
    if status != StatusCode::OK {
        tally.errors.status(path, status.as_u16(), &answer);
        return Ok(None);
    }
    Ok(Some(answer))
}

/// Parses a response from `path`, or counts an error.
pub(crate) fn parse<'a, T: serde::Deserialize<'a>>(
    path: &str,
    answer: &'a Bytes,
    tally: &mut Tally,
) -> Option<T> {
    wire::parse(answer).map_err(|error| tally.errors.other("answer_unreadable", path, &error)).ok()
}

fn count_verdicts(verdicts: Vec<Acked<'_>>, count: usize, tally: &mut Tally) -> u64 {
    if verdicts.len() != count {
        tally.errors.other("answer_count", "ack", &format!("{} verdicts for {count} items", verdicts.len()));
    }
    let mut good = 0;
    for verdict in verdicts {
        if verdict.success {
            good += 1;
        } else {
            let why = verdict.error.as_deref().unwrap_or("no reason given");
            tally.errors.other("ack_refused", "ack", &why);
        }
    }
    good
}

async fn lost(
    client: &mut Client,
    doing: &str,
    error: &SendError,
    tally: &mut Tally,
) -> Result<(), LoadError> {
    tally.errors.other("connection_lost", doing, error);
    client.reconnect().await
}

/// Runs `drain`: one acknowledgement per pop.
///
/// # Errors
/// The server is not there or went away.
pub(crate) async fn drain(args: &Args, options: &Drain) -> Result<Report, LoadError> {
    run(args, options, Mode::Batches).await
}

/// Runs `ack`: one acknowledgement per message.
///
/// # Errors
/// The server is not there or went away.
pub(crate) async fn ack(args: &Args, options: &Drain) -> Result<Report, LoadError> {
    run(args, options, Mode::Singles).await
}

/// Runs `transact`: one transaction per message.
///
/// # Errors
/// The server is unreachable.
pub(crate) async fn transact(args: &Args, options: &Drain) -> Result<Report, LoadError> {
    run(args, options, Mode::Transactions).await
}

/// How messages are acknowledged.
#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Batches,
    Singles,
    Transactions,
}

async fn run(args: &Args, options: &Drain, mode: Mode) -> Result<Report, LoadError> {
    let ledger = options.ledger.as_deref().map(Ledger::read).transpose()?.map(Mutex::new).map(Arc::new);
    let (mut tally, elapsed) = consume(args, options, mode, ledger.as_ref()).await?;
    if let Some(ledger) = ledger {
        conclude(&ledger.lock().unwrap_or_else(PoisonError::into_inner), &mut tally);
    }
    Ok(tally.report(elapsed))
}

/// Drains a queue that holds only the messages of `ledger`, and leaves it to the caller to count the missing ones.
pub(crate) async fn drain_part(
    args: &Args,
    options: &Drain,
    ledger: &Arc<Mutex<Ledger>>,
) -> Result<Report, LoadError> {
    let (mut tally, elapsed) = consume(args, options, Mode::Batches, Some(ledger)).await?;
    tally.errors.add("foreign", tally.counts.remove("foreign").unwrap_or(0));
    Ok(tally.report(elapsed))
}

async fn consume(
    args: &Args,
    options: &Drain,
    mode: Mode,
    ledger: Option<&Arc<Mutex<Ledger>>>,
) -> Result<(Tally, Duration), LoadError> {
    let single = mode != Mode::Batches;
    let mut clients = Vec::with_capacity(options.connections);
    for _ in 0..options.connections {
        clients.push(Client::connect(&args.address).await?);
    }
    let records_attempts = match (&options.group, clients.first_mut()) {
        (Some(group), Some(client)) if options.reserve => {
            attempts::are_required(client, &options.queue, group).await?
        }
        _ => false,
    };
    let pop = Pop {
        queue: &options.queue,
        group: options.group.as_deref(),
        batch: options.batch,
        claim: options.claim,
        wait_ms: None,
        auto_ack: false,
        reserve: options.reserve,
    };
    let path: Arc<str> = pop.path().into();
    let start = Instant::now();
    let length = Duration::from_secs_f64(options.seconds);
    let holding = Arc::new(AtomicUsize::new(0));
    let mut workers = JoinSet::new();
    for (worker, client) in clients.into_iter().enumerate() {
        let pacer = |rate| Pacer::new(rate, options.connections, worker, start, length);
        let work = Work {
            path: Arc::clone(&path),
            ack_and_pop: options.ack_and_pop.then(|| pop.ack_and_pop_path().into()),
            group: options.group.clone(),
            records_attempts,
            output: (mode == Mode::Transactions).then(|| format!("{}.out", options.queue)),
            pops: pacer(options.rate.filter(|_| !single)),
            acks: single.then(|| pacer(options.rate)),
            holding: Arc::clone(&holding),
            ledger: ledger.cloned(),
        };
        workers.spawn(work.run(client));
    }
    Ok((gather(workers).await?, start.elapsed()))
}

struct Work {
    path: Arc<str>,
    /// The path of the combined request, if it is used.
    ack_and_pop: Option<Arc<str>>,
    group: Option<String>,
    records_attempts: bool,
    /// The queue that transactions push to, if they are used.
    output: Option<String>,
    /// When it pops.
    pops: Pacer,
    /// When it acknowledges, if each message is by itself.
    acks: Option<Pacer>,
    /// Workers that hold a lease.
    holding: Arc<AtomicUsize>,
    ledger: Option<Arc<Mutex<Ledger>>>,
}

impl Work {
    async fn run(mut self, mut client: Client) -> Result<Tally, LoadError> {
        let mut tally = Tally::new();
        while let Some(begun) = self.pops.turn().await {
            let Some((answer, begun)) = self.pop(&mut client, begun, &mut tally).await? else {
                return Ok(tally);
            };
            self.holding.fetch_add(1, Ordering::SeqCst);
            let done = self.settle(&mut client, &answer, begun, &mut tally).await;
            self.holding.fetch_sub(1, Ordering::SeqCst);
            done?;
        }
        tally.unsent(self.acks.as_ref().unwrap_or(&self.pops), 1);
        Ok(tally)
    }

    /// Pops until there is something, and says from when its latency counts. `None`: the queue is empty.
    async fn pop(
        &self,
        client: &mut Client,
        mut begun: Instant,
        tally: &mut Tally,
    ) -> Result<Option<(Bytes, Instant)>, LoadError> {
        loop {
            if let Some(answer) = pop(client, &self.path, tally).await? {
                tally.other("pop_us", begun.elapsed());
                return Ok(Some((answer, begun)));
            }
            // Others may hand back what they hold, so an empty queue is the end only when nobody holds any.
            if self.holding.load(Ordering::SeqCst) == 0 || self.pops.is_over() {
                return Ok(None);
            }
            tokio::time::sleep(EMPTY_PAUSE).await;
            if !self.pops.paced() {
                begun = Instant::now();
            }
        }
    }

    /// Acknowledges each batch with the pop of the next, until a pop is empty or the run ends.
    async fn ack_and_pop(
        &mut self,
        client: &mut Client,
        path: &str,
        first: &[Message<'_>],
        tally: &mut Tally,
    ) -> Result<(), LoadError> {
        let group = self.group.as_deref();
        let (mut body, mut count) = (wire::ack_batch_body(first, group), first.len());
        while let Some(begun) = self.pops.turn().await {
            let Some(answer) = post(client, path, body, tally).await? else { return Ok(()) };
            let Some(AckedAndPopped { acks, pop, pop_error }) = parse(path, &answer, tally) else {
                return Ok(());
            };
            tally.messages += count_verdicts(acks, count, tally);
            tally.latency.record(begun.elapsed());
            if let Some(error) = pop_error {
                tally.errors.other("pop_failed", "pop", &error);
            }
            let Some(Popped { messages }) = pop.filter(|pop| !pop.messages.is_empty()) else { return Ok(()) };
            self.receive(client, &messages, tally).await?;
            (body, count) = (wire::ack_batch_body(&messages, group), messages.len());
        }
        tally.messages += acknowledge(client, wire::ACK_BATCH, body, count, tally).await?;
        Ok(())
    }

    /// Checks a pop and records its attempts. The lease keeps other workers away from these partitions, so this is the
    /// order of delivery.
    async fn receive(
        &self,
        client: &mut Client,
        messages: &[Message<'_>],
        tally: &mut Tally,
    ) -> Result<(), LoadError> {
        if let Some(ledger) = &self.ledger {
            let mut ledger = ledger.lock().unwrap_or_else(PoisonError::into_inner);
            for message in messages {
                judge(&mut ledger, message, tally);
            }
        }
        if self.records_attempts { attempts::record(client, messages, tally).await } else { Ok(()) }
    }

    async fn settle(
        &mut self,
        client: &mut Client,
        answer: &Bytes,
        begun: Instant,
        tally: &mut Tally,
    ) -> Result<(), LoadError> {
        let messages = messages(answer, tally);
        self.receive(client, &messages, tally).await?;
        let group = self.group.as_deref();
        if let Some(acks) = &mut self.acks {
            for message in &messages {
                let Some(due) = acks.turn().await else { break };
                if let Some(output) = &self.output {
                    transact::commit(client, message, group, output, tally).await?;
                } else {
                    let body = wire::ack_body(message, group);
                    tally.messages += acknowledge(client, wire::ACK, body, 1, tally).await?;
                }
                tally.latency.record(due.elapsed());
            }
        } else if let Some(path) = self.ack_and_pop.clone() {
            self.ack_and_pop(client, &path, &messages, tally).await?;
        } else if !messages.is_empty() {
            let asked = Instant::now();
            let body = wire::ack_batch_body(&messages, group);
            tally.messages += acknowledge(client, wire::ACK_BATCH, body, messages.len(), tally).await?;
            tally.other("ack_us", asked.elapsed());
            tally.latency.record(begun.elapsed());
        }
        Ok(())
    }
}
