//! The libFuzzer entry point for the `history` target, which is defined in `fuzz/targets/src/history.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::history::target(data));
