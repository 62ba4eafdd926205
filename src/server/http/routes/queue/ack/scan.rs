//! Reads a batch of ordinary acks in one pass. Any other body is left to `serde_json`, which also names every fault.

use super::{AckRequest, Acknowledgement};
use crate::service::Error;
use crate::service::evidence::proof::Proof;
use crate::service::inflight::account::{charge, reserve, temporarily};
use crate::service::json::scan::Scanner;
use crate::service::json::{
    Count, ITEM_BYTES, Items, OBJECT_BYTES_MIN, SHORT_OBJECTS_MAX, Text, charge_copies,
};

/// The nesting of the evidence in a batch.
const DEPTH: u32 = 4;

/// Maximum acks for which space is reserved on the basis of the first one.
const RESERVED_MAX: usize = 1000;

/// The request, if it has only `consumerGroup` and `acknowledgments`, and no escapes, nulls, reasons or delays.
pub(in crate::http::routes::queue) fn batch(
    body: &[u8],
    depth_max: u32,
) -> Result<Option<AckRequest<'_>>, Error> {
    // What an abandoned scan took is returned. The list of a finished one is charged again with its items.
    let Some(request) = temporarily(|| scan(body, depth_max))? else { return Ok(None) };
    if let Some(Some(Items(acks))) = &request.acknowledgments {
        charge(acks.capacity() * size_of::<Acknowledgement<'_>>() + acks.len() * ITEM_BYTES)?;
    }
    charge_copies(body.len()).map(|()| Some(request))
}

fn scan(body: &[u8], depth_max: u32) -> Option<AckRequest<'_>> {
    let (mut scanner, mut request) =
        (Scanner::new(simdutf8::basic::from_utf8(body).ok()?), AckRequest::default());
    scanner.object(|scanner| match () {
        () if scanner.key("consumerGroup") => text(&mut request.group, scanner),
        () if scanner.key("acknowledgments") => {
            let (mut acks, start) = (Vec::new(), scanner.position());
            scanner.array(|scanner| {
                if acks.len() >= SHORT_OBJECTS_MAX && acks.len() > body.len() / OBJECT_BYTES_MIN {
                    return None;
                }
                reserve(&mut acks, 1).ok()?;
                acks.push(Acknowledgement::default());
                ack(acks.last_mut()?, scanner)?;
                if acks.len() == 1 {
                    // The others are probably as long as the first.
                    let others = (body.len() - scanner.position()) / (scanner.position() - start - 1);
                    reserve(&mut acks, others.min(RESERVED_MAX)).ok()?;
                }
                Some(())
            })?;
            set_once(&mut request.acknowledgments, Items(acks))
        }
        _ => None,
    })?;
    (depth_max >= DEPTH && scanner.is_at_end()).then_some(request)
}

#[inline(always)]
fn ack<'a>(ack: &mut Acknowledgement<'a>, scanner: &mut Scanner<'a>) -> Option<()> {
    scanner.object(|scanner| match () {
        () if scanner.key("transactionId") => text(&mut ack.transaction_id, scanner),
        () if scanner.key("partitionId") => text(&mut ack.partition_id, scanner),
        () if scanner.key("status") => text(&mut ack.status, scanner),
        () if scanner.key("leaseId") => text(&mut ack.lease_id, scanner),
        () if scanner.key("evidence") && ack.evidence.is_none() => {
            proof(ack.evidence.insert(None).insert(Proof::default()), scanner)
        }
        _ => None,
    })
}

#[inline(always)]
fn proof<'a>(proof: &mut Proof<'a>, scanner: &mut Scanner<'a>) -> Option<()> {
    scanner.object(|scanner| match () {
        () if scanner.key("operationId") => text(&mut proof.operation, scanner),
        () if scanner.key("resultId") => text(&mut proof.result, scanner),
        () if scanner.key("source") => text(&mut proof.source, scanner),
        () if scanner.key("observedAt") => text(&mut proof.observed, scanner),
        () if scanner.key("ownerToken") => text(&mut proof.token, scanner),
        () if scanner.key("localCommit") => {
            set_once(&mut proof.local_commit, scanner.value(0)?.parse().ok()?)
        }
        () if scanner.key("fence") => set_once(&mut proof.fence, Count(scanner.count()?)),
        _ => None,
    })
}

#[inline(always)]
fn text<'a>(field: &mut Option<Option<Text<'a>>>, scanner: &mut Scanner<'a>) -> Option<()> {
    set_once(field, Text(scanner.string()?.into()))
}

#[inline]
fn set_once<T>(field: &mut Option<Option<T>>, value: T) -> Option<()> {
    field.is_none().then(|| *field = Some(Some(value)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::json::parse;
    use crate::service::json::scan::tests::edits;

    const BODY: &str = r#"{"consumerGroup":"g","acknowledgments":[{},{"transactionId":"t","partitionId":"1","status":"",
"leaseId":"l","evidence":{"operationId":"o","resultId":"r","source":"s","observedAt":"a","fence":18446744073709551615,"ownerToken":"k"}}]}"#;

    #[test]
    fn a_scanned_batch_equals_the_parsed_one() {
        assert!(scan(BODY.as_bytes(), DEPTH).is_some() && scan(BODY.as_bytes(), DEPTH - 1).is_none());
        let duplicates =
            [("status", "leaseId"), ("source", "resultId"), (r#"status":"""#, r#"evidence":{}"#)];
        for body in edits(BODY).chain(duplicates.map(|(old, new)| BODY.replace(old, new))) {
            if let scanned @ Some(_) = scan(body.as_bytes(), DEPTH) {
                let parsed = parse::<AckRequest<'_>>(body.as_bytes(), DEPTH, "ack").ok();
                assert_eq!(format!("{scanned:?}"), format!("{parsed:?}"), "{body}");
            }
        }
    }
}
