//! The libFuzzer entry point of `combfuzz::typed_names`.

#![no_main]

use combfuzz::typed_names::{check, seeds};

libfuzzer_sys::fuzz_target!(init: combfuzz::write_seeds(seeds), |input: &[u8]| {
    check(input);
});
