//! Checks what probes, clients and the diagnostic commands see of a member that starts without a quorum.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::Result;

use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::secure::HttpsConn;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use super::security::enable_auth;
use super::{Tools, without_fsync};

/// Returns whether a client that waits for the server's HTTP/2 settings, as gRPC does, would use the member.
fn completes_handshake(cluster: &Cluster, index: usize) -> Result<bool> {
    fn answers(socket: &TcpStream, mut stream: impl Read + Write) -> Result<bool> {
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")?;
        stream.flush()?;
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
        Ok(stream.read(&mut [0]).is_ok())
    }
    let socket = TcpStream::connect(cluster.clients()[index])?;
    match cluster.tls_client_as("root", &["h2"]) {
        Some(tls) => answers(&socket, HttpsConn::handshake(&socket, &tls)?.into_stream()),
        None => answers(&socket, &socket),
    }
}

fn local_get() -> pb::RangeRequest {
    pb::RangeRequest { serializable: true, ..get("k") }
}

fn member_without_a_quorum_reports_to_root_and_serves_no_keys(binary: &Binary) -> Result<()> {
    let (tools, scratch) = (Tools::find()?, Scratch::new("commands-waiting")?);
    let (binary, dir) =
        (without_fsync(binary.clone()).with_flags(&["--bcrypt-cost=4"]), scratch.path().display());
    let mut cluster = Cluster::start_with_tls(&binary, Network::Loopback, scratch.path(), 2)?;
    let address = cluster.clients()[0];
    let with_certificate = |name: &str| {
        tools.with(format!("--endpoints https://{address} --cacert {dir}/ca.crt --cert {dir}/{name}.crt --key {dir}/{name}.key"))
    };
    let root = with_certificate("client");
    enable_auth(&root)?;
    root.kontiki("put k v")?.succeeds();
    (0..2).try_for_each(|index| cluster.kill(index))?;
    cluster.launch(0)?;

    let connect =
        |user| HttpsConn::open(address, &cluster.tls_client_as(user, &["http/1.1"]).expect("it uses TLS"));
    let probe = |user, path| connect(user).and_then(|mut conn| conn.get(path)).unwrap_or_default();
    assert!(
        wait_until(HANG_TIMEOUT, || probe("reader", "/livez").0 == 200).is_some(),
        "no probe is answered"
    );
    assert_eq!(["/version", "/metrics", "/readyz"].map(|path| probe("reader", path).0), [200, 200, 503]);
    assert_eq!(
        probe("reader", "/health"),
        (503, "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n".into())
    );

    // This request waits until the member gives up waiting for a leader.
    let refusal = Client::open(address)?.range(&local_get()).expect_err("the member has served old data");
    assert_eq!(refusal.kind(), ErrorKind::ConnectionAborted, "{refusal}");
    assert!(!completes_handshake(&cluster, 0)?, "a client with all endpoints would send calls here");
    let (mut gateway, mut answer) = (connect("root")?.into_stream(), Vec::new());
    gateway.write_all(b"POST /v3/kv/range HTTP/1.0\r\nContent-Length: 14\r\n\r\n{\"key\":\"aw==\"}")?;
    let end = gateway.read_to_end(&mut answer).map_err(|error| error.kind());
    assert!(answer.is_empty() && end != Err(ErrorKind::WouldBlock), "{end:?}: {}", answer.escape_ascii());

    assert_eq!(["root", "reader"].map(|user| probe(user, "/status/data").0), [200, 403]);
    for line in ["status", "status --user root:pw"] {
        let status =
            root.kontiki(line)?.fails_with("Member m0 has no leader").mentions("No quorum was found");
        status.mentions("First start the members that are only stopped").mentions("Restore the cluster");
    }
    let bundle = root.kontiki(&format!("debug bundle --output {dir}/bundle.tar.gz --data-dir {dir}"))?;
    let bundle = bundle.exits_partially_with("the bundle lacks 5 parts");
    assert!(!bundle.contains("members.json:"), "{bundle:?}");
    let log = cluster.members()[0].process().expect("the member is running").lines();
    assert!(!log.iter().any(|line| line.contains("ready to serve")));

    cluster.launch(1)?;
    cluster.wait_ready(0)?;
    root.kontiki("get k --consistency s")?.prints("k\nv\n");
    Ok(())
}
test_with!(member_without_a_quorum_reports_to_root_and_serves_no_keys:
    three_threads,
    #[ignore = "waits for four election timeouts"] one_thread,
    #[ignore = "waits for four election timeouts"] epoll,
);

fn restarted_member_answers_probes_and_lets_clients_wait(binary: &Binary) -> Result<()> {
    let (binary, scratch) = (without_fsync(binary.clone()), Scratch::new("commands-restart")?);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 2)?;
    let address = cluster.clients()[0];
    (0..2).try_for_each(|index| cluster.kill(index))?;
    // With this timeout, the member does not give up waiting during the test.
    cluster.use_binary(binary.clone().with_flags(&["--election-timeout=50000"]));
    cluster.launch(0)?;
    let answers = |path, status| http_get(address, path).is_ok_and(|response| response.contains(status));
    assert!(wait_until(HANG_TIMEOUT, || answers("/livez", " 200 ")).is_some(), "no probe is answered");
    assert!(answers("/readyz", " 503 ") && answers("/status/data", " 503 "));
    assert!(!completes_handshake(&cluster, 0)?);
    let mut client = Client::open(address)?;
    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
    let write = client.start("/etcdserverpb.KV/Put", &put)?;

    cluster.use_binary(binary);
    cluster.launch(1)?;
    expect_ok(client.finish::<pb::PutResponse>(write))?;
    assert!(answers("/readyz", " 200 "));
    Ok(())
}
test_with!(restarted_member_answers_probes_and_lets_clients_wait: one_thread, frontend_thread);

#[test]
#[ignore = "waits for several election timeouts"]
fn member_in_its_trial_is_reported_and_stays_hidden_from_clients() -> Result<()> {
    let (tools, scratch) = (Tools::find()?, Scratch::new("commands-trial")?);
    let etcd = Binary::etcd()?.with_flags(&["--bcrypt-cost=4"]);
    let mut cluster = Cluster::start(&etcd, Network::Loopback, scratch.path(), 3)?;
    let [trial, other, _] = cluster.clients()[..] else { unreachable!("the cluster has three members") };
    let [own, both] =
        [format!("{trial}"), format!("{trial},{other}")].map(|at| tools.with(format!("--endpoints {at}")));
    cluster.stop(0)?;
    cluster.use_binary(tools.kontiki.clone());
    cluster.launch(0)?;
    for shell in [&both, &own] {
        shell.kontiki_until("status", |status| {
            status.has_failed_with("Member m0 waits in its trial")
                && status.contains("0 more members: 2 of 3")
        })?;
    }
    own.kontiki("status")?
        .require(|status| !status.contains("unreachable") && !status.contains("Repair"), "not alarm");
    assert!(
        http_get(trial, "/status/data")?.contains(" 200 ") && http_get(trial, "/readyz")?.contains(" 503 ")
    );
    assert!(Client::open(trial)?.range(&local_get())?.is_err_and(|status| status.code == 14));
    assert!(!completes_handshake(&cluster, 0)?);

    // The member has missed this change, and does not know the token that etcd issues.
    enable_auth(&tools.with(format!("--endpoints {other}")))?;
    both.kontiki("status --user root:pw")?.fails_with("Member m0 waits in its trial");
    Ok(())
}
