//! The libFuzzer entry point for watching keys until they are released. The checks are in `src/watching.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| redlock_fuzz::watching(data));
