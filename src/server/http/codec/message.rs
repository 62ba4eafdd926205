//! A pushed message in a JSON body, and its result.

use comb_storage::format::entry::TransactionId;
use serde_json::value::RawValue;

use crate::service::Error;
use crate::service::batch::{Item, PushBatch};
#[cfg(test)]
use crate::service::headers::Headers;
use crate::service::headers::{self};
use crate::service::inflight::account::{refund, reserve};
use crate::service::json::scan::Scanner;
use crate::service::json::{
    Items, Text, envelope, given, put_flag, put_number, put_text, put_transaction_id, put_uuid,
};
use crate::service::names::uuid;
use crate::service::push::PushVerdict;

envelope!(
    /// One message of a push.
    Message {
        /// The queue, which is created if it does not exist.
        "queue" queue: Text<'a> [required] => {"minLength": 1},
        /// Messages of one partition are delivered in order. The default is `Default`.
        "partition" partition: Option<Text<'a>>,
        /// Any JSON value.
        "payload" payload: &'a RawValue [required],
        /// Up to 64 strings and 8 KiB that are delivered with the message. Names have 1 to 256 bytes, are
        /// case-sensitive and must not repeat; otherwise the request gets 400 `bad_headers`. Null and `{}` mean none.
        /// Headers count towards size limits and quotas. Operation keys and fingerprints ignore them, a duplicate
        /// keeps those of the original, and a replay keeps them.
        "headers" headers: &'a RawValue as Option<Headers>,
        /// The deduplication key within the partition. The default is a new UUID.
        "transactionId" transaction_id: Option<Text<'a>>,
        /// A UUID, stored only by transactions. Any other value is ignored.
        "traceId" trace: &'a RawValue,
    }
);

impl Message<'_> {
    /// Adds the message to a batch; `at` names it in errors. A trace id is kept only if the route stores `traces`.
    pub(crate) fn add_to<'a>(
        &'a self,
        batch: &mut PushBatch<'a>,
        at: std::fmt::Arguments<'_>,
        traces: bool,
    ) -> Result<(), Error> {
        batch.put(self.to_item(at, traces)?, at)
    }

    fn to_item(&self, at: std::fmt::Arguments<'_>, traces: bool) -> Result<Item<'_>, Error> {
        let Some(queue) = self.queue.as_ref().map(Text::as_str) else {
            return Err(Error::bad_body(format!("{at}: queue is required")));
        };
        let Some(payload) = self.payload else {
            return Err(Error::bad_body(format!("{at}: payload is required")));
        };
        Ok(Item {
            queue,
            partition: given(&self.partition).unwrap_or_default(),
            transaction_id: given(&self.transaction_id).unwrap_or_default(),
            id: None,
            trace: self.trace.filter(|_| traces).and_then(trace_id),
            payload: payload.get(),
            headers: headers::sent(self.headers),
        })
    }
}

envelope!(
    /// The body of a push.
    PushRequest {
        /// All are stored, or none.
        "items" items: Items<Message<'a>> [required],
    }
);

impl PushRequest<'_> {
    pub(crate) fn to_items(&self) -> Result<Vec<Item<'_>>, Error> {
        let Items(messages) =
            self.items.as_ref().ok_or_else(|| Error::bad_body("bad push body: items is required"))?;
        messages
            .iter()
            .enumerate()
            .map(|(index, message)| message.to_item(format_args!("items[{index}]"), false))
            .collect()
    }
}

/// The items of a valid push that has no unknown fields and no escapes outside its payloads. Any other body has to be
/// parsed as a [`PushRequest`].
pub(crate) fn scan_push(body: &[u8], depth: u32) -> Result<Option<Vec<Item<'_>>>, Error> {
    let (mut items, mut charged) = (Vec::new(), Ok(()));
    reserve(&mut items, body.len().div_ceil(256).min(128))?;
    let scanned = scan_items(body, depth, |item| {
        reserve(&mut items, 1).map_err(|error| charged = Err(error)).ok()?;
        items.push(item);
        Some(())
    });
    if scanned.is_none() {
        refund(items.capacity() * size_of::<Item<'_>>());
    }
    charged.map(|()| scanned.map(|()| items))
}

/// Like [`scan_push`], for a push of exactly one item.
pub(crate) fn scan_single_push(body: &[u8], depth: u32) -> Option<Item<'_>> {
    let mut single = None;
    scan_items(body, depth, |item| single.replace(item).is_none().then_some(()))?;
    single
}

fn scan_items<'a>(body: &'a [u8], depth: u32, mut each: impl FnMut(Item<'a>) -> Option<()>) -> Option<()> {
    // A payload is inside the body, the array and the item.
    let depth = depth.checked_sub(3)?;
    let mut scanner = Scanner::new(simdutf8::basic::from_utf8(body).ok()?);
    let mut has_items = false;
    scanner.object(|scanner| {
        if !scanner.key("items") || std::mem::replace(&mut has_items, true) {
            return None;
        }
        scanner.array(|scanner| each(scan_item(scanner, depth)?))
    })?;
    (has_items && scanner.is_at_end()).then_some(())
}

