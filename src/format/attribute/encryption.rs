//! Records where encryption keys are used, so that the broker knows it without reading a message.

use super::Attribute;
use crate::format::DecodeError;
use crate::format::envelope::KeyId;
use crate::format::wire::Reader;

/// The key of a partition's messages from the offset in the attribute's id up to the next change. `None` is plaintext.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyChange(pub(crate) Option<KeyId>);

impl Attribute for KeyChange {
    const KIND: u8 = 96;
    const NAME: &'static str = "keyChange";

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.0.iter().flat_map(|key| key.0));
    }

    fn decode(bytes: &[u8]) -> Result<KeyChange, DecodeError> {
        let mut reader = Reader::new(Self::NAME, bytes);
        let key = if bytes.is_empty() { None } else { Some(KeyId(reader.u32()?.to_le_bytes())) };
        reader.end().map(|()| KeyChange(key))
    }
}

/// A queue's `encryptionEnabled` has taken effect, so a daemon without a key must not store plaintext in it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyRequired;

impl Attribute for KeyRequired {
    const KIND: u8 = 97;
    const NAME: &'static str = "keyRequired";

    fn encode(&self, _: &mut Vec<u8>) {}

    fn decode(bytes: &[u8]) -> Result<KeyRequired, DecodeError> {
        Reader::new(Self::NAME, bytes).end().map(|()| KeyRequired)
    }
}
