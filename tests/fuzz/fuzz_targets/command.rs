//! The libFuzzer entry point for command lines and server URLs. The checks are in `src/command.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| redlock_fuzz::command(data));
