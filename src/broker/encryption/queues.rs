//! Tells the threads that encode messages which queues are encrypted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock};

use comb_storage::format::entry::Entry;
use hashbrown::{HashMap, HashSet};

use super::cipher::Session;
use super::{EncryptionError, KeyId, Keyring};
use crate::auth::{KeyError, QueueScope};

/// How a queue stores new messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mode {
    #[default]
    Plaintext,
    /// Encrypted, or else rejected.
    Required,
    /// Like `Required`, for the name of an encrypted queue that was deleted.
    Inherited,
}

#[derive(Debug, Default)]
struct Modes {
    /// Also applies to queues that do not exist yet.
    default: Mode,
    exceptions: HashMap<String, Mode>,
    /// The names for which a policy makes the mode `Required`.
    forced: Vec<QueueScope>,
    /// The keys that were missing at startup, with the queues whose messages need them.
    needed: BTreeMap<KeyId, HashSet<String>>,
}

/// The keys and queue modes of one broker. Only the storage thread changes modes.
#[derive(Debug, Default)]
pub struct Encryption {
    is_active: AtomicBool,
    keys: Keyring,
    modes: RwLock<Modes>,
}

impl Encryption {
    /// False if there is no key and the data directory has no trace of one. Then pushes and pops do no further work.
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    pub(crate) fn activate(&self) {
        self.is_active.store(true, Ordering::Release);
    }

    pub fn keys(&self) -> &Keyring {
        &self.keys
    }

    /// Encrypts with the first of `keys` from now on. The previous keys still decrypt.
    pub fn add_keys(&self, keys: &Keyring) -> Result<(), KeyError> {
        if let Some(active_key) = keys.ids().first() {
            self.activate();
            self.keys.prepend(keys)?;
            tracing::info!(%active_key, keys = ?self.keys, "encryption service initialized (AES-256-GCM)");
        }
        Ok(())
    }

    /// Gives every queue this mode.
    pub(crate) fn reset_modes(&self, default: Mode) {
        *self.modes.write().unwrap_or_else(PoisonError::into_inner) = Modes { default, ..Modes::default() };
    }

    pub(crate) fn set_forced(&self, forced: Vec<QueueScope>) {
        if !forced.is_empty() {
            self.activate();
        }
        self.modes.write().unwrap_or_else(PoisonError::into_inner).forced = forced;
    }

    /// `None` forgets a deleted queue.
    pub(crate) fn set_mode(&self, queue: &str, mode: Option<Mode>) {
        let mut modes = self.modes.write().unwrap_or_else(PoisonError::into_inner);
        match mode {
            None => modes.needed.retain(|_, queues| !(queues.remove(queue) && queues.is_empty())),
            Some(Mode::Plaintext) => {}
            Some(Mode::Required | Mode::Inherited) => self.activate(),
        }
        match mode.filter(|mode| *mode != modes.default) {
            Some(mode) => modes.exceptions.insert(queue.to_owned(), mode),
            None => modes.exceptions.remove(queue),
        };
    }

    /// Records that messages of a queue need a key that is not configured.
    pub(crate) fn note_missing(&self, key: KeyId, queue: &str) {
        let mut modes = self.modes.write().unwrap_or_else(PoisonError::into_inner);
        modes.needed.entry(key).or_default().insert(queue.to_owned());
    }

    /// Each key and queue that `note_missing` recorded, unless the key has been added since.
    pub(crate) fn needed_missing(&self) -> BTreeSet<(KeyId, String)> {
        let modes = self.modes.read().unwrap_or_else(PoisonError::into_inner);
        let missing = modes.needed.iter().filter(|(key, _)| !self.keys.contains(**key));
        missing.flat_map(|(key, queues)| queues.iter().map(|queue| (*key, queue.clone()))).collect()
    }

    /// Undoes `note_missing`.
    pub(crate) fn forget_missing(&self, key: KeyId, queue: &str) {
        let mut modes = self.modes.write().unwrap_or_else(PoisonError::into_inner);
        if modes.needed.get_mut(&key).is_some_and(|queues| queues.remove(queue) && queues.is_empty()) {
            modes.needed.remove(&key);
        }
    }

    /// The errors that requests get because keys are missing.
    pub fn missing_keys(&self) -> Vec<EncryptionError> {
        let modes = self.modes.read().unwrap_or_else(PoisonError::into_inner);
        let missing = modes.needed.keys().copied().filter(|key| !self.keys.contains(*key));
        let rejects_pushes = self.is_active()
            && self.keys.is_empty()
            && (!modes.forced.is_empty() || modes.exceptions.values().any(|mode| *mode == Mode::Required));
        missing
            .map(EncryptionError::MissingKey)
            .chain(rejects_pushes.then_some(EncryptionError::NoKey))
            .collect()
    }

    /// Whether `queues.defaults` asks for encryption.
    pub(crate) fn is_default(&self) -> bool {
        self.modes.read().unwrap_or_else(PoisonError::into_inner).default != Mode::Plaintext
    }

    /// Whether new messages of this queue must be encrypted.
    pub fn applies_to(&self, queue: &str) -> bool {
        let modes = self.modes.read().unwrap_or_else(PoisonError::into_inner);
        *modes.exceptions.get(queue).unwrap_or(&modes.default) != Mode::Plaintext
            || modes.forced.iter().any(|scope| scope.contains(queue))
    }

    pub fn encryptor(&self) -> Encryptor<'_> {
        Encryptor { encryption: self.is_active().then_some(self), session: None }
    }
}

/// Encodes the messages of one request, all with the same key.
pub struct Encryptor<'a> {
    encryption: Option<&'a Encryption>,
    session: Option<Box<Session>>,
}

impl Encryptor<'_> {
    /// Appends an entry to a run. The first entry decides whether the run is encrypted.
    pub fn append(
        &mut self,
        queue: &str,
        entry: &Entry<'_>,
        run: &mut Vec<u8>,
    ) -> Result<(), EncryptionError> {
        let applies = |encryption: &&Encryption| {
            if run.is_empty() { encryption.applies_to(queue) } else { KeyId::of_entries(run).is_some() }
        };
        if self.encryption.filter(applies).is_some() {
            return self.append_encrypted(entry, run);
        }
        entry.encode(run);
        Ok(())
    }

    /// Appends an entry to a run that is encrypted.
    pub(crate) fn append_encrypted(
        &mut self,
        entry: &Entry<'_>,
        run: &mut Vec<u8>,
    ) -> Result<(), EncryptionError> {
        let encryption = self.encryption.ok_or(EncryptionError::NoKey)?;
        let session = match &mut self.session {
            Some(session) => session,
            none => none.insert(Box::new(encryption.keys.session().ok_or(EncryptionError::NoKey)?)),
        };
        Entry { payload: session.encrypt(entry.id, entry.payload), ..entry.clone() }.encode(run);
        Ok(())
    }
}
