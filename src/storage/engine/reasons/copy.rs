//! Copies the long reasons of dead letters into a checkpoint, one slice of the snapshot at a time.
//!
//! The state emits a dead letter with only the prefix of its reason. That record and the rest of its slice are buffered
//! until the reasons have been read from disk, so the checkpoint has complete records in their usual order.

use std::io;
use std::sync::Arc;

use super::read::{ReasonRead, is_lost};
use super::{Reasons, StoredReason};
use crate::engine::machine::Machine;
use crate::format::checkpoint::Encoder;
use crate::format::delta::{DeadLetterDef, Delta};
use crate::format::reason;
use crate::format::record::{Record, Records};
use crate::types::DeadLetterId;

/// The positions and total size of the long reasons that were written to a checkpoint.
#[derive(Debug, Default)]
pub(in crate::engine) struct Copied {
    pub(super) ends: Vec<(DeadLetterId, u64)>,
    pub(super) bytes: u64,
    /// `ReasonTotals::removed_bytes` at the start of the checkpoint.
    pub(super) removed_before: u64,
}

/// Passes the state's records to the encoder of a checkpoint, and fills in the long reasons.
#[derive(Debug, Default)]
pub(in crate::engine) struct Copier {
    /// Encoded records that wait for `read`.
    held: Vec<u8>,
    /// The dead letters in `held` whose reasons have to be read, in order.
    wanted: Vec<(DeadLetterId, StoredReason)>,
    wanted_bytes: usize,
    read: Option<Arc<ReasonRead>>,
    copied: Copied,
}

impl Copier {
    pub(in crate::engine) fn new(reasons: &Reasons) -> Copier {
        let copied = Copied { removed_before: reasons.totals.removed_bytes, ..Copied::default() };
        Copier { copied, ..Copier::default() }
    }

    /// Encodes a record, or buffers it if it or an earlier record of the slice needs a reason from disk.
    pub(in crate::engine) fn push(
        &mut self,
        encoder: &mut Encoder,
        machine: &impl Machine,
        record: &Record<'_>,
    ) {
        if let Record::Delta(Delta::DeadLetter(def)) = record
            && let Some(stored) = machine.stored_reason(def.id)
        {
            self.wanted.push((def.id, stored));
            self.wanted_bytes += stored.bytes;
        }
        if self.wanted.is_empty() {
            self.copied.encode(encoder, record)
        } else {
            record.encode(&mut self.held)
        }
    }

    /// The size of the held records with their reasons.
    pub(in crate::engine) fn held_bytes(&self) -> usize {
        self.held.len() + self.wanted_bytes
    }

    /// Ends a slice. The caller starts the read that the held records need, if there are any.
    pub(in crate::engine) fn end_slice(&mut self) -> Option<Arc<ReasonRead>> {
        let wanted = self.wanted.iter().map(|(_, stored)| *stored);
        self.read = (!self.wanted.is_empty()).then(|| ReasonRead::of(wanted.collect()));
        self.read.clone()
    }

    pub(in crate::engine) fn is_reading(&self) -> bool {
        self.read.as_ref().is_some_and(|read| read.texts().is_none())
    }

    /// Encodes the held records after their read has ended. A reason that is lost is replaced by a placeholder.
    ///
    /// # Errors
    /// A reason cannot be read now and may still be intact, so the checkpoint must not replace its file.
    pub(in crate::engine) fn release(&mut self, encoder: &mut Encoder) -> io::Result<()> {
        let Some(read) = self.read.take() else { return Ok(()) };
        let (held, wanted) = (std::mem::take(&mut self.held), std::mem::take(&mut self.wanted));
        self.wanted_bytes = 0;
        let texts = read.texts().expect("the read has ended");
        let mut texts = wanted.iter().map(|(id, _)| *id).zip(texts).peekable();
        for record in Records::new(&held) {
            let record = record.map_err(io::Error::other)?;
            let Record::Delta(Delta::DeadLetter(def)) = &record else {
                encoder.push_record(&record);
                continue;
            };
            match texts.next_if(|(id, _)| *id == def.id).map(|(_, text)| text) {
                None => self.copied.encode(encoder, &record),
                Some(Ok(error)) => {
                    let whole = Delta::DeadLetter(DeadLetterDef { error, ..def.clone() });
                    self.copied.encode(encoder, &Record::Delta(whole));
                }
                Some(Err(cause)) if is_lost(cause) => {
                    let error = &reason::placeholder(def.error);
                    encoder.push(&Delta::DeadLetter(DeadLetterDef { error, ..def.clone() }));
                }
                Some(Err(cause)) => {
                    return Err(io::Error::other(format!(
                        "the reason of dead letter {} cannot be read; if this persists, replay or delete that dead letter: {cause}",
                        def.id.text()
                    )));
                }
            }
        }
        Ok(())
    }

    pub(in crate::engine) fn finish(self) -> Copied {
        self.copied
    }
}

impl Copied {
    /// Encodes a whole record, and notes where its long reason is.
    fn encode(&mut self, encoder: &mut Encoder, record: &Record<'_>) {
        let Some(def) = reason::long_in(record) else { return encoder.push_record(record) };
        self.ends.push((def.id, encoder.push_located(record)));
        self.bytes += def.error.len() as u64;
    }
}
