//! The libFuzzer entry point of `combfuzz::checkpoint`.

#![no_main]

use combfuzz::checkpoint::{check, seeds};

libfuzzer_sys::fuzz_target!(init: combfuzz::write_seeds(seeds), |input: &[u8]| {
    check(input);
});
