//! The libFuzzer entry point for resource names, TTLs and options. The checks are in `src/names.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| redlock_fuzz::names(data));
