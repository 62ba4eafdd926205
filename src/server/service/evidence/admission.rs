//! Between a claim and its answer: the messages of contracted groups are entered into the ledger.
//!
//! Method: what a message asks for is found out here, where its payload is read anyway, and told in one command. Its answer
//! is durable when it comes. A daemon that dies in between leaves a lease, and nobody was handed anything.
//!
//! Invariant: no message of a contracted group is written into an answer without its operation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use comb_broker::encryption::Keyring;
use comb_broker::evidence::{AskedAgain, GroupsOfLetter};
use comb_broker::protocol::{Admission, Admit, Admitted, Claim, Piece, PopReply};
use comb_broker::query::DeadLetterRow;
use comb_storage::format::id_hash;
use comb_storage::types::Offset;

use super::canonical;
use super::identity::Asking;
use super::lookup::REPLAY_PREFIX;
use super::reader::ActiveVersion;
use super::record::put_delivered;
use crate::service::inflight::Charge;
use crate::service::pop::PopRequest;
use crate::service::{Error, Service, headers, read};

/// Payload bytes that are hashed on the spot. More are hashed where they hold up no other request.
const AT_ONCE_BYTES: u64 = 1 << 18;

/// The same while other requests are waiting for the only HTTP thread.
const AT_ONCE_BUSY_BYTES: u64 = 1 << 14;

/// What the ledger said about the messages of a pop, in the order of its answer.
#[derive(Debug, Default)]
pub(crate) struct Operations(std::vec::IntoIter<Admitted>);

impl Operations {
    /// The next message's operation; nothing where the message is not to be delivered.
    pub(crate) fn next(&mut self) -> Option<Told> {
        self.0.next().filter(|admitted| !admitted.aside).map(Told)
    }
}

/// What a worker is told of the operation that its message asks for.
pub(crate) struct Told(pub(crate) Admitted);

impl Told {
    /// Appends it as JSON.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_delivered(out, &self.0);
    }
}

/// Enters what was claimed into the ledger. `None`: there is nothing left to deliver.
///
/// # Errors
/// Nothing may be delivered; what was claimed goes back.
pub(crate) async fn admit(
    service: &Service,
    request: &PopRequest,
    reply: &PopReply,
    loaded: &[(Piece, Bytes)],
    permit: &Charge,
) -> Result<Option<Operations>, Error> {
    let PopRequest { ref group, reserve, lacks_lookup, .. } = *request;
    let contracted = reply.claims.iter().filter(|claim| claim.contract.is_some()).count();
    if reserve && contracted < reply.claims.len() {
        let text = format!(
            "reserve=true requires a contract, and group {group:?} has no contract for some of the matching messages; nothing was delivered"
        );
        return Err(Error::conflict("no_contract", text));
    }
    let Some(lease) = reply.lease.filter(|_| contracted > 0) else { return Ok(Some(Operations::default())) };
    if service.status.shard.holds_attempts() && !Box::pin(service.may_deliver_operations()).await {
        return Ok(None);
    }
    let bytes = read::bytes(loaded.iter().map(|(piece, _)| piece));
    let mut versions = Vec::with_capacity(contracted);
    for known in reply.claims.iter().flat_map(|claim| &claim.contract) {
        versions.push(service.active_version((known.queue, known.changed)).await?);
    }
    let is_busy = service.config.http.workers == 1 && service.handle()?.is_busy();
    let messages = if bytes <= if is_busy { AT_ONCE_BUSY_BYTES } else { AT_ONCE_BYTES } {
        admissions(service.keys(), &reply.claims, loaded, &versions)?
    } else {
        Box::pin(charge_fingerprints(service, &versions, loaded, permit)).await?;
        // Clones of names and of handles to bytes.
        let (claims, loaded) = (reply.claims.clone(), loaded.to_vec());
        let encryption = Arc::clone(&service.status.encryption);
        let work = comb_broker::tasks::spawn_blocking(move || {
            admissions(encryption.keys(), &claims, &loaded, &versions)
        });
        work.await
            .map_err(|error| Error::internal(format!("the task that hashes messages failed: {error}")))??
    };
    let asked = messages.len();
    let mut task = Admit::new(lease, reply.contracted(), reserve, messages);
    task.lacks_lookup = lacks_lookup;
    let admission = service.handle()?.run(task);
    let admitted = service.within(Duration::ZERO, admission).await?;
    let Some(admitted) = admitted else { return Ok(None) };
    if admitted.len() != asked {
        return Err(Error::internal("the broker did not return a result for every message"));
    }
    let is_empty = contracted == reply.claims.len() && admitted.iter().all(|admitted| admitted.aside);
    Ok((!is_empty).then(|| Operations(admitted.into_iter())))
}

