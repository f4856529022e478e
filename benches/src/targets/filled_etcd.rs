//! Starts three etcd members that hold a given store, for the measurements of the switch and of its rehearsal.
//!
//! Writing a large store through three etcd members takes many minutes. One Kontiki member is filled instead, and etcd's
//! members are restored from its snapshot.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use kontiki_tests::harness::background::on_threads;
use kontiki_tests::harness::bulk::{self, LARGE_QUOTA};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::{Cluster, Member};
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{op, put, txn};
use kontiki_tests::harness::server::{Binary, Server};

/// The flags of all members. The snapshot count is kubeadm's. With six files, the WAL keeps five full segments.
pub(crate) const FLAGS: [&str; 3] = [LARGE_QUOTA, "--snapshot-count=10000", "--max-wals=6"];
/// The time after which a step is considered to hang. It allows for the import of a large store.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(900);
/// The number of full segments in the WAL of a member that has been in use for a while.
const FULL_SEGMENTS: usize = 5;
/// The length of the value in each entry that fills the WAL, which is typical of a Kubernetes object.
const ENTRY_VALUE_BYTES: usize = 3000;
/// The number of those entries that are in flight at a time.
const ENTRIES_IN_FLIGHT: usize = 256;

/// The contents of a store. The comment on each variant is its description in `--help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Store {
    /// 3,000 keys of 3,000 bytes
    #[value(name = "11MiB")]
    Small,
    /// 350,000 keys of 3,000 bytes
    #[value(name = "1GiB")]
    Medium,
    /// 1,050,000 keys of 3,000 bytes
    #[value(name = "3GiB")]
    Large,
    /// 1,500,000 keys of 200 bytes
    ManyKeys,
}

impl Store {
    /// Returns `size_percent` of the number of keys, and the length of each value in bytes.
    pub(crate) fn shape(self, size_percent: u64) -> (u64, usize) {
        let (keys, value_bytes) = match self {
            Store::Small => (3000, 3000),
            Store::Medium => (350_000, 3000),
            Store::Large => (1_050_000, 3000),
            Store::ManyKeys => (1_500_000, 200),
        };
        (keys * size_percent / 100, value_bytes)
    }
}

/// Starts three members of `etcd` below `dir`, with `size_percent` of the keys of `store` and an empty WAL.
pub(crate) fn start(
    subject: &Binary,
    etcd: &Binary,
    store: Store,
    size_percent: u64,
    dir: &Path,
) -> Result<Cluster> {
    let snapshot = dir.join("snapshot.db").display().to_string();
    let server = Server::start(subject, &[])?;
    let (keys, value_bytes) = store.shape(size_percent);
    let value = Random::new(1).bytes(value_bytes);
    let operation = |number| {
        let bits = Random::new(number).bits();
        op(put(format!("/registry/pods/namespace-{:02}/pod-{bits:016x}", bits % 100), value.clone()))
    };
    bulk::apply(server.client(), (0..keys).map(operation))?;
    let endpoint = format!("--endpoints={}", server.client());
    run_tool(etcd, "etcdctl", &[&endpoint, "snapshot", "save", &snapshot])?;
    drop(server);

    // The first start chooses the addresses of the members, which a restore needs.
    let mut cluster = Cluster::start(etcd, Network::Loopback, dir, 3)?;
    (0..3).try_for_each(|index| cluster.kill(index))?;
    let members = &*cluster.members();
    on_threads(3, |index| {
        let member = &members[index as usize];
        fs::remove_dir_all(member.dir().join("data"))?;
        let flags = member.flags();
        let accepted = ["--name=", "--data-dir=", "--initial-cluster=", "--initial-advertise-peer-urls="];
        let mut args = vec!["snapshot", "restore", "--skip-hash-check", &snapshot];
        args.extend(
            flags.iter().map(String::as_str).filter(|flag| accepted.iter().any(|a| flag.starts_with(a))),
        );
        run_tool(etcd, "etcdutl", &args)
    })?;
    fs::remove_file(snapshot)?;
    launch_all(&mut cluster)?;
    Ok(cluster)
}

fn run_tool(etcd: &Binary, name: &str, args: &[&str]) -> Result<()> {
    let exit = Binary { path: etcd.path.with_file_name(name), ..etcd.clone() }.run(args, STEP_TIMEOUT)?;
    ensure!(exit.status.success(), "{name} {args:?} failed: {:?}", exit.output);
    Ok(())
}

/// Launches the three members, and waits until they are ready.
pub(crate) fn launch_all(cluster: &mut Cluster) -> Result<()> {
    (0..3).try_for_each(|index| cluster.launch(index))?;
    Ok((0..3).try_for_each(|index| cluster.wait_ready(index))?)
}

/// Returns the directory `member` in the data directory of `member`.
pub(crate) fn member_dir(member: &Member) -> PathBuf {
    member.dir().join("data/member")
}

/// Writes until the WAL of each etcd member holds five full segments.
///
/// Each entry is a transaction whose put is in the branch that is not taken, so the database keeps its size.
pub(crate) fn fill_wal(cluster: &mut Cluster) -> Result<()> {
    let request = txn([], [], [op(put("/unused", Random::new(1).bytes(ENTRY_VALUE_BYTES)))]);
    let mut client = Client::open(cluster.clients()[cluster.wait_leader()?])?;
    let mut in_flight = VecDeque::new();
    for member in cluster.members() {
        while segments(member)? <= FULL_SEGMENTS {
            while in_flight.len() < ENTRIES_IN_FLIGHT {
                in_flight.push_back(client.start("/etcdserverpb.KV/Txn", &request)?);
            }
            for stream in in_flight.drain(..ENTRIES_IN_FLIGHT / 2) {
                expect_ok(client.finish::<pb::TxnResponse>(stream))?;
            }
        }
    }
    for stream in in_flight {
        expect_ok(client.finish::<pb::TxnResponse>(stream))?;
    }
    Ok(())
}

/// Counts the segments of etcd's WAL, including the one that is being written.
fn segments(member: &Member) -> Result<usize> {
    let files = fs::read_dir(member_dir(member).join("wal"))?.flatten();
    Ok(files.filter(|file| file.path().extension().is_some_and(|extension| extension == "wal")).count())
}
