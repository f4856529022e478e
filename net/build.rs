//! Generates Rust types from `proto/`. It uses `protox`, a protobuf compiler written in Rust, so that the
//! build does not need `protoc`.

use std::env;
use std::error::Error;
use std::fs;
use std::path::PathBuf;

use prost_build::Config;

const ENTRY_FILES: [&str; 4] = ["rpc.proto", "lock.proto", "election.proto", "health.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let descriptors = protox::compile(ENTRY_FILES, ["proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), prost::Message::encode_to_vec(&descriptors))?;
    // Use `Bytes` for `bytes` fields, so that they can share a buffer, and `BTreeMap` for maps, so that
    // responses are deterministic.
    Config::new().bytes(["."]).btree_map(["."]).compile_fds(descriptors)?;
    Ok(())
}
