//! SHA-256, of one input or of several at once (`docs/adr/0048`).

/// The number of inputs that `sha256_each` can hash in one pass.
pub const HASHED_TOGETHER: usize = 8;

/// The SHA-256 of the concatenated parts. Without a processor's SHA extensions, `ring` takes 0.6 of the time of `sha2`.
pub fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().try_into().expect("a SHA-256 digest has 32 bytes")
}

/// Writes the SHA-256 of each input to `digests`, which must be as long as `inputs`.
pub fn sha256_each(inputs: &[&[u8]], digests: &mut [[u8; 32]]) {
    assert_eq!(inputs.len(), digests.len(), "each input has one digest");
    #[cfg(all(target_arch = "x86_64", any(test, feature = "simd-sha256")))]
    if lanes::are_faster(inputs) && *lanes::ARE_USABLE {
        return lanes::hash(inputs, digests);
    }
    inputs.iter().zip(digests).for_each(|(input, digest)| *digest = sha256(&[input]));
}

/// Decides when each input gets one lane of the vector registers.
#[cfg(all(target_arch = "x86_64", any(test, feature = "simd-sha256")))]
mod lanes {
    use std::sync::LazyLock;

    use super::{HASHED_TOGETHER, sha256};

    /// Operation ids are stored, so the two implementations are compared on this processor before the first use.
    pub(super) static ARE_USABLE: LazyLock<bool> = LazyLock::new(|| {
        if is_x86_feature_detected!("sha") || !is_x86_feature_detected!("avx2") {
            return false;
        }
        // Each length up to two blocks, in all lanes and mixed with other lengths.
        let agree = (0..=128).all(|length| [0, 21].iter().all(|step| agree(HASHED_TOGETHER, length, *step)));
        if !agree {
            tracing::error!(
                "the vectorized SHA-256 is wrong on this processor, and is not used; please report this"
            );
        }
        agree
    });

    /// The processor must have AVX2.
    pub(super) fn hash(inputs: &[&[u8]], digests: &mut [[u8; 32]]) {
        // The library compares the prefix once per input. At the dangling address of `&[]`, `memcmp` is very slow.
        let (empty, _) = b" ".split_at(0);
        tape_sha256::hash_many_prefixed(empty, inputs, digests);
    }

    /// All lanes take as long as the longest, so at least half of their work must be useful.
    pub(super) fn are_faster(inputs: &[&[u8]]) -> bool {
        let blocks = inputs.iter().map(|input| (input.len() + 9).div_ceil(64));
        2 * blocks.clone().sum::<usize>() >= HASHED_TOGETHER * blocks.max().unwrap_or(1)
    }

    /// Whether both implementations agree on `count` different inputs, whose lengths rise from `length` by `step`.
    pub(super) fn agree(count: usize, length: usize, step: usize) -> bool {
        let input = |lane: usize| (0..length + lane * step).map(|at| (at * 7 + lane * 31) as u8).collect();
        let inputs: Vec<Vec<u8>> = (0..count).map(input).collect();
        let mut digests = vec![[0; 32]; count];
        hash(&inputs.iter().map(Vec::as_slice).collect::<Vec<_>>(), &mut digests);
        inputs.iter().zip(digests).all(|(input, digest)| sha256(&[input]) == digest)
    }
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::*;

    #[test]
    fn lanes_give_the_same_digests_for_any_number_and_length_of_inputs() {
        assert!(is_x86_feature_detected!("avx2"), "this test needs a processor with AVX2");
        for length in (0..=200).chain([4095, 4096]) {
            let (count, step) = (1 + length % HASHED_TOGETHER, length % 23);
            assert!(
                lanes::agree(HASHED_TOGETHER, length, 0) && lanes::agree(count, length, step),
                "{length}"
            );
        }
    }

    #[test]
    fn few_or_uneven_inputs_are_hashed_one_by_one() {
        let (short, long) = ([0; 100].as_slice(), [0; 5000].as_slice());
        assert!(lanes::are_faster(&[short; 4]) && lanes::are_faster(&[long; 8]));
        assert!(!lanes::are_faster(&[]) && !lanes::are_faster(&[short; 3]));
        assert!(!lanes::are_faster(&[[short; 7].as_slice(), &[long]].concat()));
    }
}
