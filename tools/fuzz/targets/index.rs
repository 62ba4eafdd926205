//! The libFuzzer entry point of `combfuzz::index`.

#![no_main]

use combfuzz::index::{check, seeds};

libfuzzer_sys::fuzz_target!(init: combfuzz::write_seeds(seeds), |input: &[u8]| {
    check(input);
});
