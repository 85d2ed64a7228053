//! The libFuzzer entry point for the notes that holders store with locks. The checks are in `src/notes.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| redlock_fuzz::notes(data));
