//! The stored form of message headers: a prefix of the payload (`docs/adr/0077`).
//!
//! Everything that copies, compresses or encrypts a payload therefore does the same to its headers.

/// The first bytes of a payload with headers. A 16-bit length and a JSON object follow. `FF` does not occur in UTF-8,
/// so no JSON payload starts like this.
const MAGIC: [u8; 2] = *b"\xFFH";

/// Appends the stored form of a payload. `headers` is a validated JSON object, or empty.
pub fn join_headers(headers: &[u8], payload: &[u8], out: &mut Vec<u8>) {
    out.reserve_exact(MAGIC.len() + 2 + headers.len() + payload.len());
    if !headers.is_empty() {
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&u16::try_from(headers.len()).expect("headers are bounded").to_le_bytes());
        out.extend_from_slice(headers);
    }
    out.extend_from_slice(payload);
}

/// Splits a stored, decrypted payload into its headers, which are a JSON object or empty, and the pushed document.
#[inline]
#[must_use]
pub fn split_headers(stored: &[u8]) -> (&[u8], &[u8]) {
    let prefixed = stored.strip_prefix(&MAGIC).and_then(<[u8]>::split_first_chunk);
    let parts = prefixed.and_then(|(length, rest)| rest.split_at_checked(u16::from_le_bytes(*length).into()));
    parts.unwrap_or((&[], stored))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_stable_and_adds_nothing_without_headers() {
        for (headers, expected) in [(&b""[..], &b"1"[..]), (br#"{"a":""}"#, b"\xFFH\x08\0{\"a\":\"\"}1")] {
            let mut stored = Vec::new();
            join_headers(headers, b"1", &mut stored);
            assert_eq!((&*stored, split_headers(&stored)), (expected, (headers, &b"1"[..])));
        }
    }
}
