//! The libFuzzer entry point of `combfuzz::request_head`.

#![no_main]

use combfuzz::request_head::{check, seeds};

libfuzzer_sys::fuzz_target!(init: combfuzz::write_seeds(seeds), |input: &[u8]| {
    check(input);
});
