//! The libFuzzer entry point of `combfuzz::table`.

#![no_main]

use combfuzz::table::{check, seeds};

libfuzzer_sys::fuzz_target!(init: combfuzz::write_seeds(seeds), |input: &[u8]| {
    check(input);
});
