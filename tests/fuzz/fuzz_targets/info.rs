//! The libFuzzer entry point for `INFO` replies. The checks are in `src/info.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| redlock_fuzz::info(data));
