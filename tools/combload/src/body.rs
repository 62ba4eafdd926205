//! Push bodies that are built once and patched per request.
//!
//! Every field that changes has a fixed width, so a request costs a few digits.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use uuid::Uuid;
use uuid::fmt::Hyphenated;

use crate::LoadError;

const HEX: &[u8; 16] = b"0123456789abcdef";

/// Writes a number as fixed-width hexadecimal digits, lowest digits last; higher ones that do not fit are cut.
pub(crate) fn patch(place: &mut [u8], mut number: u64) {
    for digit in place.iter_mut().rev() {
        *digit = HEX.get((number & 15) as usize).copied().unwrap_or(b'0');
        number >>= 4;
    }
}

/// Who sends: a run and a producer in it. Twelve hexadecimal digits in the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Producer {
    /// Run; random enough that two runs do not meet in one queue.
    pub(crate) run: u32,
    /// Producer in the run, below 4096.
    pub(crate) number: u16,
}

impl Producer {
    /// The text in payloads and ledgers.
    pub(crate) fn text(self) -> String {
        format!("{:08x}{:04x}", self.run, self.number)
    }
}

/// How a push is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// JSON, answered with every item.
    Json,
    /// The binary form, answered with counts.
    Binary,
}

/// Where the changing fields of one message are in the template.
struct Places {
    /// Position of the transaction id.
    transaction: usize,
    /// Of sequence and time, if the payload is large enough for them.
    stamp: Option<(usize, usize)>,
}

/// Digits of a partition's number in its name `p0000000`.
const PARTITION_DIGITS: usize = 7;

/// A push request's body with everything but the changing digits in place.
#[derive(Default)]
pub(crate) struct Template {
    bytes: Vec<u8>,
    partitions: Vec<usize>,
    places: Vec<Places>,
}

/// Payload without padding: `{"p":"…12","s":"…16","t":"…16","x":""}`. A smaller one is a string.
const STAMPED_LEAST: usize = 73;
const PAYLOAD_LEAST: usize = 2;

/// What requests look like.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    /// How they are written.
    pub(crate) form: Form,
    /// Messages.
    pub(crate) batch: usize,
    /// Bytes of a payload.
    pub(crate) payload: usize,
    /// Each message has a partition of its own.
    pub(crate) spread: bool,
}

/// Whether messages can say who sent them and when.
///
/// # Errors
/// `LoadError::Payload` if there is no room for it.
pub(crate) fn check_stamped(payload: usize) -> Result<(), LoadError> {
    check_payload(payload, STAMPED_LEAST)
}

fn check_payload(asked: usize, least: usize) -> Result<(), LoadError> {
    if asked < least { Err(LoadError::Payload { asked, least }) } else { Ok(()) }
}

impl Template {
    /// A template for requests of one producer. `fixed` replaces the generated payloads.
    ///
    /// # Errors
    /// `LoadError::Payload` if that is no JSON any more.
    pub(crate) fn new(
        queue: &str,
        producer: Producer,
        shape: Shape,
        fixed: Option<&str>,
    ) -> Result<Template, LoadError> {
        Template::with_payloads(queue, producer, shape, || fixed)
    }

