//! The record with which a commit repeats the one before it, so that a damaged block cannot lose a definition (`docs/adr/0109`).
//!
//! A later cursor record replaces an earlier one, but nothing states the name of a group or a dead letter again. A commit that has
//! such a *lasting* record is repeated whole. Of a commit that only creates partitions, or that is too large, only the definitions
//! of queues, groups, partitions and dead letters are repeated. If that commit changes a row or is large, its parity precedes them.
//! Applying the record changes nothing, and only a salvage reads it.

use std::fmt;

use super::contract_options::ContractOptions;
use super::controls::GroupControls;
use super::ephemeral::{Declaration, SubscriptionIdle};
use super::erasure::{DeletedAt, Erasure};
use super::excuse::StreamGate;
use super::former_name::FormerName;
use super::parity::Parity;
use super::partitions::{FirstOffset, Predecessors, TombstonesUntil};
use super::policy::Audience;
use super::policy_definition::{OwnOptions, PolicyDefinition};
use super::shards::StoredAssignment;
use super::{Attribute, AttributeRecord, Owner};
use crate::format::delta::{DeadLetterDef, Delta, is_seek, kind};
use crate::format::options::{DispatchOptions, FailureOptions, PartitionIdle};
use crate::format::record::Record;
use crate::format::wire::FieldReader;
use crate::format::{BLOCK_BYTES, DecodeError, ledger, row};

/// Maximum size of the repeated records. A commit is closed at half of this, unless one request is larger.
const RECORD_BYTES_MAX: usize = 2 << 20;

/// What is repeated of the reason of a dead letter in a larger commit.
const REASON_BYTES: usize = 100;

/// A commit without rows has a parity only above this size, where that adds at most a quarter. Lost acks repeat work, but lose none.
const UNPROTECTED_BYTES_MAX: usize = 4 * BLOCK_BYTES;

const WHOLE: u8 = 1;
const WITH_PARITY: u8 = 2;
const WITH_MESSAGES: u8 = 4;

/// The capacity that the buffer keeps.
const KEPT_BYTES: usize = 64 << 10;

/// Encoded records of the previous commit. It is the last record of its own commit.
pub struct PreviousCommit {
    /// Whether these are all of its records.
    pub is_whole: bool,
    /// Whether it has stored messages, without which its records are only half of a transaction.
    pub has_messages: bool,
    /// Of all its records but this one.
    pub parity: Option<Parity>,
    pub records: Vec<u8>,
}

/// The `PreviousCommit` record that the next commit should have.
#[derive(Debug, Default)]
pub(crate) struct Repetition {
    /// The encoded record, or nothing.
    pub(crate) record: Vec<u8>,
    /// Whether the commit has a lasting record or several blocks with rows, whose copy is worth a commit of its own.
    pub(crate) is_lasting: bool,
}

fn is_lasting(record_kind: u8, fields: &[u8]) -> bool {
    match record_kind {
        kind::CURSOR => is_seek(fields),
        row::KIND => row::is_query(fields),
        kind::QUEUE | kind::QUEUE_DELETED | kind::GROUP | kind::GROUP_DELETED => true,
        kind::DEAD_LETTER | kind::DEAD_LETTER_REMOVED | kind::SUBSCRIBED | kind::UNSUBSCRIBED => true,
        ledger::kind::CONTRACT | ledger::kind::CONTRACT_DELETED | ContractOptions::KIND => true,
        FailureOptions::KIND | DispatchOptions::KIND | PartitionIdle::KIND | OwnOptions::KIND => true,
        GroupControls::KIND | FormerName::KIND | StreamGate::KIND | DeletedAt::KIND | Audience::KIND => true,
        PolicyDefinition::KIND | StoredAssignment::KIND | Declaration::KIND | SubscriptionIdle::KIND => true,
        _ => false,
    }
}

/// A partition's definition includes where its predecessors have left their transaction ids and offsets.
fn is_definition(record_kind: u8) -> bool {
    matches!(
        record_kind,
        kind::QUEUE
            | kind::GROUP
            | kind::PARTITION
            | Predecessors::KIND
            | TombstonesUntil::KIND
            | FirstOffset::KIND
    )
}

/// Appends the record of a dead letter with only the start of its reason.
#[cold]
fn put_shortened(mut record: &[u8], out: &mut Vec<u8>) {
    if let Ok(Record::Delta(Delta::DeadLetter(def))) = Record::decode(&mut record) {
        let error = (0..=REASON_BYTES).rev().find_map(|end| def.error.get(..end)).unwrap_or_default();
        Delta::DeadLetter(DeadLetterDef { error, ..def }).encode(out);
    }
}

