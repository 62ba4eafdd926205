//! SHA-256, for fingerprints and operation ids.

/// The SHA-256 of the concatenated parts. Without a processor's SHA extensions, `ring` takes 0.6 of the time of `sha2`.
pub fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().try_into().expect("a SHA-256 digest has 32 bytes")
}