/// Charges the canonical text of the largest payload. Payloads are hashed one after the other.
async fn charge_fingerprints(
    service: &Service,
    versions: &[Arc<ActiveVersion>],
    loaded: &[(Piece, Bytes)],
    permit: &Charge,
) -> Result<(), Error> {
    let is_large = |(piece, _): &&(Piece, Bytes)| piece.run.read_bytes() > AT_ONCE_BYTES;
    let large: Vec<_> = loaded.iter().filter(is_large).cloned().collect();
    if large.is_empty() {
        return Ok(());
    }
    let encryption = Arc::clone(&service.status.encryption);
    let measure = move || {
        let mut largest = 0;
        for (piece, bytes) in &large {
            // Hashing meets the same error and reports it.
            let _ = read::entries(encryption.keys(), piece, bytes, |_, entry| {
                largest = canonical::memory_bytes(entry.payload).max(largest);
            });
        }
        largest
    };
    let largest = comb_broker::tasks::spawn_blocking(measure)
        .await
        .map_err(|error| Error::internal(error.to_string()))?;
    // Each definition of a fingerprint has a text of its own.
    let copies = |active: &Arc<ActiveVersion>| {
        active.contracts().map(|known| overlap(&known.fingerprint_fields)).sum()
    };
    let copies: usize = versions.iter().map(copies).max().unwrap_or(1);
    let waiting = permit.extend(largest * copies as u64);
    tokio::time::timeout(service.patience(), waiting).await.map_err(|_| service.inflight.full())
}

/// How many of these pointers can contain the same value.
fn overlap(pointers: &[String]) -> usize {
    let around = |inner: &String| {
        let contains = |outer: &&String| inner.strip_prefix(*outer).is_some_and(|rest| rest.starts_with('/'));
        1 + pointers.iter().filter(contains).count()
    };
    pointers.iter().map(around).max().unwrap_or(1)
}

/// What a dead letter's message asks for in each contracted group that it has reached: the same as before it failed, although its
/// transaction id was one thing `before` and is another one `now`.
///
/// # Errors
/// Nobody knows which groups have a contract; the letter stays.
pub(crate) async fn asked_before(
    service: &Service,
    row: &DeadLetterRow,
    (before, now): (&str, &str),
    payload: &[u8],
) -> Result<Vec<AskedAgain>, Error> {
    if !service.status.has_contract_versions() {
        return Ok(Vec::new());
    }
    let handle = service.handle()?;
    let trail = before.starts_with(REPLAY_PREFIX).then(|| id_hash(handle.log(), before));
    let task = GroupsOfLetter { queue: Arc::clone(&row.queue), trail };
    let (partition, offset, mut asked) = (row.partition, row.offset, Vec::new());
    let [before, renamed] = [before, now].map(Into::into);
    for (group, version) in service.within(Duration::ZERO, handle.run(task)).await? {
        let active = service.active_version(version).await?;
        let mut reader = active.reader();
        let message = Asking { partition, offset, transaction_id: &before, payload };
        let (intent, details) = reader.read(&message);
        let seems = reader.asker.identify(&Asking { transaction_id: &renamed, ..message }).keyed();
        let seems = seems.unwrap_or_else(|| reader.asker.keyless_replay(now));
        let before = Admission { partition, offset, intent, details: details.map(Arc::new) };
        asked.push(AskedAgain { group, before, seems: Some(seems) });
    }
    Ok(asked)
}

/// What the messages of contracted claims ask for.
fn admissions(
    keys: &Keyring,
    claims: &[Claim],
    loaded: &[(Piece, Bytes)],
    versions: &[Arc<ActiveVersion>],
) -> Result<Vec<Admission>, Error> {
    let count: u64 = loaded.iter().map(|(piece, _)| piece.last.0 - piece.first.0 + 1).sum();
    let mut admissions = Vec::with_capacity(usize::try_from(count).unwrap_or(0));
    let (mut all_details, mut versions) = (Vec::new(), versions.iter());
    let mut loaded = loaded.iter();
    for claim in claims {
        let pieces = loaded.by_ref().take(claim.pieces.len());
        let Some(active) = claim.contract.as_ref().and_then(|_| versions.next()) else {
            pieces.for_each(drop);
            continue;
        };
        let mut reader = active.reader();
        for (piece, bytes) in pieces {
            read::entries(keys, piece, bytes, |offset, entry| {
                let (partition, offset) = (claim.partition, Offset(offset));
                let (transaction_id, payload) = (&entry.transaction_id, entry.payload);
                let (message, index) =
                    (Asking { partition, offset, transaction_id, payload }, admissions.len());
                let (intent, fields) = reader.asker.examine(&message);
                admissions.push(Admission::new(partition, offset, intent));
                let mut details = reader.details(&message, fields);
                if let Some(origin) = headers::pushed_again(entry.headers) {
                    details.get_or_insert_default().pushed_again = Some(origin);
                }
                if let Some(details) = details {
                    let previous = all_details
                        .last()
                        .map(|(_, known)| known)
                        .filter(|known: &&Arc<_>| ***known == details);
                    all_details.push((index, previous.cloned().unwrap_or_else(|| Arc::new(details))));
                }
            })?;
        }
        reader.note_delivery();
    }
    for (index, details) in all_details {
        if let Some(admission) = admissions.get_mut(index) {
            admission.details = Some(details);
        }
    }
    Ok(admissions)
}
