//! The libFuzzer entry point of `combfuzz::compressed`.

#![no_main]

use combfuzz::compressed::{check, seeds};

libfuzzer_sys::fuzz_target!(init: combfuzz::write_seeds(seeds), |input: &[u8]| {
    check(input);
});
