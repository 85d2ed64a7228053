//! The libFuzzer entry point for server replies to lock requests. The checks are in `src/replies.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| redlock_fuzz::replies(data));
