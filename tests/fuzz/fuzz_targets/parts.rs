//! The libFuzzer entry point for serialized lock tokens and `LockParts`. The checks are in `src/parts.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| redlock_fuzz::parts(data));
