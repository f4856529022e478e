//! Checks that etcd and Kontiki apply every entry alike, with random requests.
//!
//! One server executes the requests and is killed. The other gets an early state of its store and the whole log
//! after it, or follows that log with `kontiki migrate prepare`, and must arrive at everything that the first one
//! served. `KONTIKI_TEST_SEED` selects the first seed.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::rollback::{minor_version, roll_back};
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::watch::{Watch, watch_range};
use kontiki_tests::harness::wire::Request;
use prost::Message;

use super::prepare::{self, Import};
use super::random_requests::{OTHER_PASSWORD, Requests, USERS, has_jwts};
use super::{FLAGS, as_strs, rewind_database, state};
use crate::subject;

/// The number of random requests for each seed.
const REQUEST_COUNT: u64 = 600;

test_each_release!(random_log_is_imported);

fn random_log_is_imported(etcd: &Binary) -> Result<()> {
    for_seeds(2, |seed| compare_import(etcd, seed))
}

test_each_release!(
    #[ignore = "imports etcd with many seeds"]
    many_random_logs_are_imported
);

fn many_random_logs_are_imported(etcd: &Binary) -> Result<()> {
    for_seeds(40, |seed| compare_import(etcd, seed))
}

test_each_release!(random_log_is_prepared);

fn random_log_is_prepared(etcd: &Binary) -> Result<()> {
    for_seeds(1, |seed| compare_preparation(etcd, seed))
}

test_each_release!(
    #[ignore = "prepares with many seeds"]
    many_random_logs_are_prepared
);

fn many_random_logs_are_prepared(etcd: &Binary) -> Result<()> {
    for_seeds(20, |seed| compare_preparation(etcd, seed))
}

#[test]
fn random_log_is_rolled_back() -> Result<()> {
    for_seeds(2, |seed| compare_rollback(&Binary::etcd()?, seed))
}

#[test]
#[ignore = "rolls back with many seeds"]
fn many_random_logs_are_rolled_back_to_etcd_3_7() -> Result<()> {
    for_seeds(40, |seed| compare_rollback(&Binary::etcd()?, seed))
}

#[test]
#[ignore = "rolls back with many seeds"]
fn many_random_logs_are_rolled_back_to_etcd_3_6() -> Result<()> {
    for_seeds(40, |seed| compare_rollback(&Binary::etcd_3_6()?, seed))
}

fn for_seeds(count: u64, compare: impl Fn(u64) -> Result<()>) -> Result<()> {
    let first = subject::seed()?;
    (first..first + count)
        .try_for_each(|seed| compare(seed).with_context(|| format!("KONTIKI_TEST_SEED={seed}")))
}

fn compare_import(etcd: &Binary, seed: u64) -> Result<()> {
    let version = minor_version(etcd)?;
    let avoids_ambiguity = version != "3.7";
    let server = start(etcd, Site::new("random-import")?, seed)?;
    let snapshot = server.site().data_dir().with_file_name("snapshot.db");
    // etcd needs the version of every member for this, and the requests add learners that never start.
    wait_for_cluster_version(server.client(), &version)?;
    let mut requests = Requests::start(server.client(), seed, avoids_ambiguity)?;
    requests.run(Random::new(seed).below(REQUEST_COUNT / 4))?;
    save_snapshot(server.client(), &snapshot)?;
    let (site, expected) = complete_and_kill(server, requests, seed)?;
    rewind_database(&site.data_dir(), &snapshot)?;
    check_state(&start(&subject::kontiki()?, site, seed)?, &expected)
}

/// The store is built before the random requests. Later runs apply and compare some of them, and the switch the rest.
fn compare_preparation(etcd: &Binary, seed: u64) -> Result<()> {
    let version = minor_version(etcd)?;
    let server = start(etcd, Site::new("random-prepare")?, seed)?;
    wait_for_cluster_version(server.client(), &version)?;
    let mut requests = Requests::start(server.client(), seed, version != "3.7")?;
    let flags = [server.site().flags(), flags(server.site(), seed)?].concat();
    prepare::flush(server.client())?;
    prepare::run(&flags)?;
    for _ in 0..4 {
        requests.run(REQUEST_COUNT / 4)?;
        let report = prepare::run(&flags)?;
        ensure!(!report.has_built, "the store was built again: {report:?}");
    }
    let (site, expected) = complete_and_kill(server, requests, seed)?;
    let server = start(&subject::kontiki()?, site, seed)?;
    Import::Prepared.assert_logged(&server.log());
    check_state(&server, &expected)
}

fn compare_rollback(etcd: &Binary, seed: u64) -> Result<()> {
    let kontiki = &subject::kontiki()?;
    let mut server = start(kontiki, Site::new("random-rollback")?, seed)?;
    let mut requests = Requests::start(server.client(), seed, false)?;
    if !seed.is_multiple_of(3) {
        // A graceful stop writes a checkpoint.
        requests.run(Random::new(seed).below(REQUEST_COUNT / 4))?;
        requests.disconnect();
        server = start(kontiki, server.terminate()?.1, seed)?;
    }
    let (site, expected) = complete_and_kill(server, requests, seed)?;
    roll_back(kontiki, etcd, &[site.flags(), flags(&site, seed)?].concat())?;
    check_state(&start(etcd, site, seed)?, &expected)
}

