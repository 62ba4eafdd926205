//! Packed runs: what a client compressed comes back message by message, and whatever else stands there is refused.

use comb_storage::format::DecodeError;
use comb_storage::format::packed::{Packed, head};
use comb_storage::format::run::{Damage, Packing, RunForm, RunHeader, RunItem};
use comb_storage::types::{IdHash, LogTime, MessageId, Offset, PartitionId, WallTime};
use proptest::collection::vec;
use proptest::prelude::*;

/// Message id, transaction id, payload.
type Message = (u128, String, Vec<u8>);

/// Messages as clients frame them.
fn frames(messages: &[Message]) -> Vec<u8> {
    let mut out = Vec::new();
    for (id, transaction_id, payload) in messages {
        let length = 1 + 16 + 2 + transaction_id.len() + payload.len();
        out.extend(u32::try_from(length).unwrap().to_le_bytes());
        out.push(0);
        out.extend(id.to_be_bytes());
        out.extend(u16::try_from(transaction_id.len()).unwrap().to_le_bytes());
        out.extend(transaction_id.as_bytes());
        out.extend(payload);
    }
    out
}

fn ids(messages: &[Message]) -> Vec<(IdHash, MessageId)> {
    messages.iter().map(|(id, ..)| (IdHash(!id), MessageId(*id))).collect()
}

/// The run of a frame that says to inflate to so many bytes, with the ids of some messages.
fn run(messages: &[Message], frame: &[u8], inflated_bytes: usize) -> (RunHeader, Vec<u8>) {
    let mut body = head(ids(messages).into_iter(), frame);
    body.extend(frame);
    let header = RunHeader {
        form: RunForm::Pushed,
        packing: Packing::of(inflated_bytes as u64).unwrap(),
        partition: PartitionId(7),
        base: Offset(100),
        count: u32::try_from(messages.len()).unwrap(),
        bytes: u32::try_from(body.len()).unwrap(),
        created: WallTime(5),
        logged: LogTime(6),
    };
    (header, body)
}

fn packed(messages: &[Message]) -> (RunHeader, Vec<u8>) {
    let frames = frames(messages);
    run(messages, &zstd::bulk::compress(&frames, 1).unwrap(), frames.len())
}

fn read(header: &RunHeader, body: &[u8], first: u64, last: u64) -> Result<Vec<(u64, Message)>, Damage> {
    let mut read = Vec::new();
    header.messages(body, Offset(first), Offset(last), |offset, entry| {
        assert_eq!((entry.hash, entry.trace, entry.producer), (IdHash(!entry.id.0), None, None));
        read.push((offset.0, (entry.id.0, entry.transaction_id.to_string(), entry.payload.to_vec())));
    })?;
    Ok(read)
}

fn three() -> Vec<Message> {
    (1..4).map(|n| (n, format!("t{n}"), format!("\"{}\"", "x".repeat(40)).into_bytes())).collect()
}

fn messages() -> impl Strategy<Value = Vec<Message>> {
    vec((any::<u128>(), "\\PC{0,12}", vec(any::<u8>(), 0..60)), 1..20)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: testkit::effort::cases(64), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_part_of_a_packed_run_comes_back(messages in messages(), from in 0_usize..20, to in 0_usize..20) {
        let (header, body) = packed(&messages);
        let (first, last) = (from.min(to).min(messages.len() - 1), from.max(to).min(messages.len() - 1));
        let expected: Vec<_> = (100..).zip(messages.clone()).skip(first).take(last + 1 - first).collect();
        prop_assert_eq!(read(&header, &body, 100 + first as u64, 100 + last as u64), Ok(expected));
        let mut found = Vec::new();
        RunItem { header, entries: &body, position: 0 }.ids(&mut found).unwrap();
        prop_assert_eq!(found, ids(&messages));
    }

    #[test]
    fn a_damaged_packed_run_is_refused(messages in messages(), at in any::<prop::sample::Index>(), bit in 0_u8..8) {
        let (header, mut body) = packed(&messages);
        let at = at.index(body.len());
        body[at] ^= 1_u8 << bit;
        let checksum = DecodeError::Checksum { what: "packed messages" };
        prop_assert_eq!(read(&header, &body, 100, 100), Err(Damage { at: 0, error: checksum }));
        prop_assert!(read(&header, &body[..at], 100, 100).is_err());
    }
}

#[test]
fn a_wrong_size_is_refused_before_anything_is_inflated() {
    let messages = three();
    let inflated = frames(&messages);
    let frame = zstd::bulk::compress(&inflated, 1).unwrap();
    // The header says 64 MiB less 1 KiB, the most there is, and the frame does not.
    let (header, body) = run(&messages, &frame, 65_535 * 1024);
    let size =
        DecodeError::Field { what: "packed messages", field: "declared size", got: inflated.len() as u64 };
    assert_eq!(Packed::open(&header, &body).unwrap_err(), size);
    // Both say so, and the frame holds less.
    let mut lying = [&[0x28, 0xb5, 0x2f, 0xfd, 0xa0][..], &(65_535_u32 * 1024).to_le_bytes()].concat();
    lying.extend([0x41, 0, 0]); // the last block: eight raw bytes
    lying.extend([0; 8]);
    let (header, body) = run(&messages, &lying, 65_535 * 1024);
    assert!(Packed::open(&header, &body).is_ok());
    let Err(Damage { at, error: DecodeError::Compressed { detail, .. } }) = read(&header, &body, 100, 102)
    else {
        panic!("eight bytes passed for 64 MiB")
    };
    assert!(at == 0 && detail.contains("inflate"), "{at} {detail}");
    assert_eq!(Packing::of(65_535 * 1024 + 1), None, "no header can say more");
    assert_eq!(Packing::of(0), None);
}

#[test]
fn what_is_no_frame_of_these_messages_is_refused_under_a_right_checksum() {
    let messages = three();
    let good = frames(&messages);
    let inflates = |bytes: &[u8]| {
        let (header, body) = run(&messages, &zstd::bulk::compress(bytes, 1).unwrap(), bytes.len());
        read(&header, &body, 100, 102).unwrap_err().error.to_string()
    };
    assert!(inflates(&good[..good.len() - 1]).contains("bytes where"), "cut off");
    let second = good.len() / 3;
    for (at, byte, word) in [(4, 1, "flags"), (second + 3, 1, "bytes where"), (23, 0xff, "transactionId")] {
        let mut bad = good.clone();
        bad[at] = byte;
        assert!(inflates(&bad).contains(word), "{}", inflates(&bad));
    }
    let open = |frame: &[u8]| {
        let (header, body) = run(&messages, frame, good.len());
        Packed::open(&header, &body).unwrap_err().to_string()
    };
    assert!(open(&good).contains("is not a zstd frame"));
    let frame = zstd::bulk::compress(&good, 1).unwrap();
    assert!(open(&frame[..frame.len() - 1]).contains("cut off"));
    assert!(open(&[&frame[..], b"x"].concat()).contains("behind"));
    // Fewer ids than the header counts: the frame begins in the middle of them.
    let (header, body) = run(&messages, &frame, good.len());
    assert!(Packed::open(&RunHeader { count: 4, ..header }, &body).is_err());
}
