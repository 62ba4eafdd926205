//! The storage thread's part of encryption at rest: it publishes which queues are encrypted, records where each key is
//! used, and keeps pops away from messages whose key is missing.
//!
//! The records staged here are small enough for the `DELTA_BYTES` of the queue or run that implies them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use comb_storage::format::attribute::{DeletedEncrypted, KeyChange, Owner};
use comb_storage::format::entry::Entry;
use comb_storage::format::run::RunHeader;
use comb_storage::types::{GroupId, Offset, PartitionId, QueueId, QueueOptions};

use super::Staging;
use crate::encryption::{Encryption, KeyId, Mode};
use crate::protocol::{BrokerError, PushGroup};
use crate::state::Queue;
use crate::state::key_ranges::{KeySearch, change_at};

/// Maximum number of deleted queues whose encryption is remembered. The oldest deletion is forgotten first.
pub(crate) const DELETED_QUEUES_MAX: usize = 10_000;

impl Staging<'_> {
    /// Publishes the recovered queues and reports missing keys. It runs before the first request.
    pub(crate) fn open_encryption(&self) {
        let by_default = self.defaults.over(&QueueOptions::created_on_use()).encryption_enabled;
        self.encryption.reset_modes(if by_default { Mode::Required } else { Mode::Plaintext });
        self.state.queues().values().for_each(|queue| self.publish_mode(queue));
        let attributes = self.state.attributes();
        for (_, deleted) in attributes.of::<DeletedEncrypted>(Owner::Log) {
            self.encryption.set_mode(&deleted.queue, Some(Mode::Inherited));
        }
        if by_default {
            self.warn_about_plaintext_queues();
        }
        if attributes.count::<KeyChange>() + attributes.count::<DeletedEncrypted>() == 0
            && !self.state.queues().values().any(|queue| queue.options.encryption_enabled)
        {
            return;
        }
        self.encryption.activate();
        let mut totals: BTreeMap<KeyId, u64> = BTreeMap::new();
        for ((key, queue), messages) in self.state.encrypted_messages() {
            if !self.encryption.keys().contains(key) {
                self.encryption.note_missing(key, queue);
                *totals.entry(key).or_default() += messages;
            }
        }
        for (key, messages) in totals {
            tracing::error!(
                %key, messages,
                "encryption_key_missing: messages cannot be delivered until this key is in encryption.key_file; `combctl keys` lists their queues"
            );
        }
    }

    /// Begins a search for the data that needs a missing key. It is finished already if no key is missing.
    pub(crate) fn begin_key_review(&self) -> KeySearch {
        KeySearch::new(self.encryption.needed_missing())
    }

    /// Runs one slice of the search, and returns whether it has ended. The keys whose data is gone are then no longer
    /// reported as missing.
    pub(crate) fn review_missing_keys(&self, search: &mut KeySearch) -> bool {
        let Some(unused) = search.advance(self.state) else { return false };
        unused.iter().for_each(|(key, queue)| self.encryption.forget_missing(*key, queue));
        true
    }

    /// Logs the queues that are not encrypted although new ones are.
    fn warn_about_plaintext_queues(&self) {
        let queues = self.state.queues().values();
        let mut plaintext =
            queues.filter(|queue| !queue.name.is_empty() && !queue.options.encryption_enabled);
        let Some(first) = plaintext.next() else { return };
        let queues = 1 + plaintext.count();
        tracing::warn!(
            queues,
            example = &*first.name,
            "some queues store plaintext: queues.defaults applies only to new queues; set encryptionEnabled on each"
        );
    }

    /// Whether the last queue of this name was encrypted when it was deleted.
    pub(crate) fn inherits_encryption(&self, name: &str) -> bool {
        self.state.attributes().get::<DeletedEncrypted>(DeletedEncrypted::key(name)).is_some()
    }

    /// Passes the encryption of a queue that was just deleted on to the next queue of its name. The records take less
    /// than `DELTA_BYTES` and the name.
    pub(crate) fn remember_encryption(&mut self, name: &str) {
        let was_encrypted = self.encryption.is_active() && self.encryption.applies_to(name);
        self.encryption.set_mode(name, None);
        if !was_encrypted {
            return;
        }
        let remembered = self.state.attributes().of::<DeletedEncrypted>(Owner::Log);
        let is_full = self.state.attributes().count::<DeletedEncrypted>() >= DELETED_QUEUES_MAX;
        let oldest = is_full.then(|| remembered.min_by_key(|(_, known)| known.deleted)).flatten();
        if let Some((key, queue)) = oldest.map(|(key, known)| (key, Arc::clone(&known.queue))) {
            self.remove_attribute::<DeletedEncrypted>(key);
            self.encryption.set_mode(&queue, None);
            if !self.encryption.is_default() {
                tracing::warn!(
                    queue = &*queue,
                    "the limit of {DELETED_QUEUES_MAX} remembered encrypted queues is reached, so this deleted queue stores \
                     plaintext if a push creates it again; set encryptionEnabled in queues.defaults"
                );
            }
        }
        let deleted = DeletedEncrypted { queue: name.into(), deleted: self.now };
        self.set_attribute(DeletedEncrypted::key(name), deleted);
        self.encryption.set_mode(name, Some(Mode::Inherited));
    }

    fn publish_mode(&self, queue: &Queue) {
        let mode = if queue.options.encryption_enabled { Mode::Required } else { Mode::Plaintext };
        self.encryption.set_mode(&queue.name, Some(mode));
    }

    /// Makes a queue's `encryptionEnabled` take effect. Call it after the queue was created or configured.
    pub(crate) fn apply_encryption_option(&mut self, id: QueueId) {
        let Some(queue) = self.state.queues().get(&id) else { return };
        self.publish_mode(queue);
        let predecessor = DeletedEncrypted::key(&queue.name);
        self.remove_attribute::<DeletedEncrypted>(predecessor);
    }

    /// Records the key of a run that was just staged, if it differs from that of the previous run.
    pub(super) fn record_key(&mut self, run: &RunHeader, parts: &[&[u8]]) {
        if !self.encryption.is_active() {
            return;
        }
        let entries = parts.first().filter(|_| !run.packing.is_packed());
        let key = entries.and_then(|entries| KeyId::of_entries(entries));
        if key == self.state.key_at(run.partition, run.base) {
            return;
        }
        let Some(partition) = self.state.loaded(run.partition) else { return };
        let (queue, start) = (partition.queue, change_at(run.partition, partition.start));
        // The queue without a name archives operations, whose bytes could resemble an envelope.
        if self.state.queues().get(&queue).is_none_or(|queue| queue.name.is_empty()) {
            return;
        }
        // Each new change replaces one whose messages have expired.
        let expired = self
            .state
            .attributes()
            .range::<KeyChange>(change_at(run.partition, Offset(0))..=start)
            .nth_back(1);
        if let Some((at, _)) = expired {
            self.remove_attribute::<KeyChange>(at);
        }
        self.set_attribute(change_at(run.partition, run.base), KeyChange(key));
    }

    /// How many of `batch` messages precede the first one whose key is missing. If none does, the error is that key.
    pub(crate) fn decryptable(&self, partition: PartitionId, from: Offset, batch: u32) -> Result<u32, KeyId> {
        if !self.encryption.is_active() {
            return Ok(batch);
        }
        let mut ranges = self.state.key_ranges(partition, from..Offset(from.0.saturating_add(batch.into())));
        match ranges.find(|(_, key)| !self.encryption.keys().contains(*key)) {
            Some((range, key)) if range.start == from => Err(key),
            Some((range, _)) => Ok(u32::try_from(range.start.0 - from.0).unwrap_or(batch)),
            None => Ok(batch),
        }
    }

    /// The stored form of an error that a group reported for a message, which has this key. It is encrypted if the message
    /// or the queue is, preferably with the message's key, which `combctl keys` counts. `id` is needed to decrypt it.
    pub(crate) fn stored_error<'e>(
        &self,
        group: GroupId,
        key: Option<KeyId>,
        id: u128,
        error: &'e str,
    ) -> Cow<'e, str> {
        let queue = self.state.groups().get(&group).and_then(|group| self.state.queues().get(&group.queue));
        if key.is_none() && !queue.is_some_and(|queue| queue.options.encryption_enabled) {
            return error.into();
        }
        let encrypted = self.encryption.keys().encrypt_text(key, id, error);
        encrypted.map_or("[not stored, because no encryption key is configured]".into(), Cow::Owned)
    }

    /// Encrypts the groups that were already encoded when their queue became encrypted. Call it in the step that stores them.
    pub(crate) fn encrypt_overtaken<'g>(
        &self,
        groups: impl IntoIterator<Item = &'g mut PushGroup>,
    ) -> Result<(), BrokerError> {
        if self.encryption.is_active() {
            for group in groups {
                if KeyId::of_entries(&group.entries).is_none() && self.encryption.applies_to(&group.queue) {
                    encrypt(self.encryption, group)?;
                }
            }
        }
        Ok(())
    }

    /// Encrypts groups that derive from encrypted messages, whatever the options of the queues that they go to.
    pub(crate) fn encrypt_derived(&self, groups: &mut [PushGroup]) -> Result<(), BrokerError> {
        let mut plaintext = groups.iter_mut().filter(|group| KeyId::of_entries(&group.entries).is_none());
        plaintext.try_for_each(|group| encrypt(self.encryption, group))
    }
}

#[cold]
fn encrypt(encryption: &Encryption, group: &mut PushGroup) -> Result<(), BrokerError> {
    let (plaintext, mut encryptor) = (std::mem::take(&mut group.entries), encryption.encryptor());
    let mut start = 0;
    for item in &mut group.items {
        if item.repeat_of.is_none() {
            let (entry, _) = Entry::decode(plaintext.split_at(start).1).expect("a group holds valid entries");
            match KeyId::of_payload(entry.payload) {
                // Routing can merge batches from before and after the change.
                Some(_) => entry.encode(&mut group.entries),
                None => encryptor.append_encrypted(&entry, &mut group.entries)?,
            }
        }
        start = item.end as usize;
        let bytes = group.entries.len() as u64;
        item.end =
            u32::try_from(bytes).map_err(|_| BrokerError::GroupTooLarge { bytes, limit: u32::MAX.into() })?;
    }
    group.packed = None;
    Ok(())
}