/// Returns the flags of both servers.
fn flags(site: &Site, seed: u64) -> Result<Vec<String>> {
    let mut flags = FLAGS.map(String::from).to_vec();
    if has_jwts(seed) {
        let key = site.data_dir().with_file_name("jwt.key");
        fs::write(&key, [b'k'; 32])?;
        flags.push(format!("--auth-token=jwt,priv-key={},sign-method=HS256,ttl=1h", key.display()));
    }
    Ok(flags)
}

fn start(binary: &Binary, site: Site, seed: u64) -> Result<Server> {
    let flags = flags(&site, seed)?;
    Ok(Server::start_at(binary, site, &as_strs(&flags)).map_err(|(error, _)| error)?)
}

/// Waits until etcd has stored its minor `version`, which can take a new cluster four seconds. The import treats a
/// database without one as that of etcd 3.5.
pub(super) fn wait_for_cluster_version(address: SocketAddr, version: &str) -> Result<()> {
    let field = format!(r#""etcdcluster":"{version}.0""#);
    let is_stored = || http_get(address, "/version").is_ok_and(|body| body.contains(&field));
    wait_until(HANG_TIMEOUT, is_stored).map(drop).context("etcd has not decided its cluster version")
}

fn with_token(request: Request, client: &Client) -> Request {
    client.token.iter().fold(request, |request, token| request.with("token", token))
}

fn save_snapshot(address: SocketAddr, path: &Path) -> Result<()> {
    let mut client = state::connect(address)?;
    let request = with_token(Request::grpc("/etcdserverpb.Maintenance/Snapshot", &[]), &client);
    let response = client.conn().exchange(&request)?;
    ensure!(response.status().is_some_and(|status| status.code == 0), "no snapshot: {:?}", response.status());
    let mut file = Vec::new();
    for message in response.messages()? {
        file.extend_from_slice(&pb::SnapshotResponse::decode(&message.bytes[..])?.blob);
    }
    Ok(fs::write(path, file)?)
}

/// Sends the main part of the requests, and kills the server. Returns its site and its last state.
fn complete_and_kill(server: Server, mut requests: Requests, seed: u64) -> Result<(Site, Vec<String>)> {
    requests.run(REQUEST_COUNT)?;
    if seed % 4 == 1 {
        requests.let_lease_expire()?;
    }
    requests.finish()?;
    let state = describe(server.client())?;
    Ok((server.kill()?, state))
}

fn check_state(server: &Server, expected: &[String]) -> Result<()> {
    let found = describe(server.client())?;
    let position = expected.iter().zip(&found).take_while(|(expected, found)| expected == found).count();
    let (expected, found) = (expected.get(position), found.get(position));
    ensure!(
        expected == found,
        "the states differ first in this item:\nbefore: {expected:?}\nafter:  {found:?}"
    );
    Ok(())
}

/// Describes everything that a client can learn about the state, one item in each line. The history comes first,
/// because its first difference shows the request that was applied differently.
fn describe(address: SocketAddr) -> Result<Vec<String>> {
    let mut client = state::connect(address)?;
    let replicated = state::describe_replicated_state(&mut client)?;
    let mut lines = describe_history(address, &mut client)?;
    lines.extend(replicated);
    let mut alarms = expect_ok(client.alarm(&pb::AlarmRequest::default()))?.alarms;
    alarms.sort_by_key(|alarm| (alarm.member_id, alarm.alarm));
    lines.push(format!("{alarms:?}"));
    let mut list: pb::LeaseLeasesResponse = expect_ok(client.call("/etcdserverpb.Lease/LeaseLeases", &()))?;
    list.leases.sort_by_key(|lease| lease.id);
    for pb::LeaseStatus { id } in list.leases {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let mut lease: pb::LeaseTimeToLiveResponse =
            expect_ok(client.call("/etcdserverpb.Lease/LeaseTimeToLive", &request))?;
        lease.keys.sort();
        lines.push(format!("lease {id} has the TTL {} and the keys {:?}", lease.granted_ttl, lease.keys));
    }
    for (name, password) in USERS.into_iter().flat_map(|name| [(name, name), (name, OTHER_PASSWORD)]) {
        let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
        let is_valid = client.call::<_, ()>("/etcdserverpb.Auth/Authenticate", &request)?.is_ok();
        lines.push(format!("{name} can log in with {password}: {is_valid}"));
    }
    Ok(lines)
}

/// Describes each event after the compaction revision.
fn describe_history(address: SocketAddr, client: &mut Client) -> Result<Vec<String>> {
    let hash = expect_ok(client.hash_kv(0))?;
    let (mut revision, last) = (hash.compact_revision.max(1), hash.header.unwrap_or_default().revision);
    let mut watch = Watch::open_with(address, &with_token(Watch::request(), client))?;
    watch.create(pb::WatchCreateRequest { start_revision: revision + 1, ..watch_range("\0", "\0") })?;
    let mut lines = Vec::new();
    while revision < last {
        let response = watch.recv(HANG_TIMEOUT)?.context("the watch ended early")?;
        ensure!(!response.canceled, "the watch was canceled: {response:?}");
        for event in response.events {
            revision = event.kv.as_ref().map_or(revision, |kv| kv.mod_revision);
            lines.push(format!("{event:?}"));
        }
    }
    Ok(lines)
}
