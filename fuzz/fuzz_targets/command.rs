//! The libFuzzer entry point for the `command` target, which is defined in `fuzz/targets/src/command.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::command::target(data));
