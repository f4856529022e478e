//! Checks how new members bootstrap a cluster, and that a member exits when it must not join one.
//!
//! The scenarios cover v3 discovery, peers on Unix sockets, `--force-new-cluster`, and an attempt to
//! mix Kontiki and etcd members.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::Result;

use kontiki_tests::harness::certificates::{CertFiles, CertificateAuthority};
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::server::{Binary, READY, SERVER_START_TIMEOUT, Server, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::subject;

/// The number of fresh starts used to provoke the race between startup and the first client.
const FIRST_STARTS: usize = 10;

/// Returns the flags for a member called `name` at `site`, without the default `--initial-cluster`.
fn member_flags(site: &Site, name: &str, extra_flags: &[&str]) -> Vec<String> {
    let site_flags =
        site.flags().into_iter().filter(|flag| !flag.starts_with("--name") && !flag.contains("cluster="));
    site_flags
        .chain([format!("--name={name}")])
        .chain(extra_flags.iter().map(|&flag| flag.to_owned()))
        .collect()
}

fn launch(binary: &Binary, name: &str, extra_flags: &[&str]) -> Result<Server> {
    let site = Site::new("bootstrap")?;
    let flags = member_flags(&site, name, extra_flags)
        .into_iter()
        .chain(binary.flags.iter().cloned())
        .collect::<Vec<_>>();
    Ok(Server::launch_with_args(binary, site, &flags)?)
}

/// Asserts that `server` exits and that its log contains `reason`.
#[track_caller]
fn assert_exits(mut server: Server, reason: &str) {
    let has_exited = wait_until(HANG_TIMEOUT, || !server.is_running()).is_some();
    // The last log line may still be in the pipe.
    assert!(
        has_exited && server.wait_for_line(reason, HANG_TIMEOUT),
        "the server should have exited with {reason:?}; log: {:?}",
        server.log()
    );
}

/// Checks that `MemberList` reports the member's client URLs even to a client that connects before the member
/// is ready.
#[test]
fn first_client_sees_registered_urls() -> Result<()> {
    let binary = &subject::default()?;
    for _ in 0..FIRST_STARTS {
        let (server, started) = (Server::launch(binary, Site::new("bootstrap")?, &[])?, Instant::now());
        while TcpStream::connect(server.client()).is_err() {
            assert!(
                started.elapsed() < SERVER_START_TIMEOUT,
                "the server is not listening; log: {:?}",
                server.log()
            );
            std::thread::sleep(Duration::from_millis(1));
        }
        let members = members_of(server.client())?;
        assert!(!members[0].client_ur_ls.is_empty(), "client URLs are not registered yet: {members:?}");
    }
    Ok(())
}

/// Checks v3 discovery, with the server under test acting as the discovery service.
///
/// One member registers in plain text and one over TLS with a client certificate. A member that trusts a
/// different CA must fail to connect, and a third member must find the cluster full.
#[test]
fn members_meet_through_discovery() -> Result<()> {
    let binary = &subject::default()?;
    let (mut site, [port], authority) =
        (Site::new("registry")?, free_ports()?, CertificateAuthority::new("ours"));
    let dir = site.scratch().path().to_owned();
    let CertFiles { certificate, key } = authority.issue("both", &["127.0.0.1"]).write(&dir, "both")?;
    let [ours, others] = ["ours.crt", "others.crt"].map(|name| dir.join(name));
    std::fs::write(&ours, authority.pem())?;
    std::fs::write(&others, CertificateAuthority::new("others").pem())?;
    let [certificate, key, ours, others] = [&certificate, &key, &ours, &others].map(|path| path.display());
    let flags: [&str; 4] = [
        &format!("--listen-client-urls=http://{},https://127.0.0.1:{port}", site.client()),
        &format!("--cert-file={certificate}"),
        &format!("--key-file={key}"),
        &format!("--trusted-ca-file={ours}"),
    ];
    let registry = Server::start_at(binary, site, &flags).map_err(|(error, _)| error)?;
    put(registry.client(), "/_etcd/registry/raft-of-two/_config/size", "2")?;

    let token = "--discovery-token=raft-of-two";
    let plain = [token, &format!("--discovery-endpoints=http://{}", registry.client())];
    let launch_with_tls = |name, trusted| {
        let flags = [
            token,
            &format!("--discovery-endpoints=127.0.0.1:{port}"),
            &format!("--discovery-cert={certificate}"),
            &format!("--discovery-key={key}"),
            &format!("--discovery-cacert={trusted}"),
        ];
        launch(binary, name, &flags)
    };
    let wrong_ca_member = launch_with_tls("wary", others)?;
    assert!(
        wrong_ca_member.wait_for_line("certificate", SERVER_START_TIMEOUT),
        "no certificate error in the log: {:?}",
        wrong_ca_member.log()
    );
    expect_one_cluster(&[launch(binary, "a", &plain)?, launch_with_tls("b", ours)?])?;
    assert_exits(launch(binary, "c", &plain)?, "discovery: cluster is full");
    Ok(())
}

/// Checks that two members can form a cluster with Unix sockets as peer URLs.
#[test]
fn peers_connect_over_unix_sockets() -> Result<()> {
    let binary = &subject::default()?;
    let scratch = Scratch::new("sockets")?;
    // As in etcd, an advertised URL must have the form `host:port`. That text is used as a file name relative
    // to the working directory.
    let launcher = ["env", "-C", &scratch.path().display().to_string()].map(str::to_owned).to_vec();
    let binary = &Binary { launcher, path: binary.path.canonicalize()?, ..binary.clone() };
    let member = |name, number| {
        let flags = [
            &format!("--listen-peer-urls=unix://localhost:{number}"),
            &format!("--initial-advertise-peer-urls=unix://localhost:{number}"),
            "--initial-cluster=a=unix://localhost:1,b=unix://localhost:2",
        ];
        launch(binary, name, &flags)
    };
    expect_one_cluster(&[member("a", 1)?, member("b", 2)?])
}

fn expect_one_cluster(members: &[Server; 2]) -> Result<()> {
    for member in members {
        assert!(member.wait_for_line(READY, SERVER_START_TIMEOUT), "member is not ready: {:?}", member.log());
    }
    put(members[0].client(), "written", "at a")?;
    assert_eq!(
        value_of(members[1].client(), "written")?,
        Some("at a".into()),
        "member b cannot read the key written through member a"
    );
    Ok(())
}

/// Checks that the last surviving member can restart with `--force-new-cluster`, and that an old member that
/// returns exits instead of joining it.
#[test]
fn survivor_forces_a_new_cluster() -> Result<()> {
    let binary = &subject::default()?;
    let scratch = Scratch::new("bootstrap")?;
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 3)?;
    let clients = cluster.clients();
    put(clients[0], "written", "by three")?;
    cluster.kill(2)?;
    cluster.kill(1)?;
    cluster.stop(0)?;
    cluster.use_binary(binary.clone().with_flags(&["--force-new-cluster"]));
    cluster.launch(0)?;
    cluster.wait_ready(0)?;
    assert_eq!(value_of(clients[0], "written")?, Some("by three".into()), "--force-new-cluster lost a key");
    let members = members_of(clients[0])?;
    assert_eq!(members.len(), 1, "expected exactly one member: {members:?}");
    cluster.use_binary(binary.clone());
    cluster.launch(1)?;
    let process = cluster.members()[1].process().expect("the member was just launched");
    let has_exited = process.wait(HANG_TIMEOUT)?.is_some();
    assert!(
        has_exited && process.wait_for_line("permanently removed", HANG_TIMEOUT),
        "a member of the old cluster should have exited; log: {:?}",
        process.lines()
    );
    put(clients[0], "written", "by one")
}

