//! `combctl peek` and `tail`. Both read by offset, which takes no lease, moves no cursor and creates nothing.

pub(crate) mod fetch;
pub(crate) mod partitions;

use std::collections::HashMap;
use std::io::Write as _;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use clap::Args;
use comb_server::telemetry::escape;
use jiff::Timestamp;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use self::fetch::{Entry, RESPONSE_BYTES, Record};
use self::partitions::{Partition, Partitions, Position};
use super::input::{name, time};
use super::{Client, Session, groups, print};
use crate::failure::{Failure, bail};
use crate::output::{buffered, warn};

const PEEK_LIMIT: u64 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Queue name.
    #[arg(value_parser = name)]
    queue: String,
    /// Read only this partition.
    #[arg(short, long, value_parser = name)]
    partition: Option<String>,
    /// Start at the oldest retained message.
    #[arg(long, group = "start")]
    from_start: bool,
    /// Start at this offset of --partition.
    #[arg(long, group = "start", requires = "partition")]
    offset: Option<u64>,
    /// Start at a time, or an age such as 15m.
    #[arg(long, group = "start", value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    since: Option<Timestamp>,
    /// Start with the last N messages of each partition.
    #[arg(long, group = "start", value_name = "N")]
    last: Option<u64>,
    /// Start at the cursors of this consumer group.
    #[arg(short, long, group = "start", value_parser = name)]
    group: Option<String>,
    /// Stop after N messages.
    #[arg(long, value_name = "N")]
    limit: Option<NonZeroU64>,
    /// Print only the payloads.
    #[arg(long)]
    raw: bool,
}

impl Selection {
    fn partitions<'a>(&'a self, client: &'a Client) -> Partitions<'a> {
        Partitions { client, queue: &self.queue, only: self.partition.as_deref() }
    }

    fn start(&self, client: &Client) -> Result<Option<Position>, Failure> {
        if let Some(group) = &self.group {
            return Ok(Some(Position::Cursors(groups::cursors(client, &self.queue, group)?)));
        }
        let position = self.offset.map(Position::Offset).or(self.since.map(Position::Time));
        Ok(position.or(self.last.map(Position::BeforeEnd)).or(self.from_start.then_some(Position::Start)))
    }
}

struct Reader<'a> {
    queue: &'a str,
    is_json: bool,
    is_raw: bool,
    limit: u64,
    /// Messages fetched, including those beyond the limit.
    fetched: u64,
    has_skipped: bool,
    follows: bool,
}

