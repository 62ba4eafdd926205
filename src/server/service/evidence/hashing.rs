//! Collects the hash inputs of consecutive messages, so that they can be hashed together.

use std::ops::Range;

use comb_broker::protocol::Admission;
use comb_storage::format::digest::{HASHED_TOGETHER, sha256_each};
use comb_storage::types::{Offset, PartitionId};
use smallvec::SmallVec;

use super::identity::{Asker, Asking, Fields, HashInputs};

/// Inputs of this total size are hashed without waiting for more, which limits the buffer.
const BUFFERED_BYTES_MAX: usize = 64 << 10;

/// The admissions of a pop's messages, in the order in which they are added.
pub(super) struct Admissions {
    hashed: Vec<Admission>,
    waiting: SmallVec<[(PartitionId, Offset, HashInputs); HASHED_TOGETHER]>,
    buffer: Vec<u8>,
}

impl Admissions {
    pub(super) fn with_capacity(messages: usize) -> Admissions {
        Admissions { hashed: Vec::with_capacity(messages), waiting: SmallVec::new(), buffer: Vec::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.hashed.len() + self.waiting.len()
    }

    pub(super) fn add(&mut self, asker: &mut Asker<'_>, message: &Asking<'_>) -> Fields {
        let (inputs, fields) = asker.put_inputs(message, &mut self.buffer);
        self.waiting.push((message.partition, message.offset, inputs));
        if self.waiting.len() == HASHED_TOGETHER || self.buffer.len() >= BUFFERED_BYTES_MAX {
            self.hash_waiting();
        }
        fields
    }

    pub(super) fn finish(mut self) -> Vec<Admission> {
        self.hash_waiting();
        self.hashed
    }

    fn hash_waiting(&mut self) {
        let fingerprints = self.digests(|inputs| &inputs.fingerprint);
        let ids = self.digests(|inputs| &inputs.operation);
        for (((partition, offset, inputs), fingerprint), id) in
            self.waiting.drain(..).zip(fingerprints).zip(ids)
        {
            self.hashed.push(Admission::new(partition, offset, inputs.intent(fingerprint, id)));
        }
        self.buffer.clear();
    }

    /// The hash of one input of each waiting message. The remaining entries are zero.
    fn digests(&self, which: fn(&HashInputs) -> &Range<usize>) -> [[u8; 32]; HASHED_TOGETHER] {
        let input = |inputs| self.buffer.get(which(inputs).clone()).expect("an input lies within the buffer");
        let inputs: SmallVec<[_; HASHED_TOGETHER]> =
            self.waiting.iter().map(|(.., inputs)| input(inputs)).collect();
        let mut digests = [[0; 32]; HASHED_TOGETHER];
        sha256_each(&inputs, digests.split_at_mut(inputs.len()).0);
        digests
    }
}

#[cfg(test)]
mod tests {
    use comb_storage::format::attribute::IdOrigin;
    use comb_storage::format::contract::Contract;

    use super::*;

    #[test]
    fn messages_get_the_same_intents_together_as_alone() {
        let payload = |number: usize| match number {
            5 => r#"{"id":5,"a":{"b":1,"b":2}}"#.to_owned(),
            9 => String::new(),
            40 => format!(r#"{{"id":40,"a":"{}"}}"#, "x".repeat(BUFFERED_BYTES_MAX)),
            _ => format!(r#"{{"id":{number},"a":["{}",1.50]}}"#, "y".repeat(100 + number)),
        };
        let keyed = Contract {
            key: Some("/id".into()),
            fingerprint_fields: vec!["/a".into()],
            ..Contract::default()
        };
        for contract in [Contract::default(), keyed] {
            let mut asker = Asker::under(&IdOrigin { queue: None, group: "g".into() }, "q", &contract);
            let (mut together, mut alone) = (Admissions::with_capacity(0), Vec::new());
            for number in 0..70 {
                let (id, payload) = (format!("t{number}"), payload(number));
                let (partition, offset) = (PartitionId(number as u64 / 30), Offset(number as u64));
                let message = Asking {
                    partition,
                    offset,
                    transaction_id: &id.as_str().into(),
                    payload: payload.as_bytes(),
                };
                together.add(&mut asker, &message);
                alone.push(Admission::new(partition, offset, asker.identify(&message)));
                assert_eq!(together.len(), alone.len());
            }
            assert_eq!(together.finish(), alone);
        }
    }
}