    /// Like `new`, but asks `fixed` for each message.
    pub(crate) fn with_payloads<'a>(
        queue: &str,
        producer: Producer,
        shape: Shape,
        mut fixed: impl FnMut() -> Option<&'a str>,
    ) -> Result<Template, LoadError> {
        let Shape { form, batch, payload, spread } = shape;
        check_payload(payload, PAYLOAD_LEAST)?;
        let mut template = Template::default();
        let (mut noise, id) = (Noise::seeded(producer), Uuid::nil().to_string());
        let mut put_payload = |template: &mut Template, transaction, fixed: Option<&str>| match fixed {
            Some(text) => {
                template.put(text.as_bytes());
                template.places.push(Places { transaction, stamp: None });
            }
            None => template.put_payload(producer, transaction, payload, &mut noise),
        };
        match form {
            Form::Json => {
                template.put(b"{\"items\":[");
                for item in 0..batch {
                    template.put(if item > 0 { b",{" } else { b"{" });
                    template.put(format!("\"queue\":\"{queue}\",\"partition\":\"p").as_bytes());
                    template.partitions.push(template.bytes.len());
                    template.put(b"0000000\",\"transactionId\":\"");
                    let transaction = template.bytes.len();
                    template.put(format!("{id}\",\"payload\":").as_bytes());
                    put_payload(&mut template, transaction, fixed());
                    template.put(b"}");
                }
                template.put(b"]}");
            }
            Form::Binary => {
                let number = |number: usize| u32::try_from(number).unwrap_or(u32::MAX).to_le_bytes();
                // Counts are enough for an answer, and messages have transaction ids.
                template.put(b"QPB1\x06");
                let (groups, messages) = if spread { (batch, 1) } else { (1, batch) };
                template.put(&number(groups));
                for _ in 0..groups {
                    template.put_text(queue);
                    template.put_text("p0000000");
                    template.partitions.push(template.bytes.len() - PARTITION_DIGITS);
                    template.put(&number(messages));
                    for _ in 0..messages {
                        template.put_text(&id);
                        let transaction = template.bytes.len() - id.len();
                        let fixed = fixed();
                        template.put(&number(fixed.map_or(payload, str::len)));
                        put_payload(&mut template, transaction, fixed);
                    }
                }
            }
        }
        Ok(template)
    }

    fn put(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// A text of the binary form.
    fn put_text(&mut self, text: &str) {
        self.put(&u16::try_from(text.len()).unwrap_or(u16::MAX).to_le_bytes());
        self.put(text.as_bytes());
    }

    fn put_payload(&mut self, producer: Producer, transaction: usize, payload: usize, noise: &mut Noise) {
        let Some(padding) = payload.checked_sub(STAMPED_LEAST) else {
            self.put(b"\"");
            self.bytes.extend((PAYLOAD_LEAST..payload).map(|_| noise.letter()));
            self.put(b"\"");
            return self.places.push(Places { transaction, stamp: None });
        };
        self.put(format!("{{\"p\":\"{}\",\"s\":\"", producer.text()).as_bytes());
        let sequence = self.bytes.len();
        self.put(b"0000000000000000\",\"t\":\"");
        let time = self.bytes.len();
        self.put(b"0000000000000000\",\"x\":\"");
        self.bytes.extend((0..padding).map(|_| noise.letter()));
        self.put(b"\"}");
        self.places.push(Places { transaction, stamp: Some((sequence, time)) });
    }

    /// The body of one request: messages `first..first + batch`, stamped with one time. `partition` is asked for each place
    /// that names one: every message of the JSON form, every group of the binary one. `id` maps a sequence number to its id.
    pub(crate) fn fill(
        &mut self,
        partition: impl Fn(usize) -> usize,
        id: impl Fn(u64) -> Uuid,
        first: u64,
        time_us: u64,
    ) -> &[u8] {
        let bytes = &mut self.bytes;
        for (places, sequence) in self.places.iter().zip(first..) {
            if let Some(place) = bytes.get_mut(places.transaction..places.transaction + Hyphenated::LENGTH) {
                id(sequence).hyphenated().encode_lower(place);
            }
        }
        let mut put = |at: usize, digits: usize, number: u64| {
            if let Some(place) = bytes.get_mut(at..at + digits) {
                patch(place, number);
            }
        };
        for (index, at) in self.partitions.iter().enumerate() {
            put(*at, PARTITION_DIGITS, partition(index) as u64);
        }
        for (places, sequence) in self.places.iter().zip(first..) {
            if let Some((sequence_at, time_at)) = places.stamp {
                put(sequence_at, 16, sequence);
                put(time_at, 16, time_us);
            }
        }
        &self.bytes
    }
}

/// A JSON string of this many bytes, including its quotes.
///
/// # Errors
/// `LoadError::Payload` if the quotes do not fit.
pub(crate) fn json_string(bytes: usize) -> Result<String, LoadError> {
    check_payload(bytes, PAYLOAD_LEAST)?;
    let mut noise = Noise(SplitMix64::seed_from_u64(0));
    let letters: String = (PAYLOAD_LEAST..bytes).map(|_| char::from(noise.letter())).collect();
    Ok(format!("\"{letters}\""))
}

/// Deterministic letters that do not compress well.
struct Noise(SplitMix64);

impl Noise {
    fn seeded(producer: Producer) -> Noise {
        // The run is left out, so that equal options give equal payloads.
        Noise(SplitMix64::seed_from_u64(u64::from(producer.number)))
    }

