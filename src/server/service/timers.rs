//! Validates timer operations and encodes their messages, so that firing only copies bytes.

use std::borrow::Cow;
use std::io::Read as _;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use comb_broker::protocol::{BrokerError, Original, PushGroup};
use comb_broker::queue::CheckPush;
use comb_broker::timers::{ChangeTimers, CountTimers, ListTimerQueues, Pending, Schedule};
pub(crate) use comb_broker::timers::{ListTimers, TimerOp, TimerOutcome};
use comb_storage::format::entry::Entry;
use comb_storage::format::headers::split_headers;
use comb_storage::format::timer::delayed_key;
use comb_storage::types::WallTime;
use hashbrown::HashSet;
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::batch::{Item, PushBatch};
use super::duplicates::{Differences, Duplicate};
use super::error::clip;
use super::evidence::differing::differing;
#[cfg(test)]
use super::headers::Headers;
use super::headers::{self};
use super::json::{Text, document, envelope, given, payload_depth};
use super::names::check_names;
use super::time::{bad_time, instant};
use super::{Error, ErrorKind, Service};
use crate::service::inflight::account::{charge, temporarily};
use crate::service::json::from_text;

const KEY_BYTES_MAX: usize = 512;
pub(super) const PAYLOAD_BYTES_MAX: usize = 1 << 20;

/// With every byte escaped, the key of a delayed push still fits a row.
pub(super) const DELAYED_ID_BYTES_MAX: usize = 16 << 10;

/// Far enough for any reminder, and it still rejects a timestamp that was sent as a delay.
const DELAYED_HORIZON_DAYS: u32 = 3653;

/// Limits the memory of the zstd decoder to 8 MiB.
const WINDOW_LOG_MAX: u32 = 23;

/// Fields that only the daemon sets, in lower case and without underscores.
const SERVER_OWNED: [&str; 7] =
    ["producersub", "messageid", "deliverat", "delayseconds", "attempts", "claimtoken", "claimeduntil"];

/// The memory of a validated operation and of its result, without its message.
const TIMER_BYTES: usize = 1536;

/// The limits that depend on the route.
#[derive(Clone, Copy)]
pub(crate) struct TimerLimits {
    /// The name of the list in the request.
    list: &'static str,
    operations: usize,
    horizon_days: u32,
}

impl TimerLimits {
    pub(crate) const CALL: TimerLimits =
        TimerLimits { list: "operations", operations: 256, horizon_days: 90 };
    pub(crate) const TRANSACTION: TimerLimits =
        TimerLimits { list: "timers", operations: 4096, horizon_days: 36_500 };
}

envelope!(
    /// Schedules, replaces or cancels a timer. Scheduling also needs `timerKey`, `delayMs`, `txn` and `payload`.
    TimerOperation {
        /// `schedule` and `reschedule` both create or replace the timer. `push` delays the message `txn` unless that
        /// id is pending or stored, and `withdraw` cancels it; these two have no `timerKey`.
        /// Under a contract, a `push` whose id exists with other data gets 409 `payload_differs`, and one that
        /// exceeds `maxBacklog.bytes` gets 429. `withdraw` searches all partitions, and fails with `ambiguous` if
        /// several have the id; it can share a request with a new `push` of that id.
        "op" op: Text<'a> [required] => {"enum": ["schedule", "reschedule", "cancel", "push", "withdraw"]},
        /// The destination queue, which is created when the timer fires.
        "queue" queue: Text<'a> [required] => {"minLength": 1},
        /// Identifies the timer within the queue. If a pending timer of another partition has it, the request gets 409
        /// `timer_conflict`.
        /// The key of a `push` is `push:ID:PARTITION`, with `%` and `:` percent-encoded.
        "timerKey" key: Text<'a> => {"minLength": 1, "maxLength": 512},
        /// The destination partition. The default is `Default`.
        "partition" partition: Option<Text<'a>>,
        /// The minimum delay. Zero or less fires immediately.
        /// It is at most 90 days for `schedule`, 100 years in a transaction, and ten years for `push`. Setting the
        /// wall clock does not change `deliverAt`.
        "delayMs" delay_ms: Option<f64>,
        /// For `push`, the time to use instead of `delayMs`.
        "at" at: Option<Text<'a>>,
        /// For `push`, the payload as plain JSON.
        "data" data: &'a RawValue,
        /// The transaction id of the message. A cancel only echoes it.
        /// If the queue deduplicates, a pending timer reserves its id, and a `schedule` whose id is reserved or stored
        /// gets 409 `timer_conflict`. The exception is a transaction that acks a message and schedules a timer with that
        /// message's id, queue and partition, to process it again later.
        "txn" txn: Option<Text<'a>>,
        /// One JSON document in base64.
        "payload" payload: Option<Text<'a>>,
        /// The document was compressed with zstd before it was encoded.
        "payloadZstd" compressed: Option<bool>,
        /// The client encrypted the document's content. Not allowed for an encrypted queue.
        "encrypted" encrypted: Option<bool>,
        /// Up to 64 strings and 8 KiB that are delivered with the message.
        "headers" headers: &'a RawValue as Option<Headers>,
    }
);

