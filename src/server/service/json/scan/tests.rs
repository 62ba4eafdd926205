//! The scanner against `serde_json`, on every small edit of representative texts.

use serde_json::value::RawValue;

use super::document;
use crate::service::json::{deeper, put_text};

const PAYLOADS: [&str; 5] = [
    r#" {"a":[1,-0,0.5,-12e+3,4E-2,true,false,null],"b\n":{"c":{},"d":[ ]}} "#,
    r#""a long string, \"quoted\" \\ \/ \b\f\n\r\t \u00e9 \ud83d é and plain to the end""#,
    "[[[[10]]]]",
    "0",
    r#""""#,
];

/// The text with one character removed, replaced or inserted, with a member inserted, or truncated.
pub(crate) fn edits(text: &str) -> impl Iterator<Item = String> {
    let members = ["", "é", r#""queue":"r","#, r#""payload":1,"#, r#""items":[],"#, r#""traceId":[[[]]],"#];
    text.char_indices().flat_map(move |(at, old)| {
        let (before, from, after) = (&text[..at], &text[at..], &text[at + old.len_utf8()..]);
        let new = ('\0'..='\x7f').map(String::from).chain(members.map(String::from));
        new.flat_map(move |new| [from, after, ""].map(|rest| format!("{before}{new}{rest}")))
    })
}

#[test]
fn documents_are_accepted_exactly_as_by_the_parser() {
    for text in PAYLOADS.into_iter().flat_map(edits) {
        let parsed = serde_json::from_str::<&RawValue>(&text).ok().map(RawValue::get);
        for depth in [3, 4] {
            assert_eq!(
                document(&text, depth),
                parsed.filter(|_| !deeper(text.as_bytes(), depth)),
                "{text:?}"
            );
        }
    }
}

#[test]
fn extreme_nesting_is_left_to_the_parser() {
    assert_eq!(document(&("[".repeat(1 << 20) + &"]".repeat(1 << 20)), u32::MAX), None);
}

#[test]
fn strings_are_written_as_by_the_serializer() {
    for text in edits("three whole words and a rest") {
        let mut written = Vec::new();
        put_text(&mut written, &text);
        assert_eq!(Some(written), serde_json::to_vec(&text).ok(), "{text:?}");
    }
}

#[test]
fn the_first_special_byte_is_found_at_every_position_of_every_length() {
    for length in 0..50 {
        assert_eq!(super::plain_bytes(&vec![0xc3; length]), length);
        for (at, special) in (0..length).flat_map(|at| [b'"', b'\\', 0x1f].map(|special| (at, special))) {
            let bytes = [vec![b' '; at], vec![special; length - at]].concat();
            assert_eq!(super::plain_bytes(&bytes), at, "{length}");
        }
    }
}