impl<'a> Reader<'a> {
    fn new(session: &Session, selection: &'a Selection, default_limit: u64) -> Reader<'a> {
        Reader {
            queue: &selection.queue,
            is_json: session.output.is_json,
            is_raw: selection.raw,
            limit: selection.limit.map_or(default_limit, NonZeroU64::get),
            fetched: 0,
            has_skipped: false,
            follows: false,
        }
    }

    /// Prints messages and advances the partitions, until they are at their end or the limit is reached. A reader that
    /// follows the queue passes over a partition that has been created again, because its next listing has the new one.
    fn drain(&mut self, client: &Client, page: &mut [Partition]) -> Result<(), Failure> {
        let queue = self.queue;
        loop {
            let unread: Vec<_> = page.iter_mut().filter(|partition| partition.next < partition.end).collect();
            if unread.is_empty() || self.fetched >= self.limit {
                return Ok(());
            }
            let mut entries =
                fetch::read(client, unread.iter().map(|at| (queue, &*at.name, at.next)), RESPONSE_BYTES)?;
            let mut has_advanced = false;
            for (partition, entry) in unread.into_iter().zip(&mut entries) {
                let next = match partition.check_identity(entry) {
                    Ok(()) => next_offset(partition, entry, &mut self.has_skipped)?,
                    Err(failure) if !self.follows => return Err(failure),
                    Err(_) => {
                        entry.records.clear();
                        partition.end
                    }
                };
                has_advanced |= std::mem::replace(&mut partition.next, next) != next;
            }
            self.print(&entries)?;
            if !has_advanced {
                return Ok(());
            }
        }
    }

    fn print(&mut self, entries: &[Entry]) -> Result<(), Failure> {
        let mut records = Vec::new();
        for entry in entries {
            // Sorting by the latest time so far keeps a partition in order even if the clock was set back.
            let mut latest = "";
            for record in &entry.records {
                latest = latest.max(&record.ts);
                records.push((latest, &entry.partition, record));
            }
        }
        records.sort_by_key(|(latest, ..)| *latest);
        let mut lines = buffered();
        for (_, (_, partition, record)) in (self.fetched..self.limit).zip(&records) {
            let Record { offset, transaction_id, ts, .. } = record;
            let payload = print::one_line(record.payload.get());
            let line = if self.is_raw {
                payload
            } else if self.is_json {
                record.head(self.queue, partition).line(&payload)
            } else if record.headers.is_empty() {
                format!("{ts}  {partition}:{offset}  {transaction_id}  {payload}")
            } else {
                let headers = serde_json::json!(record.headers);
                format!("{ts}  {partition}:{offset}  {transaction_id}  {payload}  headers {headers}")
            };
            writeln!(lines, "{}", escape::text(&line))?;
        }
        self.fetched += records.len() as u64;
        Ok(lines.flush()?)
    }
}

/// Where to read after a response. It reports expired and unreadable messages.
pub(super) fn next_offset(
    partition: &Partition,
    entry: &Entry,
    has_skipped: &mut bool,
) -> Result<u64, Failure> {
    let Partition { name, next, end, .. } = partition;
    Ok(match (entry.records.last(), entry.error.as_deref()) {
        (Some(last), _) => last.offset + 1,
        _ if entry.log_start_offset > *next => {
            warn(&format!(
                "offsets {next} to {} of partition {name:?} have expired",
                entry.log_start_offset - 1
            ));
            entry.log_start_offset
        }
        (_, None) => *next,
        (_, Some("UNKNOWN_TOPIC_OR_PARTITION" | "OFFSET_OUT_OF_RANGE")) => {
            warn(&format!(
                "partition {name:?} was removed before offsets {next} to {} were read",
                end.saturating_sub(1)
            ));
            *end
        }
        (_, Some("CORRUPT_MESSAGE")) => {
            warn(&format!("offset {next} of partition {name:?} is unreadable; run `combctl verify`"));
            *has_skipped = true;
            next + 1
        }
        (_, Some(error)) => {
            bail!("cannot read offset {next} of partition {name:?}: {error}; see the daemon's log");
        }
    })
}

pub(super) fn peek(session: &Session, selection: &Selection, all: bool) -> Result<bool, Failure> {
    let mut reader =
        Reader::new(session, selection, if all || selection.last.is_some() { u64::MAX } else { PEEK_LIMIT });
    let mut has_more = false;
    for client in &selection.partitions(&session.client).shards()? {
        let (partitions, start) =
            (selection.partitions(client), selection.start(client)?.unwrap_or(Position::Start));
        partitions.pages(None, |mut page| {
            partitions.locate(&mut page, &start)?;
            reader.drain(client, &mut page)?;
            let has_unread = page.iter().any(|partition| partition.next < partition.end);
            has_more |= reader.fetched + u64::from(has_unread) > reader.limit;
            Ok(!has_more)
        })?;
    }
    if reader.fetched == 0 {
        warn("no messages found");
    } else if has_more && selection.limit.is_none() {
        warn("there are more messages; use --limit or --all to print them");
    }
    Ok(!reader.has_skipped)
}

pub(super) fn tail(session: &Session, selection: &Selection) -> Result<bool, Failure> {
    let mut reader = Reader { follows: true, ..Reader::new(session, selection, u64::MAX) };
    // Keyed by id, because a recreated partition has the same name and starts at offset 0 again.
    let mut offsets = HashMap::new();
    for client in &selection.partitions(&session.client).shards()? {
        let (partitions, start) =
            (selection.partitions(client), selection.start(client)?.unwrap_or(Position::BeforeEnd(0)));
        partitions.pages(None, |mut page| {
            partitions.locate(&mut page, &start)?;
            offsets.extend(page.into_iter().map(|partition| (partition.id, partition.next)));
            Ok(true)
        })?;
    }
    warn(&format!("following queue {:?}; press Ctrl-C to stop", selection.queue));
    let shards = session.client.shards(Some(&selection.queue), selection.partition.as_deref())?;
    let mut shards: Vec<_> = shards.iter().map(|client| (client, None::<String>, false)).collect();
    loop {
        let (started, fetched) = (Instant::now(), reader.fetched);
        for (client, since, is_retrying) in &mut shards {
            let round = selection.partitions(client).pages(since.as_deref(), |mut page| {
                for partition in &mut page {
                    partition.next = *offsets.get(&partition.id).unwrap_or(&partition.next);
                }
                let drained = reader.drain(client, &mut page);
                offsets.extend(page.into_iter().map(|partition| (partition.id, partition.next)));
                drained.map(|()| reader.fetched < reader.limit)
            });
            match round {
                Ok(safe_time) => (*since, *is_retrying) = (Some(safe_time), false),
                Err(Failure::Unavailable { text: cause, .. } | Failure::NotFound(cause)) => {
                    if !std::mem::replace(is_retrying, true) {
                        warn(&format!("{cause}; retrying"));
                    }
                }
                Err(failure) => return Err(failure),
            }
        }
        // Listing a queue with very many partitions is expensive, so an idle one is polled less often.
        let pause = if reader.fetched == fetched { started.elapsed() * 10 } else { Duration::ZERO };
        if reader.fetched >= reader.limit
            || output_closes_within(pause.clamp(POLL_INTERVAL, 10 * POLL_INTERVAL))
        {
            return Ok(!reader.has_skipped);
        }
    }
}

/// Sleeps, and returns true as soon as nothing reads standard output, as in `combctl tail QUEUE | head -1`.
fn output_closes_within(pause: Duration) -> bool {
    let timeout = Timespec::try_from(pause).unwrap_or_default();
    poll(&mut [PollFd::new(&std::io::stdout(), PollFlags::empty())], Some(&timeout))
        .is_ok_and(|events| events > 0)
}
