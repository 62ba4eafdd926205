//! An attribute for tests of the mechanism, in this crate and in those above it.

use super::Attribute;
use crate::format::DecodeError;
use crate::format::wire::{FieldReader, put_varint};

/// An attribute that exists only in tests.
#[derive(Debug, PartialEq, Eq)]
pub struct Label(pub u64);

impl Attribute for Label {
    const KIND: u8 = 127;
    const NAME: &'static str = "label";

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0);
    }

    fn decode(bytes: &[u8]) -> Result<Label, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let label = Label(reader.varint()?);
        reader.end().map(|()| label)
    }
}
