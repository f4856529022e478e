//! Counts the allocations and the copied bytes of an update as Kubernetes makes it.
//!
//! The update is a compare-and-swap of 4 KiB on the leader of three real members, which use mutual TLS, epoll and a
//! frontend thread. The library `memory_calls.c` counts in all three processes. As with the system calls, the result is
//! that of the cheapest of many series.
//!
//! `KONTIKI_BIN` may name a release build, but not the statically linked package, which cannot preload a library.

use std::error::Error;
use std::net::SocketAddr;
use std::process::Command;
use std::{fs, io, thread};

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kontiki_tests::harness::requests::{compare, get, op, put, txn};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;

const VALUE_LEN: usize = 4 << 10;
const SERIES: usize = 10;
const UPDATES_PER_CLIENT: u64 = 20;

/// A client that updates a key of its own.
struct Updater {
    client: Client,
    key: String,
    revision: i64,
}

/// Returns the allocations for one update and the bytes copied for each byte of its value, by all members together,
/// while `clients` updates are in flight.
pub(crate) fn measure(binary: &Binary, clients: usize) -> Result<[f64; 2], Box<dyn Error>> {
    let scratch = Scratch::new("memory-calls")?;
    let [source, library, counters] =
        ["library.c", "library.so", "counters"].map(|name| scratch.path().join(name));
    fs::write(&source, include_str!("memory_calls.c"))?;
    fs::write(&counters, [0; 16])?;
    let options = ["-O2", "-fno-builtin", "-shared", "-fPIC", "-o"];
    if !Command::new("cc").args(options).args([&library, &source]).status()?.success() {
        return Err("cannot compile memory_calls.c".into());
    }
    let variables =
        [format!("LD_PRELOAD={}", library.display()), format!("COUNTERS_FILE={}", counters.display())];
    let launcher = ["env".to_owned()].into_iter().chain(variables).collect();
    let binary = Binary { launcher, ..binary.clone() }
        .with_flags(&["--kontiki-threads=2", "--kontiki-io-backend=epoll"]);
    let cluster = Cluster::start_with_tls(&binary, Network::Loopback, scratch.path(), 3)?;
    let leader = cluster.clients()[cluster.wait_leader()?];
    let mut updaters =
        (0..clients).map(|number| Updater::new(leader, number)).collect::<Result<Vec<_>, _>>()?;

    let read = || fs::read(&counters).map(|bytes| [0, 1].map(|n| u64::from_ne_bytes(bytes.as_chunks().0[n])));
    let mut fewest = [u64::MAX; 2];
    for _ in 0..SERIES {
        let before = read()?;
        thread::scope(|scope| {
            let threads: Vec<_> = updaters.iter_mut().map(|updater| scope.spawn(|| updater.run())).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("an updater does not panic"))
        })?;
        let after = read()?;
        fewest = [0, 1].map(|n| fewest[n].min(after[n] - before[n]));
    }
    if fewest.contains(&0) {
        return Err("the library counted nothing, perhaps because the server is linked statically".into());
    }
    let [allocations, bytes] =
        fewest.map(|count| count as f64 / (clients as f64 * UPDATES_PER_CLIENT as f64));
    Ok([allocations, bytes / VALUE_LEN as f64])
}

impl Updater {
    fn new(leader: SocketAddr, number: usize) -> io::Result<Updater> {
        Ok(Updater {
            client: Client::open(leader)?,
            key: format!("/registry/pods/default/{number}"),
            revision: 0,
        })
    }

    /// Makes the updates of one series.
    fn run(&mut self) -> io::Result<()> {
        for _ in 0..UPDATES_PER_CLIENT {
            let (key, unchanged) = (&*self.key, TargetUnion::ModRevision(self.revision));
            let guard = compare(key, CompareTarget::Mod, CompareResult::Equal, unchanged);
            let update = txn([guard], [op(put(key, [b'v'; VALUE_LEN]))], [op(get(key))]);
            let response = expect_ok(self.client.txn(&update))?;
            let header = response.header.filter(|_| response.succeeded);
            self.revision =
                header.ok_or_else(|| io::Error::other(format!("the update of {key} failed")))?.revision;
        }
        Ok(())
    }
}
