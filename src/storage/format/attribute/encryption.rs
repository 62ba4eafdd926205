//! Attributes that record which data is encrypted with which key, so that the broker need not read messages to find
//! out.

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_128;

use super::{Attribute, Key, Owner, attribute};
use crate::format::DecodeError;
use crate::format::envelope::KeyId;
use crate::format::wire::FieldReader;
use crate::types::LogTime;

/// The encryption key of a partition's messages from one offset up to the next `KeyChange`, or `None` for plaintext.
/// That offset is the id in the attribute's key.
#[derive(Clone, Copy, Debug)]
pub struct KeyChange(pub Option<KeyId>);

impl Attribute for KeyChange {
    const KIND: u8 = 96;
    const NAME: &'static str = "keyChange";

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.0.iter().flat_map(|key| key.0));
    }

    fn decode(bytes: &[u8]) -> Result<KeyChange, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let key = if bytes.is_empty() { None } else { Some(KeyId(reader.u32()?.to_le_bytes())) };
        reader.end().map(|()| KeyChange(key))
    }
}

/// Releases up to 0.5.0 marked with it a queue whose `encryptionEnabled` had taken effect. It is read and ignored,
/// because the option alone now requires a key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyRequired;

impl Attribute for KeyRequired {
    const KIND: u8 = 97;
    const NAME: &'static str = "keyRequired";

    fn encode(&self, _: &mut Vec<u8>) {}

    fn decode(bytes: &[u8]) -> Result<KeyRequired, DecodeError> {
        FieldReader::new(Self::NAME, bytes).end().map(|()| KeyRequired)
    }
}

/// Records that an encrypted queue was deleted, so that the next queue with its name is encrypted too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedEncrypted {
    pub queue: Arc<str>,
    pub deleted: LogTime,
}

impl DeletedEncrypted {
    pub fn key(queue: &str) -> Key {
        Key::new(Owner::Log, xxh3_128(queue.as_bytes()))
    }
}

attribute!(DeletedEncrypted = 98, "deletedEncrypted" { queue: varint_text("queue"), deleted });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::attribute::tests::check;

    #[test]
    fn a_deleted_queue_has_a_fixed_encoding() {
        check(DeletedEncrypted { queue: "q".into(), deleted: LogTime(7) }, b"\x01q\x07");
    }
}
