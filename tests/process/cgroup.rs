//! Checks that the server can serve a data set four times as large as its memory limit.
//!
//! The server runs in a cgroup, whose limit includes the page cache, as in a container. The check loads the
//! data, restarts the server, reads random keys, and lists all keys in pages. Every response must be correct,
//! and the OOM killer must not kill the server.

use std::net::SocketAddr;

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wire::StreamId;

use super::{CheckResult, Failure, ensure};
use kontiki_tests::harness::memory::{MemoryGroup, resident_bytes};

const VALUE_LEN: usize = 32 << 10;
/// The number of puts in flight at a time.
const PIPELINE_DEPTH: usize = 32;
const GETS: u64 = 3000;
/// The number of keys in one page of the list.
const PAGE_LIMIT: i64 = 500;
const PREFIX: &str = "cgroup/";
const PREFIX_END: &str = "cgroup0";

/// The memory limit and the total size of the values.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    limit_bytes: u64,
    data_bytes: u64,
}

impl Size {
    /// 512 MiB of values under a limit of 128 MiB.
    pub const DEFAULT: Size = Size { limit_bytes: 128 << 20, data_bytes: 512 << 20 };
    /// 4 GiB of values under a limit of 1 GiB, which is typical for a container.
    pub const FULL: Size = Size { limit_bytes: 1 << 30, data_bytes: 4 << 30 };
}

/// Runs the check. If no cgroup can be created, it passes with a summary that says why it was skipped.
pub fn run(binary: &Binary, size: Size) -> CheckResult {
    let group = match MemoryGroup::new(size.limit_bytes) {
        Ok(group) => group,
        Err(reason) => return Ok(format!("skipped: {reason}")),
    };
    let binary = group.wrap(binary)?;
    let objects = size.data_bytes / VALUE_LEN as u64;
    let mut server = Server::start(&binary, &["--quota-backend-bytes=8589934592"])?;
    let checked = load(server.client(), objects);
    let loaded = finish_phase(&mut server, &group, "loading", checked)?;
    server.restart(&binary)?;
    let checked = random_gets(server.client(), objects);
    let read = finish_phase(&mut server, &group, "random gets", checked)?;
    let checked = paged_list(server.client(), objects);
    let listed = finish_phase(&mut server, &group, "a paged list", checked)?;
    let mib = |bytes: u64| bytes >> 20;
    Ok(format!(
        "{} MiB of values under a limit of {} MiB: load, restart, {GETS} gets and a paged list of \
         {objects} objects were correct; resident size {} MiB after the load, {} after the gets, {} after \
         the list; cgroup peak {} MiB including page cache",
        mib(size.data_bytes),
        mib(size.limit_bytes),
        mib(loaded),
        mib(read),
        mib(listed),
        group.peak_bytes().map_or_else(|| "?".to_owned(), |bytes| mib(bytes).to_string()),
    ))
}

/// Returns the resident size of the server in bytes after a phase, or the reason the phase failed.
///
/// An OOM kill or an exit is reported in preference to the client's error in `checked`, because it is the
/// cause.
fn finish_phase(server: &mut Server, group: &MemoryGroup, phase: &str, checked: Result<()>) -> Result<u64> {
    let kills = group.oom_kills().unwrap_or(0);
    assert!(kills == 0, "{phase}: the server was killed by the OOM killer");
    assert!(server.is_running(), "{phase}: the server exited");
    checked.map_err(|failure| Failure::Violation(format!("{phase}: {failure}")))?;
    resident_bytes(server.id())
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
    let finish = |client: &mut Client, stream: StreamId| -> Result<()> {
        let response = client.finish::<pb::PutResponse>(stream)?;
        response.map(drop).map_err(|status| Failure::Violation(format!("put: {status:?}")))
    };
    let mut sent = Vec::new();
    for number in 0..objects {
        let request =
            pb::PutRequest { key: key(number).into(), value: value(number).into(), ..Default::default() };
        sent.push(client.start("/etcdserverpb.KV/Put", &request)?);
        if sent.len() == PIPELINE_DEPTH || number + 1 == objects {
            sent.drain(..).try_for_each(|stream| finish(&mut client, stream))?;
        }
    }
    Ok(())
}

fn random_gets(address: SocketAddr, objects: u64) -> Result<()> {
    let mut client = Client::open(address)?;
    let mut random = Random::new(7);
    for _ in 0..GETS {
        let number = random.below(objects);
        let response = client.range(&get(key(number)))?;
        let response = response.map_err(|status| Failure::Violation(format!("get: {status:?}")))?;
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
        let page =
            client.range(&request)?.map_err(|status| Failure::Violation(format!("page: {status:?}")))?;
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
    assert!(next == objects, "the list returned {next} of {objects} objects");
    Ok(())
}