impl Repetition {
    /// Makes this the repetition of a commit with these valid records.
    pub(crate) fn set(&mut self, commit: &[u8], has_messages: bool) {
        self.record.clear();
        self.record.shrink_to(KEPT_BYTES);
        self.is_lasting = false;
        let (mut reader, mut records) = (FieldReader::new("record", commit), Vec::new());
        let (mut has_lasting, mut has_rows, mut own_bytes) = (false, false, 0);
        let may_be_shortened = commit.len() > RECORD_BYTES_MAX;
        while !reader.rest().is_empty() {
            let (Ok(record_kind), Ok(length)) = (reader.u8(), reader.varint_len()) else { return };
            let Ok(fields) = reader.bytes(length) else { return };
            let end = commit.len() - reader.rest().len();
            let record = || commit.get(own_bytes..end).unwrap_or_default();
            match record_kind {
                PreviousCommit::KIND => break,
                // The next commit outlives the files that this erasure removes.
                Erasure::KIND => return,
                _ if (has_lasting && !may_be_shortened) || records.len() >= RECORD_BYTES_MAX => {}
                kind::DEAD_LETTER if may_be_shortened => put_shortened(record(), &mut records),
                _ if is_definition(record_kind) => records.extend_from_slice(record()),
                _ => {}
            }
            has_rows |= record_kind == row::KIND;
            (has_lasting, own_bytes) = (has_lasting || is_lasting(record_kind, fields), end);
        }
        let is_whole = has_lasting && own_bytes <= RECORD_BYTES_MAX;
        let own = commit.get(..own_bytes).unwrap_or_default();
        if is_whole {
            records = own.to_vec();
        }
        let parity = (!is_whole && (has_rows || own_bytes > UNPROTECTED_BYTES_MAX)).then(|| Parity::of(own));
        if !records.is_empty() || parity.is_some() {
            AttributeRecord::set(Owner::Log, PreviousCommit { is_whole, has_messages, parity, records })
                .encode(&mut self.record);
            self.is_lasting = has_lasting || (has_rows && own_bytes > BLOCK_BYTES);
        }
    }
}

impl fmt::Debug for PreviousCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = if self.is_whole { "all records" } else { "the definitions" };
        let parity = if self.parity.is_some() { ", and its parity" } else { "" };
        write!(f, "{what} of the previous commit, {} bytes{parity}", self.records.len())
    }
}

impl Attribute for PreviousCommit {
    const KIND: u8 = 83;
    const NAME: &'static str = "previousCommit";

    fn encode(&self, out: &mut Vec<u8>) {
        let form = if self.parity.is_some() { WITH_PARITY } else { self.is_whole.into() };
        out.push(form | if self.has_messages { WITH_MESSAGES } else { 0 });
        self.parity.iter().for_each(|parity| parity.encode(out));
        out.extend_from_slice(&self.records);
    }

    fn decode(bytes: &[u8]) -> Result<PreviousCommit, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let flags = reader.u8()?;
        let (is_whole, parity) = match flags & !WITH_MESSAGES {
            WITH_PARITY => (false, Some(Parity::decode(&mut reader)?)),
            form @ (0 | WHOLE) => (form == WHOLE, None),
            _ => return Err(reader.field("flags", flags.into())),
        };
        let has_messages = flags & WITH_MESSAGES != 0;
        Ok(PreviousCommit { is_whole, has_messages, parity, records: reader.rest().to_vec() })
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::format::delta::{Cause, CursorDelta, CursorState, PartitionDef};
    use crate::types::{GroupId, LogTime, PartitionId, QueueId, WallTime};

    fn encoded(delta: &Delta<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        delta.encode(&mut bytes);
        bytes
    }

    fn cursor(cause: Cause) -> Vec<u8> {
        let (partition, group, state) = (PartitionId(1), GroupId(1), CursorState::default());
        encoded(&Delta::Cursor(CursorDelta { partition, group, cause, state }))
    }

    fn repetition(commit: &[u8]) -> Vec<u8> {
        let mut repetition = Repetition { record: vec![0], is_lasting: true };
        repetition.set(commit, false);
        repetition.record
    }

    fn repeated(records: &[&[u8]]) -> Option<(bool, Vec<u8>)> {
        let out = repetition(&records.concat());
        let Record::Attribute(record) = Record::decode(&mut out.as_slice()).ok()? else { return None };
        record.value::<PreviousCommit>().map(|it| (it.is_whole, it.records.clone()))
    }

    #[test]
    fn only_what_no_later_record_states_again_is_repeated() {
        let (ack, seek) = (cursor(Cause::Ack), cursor(Cause::Seek));
        let def = PartitionDef::empty(PartitionId(1), QueueId(1), "p", WallTime(1));
        let (partition, nested, mut erasure) =
            (encoded(&Delta::Partition(def)), repetition(&seek), Vec::new());
        AttributeRecord::set(Owner::Log, Erasure::default()).encode(&mut erasure);
        assert_eq!(repeated(&[&ack, &nested]), None);
        assert_eq!(repeated(&[&ack, &partition, &ack]), Some((false, partition.clone())));
        assert_eq!(repeated(&[&ack, &seek, &nested]), Some((true, [&ack[..], &seek].concat())));
        assert_eq!(
            repeated(&[&seek.repeat(RECORD_BYTES_MAX / 4), &partition]),
            Some((false, partition.clone()))
        );
        assert_eq!(repeated(&[&partition, &seek, &erasure]), None);
        let (mut ids, earlier) = (Vec::new(), Predecessors([(PartitionId(0), LogTime(1))].into()));
        AttributeRecord::set(Owner::Partition(PartitionId(1)), earlier).encode(&mut ids);
        assert_eq!(repeated(&[&partition, &ids, &ack]), Some((false, [&partition[..], &ids].concat())));
        assert_eq!(nested.get(..7).unwrap(), [83, 5 + seek.len() as u8, 0, 0, 0, 1, 1]);
    }
}
