//! Copies messages, each once and in order.
//!
//! A batch is a transaction, because a push would drop a repeated transaction id and store the messages after it.

use std::collections::{BTreeMap, HashSet};

use super::frames::{self, Message, Placed, SourceKeys};
use super::journal::Journal;
use super::report::{Kind, Outcome};
use super::source::{Partition, Source};
use super::target::Target;
use crate::failure::{Failure, failure};
use crate::output::progress::Progress;

const BATCH_BYTES: usize = 4 << 20;

pub(super) struct Copier<'a> {
    pub(super) source: &'a Source,
    pub(super) keys: &'a SourceKeys,
    pub(super) target: Target<'a>,
    pub(super) journal: &'a mut Journal,
    pub(super) outcome: &'a mut Outcome,
    pub(super) batch_messages: usize,
}

/// The next offsets of a partition in the source and in Comb.
struct Reader<'a> {
    partition: &'a Partition,
    source: u64,
    target: u64,
}

/// Messages whose transaction ids are distinct within each partition.
#[derive(Default)]
struct Batch<'a> {
    messages: Vec<Placed<'a>>,
    ids: HashSet<(&'a str, String)>,
    bytes: usize,
}

impl Copier<'_> {
    /// Copies the partitions up to their listed ends.
    pub(super) fn copy(&mut self, partitions: &[Partition]) -> Result<(), Failure> {
        let mut readers = BTreeMap::new();
        for partition in partitions {
            let copied = self.journal.partition(&partition.name);
            let source = copied.resume(&partition.id).max(partition.start);
            readers.insert(partition.id.as_str(), Reader { partition, source, target: copied.end });
        }
        let total = readers.values().map(|reader| reader.partition.end.saturating_sub(reader.source)).sum();
        let (progress, mut done, mut is_encrypting) = (Progress::new("copying"), 0, false);
        loop {
            readers.retain(|_, reader| reader.source < reader.partition.end);
            if readers.is_empty() {
                return Ok(());
            }
            let from: Vec<_> = readers.values().map(|reader| (reader.partition, reader.source)).collect();
            let mut batch = Batch::default();
            for segment in self.source.segments(&from)? {
                let Some(reader) = readers.get_mut(segment.partition.as_str()) else { continue };
                let (partition, wanted) = (reader.partition.name.as_str(), reader.source..);
                let messages = frames::decode(&segment).ok_or_else(|| {
                    failure!(
                        "the source's segment at offset {} of partition {partition:?} is corrupt, or was not written by Queen MQ 1.3",
                        segment.base
                    )
                })?;
                for (offset, mut message) in
                    (segment.base..).zip(messages).filter(|(at, _)| wanted.contains(at))
                {
                    if self.decrypt(&mut message)? && !std::mem::replace(&mut is_encrypting, true) {
                        self.target.require_encryption()?;
                    }
                    self.journal.partition(partition).place(offset, reader.target);
                    self.add(&mut batch, Placed { partition, offset: reader.target, message })?;
                    (reader.source, reader.target, done) = (offset + 1, reader.target + 1, done + 1);
                }
                progress.set(done, total);
            }
            if batch.messages.is_empty() {
                // The rest expired after the partitions were listed.
                return Ok(());
            }
            self.store(&batch.messages)?;
        }
    }

    /// Returns whether the message was encrypted.
    fn decrypt(&self, message: &mut Message) -> Result<bool, Failure> {
        match self.keys.decrypt(&message.payload) {
            Some(plaintext) => {
                message.payload = plaintext;
                Ok(true)
            }
            None if message.is_encrypted => Err(failure!(
                "cannot decrypt message {:?}; put the broker's QUEEN_ENCRYPTION_KEY, and any earlier keys, in --source-key-file",
                message.transaction_id
            )),
            None => Ok(false),
        }
    }

    fn add<'a>(&mut self, batch: &mut Batch<'a>, placed: Placed<'a>) -> Result<(), Failure> {
        let id = (placed.partition, placed.message.transaction_id.clone());
        if batch.messages.len() >= self.batch_messages
            || batch.bytes >= BATCH_BYTES
            || batch.ids.contains(&id)
        {
            self.store(&std::mem::take(batch).messages)?;
        }
        batch.bytes += id.1.len() + placed.message.payload.len();
        batch.ids.insert(id);
        batch.messages.push(placed);
        Ok(())
    }

    /// Stores a batch. A rejected one is halved, until the message that caused it can be imported alone.
    fn store(&mut self, batch: &[Placed<'_>]) -> Result<(), Failure> {
        let mut ends = BTreeMap::new();
        for Placed { partition, offset, message } in batch.iter().rev() {
            ends.entry(*partition).or_insert_with(|| {
                self.journal
                    .partition(partition)
                    .unconfirmed
                    .insert(offset + 1, message.transaction_id.clone());
                offset + 1
            });
        }
        self.journal.save(ends.keys().copied())?;
        if let [single] = batch {
            self.target.import(single)?;
        } else if self.target.push(batch)? {
            self.target.verify(&ends)?;
        } else {
            return batch.chunks(batch.len().div_ceil(2)).try_for_each(|half| self.store(half));
        }
        for (partition, end) in ends {
            self.journal.partition(partition).confirm(end);
        }
        self.outcome.copied += batch.len() as u64;
        self.outcome
            .omit(Kind::MessageMetadata, batch.iter().filter(|placed| placed.message.has_metadata).count());
        Ok(())
    }
}
