//! What a message asks for: the key and the fingerprint of its operation.
//!
//! Method: SHA-256. A key binds deliveries to one operation; the fingerprint is of the canonical text of the fields that a
//! contract names, so that a key that comes back with another intent is seen.
//!
//! Invariants:
//! - A field that is missing differs from one that is null.
//! - A payload without any of the fingerprint's fields never matches a different payload.
//! - Where nobody can say which of two values is meant, there is no operation, and never somebody else's.
//! - Nothing of a payload leaves this module but hashes.

use std::borrow::Cow;

use comb_broker::protocol::Intent;
use comb_broker::state::RetainedVersion;
use comb_storage::format::attribute::IdOrigin;
use comb_storage::format::contract::Contract;
use comb_storage::format::entry::TransactionId;
use comb_storage::format::sha256;
use comb_storage::types::{Offset, OperationId, PartitionId};
use serde_json::value::RawValue;

use super::canonical;
use super::canonical::{Few, Place, Unclear};
use crate::service::json::{put_number, put_text, put_transaction_id};

/// Computes the ids and fingerprints of one contract's operations.
pub(super) struct Asker<'a> {
    contract: &'a Contract,
    /// What the hash of every id begins with.
    head: Vec<u8>,
    /// Memory for the canonical texts of a key and of fields, one message after the other.
    scratch: (Vec<u8>, Vec<u8>),
}

/// A message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asking<'a> {
    pub(super) partition: PartitionId,
    pub(super) offset: Offset,
    pub(super) transaction_id: &'a TransactionId<'a>,
    pub(super) payload: &'a [u8],
}

/// Which of the fingerprint's fields a payload has.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Fields {
    /// One bit for each, in the order of the contract.
    pub(super) present: u32,
    /// It has none that could tell two messages with the same key apart.
    pub(super) are_lacking: bool,
}

