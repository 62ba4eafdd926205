//! The libFuzzer entry point of `combfuzz::stub`.

#![no_main]

use combfuzz::stub::{check, seeds};

libfuzzer_sys::fuzz_target!(init: combfuzz::write_seeds(seeds), |input: &[u8]| {
    check(input);
});
