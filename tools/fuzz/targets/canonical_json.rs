//! The libFuzzer entry point of `combfuzz::canonical_json`.

#![no_main]

use combfuzz::canonical_json::{check, seeds};

libfuzzer_sys::fuzz_target!(init: combfuzz::write_seeds(seeds), |input: &[u8]| {
    check(input);
});
