//! The libFuzzer entry point of `combfuzz::frames`.

#![no_main]

use combfuzz::frames::{check, seeds};

libfuzzer_sys::fuzz_target!(init: combfuzz::write_seeds(seeds), |input: &[u8]| {
    check(input);
});
