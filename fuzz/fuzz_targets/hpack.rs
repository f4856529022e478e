//! The libFuzzer entry point for the `hpack` target, which is defined in `fuzz/targets/src/hpack.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::hpack::target(data));