impl<'a> Asker<'a> {
    pub(super) fn new(version: &'a RetainedVersion) -> Asker<'a> {
        Asker::under(&version.origin, &version.queue, &version.def.contract)
    }

    pub(super) fn under(origin: &IdOrigin, queue: &str, contract: &'a Contract) -> Asker<'a> {
        // No queue has the number 0.
        let mut head = origin.queue.map_or(0, |queue| queue.0).to_le_bytes().to_vec();
        let names =
            origin.queue.is_none().then_some(queue).into_iter().chain([&*origin.group, &*contract.scope]);
        names.for_each(|name| put_part(&mut head, name.as_bytes()));
        Asker { contract, head, scratch: Default::default() }
    }

    /// What a message asks for.
    pub(super) fn identify(&mut self, message: &Asking<'_>) -> Intent {
        self.examine(message).0
    }

    /// Like `identify`, with the fields that the fingerprint covers.
    pub(super) fn examine(&mut self, message: &Asking<'_>) -> (Intent, Fields) {
        let (mut key, mut buffer) = std::mem::take(&mut self.scratch);
        let text = &mut buffer;
        text.clear();
        key.clear();
        let payload = simdutf8::basic::from_utf8(message.payload).unwrap_or_default();
        let payload = if payload.is_empty() { "null" } else { payload }; // as it is delivered
        let (has_key, fields) = self.look(payload, message.transaction_id, &mut key);
        text.push(b'[');
        put_number(text, u64::from(self.contract.fingerprint_version));
        let mut clear = self.fields_into(text, payload, &fields);
        let fields = self.coverage(&fields);
        if fields.are_lacking {
            clear = clear.and_then(|()| self.substitute_into(text, payload, message));
        }
        text.push(b']');
        let (is_keyed, end) = (has_key && clear.is_ok(), text.len());
        match is_keyed {
            true => self.put_input(text, &[b"operation", &key]),
            false => {
                let (partition, offset) = (message.partition.0.to_le_bytes(), message.offset.0.to_le_bytes());
                self.put_input(text, &[b"message", &partition, &offset]);
            }
        }
        let (canonical, input) = text.split_at(end);
        let intent =
            Intent { operation: id_of(sha256(&[input])), is_keyed, fingerprint: sha256(&[canonical]) };
        self.scratch = (key, buffer);
        (intent, fields)
    }

    fn coverage(&self, places: &[Place<'_>]) -> Fields {
        let (mut present, mut telling, mut missing) = (0, false, false);
        for (index, (pointer, place)) in self.contract.fingerprint_fields.iter().zip(places).enumerate() {
            let is_present = !matches!(place, Ok(None));
            present |= u32::from(is_present).wrapping_shl(index as u32);
            telling |= is_present && self.contract.key.as_ref() != Some(pointer);
            missing |= !is_present;
        }
        Fields { present, are_lacking: missing && !telling }
    }

    /// Appends what is compared instead of the missing fields: the whole payload. If parts of that must not be hashed,
    /// it is the message's place, so that no other message matches.
    fn substitute_into(&self, out: &mut Vec<u8>, payload: &str, message: &Asking<'_>) -> Result<(), Unclear> {
        out.push(b',');
        if self.contract.forbidden.is_empty() {
            return canonical::put(payload, out);
        }
        put_number(out, message.partition.0);
        out.push(b',');
        put_number(out, message.offset.0);
        Ok(())
    }

    /// The operations that a key may name: as a string and, if the contract allows it, as a number.
    pub(super) fn ids_of_key(&self, key: &str) -> impl Iterator<Item = OperationId> {
        let (mut string, mut number) = (Vec::new(), Vec::new());
        put_text(&mut string, key);
        let is_number = self.contract.key.is_some()
            && !key.starts_with('"')
            && serde_json::from_str::<&RawValue>(key).is_ok()
            && put_key(key, &mut number);
        [string].into_iter().chain(is_number.then_some(number)).map(|key| self.hash(&[b"operation", &key]))
    }

    /// The alias that leads from a replayed message without a key to its operation.
    pub(super) fn keyless_replay(&self, transaction_id: &str) -> OperationId {
        self.hash(&[b"replay", transaction_id.as_bytes()])
    }

    /// Appends the key in canonical form, if there is one; the values of the fingerprint's fields.
    fn look<'p>(
        &self,
        payload: &'p str,
        transaction_id: &TransactionId<'_>,
        key: &mut Vec<u8>,
    ) -> (bool, Few<Place<'p>>) {
        if self.contract.key.is_none() && self.contract.fingerprint_fields.is_empty() {
            put_transaction_id(key, transaction_id);
            return (true, Few::new());
        }
        let fields = self.contract.fingerprint_fields.iter().chain(&self.contract.key);
        let mut places = canonical::find(payload, fields.map(String::as_str));
        let has_key = match self.contract.key {
            None => {
                put_transaction_id(key, transaction_id);
                true
            }
            Some(_) => places.pop().and_then(Result::ok).flatten().is_some_and(|value| put_key(value, key)),
        };
        (has_key, places)
    }

    /// Appends what counts of a payload: an object of the fields that are there, by their pointers, or all of it.
    fn fields_into(&self, out: &mut Vec<u8>, payload: &str, fields: &[Place<'_>]) -> Result<(), Unclear> {
        out.push(b',');
        if self.contract.fingerprint_fields.is_empty() {
            return canonical::put(payload, out);
        }
        out.push(b'{');
        let mut separator = "";
        for (pointer, field) in self.contract.fingerprint_fields.iter().zip(fields) {
            if let Some(value) = (*field)? {
                out.extend_from_slice(separator.as_bytes());
                put_text(out, pointer);
                out.push(b':');
                canonical::put(value, out)?;
                separator = ",";
            }
        }
        out.push(b'}');
        Ok(())
    }

    /// An id that follows from these parts, for this asker only.
    fn hash(&self, parts: &[&[u8]]) -> OperationId {
        let mut input = Vec::new();
        self.put_input(&mut input, parts);
        id_of(sha256(&[&input]))
    }

    /// Appends what is hashed for an id.
    #[inline(always)]
    fn put_input(&self, input: &mut Vec<u8>, parts: &[&[u8]]) {
        input.extend_from_slice(&self.head);
        parts.iter().for_each(|part| put_part(input, part));
    }
}

fn id_of(hash: [u8; 32]) -> OperationId {
    OperationId(hash.first_chunk().map_or(0, |half| u128::from_be_bytes(*half)))
}

#[inline]
fn put_part(input: &mut Vec<u8>, part: &[u8]) {
    input.extend_from_slice(&(part.len() as u64).to_le_bytes());
    input.extend_from_slice(part);
}

/// Appends a key, if this is one: a text that is not empty, or a number.
fn put_key(value: &str, out: &mut Vec<u8>) -> bool {
    let is_key = match value.as_bytes().first() {
        // What is no Unicode may be told from its like by some and not by others.
        Some(b'"') => serde_json::from_str::<String>(value).is_ok_and(|text| !text.is_empty()),
        Some(b'-' | b'0'..=b'9') => true,
        _ => false,
    };
    is_key && canonical::put(value, out).is_ok()
}

/// The string or number that a pointer names, as text.
pub(super) fn scalar_at<'a>(payload: &'a [u8], pointer: &str) -> Option<Cow<'a, str>> {
    let value =
        canonical::find(std::str::from_utf8(payload).ok()?, std::iter::once(pointer)).pop()?.ok()??;
    match value.as_bytes().first()? {
        b'"' => Some(canonical::plain(value)),
        b'-' | b'0'..=b'9' => Some(value.into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use comb_storage::types::QueueId;

    use super::*;

    fn origin(queue: Option<u64>, group: &str) -> IdOrigin {
        IdOrigin { queue: queue.map(QueueId), group: group.into() }
    }

    fn contract(key: Option<&str>, fields: &[&str]) -> Contract {
        Contract {
            key: key.map(str::to_owned),
            fingerprint_version: 1,
            fingerprint_fields: fields.iter().map(|field| (*field).to_owned()).collect(),
            ..Contract::default()
        }
    }

    fn ask(contract: &Contract, offset: u64, transaction_id: &str, payload: &str) -> Intent {
        let mut asker = Asker::under(&origin(Some(1), "g"), "q", contract);
        let (partition, offset) = (PartitionId(1), Offset(offset));
        let asking =
            Asking { partition, offset, transaction_id: &transaction_id.into(), payload: payload.as_bytes() };
        asker.identify(&asking)
    }

    #[test]
    fn a_fingerprint_can_be_computed_by_anybody() {
        let hex =
            |intent: Intent| intent.fingerprint.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let payload = r#"{"total":19.90,"order":{"id":7},"note":null}"#;
        // sha256 of [1,{"/order/id":7e0,"/total":199e-1}]
        let some = ask(&contract(None, &["/order/id", "/total", "/gone"]), 0, "t", payload);
        assert_eq!(hex(some), "6462842371d61e3109b4d3c71109ccf3a1994c21a8d419906620df5310014aa2");
        // sha256 of [1,{"note":null,"order":{"id":7e0},"total":199e-1}]
        assert_eq!(
            hex(ask(&contract(None, &[]), 0, "t", payload)),
            "e69602e473d3d336359fd3fef1d3df962a229bde8bfdda94e8064596bc7ba0cf"
        );
    }

    #[test]
    fn ids_are_those_of_stored_operations() {
        let id = |contract: &Contract| ask(contract, 2, "t", "{}").operation.0;
        assert_eq!(
            id(&Contract { scope: "s".to_owned(), ..contract(None, &[]) }),
            0x46b37ad8d241d2f8fb2fc078a957cacb
        );
        assert_eq!(
            id(&Contract { scope: "s".to_owned(), ..contract(Some("/id"), &[]) }),
            0x003d53ee2856aed0becb39f935427c8b
        );
    }

    #[test]
    fn only_named_fields_count_and_missing_is_not_null() {
        let contract = contract(None, &["/order/id", "/lines/0"]);
        let base = ask(&contract, 0, "t", r#"{"order":{"id":7},"lines":["a"],"at":1}"#);
        assert_eq!(base, ask(&contract, 0, "t", r#"{"at":2,"lines":["a","b"],"order":{"id":7.0,"x":1}}"#));
        let null = ask(&contract, 0, "t", r#"{"order":{"id":null},"lines":["a"]}"#);
        let missing = ask(&contract, 0, "t", r#"{"order":{},"lines":["a"]}"#);
        assert_ne!(null.fingerprint, missing.fingerprint);
        assert_eq!(null.operation, missing.operation);
    }

    #[test]
    fn a_payload_without_the_fields_matches_only_itself() {
        for fields in [&["/ammount"][..], &["/ammount", "/id"]] {
            let mut contract = contract(Some("/id"), fields);
            let five = ask(&contract, 0, "t", r#"{"id":1,"amount":5}"#);
            assert_eq!(five, ask(&contract, 1, "u", r#"{"amount":5.0,"id":1}"#));
            assert_ne!(five.fingerprint, ask(&contract, 0, "t", r#"{"id":1,"amount":500}"#).fingerprint);
            contract.forbidden.push("card".to_owned());
            let at = |offset, payload| ask(&contract, offset, "t", payload).fingerprint;
            assert_eq!(
                at(0, r#"{"id":1,"card":1}"#),
                at(0, r#"{"id":1,"card":2}"#),
                "the card is not hashed"
            );
            assert_ne!(at(0, r#"{"id":1}"#), at(1, r#"{"id":1}"#));
        }
        let only_key = contract(Some("/id"), &["/id"]);
        assert_eq!(ask(&only_key, 0, "t", r#"{"id":1,"a":1}"#), ask(&only_key, 1, "u", r#"{"id":1,"a":2}"#));
    }

    #[test]
    fn an_unclear_message_asks_for_an_operation_of_its_own() {
        let contract = contract(None, &["/a"]);
        for unclear in [r#"{"a":1,"a":2}"#, r#"{"a":{"b":1,"b":1}}"#] {
            let (one, other) = (ask(&contract, 0, "t", unclear), ask(&contract, 1, "t", unclear));
            assert!(!one.is_keyed && !other.is_keyed, "{unclear}");
            assert_ne!(one.operation, other.operation);
        }
        assert!(ask(&contract, 0, "t", r#"{"a":1,"c":{"b":1,"b":1}}"#).is_keyed, "of no concern");
    }

    #[test]
    fn the_key_may_come_out_of_the_payload() {
        let contract = contract(Some("/id"), &["/id"]);
        let of = |payload: &str| ask(&contract, 0, "t", payload).keyed();
        assert!(of(r#"{"id":"k"}"#).is_some());
        assert_eq!(of(r#"{"id":"k"}"#), ask(&contract, 5, "other", r#"{"id":"\u006b","x":1}"#).keyed());
        assert_eq!(of(r#"{"id":10}"#), of(r#"{"id":1e1}"#));
        assert_ne!(of(r#"{"id":10}"#), of(r#"{"id":"1e1"}"#));
        for payload in [
            r#"{"id":null}"#,
            r#"{"id":{}}"#,
            r#"{"id":true}"#,
            r#"{"id":""}"#,
            r#"{"id":"\ud800"}"#,
            r#"{"id":1,"id":1}"#,
            "{}",
            "5",
        ] {
            assert_eq!(of(payload), None, "{payload}");
        }
    }

    #[test]
    fn queue_group_and_scope_tell_operations_apart() {
        let of = |scope: &str, (number, queue): (Option<u64>, &str), group: &str| {
            let contract = Contract { scope: scope.to_owned(), ..contract(None, &[]) };
            let message = Asking {
                partition: PartitionId(1),
                offset: Offset(0),
                transaction_id: &"t".into(),
                payload: b"1",
            };
            Asker::under(&origin(number, group), queue, &contract).identify(&message).operation
        };
        let all = [
            of("s", (Some(1), "q"), "g"),
            of("s", (Some(2), "q"), "g"),
            of("s", (None, "q"), "g"),
            of("z", (None, "q"), "g"),
            of("s", (None, "r"), "g"),
            of("s", (None, "q"), "h"),
            of("gs", (None, "q"), ""),
            of("", (None, "q"), "gs"),
            of("s", (None, "qg"), ""),
        ];
        for (index, one) in all.iter().enumerate() {
            assert!(all.iter().skip(index + 1).all(|other| other != one));
        }
    }
}