/// Checks that a member which has just been killed can force a new cluster if its peer has no quorum without it,
/// although that peer still names a leader.
#[test]
#[ignore = "waits five seconds for a leader, three times"]
fn member_whose_peer_has_no_quorum_forces_a_new_cluster() -> Result<()> {
    let binary = &subject::kontiki()?;
    for (voters, kills_leader) in [(2, true), (2, false), (1, true)] {
        let scratch = Scratch::new("bootstrap")?;
        let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), voters)?;
        if voters == 1 {
            let learner = cluster.add_without_waiting(None, true)?;
            cluster.wait_ready(learner)?;
        }
        let leader = cluster.wait_leader()?;
        let forced = if kills_leader { leader } else { 1 - leader };
        cluster.kill(forced)?;
        cluster.use_binary(binary.clone().with_flags(&["--force-new-cluster"]));
        cluster.launch(forced)?;
        cluster.wait_ready(forced)?;
        assert_eq!(members_of(cluster.clients()[forced])?.len(), 1);
    }
    Ok(())
}

#[test]
fn forced_start_finds_a_working_majority_over_mutual_tls() -> Result<()> {
    let (binary, scratch) = (&subject::kontiki()?, Scratch::new("bootstrap")?);
    let mut cluster = Cluster::start_with_tls(binary, Network::Loopback, scratch.path(), 3)?;
    let leader = cluster.wait_leader()?;
    cluster.kill(leader)?;
    cluster.wait_leader()?;
    cluster.use_binary(binary.clone().with_flags(&["--force-new-cluster"]));
    cluster.launch(leader)?;
    let process = cluster.members()[leader].process().expect("the member was just launched");
    assert!(process.wait_for_line("the members of a working cluster", HANG_TIMEOUT), "{:?}", process.lines());
    Ok(())
}

