//! Encodes the rows of the timers table.
//!
//! A timer pushes a stored message when it is due. A *schedule* is a recurring timer. The row key is the queue's name,
//! a separator byte and the timer's key, so the rows of one queue are adjacent.

use super::DecodeError;
use super::recurrence::Recurrence;
use super::wire::FieldReader;
use crate::types::WallTime;

/// Separates the queue's name from the timer's key in a row key. This byte does not occur in UTF-8.
const SEPARATOR: u8 = 0xFF;

/// Replaces `SEPARATOR` in the row key of a schedule.
const SCHEDULE_SEPARATOR: u8 = 0xFE;

/// The prefix of the timer key of every delayed push; see `delayed_key`.
pub const DELAYED_PREFIX: &str = "push:";

const CLIENT_ENCRYPTED: u8 = 1;
const REPEATS_ID: u8 = 2;

/// A pending timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timer<'a> {
    /// The destination queue.
    pub queue: &'a str,
    /// The timer's key, which is unique within its queue.
    pub key: &'a str,
    /// When the timer fires, in microseconds on the timer clock. That clock counts elapsed time, including downtime.
    pub due_us: u64,
    /// The delivery time that was reported to the client.
    pub deliver_at: WallTime,
    /// When a timer with this key was first scheduled.
    pub created: WallTime,
    /// The client declared that it encrypted the payload itself.
    pub client_encrypted: bool,
    /// Whether the message is exempt from deduplication, and is stored even if the partition has its transaction id.
    /// Every new timer is, because its id was checked when it was scheduled.
    pub repeats_id: bool,
    /// The destination partition.
    pub partition: &'a str,
    /// The message, as an encoded [`Entry`](super::entry::Entry).
    pub entry: &'a [u8],
    /// The rule and progress of a schedule, whose name is `key`. It is `None` for a timer that fires once.
    pub recurrence: Option<Recurrence<'a>>,
}

/// Builds the row key of a timer. Passing a prefix of timer keys gives the prefix of their row keys, for range scans.
pub fn row_key(queue: &str, key: &str) -> Vec<u8> {
    [queue.as_bytes(), &[SEPARATOR], key.as_bytes()].concat()
}

/// The row key of a schedule. A queue's schedules sort immediately before its timers.
pub fn schedule_key(queue: &str, name: &str) -> Vec<u8> {
    [queue.as_bytes(), &[SCHEDULE_SEPARATOR], name.as_bytes()].concat()
}

/// The queue name in a row key.
pub fn queue_of(row_key: &[u8]) -> &[u8] {
    row_key.split(|byte| *byte >= SCHEDULE_SEPARATOR).next().unwrap_or_default()
}

pub fn is_schedule(row_key: &[u8]) -> bool {
    row_key.get(queue_of(row_key).len()) == Some(&SCHEDULE_SEPARATOR)
}

/// Builds the timer key of a delayed push. Without a partition, the result ends in a colon and is the common prefix of
/// this transaction id's keys in all partitions.
pub fn delayed_key(transaction_id: &str, partition: Option<&str>) -> String {
    let escaped = |text: &str| text.replace('%', "%25").replace(':', "%3A");
    format!("{DELAYED_PREFIX}{}:{}", escaped(transaction_id), escaped(partition.unwrap_or_default()))
}

/// The transaction id and the partition in a `delayed_key`. The partition is empty if the key names none.
pub fn split_delayed_key(key: &str) -> Option<(String, String)> {
    let unescaped = |text: &str| text.replace("%3A", ":").replace("%25", "%");
    let (transaction_id, partition) = key.strip_prefix(DELAYED_PREFIX)?.split_once(':')?;
    Some((unescaped(transaction_id), unescaped(partition)))
}

/// The longest partition name that a salvage recognizes before a damaged entry.
const NAME_BYTES_SEARCHED: usize = 1024;

impl<'a> Timer<'a> {
    /// The size of a row's value without the partition name and the entry.
    pub const FIXED_BYTES: usize = 29;

    pub fn encode_value(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(Self::FIXED_BYTES + self.partition.len() + self.entry.len());
        for time in [self.due_us, self.deliver_at.0, self.created.0] {
            out.extend_from_slice(&time.to_le_bytes());
        }
        out.push(u8::from(self.client_encrypted) * CLIENT_ENCRYPTED + u8::from(self.repeats_id) * REPEATS_ID);
        let length = u32::try_from(self.partition.len()).expect("names are bounded by limits.name_bytes");
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(self.partition.as_bytes());
        out.extend_from_slice(self.entry);
        self.recurrence.inspect(|recurrence| recurrence.encode(&mut out));
        out
    }

    /// Whether `bytes` end like the fields before a timer's entry: its flags, and a partition name with its length.
    pub(crate) fn precedes_entry(bytes: &[u8]) -> bool {
        bytes.windows(5).rev().enumerate().take(NAME_BYTES_SEARCHED).skip(1).any(|(length, fields)| {
            matches!(fields, [..4, size @ ..] if size == (length as u32).to_le_bytes())
                && bytes
                    .get(bytes.len() - length..)
                    .is_some_and(|name| str::from_utf8(name).is_ok_and(|it| !it.contains('\0')))
        })
    }

    /// Decodes a row of the timers table.
    ///
    /// # Errors
    /// The key or the value is malformed.
    pub fn decode(row_key: &'a [u8], value: &'a [u8]) -> Result<Timer<'a>, DecodeError> {
        let mut names = FieldReader::new("timer key", row_key);
        let queue = names.text("queue", queue_of(row_key).len())?;
        let is_schedule = names.u8()? == SCHEDULE_SEPARATOR;
        let key = names.text("key", names.rest().len())?;
        let mut reader = FieldReader::new("timer", value);
        let (due_us, deliver_at, created) = (reader.u64()?, WallTime(reader.u64()?), WallTime(reader.u64()?));
        let (client_encrypted, repeats_id) = match reader.u8()? {
            flags @ 4.. => return Err(reader.field("flags", flags.into())),
            flags => (flags & CLIENT_ENCRYPTED != 0, flags & REPEATS_ID != 0),
        };
        let length = reader.u32()?;
        let partition = reader.text("partition", length as usize)?;
        let entry = reader.bytes(super::entry::skip(reader.rest())?)?;
        let recurrence = is_schedule.then(|| Recurrence::read(&mut reader)).transpose()?;
        reader.end()?;
        Ok(Timer {
            queue,
            key,
            due_us,
            deliver_at,
            created,
            client_encrypted,
            repeats_id,
            partition,
            entry,
            recurrence,
        })
    }
}
