//! Between a claim and its answer: the messages of contracted groups are entered into the ledger.
//!
//! Method: what a message asks for is found out here, where its payload is read anyway, and told in one command. Its answer
//! is durable when it comes. A daemon that dies in between leaves a lease, and nobody was handed anything.
//!
//! Invariant: no message of a contracted group is written into an answer without its operation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smol_str::SmolStr;

use super::canonical;
use super::identity::{Asker, Asking};
use super::record::put_delivered;
use super::schema_version::{self, Pointer};
use crate::broker::evidence::admit::AdmitVersioned;
use crate::broker::evidence::admit::AskedAgain;
use crate::broker::protocol::evidence::{Admission, Admit, Admitted, ContractQuery};
use crate::broker::protocol::pop::{Claim, Piece, PopReply};
use crate::broker::query::dead_letters::list::DeadLetterRow;
use crate::encryption::Keyring;
use crate::service::inflight::Charge;
use crate::service::{Error, Service, read};
use crate::types::Offset;

/// Payload bytes that are hashed on the spot. More are hashed where they hold up no other request.
const AT_ONCE_BYTES: u64 = 1 << 18;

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
    group: &str,
    reply: &PopReply,
    loaded: &[(Piece, Bytes)],
    reserve: bool,
    permit: &Charge,
) -> Result<Option<Operations>, Error> {
    let contracted = reply.claims.iter().filter(|claim| claim.contract.is_some()).count();
    if reserve && contracted < reply.claims.len() {
        let text = format!(
            "reserve=true requires a contract, and group {group:?} has no contract for some of the matching messages; nothing was delivered"
        );
        return Err(Error::conflict("no_contract", text));
    }
    let Some(lease) = reply.lease.filter(|_| contracted > 0) else { return Ok(Some(Operations::default())) };
    let bytes = read::bytes(loaded.iter().map(|(piece, _)| piece));
    let versions = reply
        .claims
        .iter()
        .flat_map(|claim| &claim.contract)
        .map(|known| (known.queue, known.changed))
        .collect();
    let pointers = service.schema_pointers(versions).await?;
    let (messages, schema_versions) = if bytes <= AT_ONCE_BYTES {
        admissions(service.keys(), group, &reply.claims, loaded, &pointers)?
    } else {
        Box::pin(charge_fingerprints(service, &reply.claims, loaded, permit)).await?;
        // Clones of names and of handles to bytes.
        let (group, claims, loaded) = (group.to_owned(), reply.claims.clone(), loaded.to_vec());
        let encryption = Arc::clone(&service.status.encryption);
        let work = tokio::task::spawn_blocking(move || {
            admissions(encryption.keys(), &group, &claims, &loaded, &pointers)
        });
        work.await.map_err(|error| Error::internal(format!("hashing messages was cut short: {error}")))??
    };
    let asked = messages.len();
    let admit = Admit { lease, contracted: reply.contracted(), reserve, messages };
    let admitted = if schema_versions.is_empty() {
        service.within(Duration::ZERO, Box::pin(service.handle()?.admit(admit))).await?
    } else {
        let task = AdmitVersioned { admit, schema_versions, done: Vec::new() };
        service.within(Duration::ZERO, Box::pin(service.handle()?.run(task))).await?
    };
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
    claims: &[Claim],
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
    let largest =
        tokio::task::spawn_blocking(measure).await.map_err(|error| Error::internal(error.to_string()))?;
    let contracts = claims.iter().flat_map(|claim| &claim.contract);
    let copies = contracts.map(|known| overlap(&known.contract.fingerprint_fields)).max().unwrap_or(1);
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

/// What a dead letter's message asks for in each contracted group of its queue: the same as before it failed, although its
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
    let query = ContractQuery { queue: Some(row.queue.to_string()), group: None };
    let contracts = service.within(Duration::ZERO, service.handle()?.contracts(query)).await?;
    let asked = contracts.iter().map(|view| {
        let mut asker = Asker::new(view.ids.0, &view.group, &view.contract);
        let (partition, offset) = (row.partition, row.offset);
        let mut identify =
            |id: &str| asker.identify(&Asking { partition, offset, transaction_id: &id.into(), payload });
        let before = Admission { partition, offset, intent: identify(before) };
        let seems = identify(now).keyed().unwrap_or_else(|| asker.keyless_replay(now));
        AskedAgain { group: view.ids.1, before, seems: Some(seems) }
    });
    Ok(asked.collect())
}

/// What the messages of contracted claims ask for, and their schema versions up to the last one that has a pointer.
fn admissions(
    keys: &Keyring,
    group: &str,
    claims: &[Claim],
    loaded: &[(Piece, Bytes)],
    pointers: &[Pointer],
) -> Result<(Vec<Admission>, Vec<SmolStr>), Error> {
    let count: u64 = loaded.iter().map(|(piece, _)| piece.last.0 - piece.first.0 + 1).sum();
    let mut admissions = Vec::with_capacity(usize::try_from(count).unwrap_or(0));
    let (mut versions, mut pointers) = (Vec::new(), pointers.iter());
    let mut loaded = loaded.iter();
    for claim in claims {
        let pieces = loaded.by_ref().take(claim.pieces.len());
        let Some(contracted) = &claim.contract else {
            pieces.for_each(drop);
            continue;
        };
        let pointer = pointers.next().and_then(Option::as_deref);
        let mut asker = Asker::new(contracted.queue, group, &contracted.contract);
        for (piece, bytes) in pieces {
            read::entries(keys, piece, bytes, |offset, entry| {
                let (partition, offset) = (claim.partition, Offset(offset));
                let (transaction_id, payload) = (&entry.transaction_id, entry.payload);
                let intent = asker.identify(&Asking { partition, offset, transaction_id, payload });
                if let Some(pointer) = pointer {
                    versions.resize(admissions.len(), SmolStr::default());
                    versions.push(schema_version::read(payload, pointer, &contracted.contract));
                }
                admissions.push(Admission { partition, offset, intent });
            })?;
        }
    }
    Ok((admissions, versions))
}
