//! Checks that a member stays within its memory limit, with a large data set and with large writes.
//!
//! The server runs in a cgroup, whose limit includes the page cache, as in a container. The first test loads the
//! data, restarts the server, reads random keys, and lists all keys in pages. Every response must be correct,
//! and the OOM killer must not kill the server.

use std::net::SocketAddr;

use anyhow::{Context, Result};

use kontiki_tests::harness::background::on_threads;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::memory::MemoryGroup;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{get, put};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Server;

use crate::subject;

const VALUE_LEN: usize = 32 << 10;
/// The number of puts in flight at a time.
const PIPELINE_DEPTH: usize = 32;
const GETS: u64 = 3000;
/// The number of keys in one page of the list.
const PAGE_LIMIT: i64 = 500;
const PREFIX: &str = "cgroup/";
const PREFIX_END: &str = "cgroup0";

/// Serves 512 MiB of values under a limit of 128 MiB. The large size is 4 GiB under 1 GiB, which is typical
/// for a container.
#[test]
#[ignore = "needs root, for a memory cgroup"]
fn data_larger_than_the_memory_limit_is_served() -> Result<()> {
    let limit_bytes: u64 = subject::size(128 << 20, 1 << 30);
    let group = MemoryGroup::new(limit_bytes)?;
    let binary = group.wrap(&subject::default()?);
    let objects = 4 * limit_bytes / VALUE_LEN as u64;
    let mut server = Server::start(&binary, &["--quota-backend-bytes=8589934592"])?;
    let run_phase = |server: &mut Server, name: &'static str, phase: fn(SocketAddr, u64) -> Result<()>| {
        let result = phase(server.client(), objects);
        // An OOM kill or an exit is reported in preference to the client's error, because it is the cause.
        assert_eq!(group.oom_kills().unwrap_or(0), 0, "{name}: the server was killed by the OOM killer");
        assert!(server.is_running(), "{name}: the server exited");
        result.context(name)
    };
    run_phase(&mut server, "loading", load)?;
    server.restart(&binary)?;
    run_phase(&mut server, "random gets", random_gets)?;
    run_phase(&mut server, "a paged list", paged_list)
}

/// Sends 200 concurrent puts of 1.5 MB to a follower of the smallest supported size. The puts may fail, but no member
/// may be killed. The members get the threads and the allocator arenas that are the default with 64 CPUs.
#[test]
#[ignore = "needs root, for a memory cgroup"]
fn smallest_members_survive_large_puts_with_the_threads_of_a_large_host() -> Result<()> {
    let groups = (0..3).map(|_| MemoryGroup::new(128 << 20)).collect::<Result<Vec<_>, _>>()?;
    let (binary, scratch) =
        (subject::kontiki()?.with_flags(&["--kontiki-threads=8"]), Scratch::new("small")?);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), groups.len())?;
    for (index, group) in groups.iter().enumerate() {
        let launcher =
            [group.wrap(&binary).launcher, vec!["env".into(), "MALLOC_ARENA_MAX=512".into()]].concat();
        crate::rounds::restart(&mut cluster, index, &launcher)?;
    }
    let follower = cluster.clients()[(cluster.wait_leader()? + 1) % groups.len()];
    let request = put("large", vec![b'v'; 1_500_000]);
    let put_four = || -> Result<usize> {
        let mut client = Client::open(follower)?;
        let calls =
            (0..4).map(|_| client.start("/etcdserverpb.KV/Put", &request)).collect::<Result<Vec<_>, _>>()?;
        Ok(calls
            .into_iter()
            .filter(|call| matches!(client.finish::<pb::PutResponse>(*call), Ok(Ok(_))))
            .count())
    };
    // Above its limit on client memory, the member may also close a connection.
    let rounds = subject::size(15, 75);
    let counts = on_threads(50, |_| Ok((0..rounds).map(|_| put_four().unwrap_or(0)).sum::<usize>()))?;
    for (member, group) in cluster.members().iter_mut().zip(&groups) {
        assert_eq!(group.oom_kills().unwrap_or(0), 0, "{} was killed by the OOM killer", member.name);
        assert!(member.process().is_some_and(|process| process.is_running()), "{:#?}", member.log());
        assert!(member.log().iter().any(|line| line.contains("using fewer threads than --kontiki-threads")));
    }
    assert!(counts.iter().sum::<usize>() > 0, "no put has succeeded");
    Ok(())
}

fn key(number: u64) -> Vec<u8> {
    format!("{PREFIX}{number:08}").into_bytes()
}

/// Returns a pseudo-random value for key `number`, so that no two values or parts of values are equal.
fn value(number: u64) -> Vec<u8> {
    let mut random = Random::new(number);
    (0..VALUE_LEN / 8).flat_map(|_| random.bits().to_le_bytes()).collect()
}

fn load(address: SocketAddr, objects: u64) -> Result<()> {
    let mut client = Client::open(address)?;
    let mut sent = Vec::new();
    for number in 0..objects {
        let request =
            pb::PutRequest { key: key(number).into(), value: value(number).into(), ..Default::default() };
        sent.push(client.start("/etcdserverpb.KV/Put", &request)?);
        if sent.len() == PIPELINE_DEPTH || number + 1 == objects {
            for stream in sent.drain(..) {
                expect_ok(client.finish::<pb::PutResponse>(stream))?;
            }
        }
    }
    Ok(())
}

fn random_gets(address: SocketAddr, objects: u64) -> Result<()> {
    let mut client = Client::open(address)?;
    let mut random = Random::new(7);
    for _ in 0..GETS {
        let number = random.below(objects);
        let response = expect_ok(client.range(&get(key(number))))?;
        let is_correct =
            matches!(&response.kvs[..], [pair] if pair.key == key(number) && pair.value == value(number));
        assert!(is_correct, "wrong key or value for object {number} ({} pairs returned)", response.kvs.len());
    }
    Ok(())
}

/// Lists all keys in pages at the revision of the first page, as Kubernetes does.
fn paged_list(address: SocketAddr, objects: u64) -> Result<()> {
    let mut client = Client::open(address)?;
    let (mut next, mut revision, mut from) = (0, 0, PREFIX.as_bytes().to_vec());
    loop {
        let request = pb::RangeRequest {
            key: from.into(),
            range_end: PREFIX_END.into(),
            limit: PAGE_LIMIT,
            revision,
            ..Default::default()
        };
        let page = expect_ok(client.range(&request))?;
        if revision == 0 {
            revision = page.header.map_or(0, |header| header.revision);
        }
        for pair in &page.kvs {
            let is_correct = pair.key == key(next) && pair.value == value(next);
            assert!(is_correct, "wrong key or value for object {next}: got key {:?}", pair.key);
            next += 1;
        }
        match page.kvs.last() {
            Some(last) if page.more => from = [&last.key[..], &[0]].concat(),
            _ => break,
        }
    }
    assert_eq!(next, objects, "the list is incomplete");
    Ok(())
}
