//! AES-256-GCM under subkeys that are derived from a key and a random salt.

use std::sync::Arc;

use comb_storage::format::envelope::{EnvelopeHeader, HEADER_BYTES, KeyId, Salt, TAG_BYTES};
use comb_storage::io::entropy::random_bytes;
use comb_storage::sync::Mutex;
use comb_storage::types::MessageId;
use hashbrown::HashMap;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf;

/// A subkey is replaced when its counter reaches this value. A message adds one, and one more per `BYTES_PER_COUNT`,
/// which limits a subkey to 2^24 messages and about 64 GiB.
const COUNTER_MAX: u32 = 1 << 24;
const BYTES_PER_COUNT: usize = 4096;
/// Maximum subkeys per key that are kept for encryption, and for decryption.
const KEPT_SUBKEYS: usize = 1024;

/// A configured key.
pub(super) struct Key {
    pub(super) id: KeyId,
    /// Tells apart two keys with the same id.
    pub(super) fingerprint: [u8; 32],
    secret: hkdf::Prk,
    idle: Mutex<Vec<Sequence>>,
    derived: Mutex<HashMap<Salt, Arc<Subkey>>>,
}

impl Key {
    pub(super) fn new(bytes: &[u8; 32]) -> Key {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, b"comb encryption 1").extract(bytes);
        let mut fingerprint = [0; 32];
        let expanded = secret.expand(&[b"id"], hkdf::HKDF_SHA256);
        expanded.and_then(|okm| okm.fill(&mut fingerprint)).expect("HKDF can produce 32 bytes");
        let [a, b, c, d, ..] = fingerprint;
        Key {
            id: KeyId([a, b, c, d]),
            fingerprint,
            secret,
            idle: Mutex::default(),
            derived: Mutex::default(),
        }
    }

    pub(super) fn subkey(&self, salt: Salt) -> Arc<Subkey> {
        let mut derived = self.derived.lock();
        if derived.len() >= KEPT_SUBKEYS {
            derived.clear();
        }
        Arc::clone(derived.entry(salt).or_insert_with(|| {
            let info: [&[u8]; 2] = [b"payload", &salt];
            let bytes = self.secret.expand(&info, &AES_256_GCM).expect("HKDF can produce 32 bytes");
            Arc::new(Subkey { key: self.id, salt, cipher: LessSafeKey::new(UnboundKey::from(bytes)) })
        }))
    }
}

pub(super) struct Subkey {
    key: KeyId,
    salt: Salt,
    cipher: LessSafeKey,
}

impl Subkey {
    pub(super) fn matches(&self, header: &EnvelopeHeader) -> bool {
        (self.key, self.salt) == (header.key, header.salt)
    }

    /// Authenticates a ciphertext with its tag, and decrypts it in place.
    pub(super) fn open<'a>(&self, counter: u32, id: MessageId, bytes: &'a mut [u8]) -> Option<&'a [u8]> {
        Some(self.cipher.open_in_place(nonce(counter, id), Aad::from(id.0.to_le_bytes()), bytes).ok()?)
    }
}

/// The counter alone is unique. The message id is a second defence, for a process whose memory was cloned.
fn nonce(counter: u32, MessageId(id): MessageId) -> Nonce {
    let folded = (id >> 64) as u64 ^ id as u64;
    let [bytes @ .., _, _, _, _] = (u128::from(folded) << 32 | u128::from(counter)).to_le_bytes();
    Nonce::assume_unique_for_key(bytes)
}

/// The unused nonces of a subkey. It must not be `Clone`.
struct Sequence {
    subkey: Arc<Subkey>,
    counter: u32,
}

/// Encrypts with one key. It borrows a sequence until it is dropped, so a message needs no lock.
pub(super) struct Session {
    key: Arc<Key>,
    sequence: Option<Sequence>,
    buffer: Vec<u8>,
}

impl Session {
    pub(super) fn new(key: Arc<Key>) -> Session {
        let sequence = key.idle.lock().pop();
        Session { key, sequence, buffer: Vec::new() }
    }

    /// The stored form of the payload of the message with this id.
    pub(super) fn encrypt(&mut self, id: MessageId, payload: &[u8]) -> &[u8] {
        self.sequence.take_if(|sequence| sequence.counter >= COUNTER_MAX);
        let fresh = || Sequence { subkey: self.key.subkey(random_bytes()), counter: 0 };
        let Sequence { subkey, counter } = self.sequence.get_or_insert_with(fresh);
        let header = EnvelopeHeader { key: subkey.key, salt: subkey.salt, counter: *counter };
        let used = u32::try_from(1 + payload.len() / BYTES_PER_COUNT).unwrap_or(u32::MAX);
        *counter = counter.saturating_add(used);

        let buffer = &mut self.buffer;
        buffer.clear();
        buffer.reserve(HEADER_BYTES + payload.len() + TAG_BYTES);
        header.encode(buffer);
        buffer.extend_from_slice(payload);
        let (nonce, aad) = (nonce(header.counter, id), Aad::from(id.0.to_le_bytes()));
        let tag = subkey.cipher.seal_in_place_separate_tag(nonce, aad, buffer.split_at_mut(HEADER_BYTES).1);
        buffer.extend_from_slice(tag.expect("a payload is far below the 64 GiB limit of GCM").as_ref());
        buffer
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let mut idle = self.key.idle.lock();
        if idle.len() < KEPT_SUBKEYS {
            idle.extend(self.sequence.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(session: &mut Session, bytes: usize) -> (Salt, u32) {
        let (header, _) =
            EnvelopeHeader::split(session.encrypt(MessageId(1), &vec![0; bytes])).expect("an envelope");
        (header.salt, header.counter)
    }

    #[test]
    fn concurrent_sessions_and_restarts_share_no_nonce() {
        let mut seen = hashbrown::HashSet::new();
        for _restart in 0..3 {
            let key = Arc::new(Key::new(&[7; 32]));
            for concurrent in [1, 3, 2, 3] {
                let mut sessions: Vec<_> = (0..concurrent).map(|_| Session::new(Arc::clone(&key))).collect();
                assert!(sessions.iter_mut().all(|session| seen.insert(next(session, 0))));
            }
        }
        assert_eq!(seen.iter().filter(|(_, counter)| *counter == 0).count(), 9, "subkeys are reused");
    }

    #[test]
    fn an_exhausted_subkey_is_replaced() {
        let mut session = Session::new(Arc::new(Key::new(&[7; 32])));
        let (salt, _) = next(&mut session, 0);
        session.sequence.as_mut().expect("it has encrypted").counter = COUNTER_MAX - 2;
        assert_eq!(next(&mut session, BYTES_PER_COUNT), (salt, COUNTER_MAX - 2));
        assert!(matches!(next(&mut session, 0), (other, 0) if other != salt));
    }
}
