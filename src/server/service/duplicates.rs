//! Compares the payloads of duplicates with those of their originals, as JSON values.
//!
//! This runs after the request has committed, and only if it has duplicates. An original that is gone or cannot be read
//! gives no result, and does not fail the request. Under a contract, `evidence::differing` then examines the duplicates
//! that are not known to be equal.

use comb_broker::protocol::Original;
use comb_broker::query::{FindOriginals, Originals};
use comb_broker::state::Row;
use comb_storage::format::entry::Entry;
use comb_storage::format::headers::split_headers;
use comb_storage::format::timer::Timer;
use comb_storage::types::MessageId;
use hashbrown::HashMap;
use tokio::time::Instant;

use super::batch::Place;
use super::evidence::canonical;
use super::evidence::differing::differing;
use super::inflight::Priority;
use super::push::{PushVerdict, verdict};
use super::{Error, Service, read};

/// A message that was not stored.
pub(crate) struct Duplicate<'a> {
    /// Its position in the request.
    pub(crate) index: usize,
    pub(crate) queue: &'a str,
    pub(crate) transaction_id: &'a str,
    pub(crate) payload: &'a str,
    pub(crate) verdict: PushVerdict,
}

/// Whether each duplicate of a request differs from its original, by position in the request.
#[derive(Default)]
pub(crate) struct Differences(HashMap<usize, bool>);

impl Differences {
    /// `None` if the message is no duplicate, or could not be compared.
    pub(crate) fn get(&self, index: usize) -> Option<bool> {
        self.0.get(&index).copied()
    }

    pub(super) fn set(&mut self, index: usize, differs: Option<bool>) {
        self.0.extend(differs.map(|differs| (index, differs)));
    }

    pub(crate) fn count(&self) -> usize {
        self.0.values().filter(|differs| **differs).count()
    }
}

pub(crate) fn has_duplicates(verdicts: &[Vec<PushVerdict>]) -> bool {
    verdicts.iter().flatten().any(|verdict| verdict.duplicate)
}

/// The same text for the same value, however it is written.
fn canonical(payload: &str) -> Vec<u8> {
    let mut text = Vec::new();
    match canonical::put(payload, &mut text) {
        Ok(()) => text,
        Err(_) => payload.as_bytes().to_vec(),
    }
}

/// The memory that `is_same_value` takes.
pub(super) fn comparison_bytes(payloads: [&str; 2]) -> u64 {
    payloads.iter().map(|payload| canonical::memory_bytes(payload.as_bytes())).sum()
}

pub(super) fn is_same_value([first, second]: [&str; 2]) -> bool {
    canonical(first) == canonical(second)
}

impl Service {
    /// Compares the duplicates of a `PushBatch`. `payloads` is in request order, and an empty one is unknown.
    ///
    /// # Errors
    /// Under a contract, an original cannot be read now. The new messages of the request are stored.
    pub(crate) async fn compare_pushes(
        &self,
        places: &[Place<'_>],
        verdicts: &[Vec<PushVerdict>],
        payloads: &[&str],
    ) -> Result<Differences, Error> {
        let (mut differences, mut duplicates, mut new) = (Differences::default(), Vec::new(), HashMap::new());
        for (index, (place, &payload)) in
            places.iter().zip(payloads).enumerate().filter(|(_, it)| !it.1.is_empty())
        {
            let (verdict, queue) = (verdict(verdicts, place)?, &*place.queue);
            let message = (queue, verdict.id, verdict.offset);
            if verdict.duplicate {
                differences.set(index, new.get(&message).map(|first: &&str| self.differs([*first, payload])));
                duplicates.push(Duplicate {
                    index,
                    queue,
                    transaction_id: &place.transaction_id,
                    payload,
                    verdict,
                });
            } else {
                new.insert(message, payload);
            }
        }
        self.compare_stored(&duplicates, &mut differences).await;
        duplicates.retain(|it| differences.get(it.index) != Some(false));
        for (index, differs) in differing(self, &duplicates).await? {
            differences.set(index, Some(differs));
        }
        Ok(differences)
    }

    /// Adds the results of the duplicates that have none yet.
    pub(super) async fn compare_stored(&self, duplicates: &[Duplicate<'_>], differences: &mut Differences) {
        let is_open = |it: &&Duplicate<'_>| {
            it.verdict.original != Original::Unknown && differences.get(it.index).is_none()
        };
        let mut by_original: HashMap<(u64, u64, MessageId), Vec<&Duplicate<'_>>> = HashMap::new();
        for duplicate in duplicates.iter().filter(is_open) {
            let PushVerdict { id, offset, original, .. } = duplicate.verdict;
            let partition = match original {
                Original::Stored(partition) | Original::Contracted(partition) => partition.0,
                Original::Timer(_) | Original::Unknown => u64::MAX,
            };
            by_original.entry((partition, offset.0, id)).or_default().push(duplicate);
        }
        if by_original.is_empty() {
            return;
        }
        // In this order, each run is read once.
        let mut keys: Vec<_> = by_original.keys().copied().collect();
        keys.sort();
        let wanted = keys.iter().filter_map(|key| Some(by_original.get(key)?.first()?.verdict)).collect();
        let deadline = Instant::now() + self.patience();
        let Ok(Originals { pieces, timers }) = self.run(FindOriginals::new(wanted)).await else { return };
        let mut compare = |key: (u64, u64, MessageId), stored: &[u8]| {
            for duplicate in by_original.get(&key).into_iter().flatten() {
                let differs = str::from_utf8(stored).map(|stored| self.differs([stored, duplicate.payload]));
                differences.set(duplicate.index, differs.ok());
            }
        };
        for (id, payload) in timers.iter().filter_map(|row| self.timer_payload(row)) {
            compare((u64::MAX, u64::MAX, id), payload.as_bytes());
        }
        for (partition, piece) in pieces {
            if Instant::now() >= deadline {
                return;
            }
            let bytes = read::memory_bytes(self.keys(), [&piece].into_iter());
            let Ok(_room) = self.room_as(bytes, Priority::Drain).await else { return };
            for (piece, bytes) in read::load(vec![piece]).await.unwrap_or_default() {
                // A pop or the scrubber reports a corrupt message.
                let _ = bytes.and_then(|bytes| {
                    read::entries(self.keys(), &piece, &bytes, |offset, message| {
                        compare((partition.0, offset, message.id), message.payload);
                    })
                });
            }
        }
    }

    /// Without the memory to compare two payloads as values, their texts decide.
    pub(super) fn differs(&self, payloads @ [first, second]: [&str; 2]) -> bool {
        first != second && {
            let room = self.inflight.try_response(comparison_bytes(payloads), Priority::Drain);
            room.is_none() || !is_same_value(payloads)
        }
    }

    /// The message id and the decrypted payload of an encoded message.
    pub(super) fn payload_of(&self, entry: &[u8]) -> Option<(MessageId, String)> {
        let ((entry, _), mut decryptor) = (Entry::decode(entry).ok()?, self.keys().decryptor());
        let (_, payload) = split_headers(decryptor.payload(entry.id, entry.payload).ok()?);
        Some((entry.id, str::from_utf8(payload).ok()?.to_owned()))
    }

    pub(super) fn timer_payload(&self, row: &Row) -> Option<(MessageId, String)> {
        self.payload_of(Timer::decode(row.key(), row.value()).ok()?.entry)
    }
}
