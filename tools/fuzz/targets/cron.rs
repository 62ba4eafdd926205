//! The libFuzzer entry point of `combfuzz::cron`.

#![no_main]

use combfuzz::cron::{check, seeds};

libfuzzer_sys::fuzz_target!(init: combfuzz::write_seeds(seeds), |input: &[u8]| {
    check(input);
});
