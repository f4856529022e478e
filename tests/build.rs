//! Generates Rust types for the etcd API from the `.proto` files in `net/proto`, without needing `protoc`.

use std::error::Error;

const FILES: [&str; 6] =
    ["rpc.proto", "kv.proto", "auth.proto", "lock.proto", "election.proto", "health.proto"];

const PROTO: &str = "../net/proto";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={PROTO}");
    let files = protox::compile(FILES, [PROTO])?;
    // Use `Bytes` for all bytes fields. Its `Debug` output is readable text, whereas `Vec<u8>` prints a list
    // of numbers, which would make failure reports hard to read.
    prost_build::Config::new().bytes(["."]).include_file("protos.rs").compile_fds(files)?;
    Ok(())
}
