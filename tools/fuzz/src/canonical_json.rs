//! The canonical JSON and the pointers that identify operations. The input is a pointer, a line feed and a document.

use comb_server::http::{canonical_json, find_pointer};
use serde_json::Value;
use serde_json::value::RawValue;

/// A push rejects deeper payloads.
const MAX_DEPTH: usize = 117;

/// The canonical form is idempotent and keeps the value, and pointers resolve as in `serde_json`.
pub fn check(input: &[u8]) -> bool {
    let Some((pointer, document)) = str::from_utf8(input).ok().and_then(|text| text.split_once('\n')) else {
        return false;
    };
    if document.matches(['[', '{']).count() > MAX_DEPTH
        || serde_json::from_str::<&RawValue>(document).is_err()
    {
        return false;
    }
    let pointer = format!("/{pointer}");
    let found = find_pointer(document, &pointer);
    let Some(canonical) = canonical_json(document) else { return false };
    if has_huge_exponent(document) {
        return true;
    }
    serde_json::from_str::<&RawValue>(&canonical).unwrap();
    assert_eq!(canonical_json(&canonical).as_ref(), Some(&canonical));
    assert_eq!(found.and_then(canonical_json).as_deref(), find_pointer(&canonical, &pointer));

    // `Value` cannot hold lone surrogates or numbers beyond f64, and gives its private keys a special meaning.
    if let (Ok(value), Ok(canonical_value)) = (document.parse::<Value>(), canonical.parse::<Value>())
        && !canonical.contains("$serde_json")
    {
        assert!(equal(&value, &canonical_value), "{canonical}");
        assert_eq!(found.map(|text| text.parse::<Value>().unwrap()).as_ref(), value.pointer(&pointer));
        assert_eq!(canonical_json(&format!("{value}")), canonical_json(&format!("{value:#}")));
    }
    true
}

/// The canonical form of an exponent beyond 64 bits is only hashed, and is not JSON.
fn has_huge_exponent(document: &str) -> bool {
    let digits =
        |text: &str| text.trim_start_matches(['+', '-']).bytes().take_while(u8::is_ascii_digit).count();
    document.split(['e', 'E']).skip(1).any(|exponent| digits(exponent) > 18)
}

/// Equality that tolerates the rounding of numbers to f64.
fn equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Number(left), Value::Number(right)) => {
            let (left, right) = (left.as_f64().unwrap(), right.as_f64().unwrap());
            (left - right).abs() <= left.abs() * 1e-14 + f64::MIN_POSITIVE
        }
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(left, right)| equal(left, right))
        }
        (Value::Object(left), Value::Object(right)) => {
            left.len() == right.len()
                && left.iter().all(|(key, left)| right.get(key).is_some_and(|right| equal(left, right)))
        }
        _ => left == right,
    }
}

/// Documents with unsorted keys, escapes and several notations of numbers.
pub fn seeds() -> Vec<Vec<u8>> {
    [
        ("order/lines/1", r#"{ "z": null, "order": {"lines": [true, {"b": 1, "a": []}], "id": "A-1"} }"#),
        ("2", "[1, -0.0, 10e-1, 1.250E+3, 123456789012345678901234567890]"),
        ("a~1b/~0", r#"{"a\/b": {"~": "\u00e9\n\"\ud83d\ude00"}, "\u0041": {}}"#),
        ("x", r#"{"\ud800": 1, "x": "\udc00"}"#),
        ("0", "[1e99999999999999999999]"),
    ]
    .map(|(pointer, document)| format!("{pointer}\n{document}").into_bytes())
    .into()
}
