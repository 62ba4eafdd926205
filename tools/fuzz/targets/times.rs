//! The libFuzzer entry point of `combfuzz::times`.

#![no_main]

use combfuzz::times::{check, seeds};

libfuzzer_sys::fuzz_target!(init: combfuzz::write_seeds(seeds), |input: &[u8]| {
    check(input);
});