/// Checks that Kontiki exits and logs the reason if one of its initial peers is etcd.
#[test]
fn kontiki_does_not_join_an_etcd_cluster() -> Result<()> {
    let (binary, etcd) = (subject::kontiki()?, Server::start(&Binary::etcd()?, &[])?);
    for state in ["new", "existing"] {
        assert_exits(launch_as_peer_of(&binary, &etcd, state)?, "is a member of an etcd cluster");
    }
    Ok(())
}

/// Checks that Kontiki's peer port responds in such a way that etcd stays out and logs the reason.
#[test]
fn etcd_does_not_join_a_kontiki_cluster() -> Result<()> {
    let ours = Server::start(&subject::kontiki()?, &[])?;
    let members = http_get(ours.site().peer(), "/members")?;
    let is_list = members.contains("X-Etcd-Cluster-Id: ") && members.contains(r#""peerURLs":["http://"#);
    assert!(is_list, "unexpected /members response on the peer port: {members}");
    let joiner = launch_as_peer_of(&Binary::etcd()?, &ours, "new")?;
    let is_logged = joiner.wait_for_line("due to server version incompatibility", HANG_TIMEOUT);
    assert!(is_logged, "etcd did not log a version incompatibility: {:?}", joiner.log());
    Ok(())
}

/// Launches a server whose `--initial-cluster` lists `other` and itself.
fn launch_as_peer_of(binary: &Binary, other: &Server, state: &str) -> Result<Server> {
    let site = Site::new("bootstrap")?;
    let both = format!("--initial-cluster=m0=http://{},b=http://{}", other.site().peer(), site.peer());
    let state = format!("--initial-cluster-state={state}");
    let flags = member_flags(&site, "b", &[&both, &state]);
    Ok(Server::launch_with_args(binary, site, &flags)?)
}

fn members_of(address: SocketAddr) -> Result<Vec<pb::Member>> {
    let list: pb::MemberListResponse = expect_ok(
        Client::open(address)?.call("/etcdserverpb.Cluster/MemberList", &pb::MemberListRequest::default()),
    )?;
    Ok(list.members)
}

fn put(address: SocketAddr, key: &str, value: &str) -> Result<()> {
    expect_ok(Client::open(address)?.put(key.as_bytes(), value.as_bytes()))?;
    Ok(())
}

fn value_of(address: SocketAddr, key: &str) -> Result<Option<String>> {
    let response = expect_ok(Client::open(address)?.range(&get(key)))?;
    Ok(response.kvs.first().map(|pair| String::from_utf8_lossy(&pair.value).into_owned()))
}