impl<'a> TimerOperation<'a> {
    fn parse(raw: &'a RawValue) -> Result<TimerOperation<'a>, Error> {
        let malformed = |error: serde_json::Error| invalid("timers_bad_shape", clip(&error.to_string(), 300));
        let operation = from_text(raw.get(), usize::MAX).map_err(malformed);
        if !raw.get().starts_with('{') {
            return operation;
        }
        // Such a field can also be a mistaken name, and its own reason takes precedence.
        match serde_json::from_str(raw.get()).map_err(malformed)? {
            ServerOwnedField(None) => operation,
            ServerOwnedField(Some(name)) => Err(invalid(
                "timers_server_owned_field",
                format!("{:?} is set by the daemon; remove it, and give the time as delayMs", name),
            )),
        }
    }

    pub(crate) fn queue(&self) -> &str {
        self.queue.as_ref().map_or("", Text::as_str)
    }

    pub(crate) fn key(&self) -> &str {
        self.key.as_ref().map_or("", Text::as_str)
    }

    fn payload_bytes(&self, is_push: bool) -> Result<Cow<'a, [u8]>, Error> {
        let bytes = match self.data.filter(|_| is_push) {
            Some(data) => Cow::Borrowed(data.get().as_bytes()),
            None if is_push => {
                return Err(invalid("timers_bad_payload", "data is required; send any JSON value"));
            }
            None => Cow::Owned(self.decoded_payload()?),
        };
        if bytes.len() > PAYLOAD_BYTES_MAX {
            return Err(too_large(format!(
                "payload exceeds {PAYLOAD_BYTES_MAX} bytes; send a reference to the data"
            )));
        }
        Ok(bytes)
    }

    fn decoded_payload(&self) -> Result<Vec<u8>, Error> {
        let bad = |why: String| {
            invalid("timers_bad_payload", format!("payload {why}; send one JSON document in base64"))
        };
        let text = given(&self.payload).ok_or_else(|| bad("is required".to_owned()))?;
        let mut bytes = STANDARD.decode(text).map_err(|error| bad(format!("is not base64 ({error})")))?;
        if self.compressed.flatten() == Some(true) {
            // The window of the decoder is freed before the next timer, and only as much of it as the payload is touched.
            bytes = temporarily(|| charge(4 * PAYLOAD_BYTES_MAX).map(|()| decompress(&bytes)))??
                .map_err(|error| bad(format!("is not zstd, although payloadZstd is set ({error})")))?;
        }
        Ok(bytes)
    }
}

/// The start of the first field of an object that only the daemon may set.
struct ServerOwnedField(Option<String>);

impl<'de> Deserialize<'de> for ServerOwnedField {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ServerOwnedField(None))
    }
}

impl<'de> Visitor<'de> for ServerOwnedField {
    type Value = Self;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, IgnoredAny)) = map.next_entry::<Text<'de>, _>()? {
            if self.0.is_none() && is_server_owned(name.as_str()) {
                self.0 = Some(clip(name.as_str(), 100).to_owned());
            }
        }
        Ok(self)
    }
}

