//! The libFuzzer entry point for the `index` target, which is defined in `fuzz/targets/src/index.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::index::target(data));
