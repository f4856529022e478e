//! The libFuzzer entry point for the `peer` target, which is defined in `fuzz/targets/src/peer.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::peer::target(data));
