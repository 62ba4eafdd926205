//! The attribute for the text that a client stores with a cursor's position.

use super::Attribute;
use crate::format::DecodeError;
use crate::format::wire::FieldReader;

/// The `metadata` of the last position that a transaction set on a cursor.
#[derive(Clone, Debug)]
pub struct PositionMetadata(pub String);

impl Attribute for PositionMetadata {
    const KIND: u8 = 109;
    const NAME: &'static str = "positionMetadata";

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.0.as_bytes());
    }

    fn decode(bytes: &[u8]) -> Result<PositionMetadata, DecodeError> {
        Ok(PositionMetadata(FieldReader::new(Self::NAME, bytes).text("metadata", bytes.len())?.to_owned()))
    }
}
