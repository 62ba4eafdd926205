//! The commands that clients of a simulated cluster send.

use comb_broker::delivery::ExtendLease;
use comb_broker::protocol::{
    AckCall, AckItem, AckStatus, Claim, Configure, OptionsPatch, Patch, Pop, PopTarget, PushGroup, PushItem,
    Reference,
};
use comb_broker::query::{SurveyQuery, TakeSurvey};
use comb_broker::runtime::Handle;
use comb_storage::format::entry::Entry;
use comb_storage::format::id_hash;
use comb_storage::types::{LeaseId, PartitionId};

use crate::answers::read;
use crate::payload::{self, Label};
use crate::requests::{Reply, Request};

/// Pushes one message whose transaction id is its number.
#[must_use]
pub fn push(handle: &Handle, (queue, partition): (&str, &str), number: u64, bytes: u64) -> Request {
    let transaction = number.to_string();
    let (id, hash) = (handle.ids().message_id(), id_hash(handle.log(), &transaction));
    let payload = payload::make(&Label { queue, partition, transaction: &transaction, item: number }, bytes);
    let mut entries = Vec::new();
    Entry {
        id,
        hash,
        transaction_id: transaction.as_str().into(),
        trace: None,
        producer: None,
        payload: &payload,
    }
    .encode(&mut entries);
    let items = vec![PushItem { id, hash, minted: false, repeat_of: None, end: entries.len() as u32 }];
    let (queue, partition) = (queue.to_owned(), partition.to_owned());
    Request::Push(vec![PushGroup { queue, partition, items, entries, packed: None }])
}

/// Pops from any partitions of a queue, without waiting. A new group starts at the first message.
#[must_use]
pub fn pop(handle: &Handle, (queue, group): (&str, &str), batch: u32, lease_seconds: u32) -> Request {
    let ticket = handle.next_ticket();
    Request::Pop(Pop {
        batch,
        lease_seconds: Some(lease_seconds),
        ..Pop::new(ticket, PopTarget::Queue(queue.to_owned()), group.to_owned())
    })
}

/// Completes the message with this number, and all before it.
#[must_use]
pub fn ack(handle: &Handle, group: &str, partition: PartitionId, lease: LeaseId, number: u64) -> Request {
    let item = AckItem {
        hash: Some(id_hash(handle.log(), &number.to_string())),
        partition: Reference::Id(partition),
        status: AckStatus::Completed,
        lease: Reference::Id(lease),
        error: None,
        evidence: None,
        delivered: None,
    };
    Request::Ack(AckCall { group: group.to_owned(), items: vec![item] })
}

/// Extends a lease.
#[must_use]
pub fn extend(lease: LeaseId, seconds: u32) -> Request {
    Request::task(ExtendLease::new(Reference::Id(lease), seconds), Reply::Extend)
}

/// Makes a queue's messages expire after a second, so that segments are compacted and dropped.
#[must_use]
pub fn expire_quickly(queue: &str) -> Request {
    configure(queue, OptionsPatch { max_wait_seconds: Patch::Set(1), ..OptionsPatch::default() })
}

/// Counts the messages of a queue.
#[must_use]
pub fn count(queue: &str) -> Request {
    let query = SurveyQuery { queue: Some(queue.to_owned()), ..SurveyQuery::default() };
    Request::task(TakeSurvey::new(query), |survey| Reply::Survey(Box::new(survey)))
}

/// Changes the options of a queue.
#[must_use]
pub fn configure(queue: &str, options: OptionsPatch) -> Request {
    let (namespace, task) = (Patch::Keep, Patch::Keep);
    Request::configure(Configure {
        queue: queue.to_owned(),
        namespace,
        task,
        options,
        ..Configure::default()
    })
}

/// The offsets and numbers of a claim's messages.
///
/// # Errors
/// One cannot be read, or its payload is not the one that was pushed.
pub fn messages(claim: &Claim) -> Result<Vec<(u64, u64)>, String> {
    let mut messages = Vec::new();
    for piece in &claim.pieces {
        let note = |offset: comb_storage::types::Offset, entry: &Entry<'_>| {
            messages.push(payload::item(entry.payload).map(|number| (offset.0, number)));
        };
        piece
            .run
            .messages(&read(piece)?, piece.first, piece.last, note)
            .map_err(|error| error.to_string())?;
    }
    messages.into_iter().collect()
}
