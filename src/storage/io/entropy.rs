//! Random bytes for cryptography.

use ring::rand::{SecureRandom as _, SystemRandom};

/// Bytes from the kernel's generator. Unlike ids, they are never derived from a seed.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random bytes");
    bytes
}

pub fn random_u64() -> u64 {
    u64::from_le_bytes(random_bytes())
}
