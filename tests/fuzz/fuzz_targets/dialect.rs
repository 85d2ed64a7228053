//! The libFuzzer entry point for the fallback from scripts to native commands. The checks are in
//! `src/dialect.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| redlock_fuzz::dialect(data));