fn is_server_owned(name: &str) -> bool {
    let letters = || name.bytes().filter(|byte| *byte != b'_').map(|byte| byte.to_ascii_lowercase());
    name.starts_with('_')
        || name.starts_with("tenant")
        || SERVER_OWNED.iter().any(|owned| letters().eq(owned.bytes()))
}

/// Stops one byte after the maximum payload size.
fn decompress(compressed: &[u8]) -> std::io::Result<Vec<u8>> {
    let (mut decoder, mut bytes) = (zstd::Decoder::with_buffer(compressed)?, Vec::new());
    decoder.window_log_max(WINDOW_LOG_MAX)?;
    decoder.take(PAYLOAD_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Whether an ISO time ends without `Z` or an offset.
fn lacks_offset(text: &str) -> bool {
    let time = text.trim().split_once(['T', ' ']).filter(|(date, _)| date.contains('-'));
    time.is_some_and(|(_, time)| time.bytes().all(|byte| byte.is_ascii_digit() || b":.".contains(&byte)))
}

fn invalid(code: &'static str, text: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, code, text)
}

fn too_large(text: String) -> Error {
    Error::new(ErrorKind::TooLarge, "payload_too_large", text)
}

impl Service {
    /// Validates a list of operations. Returns them as they were sent, and in the broker's form.
    pub(crate) fn timer_ops<'a>(
        &self,
        list: &[&'a RawValue],
        limits: TimerLimits,
    ) -> Result<(Vec<TimerOperation<'a>>, Vec<TimerOp>), Error> {
        let TimerLimits { list: name, operations: maximum, .. } = limits;
        if list.len() > maximum {
            let text =
                format!("{name} has too many entries, the maximum is {maximum}; send several requests");
            return Err(invalid("timers_too_many_ops", text));
        }
        let (mut sent, mut ops, mut bytes) = (Vec::new(), Vec::new(), 0);
        for (index, raw) in list.iter().enumerate() {
            let locate = |error: Error| match error.code() {
                "forbidden" => error,
                _ => error.followed_by(&format!(" ({name}[{index}])")),
            };
            let operation = TimerOperation::parse(raw).map_err(locate)?;
            let op = self.timer_op(&operation, limits).map_err(locate)?;
            // Checked here too, because a small request can decompress to much more than a commit takes.
            bytes += op.schedule.as_ref().map_or(0, |schedule| schedule.message.entries.len() as u64);
            let limit = self.config.log.cursor_file_bytes / 4;
            if bytes > limit {
                return Err(too_large(format!(
                    "the timers exceed {limit} bytes, a quarter of log.cursor_file_bytes; send several requests"
                )));
            }
            charge(TIMER_BYTES)?;
            sent.push(operation);
            ops.push(op);
        }
        let mut seen = HashSet::with_capacity(ops.len());
        if let Some(index) = ops.iter().position(|op| !op.by_id && !seen.insert((&op.queue, &op.key))) {
            let text = format!("{name}[{index}] repeats a queue and timerKey; send one operation per timer");
            return Err(invalid("timers_duplicate_key_in_call", text));
        }
        drop(seen);
        Ok((sent, ops))
    }

    fn timer_op(&self, operation: &TimerOperation<'_>, limits: TimerLimits) -> Result<TimerOp, Error> {
        let (queue, key) = (operation.queue(), operation.key());
        if queue.is_empty() {
            return Err(invalid("timers_bad_queue", "queue is required"));
        }
        self.check_queue(queue)?;
        check_names(queue, "", "", self.config.limits.name_bytes)?;
        if let Some(op @ ("push" | "withdraw")) = operation.op.as_ref().map(Text::as_str) {
            return self.delayed_op(operation, op == "push");
        }
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            return Err(invalid("timers_bad_key", format!("timerKey must have 1 to {KEY_BYTES_MAX} bytes")));
        }
        let schedule = match operation.op.as_ref().map(Text::as_str) {
            Some("schedule" | "reschedule") => {
                Some(self.timer_schedule(operation, limits.horizon_days, false)?)
            }
            Some("cancel") => None,
            _ => {
                return Err(invalid(
                    "timers_unknown_op",
                    "op must be schedule, reschedule, cancel, push or withdraw",
                ));
            }
        };
        let partition = given(&operation.partition).filter(|_| schedule.is_none()).map(str::to_owned);
        Ok(TimerOp { queue: queue.to_owned(), key: key.to_owned(), schedule, by_id: false, partition })
    }

    /// A `push` or a `withdraw`.
    fn delayed_op(&self, operation: &TimerOperation<'_>, is_push: bool) -> Result<TimerOp, Error> {
        let id = given(&operation.txn).filter(|id| id.len() <= DELAYED_ID_BYTES_MAX).ok_or_else(|| {
            invalid(
                "timers_bad_txn",
                format!("txn is required, and may have up to {DELAYED_ID_BYTES_MAX} bytes"),
            )
        })?;
        if operation.key.is_some() {
            return Err(invalid(
                "timers_bad_key",
                "push and withdraw find their timer by txn; remove timerKey",
            ));
        }
        let (queue, partition) = (operation.queue(), given(&operation.partition));
        check_names(queue, partition.unwrap_or_default(), "", self.config.limits.name_bytes)?;
        let schedule =
            is_push.then(|| self.timer_schedule(operation, DELAYED_HORIZON_DAYS, true)).transpose()?;
        let key = delayed_key(id, schedule.as_ref().map(|timer| &*timer.message.partition).or(partition));
        charge(3 * key.len())?;
        Ok(TimerOp { queue: queue.to_owned(), key, schedule, by_id: true, partition: None })
    }

    /// The delay in milliseconds, and the time from which it was computed.
    fn timer_delay(
        &self,
        operation: &TimerOperation<'_>,
        is_push: bool,
    ) -> Result<(f64, Option<WallTime>), Error> {
        let bad = |text: String| invalid("timers_bad_delay", text);
        match (operation.delay_ms.flatten(), given(&operation.at).filter(|_| is_push)) {
            (Some(_), None) if given(&operation.at).is_some() => Err(bad(
                "\"at\" has no effect with this op; send only delayMs, or use the op push".to_owned(),
            )),
            (Some(delay_ms), None) => Ok((delay_ms, None)),
            (None, Some(text)) => {
                let at = instant(text).ok_or_else(|| bad(bad_time("at", text).into_text()))?;
                let delay_ms = (at.0 as f64 - self.wall_time()?.0 as f64) / 1000.0;
                if delay_ms < -86_400_000.0 {
                    super::ignored::hint(
                        "at",
                        "is more than a day ago, so the message is delivered now; check its date",
                    );
                } else if lacks_offset(text) {
                    super::ignored::hint(
                        "at",
                        "has no UTC offset, and is read as UTC; end it with Z or an offset such as +01:00",
                    );
                }
                Ok((delay_ms, Some(at)))
            }
            _ if is_push => Err(bad("a push needs exactly one of delayMs and at".to_owned())),
            _ => Err(bad("delayMs is required".to_owned())),
        }
    }

    fn timer_schedule(
        &self,
        operation: &TimerOperation<'_>,
        horizon_days: u32,
        is_push: bool,
    ) -> Result<Schedule, Error> {
        let (queue, limits) = (operation.queue(), &self.config.limits);
        let (delay_ms, at) = self.timer_delay(operation, is_push)?;
        if delay_ms > f64::from(horizon_days) * 86_400_000.0 {
            let text = match at {
                Some(_) => format!("at is more than {horizon_days} days ahead; check its year"),
                None => {
                    format!("delayMs exceeds {horizon_days} days; it is a delay from now, not a timestamp")
                }
            };
            return Err(Error::forbidden("timer_horizon_exceeded", text));
        }
        let transaction_id = given(&operation.txn).ok_or_else(|| {
            invalid("timers_bad_txn", "txn is required; it becomes the message's transactionId")
        })?;
        let partition = match operation.partition.as_ref().and_then(Option::as_ref).map(Text::as_str) {
            Some("") => {
                return Err(invalid("timers_bad_partition", "partition is empty; omit it to use Default"));
            }
            partition => partition.unwrap_or_default(),
        };
        let client_encrypted = operation.encrypted.flatten().unwrap_or(false);
        if client_encrypted && self.status.encryption.applies_to(queue) {
            return Err(invalid(
                "timers_encrypted_conflict",
                "the queue encrypts its payloads; omit encrypted",
            ));
        }
        let bytes = operation.payload_bytes(is_push)?;
        let payload =
            document(&bytes, payload_depth(limits)).map_err(|why| invalid("timers_bad_payload", why))?;
        let mut batch = PushBatch::new(self.handle()?, limits);
        batch.put(
            Item {
                queue,
                partition,
                transaction_id,
                id: None,
                trace: None,
                payload,
                headers: headers::sent(operation.headers),
            },
            format_args!("timer"),
        )?;
        let message = batch.finish().0.pop().expect("one item makes one group");
        Ok(Schedule { message, delay_us: (delay_ms * 1000.0).ceil() as i64, at, client_encrypted })
    }

    /// Under a contract, rejects a delayed push that repeats the id of a stored message with other data.
    pub(super) async fn compare_delayed(&self, ops: &[TimerOp]) -> Result<(), Error> {
        let delayed = ops.iter().filter(|op| op.by_id).filter_map(|op| Some(&op.schedule.as_ref()?.message));
        if !self.status.has_contracts() || delayed.clone().next().is_none() {
            return Ok(());
        }
        charge(delayed.clone().map(|message| 2 * message.entries.len()).sum())?;
        let copies = delayed.clone().map(|PushGroup { queue, partition, entries, items, .. }| PushGroup {
            queue: queue.clone(),
            partition: partition.clone(),
            entries: entries.clone(),
            items: items.clone(),
            packed: None,
        });
        let (_, verdicts) = self.run(CheckPush::new(copies.collect())).await?;
        for (message, verdict) in delayed.zip(verdicts.concat()) {
            let (Original::Contracted(_), Ok((entry, _))) =
                (verdict.original, Entry::decode(&message.entries))
            else {
                continue;
            };
            let plain = self.status.encryption.keys().decryptor().payload(entry.id, entry.payload)?.to_vec();
            let (payload, transaction_id) =
                (str::from_utf8(split_headers(&plain).1).unwrap_or_default(), &*entry.transaction_id);
            let duplicate = Duplicate { index: 0, queue: &message.queue, transaction_id, payload, verdict };
            if Box::pin(differing(self, &[duplicate])).await?.iter().any(|(_, differs)| *differs) {
                return Err(BrokerError::PayloadDiffers(transaction_id.to_owned()).into());
            }
        }
        Ok(())
    }

    /// Compares the delayed pushes that were duplicates with their originals.
    pub(crate) async fn compare_timers(
        &self,
        sent: &[TimerOperation<'_>],
        outcomes: &[TimerOutcome],
    ) -> Differences {
        let (mut differences, mut stored) = (Differences::default(), Vec::new());
        for (index, (sent, outcome)) in sent.iter().zip(outcomes).enumerate() {
            let payload = sent.data.map_or("", RawValue::get);
            match *outcome {
                TimerOutcome::Pending(ref row) => {
                    differences.set(
                        index,
                        self.timer_payload(row).map(|(_, first)| self.differs([&first, payload])),
                    );
                }
                TimerOutcome::Stored(verdict) => {
                    let (queue, transaction_id) = (sent.queue(), given(&sent.txn).unwrap_or_default());
                    stored.push(Duplicate { index, queue, transaction_id, payload, verdict });
                }
                _ => {}
            }
        }
        self.compare_stored(&stored, &mut differences).await;
        differences
    }

    /// Applies the operations atomically.
    pub(crate) async fn change_timers(&self, ops: Vec<TimerOp>) -> Result<Vec<TimerOutcome>, Error> {
        self.compare_delayed(&ops).await?;
        Ok(self.change(ChangeTimers(ops)).await??)
    }

    pub(crate) async fn timers(&self, page: ListTimers) -> Result<Vec<Pending>, Error> {
        self.run(page).await
    }

    pub(crate) async fn count_timers(&self, queue: &str, prefix: &str) -> Result<usize, Error> {
        self.run(CountTimers::new(queue, prefix)).await
    }

    /// The queues that have timers, with their number.
    pub(crate) async fn timer_queues(
        &self,
        after: &str,
        limit: usize,
    ) -> Result<Vec<(Arc<str>, usize)>, Error> {
        self.run(ListTimerQueues::new(after, limit)).await
    }
}
