//! The libFuzzer entry point for the `etcd_wal` target, which is defined in `fuzz/targets/src/etcd_wal.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::etcd_wal::target(data));
