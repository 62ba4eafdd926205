//! Attributes for *excused* deliveries, which do not count towards `maxDeliveries`.

use super::{Attribute, attribute};
use crate::format::DecodeError;
use crate::format::stream::StateId;
use crate::format::wire::{FieldReader, put_varint};
use crate::types::{LeaseId, Offset};

/// The deliveries at a cursor's position that ended for a reason unrelated to the message, and so do not count towards
/// `maxDeliveries`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Excused {
    /// The position of the cursor to which the count applies.
    pub next: Offset,
    /// How many of the cursor's attempts are excused.
    pub deliveries: u32,
    /// The lease of the latest excused delivery.
    pub lease: LeaseId,
    /// Whether a `failed` ack under that lease is excused too, and uses no retry.
    pub covers_failure: bool,
}

attribute!(Excused = 111, "excused" {
    next,
    deliveries: varint32("deliveries"),
    lease: u128(LeaseId),
    covers_failure: flag("flags"),
});

/// Whether a stream query has a *gate*: a step that holds messages back by letting their lease expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    Absent = 0,
    /// The client that runs the query reads state as a gate would, and has not completed a message yet.
    Possible = 1,
    Present = 2,
}

/// Records whether the stream query that a consumer group serves has a gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamGate {
    pub state: StateId,
    pub gate: Gate,
}

impl Attribute for StreamGate {
    const KIND: u8 = 112;
    const NAME: &'static str = "streamGate";

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.state.query.to_le_bytes());
        put_varint(out, self.state.resets.into());
        out.push(self.gate as u8);
    }

    fn decode(bytes: &[u8]) -> Result<StreamGate, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let state = StateId { query: reader.u128()?, resets: reader.varint32("resets")? };
        let gate = match reader.u8()? {
            0 => Gate::Absent,
            1 => Gate::Possible,
            2 => Gate::Present,
            other => return Err(reader.field("gate", other.into())),
        };
        reader.end().map(|()| StreamGate { state, gate })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::attribute::tests::check;

    #[test]
    fn excuse_attributes_have_a_stable_encoding() {
        let excused = Excused { next: Offset(1), deliveries: 2, lease: LeaseId(3), covers_failure: true };
        check(excused, &[&[1, 2, 3][..], &[0; 15], &[1]].concat());
        let gate = StreamGate { state: StateId { query: 4, resets: 5 }, gate: Gate::Present };
        check(gate, &[&[4][..], &[0; 15], &[5, 2]].concat());
    }
}