fn scan_item<'a>(scanner: &mut Scanner<'a>, depth: u32) -> Option<Item<'a>> {
    let [mut queue, mut partition, mut transaction_id, mut payload, mut trace, mut headers] = [None; 6];
    scanner.object(|scanner| {
        let earlier = match () {
            () if scanner.key("queue") => queue.replace(scanner.string()?),
            () if scanner.key("partition") => partition.replace(scanner.nullable_string()?),
            () if scanner.key("transactionId") => transaction_id.replace(scanner.null_or_filled_string()?),
            () if scanner.key("payload") => payload.replace(scanner.value(depth)?),
            () if scanner.key("traceId") => trace.replace(scanner.value(depth)?),
            () if scanner.key("headers") => headers.replace(scanner.value(depth)?),
            _ => return None,
        };
        earlier.is_none().then_some(())
    })?;
    Some(Item {
        queue: queue?,
        partition: partition.unwrap_or_default(),
        transaction_id: transaction_id.unwrap_or_default(),
        id: None,
        trace: None,
        payload: payload?,
        headers: headers.unwrap_or_default(),
    })
}

/// A trace id that is a UUID; anything else is dropped.
fn trace_id(raw: &RawValue) -> Option<u128> {
    // A UUID with every character escaped is shorter.
    let json = Some(raw.get()).filter(|json| json.len() < 512)?;
    serde_json::from_str::<Text<'_>>(json).ok().and_then(|text| uuid(text.as_str()))
}

/// Size of one element of the response without its names.
pub(crate) const RESULT_BYTES: usize = 160;

pub(crate) fn put_result(
    out: &mut Vec<u8>,
    index: usize,
    (queue, partition, transaction_id): (&str, Option<&str>, &TransactionId<'_>),
    verdict: &PushVerdict,
    payload_differs: Option<bool>,
) {
    out.extend_from_slice(b"{\"index\":");
    put_number(out, index as u64);
    out.extend_from_slice(b",\"message_id\":");
    put_uuid(out, verdict.id.0);
    out.extend_from_slice(b",\"transaction_id\":");
    put_transaction_id(out, transaction_id);
    out.extend_from_slice(b",\"queueName\":");
    put_text(out, queue);
    if let Some(partition) = partition {
        out.extend_from_slice(b",\"partition\":");
        put_text(out, partition);
    }
    let status: &[u8] = if verdict.duplicate { b"duplicate" } else { b"queued" };
    out.extend_from_slice(b",\"status\":\"");
    out.extend_from_slice(status);
    out.extend_from_slice(b"\",\"offset\":");
    match verdict.stored_at() {
        Some(offset) => put_number(out, offset.0),
        None => out.extend_from_slice(b"null"),
    }
    if verdict.duplicate {
        put_payload_differs(out, payload_differs);
    }
    out.push(b'}');
}

pub(crate) fn put_payload_differs(out: &mut Vec<u8>, differs: Option<bool>) {
    match differs {
        Some(differs) => put_flag(out, "payloadDiffers", differs),
        None => out.extend_from_slice(b",\"payloadDiffers\":null"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::json::parse;
    use crate::service::json::scan::tests::edits;

    const PUSHES: [&str; 2] = [
        r#"{"items":[{"queue":"q","partition":"p","transactionId":"t","payload":{"a":[1]},"traceId":null,"headers":{"h":""}}]}"#,
        r#"{ "items": [ {"payload": null, "queue": "é", "partition": null}, {"queue": "", "payload": "\n"} ] }"#,
    ];

    #[test]
    fn a_scanned_push_has_the_items_of_the_parsed_one() {
        assert!(PUSHES.iter().all(|text| matches!(scan_push(text.as_bytes(), 5), Ok(Some(_)))));
        for text in PUSHES.into_iter().flat_map(edits) {
            for depth in [2, 4, 5] {
                let scanned = scan_push(text.as_bytes(), depth).expect("nothing is charged");
                let single = scanned
                    .as_deref()
                    .filter(|items| items.len() == 1)
                    .and_then(|items| items.first().copied());
                assert_eq!(format!("{:?}", scan_single_push(text.as_bytes(), depth)), format!("{single:?}"));
                let Some(scanned) = scanned else { continue };
                let parsed = parse::<PushRequest<'_>>(text.as_bytes(), depth, "push").expect(&text);
                assert_eq!(
                    format!("{scanned:?}"),
                    format!("{:?}", parsed.to_items().expect(&text)),
                    "{text:?}"
                );
            }
        }
    }
}
