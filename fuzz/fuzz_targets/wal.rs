//! The libFuzzer entry point for the `wal` target, which is defined in `fuzz/targets/src/wal.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::wal::target(data));
