//! The encoding that all attributes share.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use super::*;
use crate::format::delta::Delta;
use crate::format::record::{Record, Records};

/// Checks the exact encoding of a value, and that a missing or extra byte is an error.
pub(in crate::format) fn check<A: Attribute + PartialEq>(value: A, expected: &[u8]) {
    let mut bytes = Vec::new();
    value.encode(&mut bytes);
    assert_eq!(bytes, expected);
    assert_eq!(A::decode(&bytes), Ok(value));
    assert!(A::decode(&bytes[..bytes.len() - 1]).is_err(), "a missing byte");
    bytes.push(0);
    assert!(A::decode(&bytes).is_err(), "a trailing byte");
}

const SET: [u8; 9] = [127, 7, 4, 5, 6, 2, 1, 1, 9];

#[test]
fn kinds_are_unique_and_documented() {
    let manual = include_str!("../../../../docs/internals/FORMAT.md");
    for AttributeKind { number, name, .. } in KINDS.iter().filter(|kind| kind.name != Label::NAME) {
        assert!((64..128).contains(number), "{name}");
        assert_eq!(KINDS.iter().filter(|kind| kind.number == *number || kind.name == *name).count(), 1);
        assert!(manual.contains(&format!("| {number} | `{name}` |")), "FORMAT.md lacks {name}");
    }
}

#[test]
fn released_format_versions_gain_no_kinds() {
    let up_to = |version| {
        let mut numbers: Vec<u8> =
            KINDS.iter().filter(|kind| kind.format_version <= version).map(|kind| kind.number).collect();
        numbers.sort_unstable();
        numbers
    };
    assert_eq!(up_to(3), [64, 65, 66, 67, 72, 73, 74, 80, 81, 88, 96, 97, 108, 109, 110, 120]);
    let added: Vec<u8> = up_to(4).into_iter().filter(|kind| !up_to(3).contains(kind)).collect();
    assert_eq!(
        added,
        [75, 76, 89, 98, 100, 101, 102, 111, 112, 113, 114, 115, 116, 121, 122, 123, 124, 125, 126]
    );
    // The test kind always has the current version.
    let added: Vec<u8> =
        up_to(5).into_iter().filter(|kind| !up_to(4).contains(kind) && *kind != Label::KIND).collect();
    assert_eq!(added, [90, 91, 93, 94, 103, 104, 105, 106]);
    let added: Vec<u8> =
        up_to(6).into_iter().filter(|kind| !up_to(5).contains(kind) && *kind != Label::KIND).collect();
    assert_eq!(added, [77, 78, 79, 82, 83, 99, 107, 117]);
    assert_eq!(up_to(crate::format::FORMAT_VERSION).len(), KINDS.len());
}

#[test]
fn records_round_trip_and_delta_readers_skip_them() {
    let key = Key::new(Owner::Cursor(PartitionId(5), GroupId(6)), 1 << 64 | 2);
    let mut bytes = Vec::new();
    AttributeRecord::set(key, Label(9)).encode(&mut bytes);
    assert_eq!(bytes, SET);
    Delta::QueueDeleted(QueueId(1)).encode(&mut bytes);
    AttributeRecord::remove::<Label>(Owner::Log).encode(&mut bytes);

    let records: Vec<_> = Records::new(&bytes).map(Result::unwrap).collect();
    let [Record::Attribute(set), Record::Delta(Delta::QueueDeleted(QueueId(1))), Record::Attribute(removal)] =
        &records[..]
    else {
        panic!("{records:?}");
    };
    assert_eq!((set.key(), set.value()), (key, Some(&Label(9))));
    assert_eq!((removal.key(), removal.describe()), (Owner::Log.into(), None));
}

#[test]
fn malformed_records_are_errors() {
    let is_rejected = |bytes: &[u8]| Records::new(bytes).next().unwrap().is_err();
    assert!((1..SET.len()).all(|length| is_rejected(&SET[..length])));
    // Unknown kind, unknown owner type, removal with a value, invalid presence byte, truncated value.
    for (position, byte) in [(0, 126), (2, 5), (7, 0), (7, 2), (8, 0x80)] {
        let mut bytes = SET;
        bytes[position] = byte;
        assert!(is_rejected(&bytes), "{bytes:?}");
    }
}
