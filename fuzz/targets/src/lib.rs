//! Fuzz targets for the decoders that read data from the network or from disk.
//!
//! A target is a function that accepts arbitrary bytes. It must return promptly, without panicking and
//! without allocating excessive memory. [`TARGETS`] lists them all:
//!
//! | Target | Input |
//! |---|---|
//! | [`grpc`] | the bytes of a client connection: HTTP/2, HPACK and gRPC |
//! | [`hpack`] | HPACK header blocks |
//! | [`pb`] | protobuf requests of the KV service |
//! | [`command`] | the commands in Raft log entries |
//! | [`wal`] | WAL segments, which are recovered and opened |
//! | [`index`] | pages of the index B+tree |
//! | [`history`] | records and chunks of the MVCC history |
//! | [`meta`] | meta pages, and everything else that is read when a data directory is opened |
//! | [`peer`] | the peer protocol between members |
//! | [`etcd_wal`] | a segment of etcd's WAL, whose entries are converted |
//!
//! This crate does not need cargo-fuzz. `cargo test` runs each target on its corpus and on a fixed sequence
//! of mutations from [`mutate`]. The programs in `fuzz/fuzz_targets` pass the same functions to libFuzzer.
//!
//! Random bytes almost never pass a checksum, so they would not reach the code behind it. Targets for stored
//! data therefore start from valid files, interpret the fuzz input as a list of edits ([`input`]), and can
//! recompute the checksums afterwards ([`stored`]).
//!
//! # Example
//!
//! Run a target on its seed inputs and on one mutation of each:
//!
//! ```
//! use targets::TARGETS;
//! use targets::mutate::{Random, mutate};
//!
//! let target = TARGETS.iter().find(|target| target.name == "hpack").unwrap();
//! let seeds = (target.seeds)();
//! let mut random = Random::new(1);
//! for seed in &seeds {
//!     (target.run)(seed);
//!     (target.run)(&mutate(seed, &seeds, &mut random));
//! }
//! ```

pub mod input;

pub mod mutate;

pub mod stored;

pub mod grpc;

pub mod hpack;

pub mod pb;

pub mod command;

pub mod wal;

pub mod index;

pub mod history;

pub mod meta;

pub mod peer;

pub mod etcd_wal;

/// A fuzz target and its starting inputs.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name of the target's folder in `fuzz/corpus` and of its program in `fuzz/fuzz_targets`.
    pub name: &'static str,
    /// Runs the target on arbitrary bytes. A panic indicates a bug.
    pub run: fn(&[u8]),
    /// Returns the inputs from which fuzzing starts.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// The number of mutations that `cargo test` runs, chosen to take about one second.
    pub rounds: u64,
}

/// All fuzz targets.
pub const TARGETS: [Target; 10] = [
    Target { name: "grpc", run: grpc::target, seeds: grpc::seeds, rounds: 100_000 },
    Target { name: "hpack", run: hpack::target, seeds: hpack::seeds, rounds: 100_000 },
    Target { name: "pb", run: pb::target, seeds: pb::seeds, rounds: 100_000 },
    Target { name: "command", run: command::target, seeds: command::seeds, rounds: 100_000 },
    Target { name: "wal", run: wal::target, seeds: wal::seeds, rounds: 2_000 },
    Target { name: "index", run: index::target, seeds: index::seeds, rounds: 1_000 },
    Target { name: "history", run: history::target, seeds: history::seeds, rounds: 100_000 },
    Target { name: "meta", run: meta::target, seeds: meta::seeds, rounds: 2_000 },
    Target { name: "peer", run: peer::target, seeds: peer::seeds, rounds: 100_000 },
    Target { name: "etcd_wal", run: etcd_wal::target, seeds: etcd_wal::seeds, rounds: 10_000 },
];

/// Returns the names and contents of the generated files in a target's corpus: its seeds, and one mutation of
/// each seed.
pub fn corpus(target: &Target) -> Vec<(String, Vec<u8>)> {
    let seeds = (target.seeds)();
    let mut random = mutate::Random::new(0x5eed);
    let mutants: Vec<_> = seeds.iter().map(|seed| mutate::mutate(seed, &seeds, &mut random)).collect();
    let named = |kind: &str, inputs: Vec<Vec<u8>>| -> Vec<(String, Vec<u8>)> {
        inputs.into_iter().enumerate().map(|(n, input)| (format!("{kind}-{n:02}"), input)).collect()
    };
    let mut files = named("seed", seeds);
    files.extend(named("mutant", mutants));
    files
}
