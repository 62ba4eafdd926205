//! The libFuzzer entry point of `combfuzz::binary_forms`.

#![no_main]

use combfuzz::binary_forms::{check, seeds};

libfuzzer_sys::fuzz_target!(init: combfuzz::write_seeds(seeds), |input: &[u8]| {
    check(input);
});
