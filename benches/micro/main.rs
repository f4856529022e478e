//! Criterion micro-benchmarks of the state machines, without sockets or disks.
//!
//! All benchmarks are in one binary to save build time. The name of each starts with the name of its module,
//! so criterion's filter selects a module: `cargo bench -p kontiki-microbenches -- mvcc/`.
//!
//! If `KONTIKI_RAFT_COMMITS` is set, the program runs no benchmark. It commits that many batches of
//! `KONTIKI_RAFT_BATCH` entries (default 1) on three Raft members and exits, for tools that count
//! allocations.

mod grpc;
mod hpack;
mod mvcc;
mod pb;
mod raft_cluster;
mod raft_single;
mod replica;
mod wal;

use criterion::Criterion;

const BENCHMARKS: &[fn(&mut Criterion)] = &[
    hpack::decode,
    hpack::encode,
    pb::decode,
    pb::encode,
    grpc::unary,
    wal::group_commit,
    mvcc::index,
    mvcc::history,
    mvcc::apply_puts,
    raft_single::batches,
    raft_cluster::three_members,
    replica::puts,
];

fn main() {
    let env_number = |name| std::env::var(name).ok().and_then(|text| text.parse::<usize>().ok());
    if let Some(batches) = env_number("KONTIKI_RAFT_COMMITS") {
        return raft_cluster::commit_batches(batches, env_number("KONTIKI_RAFT_BATCH").unwrap_or(1));
    }
    let mut criterion = Criterion::default().configure_from_args();
    for benchmark in BENCHMARKS {
        benchmark(&mut criterion);
    }
    criterion.final_summary();
}