    fn letter(&mut self) -> u8 {
        const LETTERS: &[u8; 64] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_";
        LETTERS.get((self.0.next_u64() >> 58) as usize).copied().unwrap_or(b'-')
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
mod tests {
    use super::*;

    fn template(form: Form, producer: Producer, batch: usize, payload: usize) -> Template {
        Template::new("orders", producer, Shape { form, batch, payload, spread: false }, None).unwrap()
    }

    fn id(sequence: u64) -> Uuid {
        Uuid::from_u64_pair(!sequence, sequence)
    }

    fn json(body: &[u8]) -> serde_json::Value {
        serde_json::from_slice(body).unwrap()
    }

    #[test]
    fn a_filled_body_is_what_the_protocol_wants() {
        let producer = Producer { run: 0xdead_beef, number: 0x123 };
        let mut template = template(Form::Json, producer, 3, 256);
        let first = 0x0123_4567_89ab_cdef;
        let json = json(template.fill(|_| 10, id, first, 77));
        let items = json["items"].as_array().unwrap();
        assert_eq!(items.len(), 3);
        for (item, sequence) in items.iter().zip(first..) {
            assert_eq!(item["queue"], "orders");
            assert_eq!(item["partition"], "p000000a");
            assert_eq!(item["transactionId"], id(sequence).to_string());
            assert_eq!(item["payload"]["p"], "deadbeef0123");
            assert_eq!(item["payload"]["s"], format!("{sequence:016x}").as_str());
            assert_eq!(item["payload"]["t"], "000000000000004d");
            assert_eq!(serde_json::to_string(&item["payload"]).unwrap().len(), 256);
        }
        // Nothing of the first request is left in the next one.
        let again: serde_json::Value = serde_json::from_slice(template.fill(|_| 0, id, 5, 0)).unwrap();
        assert_eq!(again["items"][0]["transactionId"], id(5).to_string());
    }

    #[test]
    fn payloads_have_the_length_that_was_asked_for() {
        let producer = Producer { run: 1, number: 0 };
        for payload in [PAYLOAD_LEAST, 16, STAMPED_LEAST - 1, STAMPED_LEAST, 300] {
            let body = json(template(Form::Json, producer, 1, payload).fill(|_| 0, id, 0, 0));
            let found = &body["items"][0]["payload"];
            assert_eq!((found.to_string().len(), found.is_object()), (payload, payload >= STAMPED_LEAST));
        }
        let shape = Shape { form: Form::Json, batch: 1, payload: PAYLOAD_LEAST - 1, spread: false };
        assert!(
            Template::new("q", producer, shape, None).is_err() && check_stamped(STAMPED_LEAST - 1).is_err()
        );
    }

    #[test]
    fn each_message_can_have_a_partition() {
        let shape = Shape { form: Form::Json, batch: 2, payload: 100, spread: true };
        let producer = Producer { run: 1, number: 0 };
        let body = json(Template::new("q", producer, shape, None).unwrap().fill(|index| index + 5, id, 0, 0));
        assert_eq!(body["items"][1]["partition"], "p0000006");
        let shape = Shape { form: Form::Binary, ..shape };
        let body =
            Template::new("q", producer, shape, None).unwrap().fill(|index| index + 5, id, 0, 0).to_vec();
        assert!(body.starts_with(b"QPB1\x06\x02\0\0\0\x01\0q\x08\0p0000005\x01\0\0\0\x24\0"));
        assert!(body.windows(15).any(|bytes| bytes == b"\x08\0p0000006\x01\0\0\0\x24"));
    }

    #[test]
    fn the_binary_form_holds_the_same_messages() {
        let producer = Producer { run: 7, number: 1 };
        let body = template(Form::Binary, producer, 2, 100).fill(|_| 10, id, 5, 77).to_vec();
        let json = json(template(Form::Json, producer, 2, 100).fill(|_| 10, id, 5, 77));
        let mut expected = b"QPB1\x06\x01\0\0\0\x06\0orders\x08\0p000000a\x02\0\0\0".to_vec();
        for item in json["items"].as_array().unwrap() {
            expected.extend_from_slice(b"\x24\0");
            expected.extend_from_slice(item["transactionId"].as_str().unwrap().as_bytes());
            expected.extend_from_slice(b"\x64\0\0\0");
            expected.extend_from_slice(&body[expected.len()..expected.len() + 100]);
            let payload: serde_json::Value =
                serde_json::from_slice(&expected[expected.len() - 100..]).unwrap();
            assert_eq!(payload, item["payload"]);
        }
        assert_eq!(body, expected);
    }

    #[test]
    fn a_fixed_payload_is_sent_unchanged_under_distinct_ids() {
        let (producer, fixed) = (Producer { run: 1, number: 0 }, r#"{"a":1}"#);
        let body = |form| {
            let shape = Shape { form, batch: 2, payload: 256, spread: false };
            Template::new("q", producer, shape, Some(fixed)).unwrap().fill(|_| 0, id, 5, 77).to_vec()
        };
        let sent = json(&body(Form::Json));
        for (index, sequence) in [(0, 5), (1, 6)] {
            assert_eq!(sent["items"][index]["payload"].to_string(), fixed);
            assert_eq!(sent["items"][index]["transactionId"], id(sequence).to_string());
        }
        assert!(body(Form::Binary).ends_with(format!("{}\x07\0\0\0{fixed}", id(6)).as_bytes()));
    }

    #[test]
    fn padding_is_the_same_in_every_run() {
        let pad = |run| {
            let body =
                template(Form::Json, Producer { run, number: 3 }, 2, 300).fill(|_| 0, id, 0, 0).to_vec();
            json(&body)["items"][1]["payload"]["x"].clone()
        };
        assert_eq!(pad(1), pad(2));
    }
}
