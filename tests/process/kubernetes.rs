//! Checks that the server works with the command lines and probes that Kubernetes tools use for etcd.
//!
//! The command lines come from these sources, with `http` in place of `https`:
//!
//! - kubeadm 1.37: `cmd/kubeadm/app/phases/etcd/local.go`, and the kubelet's probes of that pod;
//! - controller-runtime's envtest: `pkg/internal/testing/controlplane/etcd.go`;
//! - the Kubernetes integration tests: `test/integration/framework/etcd.go`;
//! - Talos 1.14: `internal/app/machined/pkg/system/services/etcd.go`.
//!
//! The calls that change the members are those of Talos, of Cluster API 1.14
//! (`controlplane/kubeadm/pkg/etcd/etcd.go`) and of etcd-operator 0.2 (`internal/etcdutils/etcdutils.go`).

use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;

use anyhow::{Context, Result};
use prost::Message;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::free_ports;
use kontiki_tests::harness::server::{Binary, SERVER_START_TIMEOUT, Server, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::endpoint::Endpoint;

test_with!(command_line_and_probes_of_kubeadm_work: io_uring, epoll, frontend_thread);
test_with!(command_line_of_envtest_works: io_uring, epoll, frontend_thread);
test_with!(command_line_of_the_integration_tests_works: io_uring, epoll, frontend_thread);
test_with!(member_with_the_flags_of_talos_is_replaced_as_the_operators_do_it:
    #[ignore = "a removal must wait until the members have been connected for five seconds"] epoll);

/// Mimics kubeadm's static pod: probes on the metrics port, clients on two addresses, and a restart with the
/// same command line.
fn command_line_and_probes_of_kubeadm_work(binary: &Binary) -> Result<()> {
    let mut site = Site::new("kubeadm")?;
    let [metrics] = free_ports()?;
    let probes = Endpoint::local(metrics);
    // 127.0.0.2 stands in for the node's address.
    let host = SocketAddr::from(([127, 0, 0, 2], site.client().port()));
    let peer = SocketAddr::from(([127, 0, 0, 2], site.peer().port()));
    let flags = [
        format!("--advertise-client-urls=http://{host}"),
        format!("--data-dir={}", site.data_dir().display()),
        "--feature-gates=InitialCorruptCheck=true".to_owned(),
        format!("--initial-advertise-peer-urls=http://{peer}"),
        format!("--initial-cluster=control-plane-1=http://{peer}"),
        format!("--listen-client-urls=http://{},http://{host}", site.client()),
        format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
        format!("--listen-peer-urls=http://{peer}"),
        "--name=control-plane-1".to_owned(),
        "--snapshot-count=10000".to_owned(),
        "--watch-progress-notify-interval=5s".to_owned(),
    ];
    for run_name in ["first", "second"] {
        let server = start(binary, site, &flags, &probes, "/readyz")?;
        for (path, expected_text) in [
            ("/livez", "ok"),
            // kubeadm used these two probes before version 1.34.
            ("/health?exclude=NOSPACE&serializable=true", r#""health":"true""#),
            ("/health?serializable=false", r#""health":"true""#),
            ("/metrics", "etcd_server_has_leader 1"),
        ] {
            probes.assert_response(path, 200, expected_text)?;
        }
        Endpoint::Tcp(host).assert_response("/version", 200, r#""etcdserver":"3.7."#)?;
        for address in [host, server.client()] {
            let put = Client::open(address)?.put(b"/registry/health", run_name.as_bytes())?;
            assert!(put.is_ok(), "put through {address} failed in the {run_name} run: {put:?}");
        }
        site = stop(server)?;
    }
    Ok(())
}

/// Mimics envtest, which searches `--help` for `--unsafe-no-fsync` and then polls `/health`.
fn command_line_of_envtest_works(binary: &Binary) -> Result<()> {
    let help = binary.run(&["--help"], SERVER_START_TIMEOUT)?;
    let mut lines = help.output.iter().map(|line| line.trim_start());
    assert!(
        help.status.success() && lines.any(|line| line.starts_with("--unsafe-no-fsync")),
        "--help ({}) does not list --unsafe-no-fsync",
        help.status
    );
    let mut site = Site::new("envtest")?;
    let client = Endpoint::Tcp(site.client());
    // envtest creates the data directory itself, with mode 0700.
    let dir = site.scratch().path().to_owned();
    let flags = [
        format!("--advertise-client-urls=http://{}", site.client()),
        format!("--data-dir={}", dir.display()),
        format!("--listen-client-urls=http://{}", site.client()),
        format!("--listen-peer-urls=http://{}", site.peer()),
        "--unsafe-no-fsync=true".to_owned(),
    ];
    let server = start(binary, site, &flags, &client, "/health")?;
    stop(server)?;
    Ok(())
}

/// Mimics the integration tests: flag values as separate arguments, a flag with a single dash, a Unix socket
/// inside the data directory, and port 0.
fn command_line_of_the_integration_tests_works(binary: &Binary) -> Result<()> {
    let mut site = Site::new("integration")?;
    let dir = site.scratch().path().to_owned();
    let socket = dir.join("etcd.sock");
    let flags = [
        "--data-dir",
        &dir.display().to_string(),
        "--listen-client-urls",
        &format!("unix://{}", socket.display()),
        "--advertise-client-urls",
        "http://127.0.0.111:0",
        "--listen-peer-urls",
        "http://127.0.0.1:0",
        "-log-level",
        "warn",
        "--quota-backend-bytes",
        "8589934592",
    ]
    .map(str::to_owned);
    let server = start(binary, site, &flags, &Endpoint::Unix(socket), "/health")?;
    stop(server)?;
    Ok(())
}

/// Replaces the first member with a second one, and makes the checks on which each tool relies along the way.
fn member_with_the_flags_of_talos_is_replaced_as_the_operators_do_it(binary: &Binary) -> Result<()> {
    let (first, second) = (Site::new("talos")?, Site::new("talos")?);
    let second_url = format!("http://{}", second.peer());
    let only_first = format!("--initial-cluster=cp1=http://{}", first.peer());
    let first = start_like_talos(binary, first, "cp1", &[&only_first, "--initial-cluster-state=new"])?;
    let mut old = Client::open(first.client())?;
    let old_id = member_id(&mut old)?;
    let revision = expect_ok(old.put(b"/registry/health", b""))?.header.context("no header")?.revision;

    let add = pb::MemberAddRequest { peer_ur_ls: vec![second_url.clone()], is_learner: true };
    let added: pb::MemberAddResponse = retry(&mut old, "Cluster/MemberAdd", &add)?;
    let new_id = added.member.context("no member was added")?.id;
    let members = format!("{only_first},cp2={second_url}");
    let second = start_like_talos(binary, second, "cp2", &[&members, "--initial-cluster-state=existing"])?;

    // etcd-operator promotes a learner that serves a serializable read and reports the leader's revision.
    let mut new = Client::open(second.client())?;
    expect_ok(new.range(&pb::RangeRequest { serializable: true, ..get("health") }))?;
    let status = expect_ok(new.status())?;
    assert!(status.is_learner && status.errors.is_empty(), "{status:?}");
    assert_eq!((status.leader, status.header.map(|header| header.revision)), (old_id, Some(revision)));
    let _: pb::MemberPromoteResponse =
        retry(&mut old, "Cluster/MemberPromote", &pb::MemberPromoteRequest { id: new_id })?;

    // Cluster API and Talos move the leadership away from a member before they remove it.
    let _: pb::MoveLeaderResponse =
        retry(&mut old, "Maintenance/MoveLeader", &pb::MoveLeaderRequest { target_id: new_id })?;
    let _: pb::MemberRemoveResponse =
        retry(&mut new, "Cluster/MemberRemove", &pb::MemberRemoveRequest { id: old_id })?;

    // Talos passes no initial cluster to a member that has data. Its health check is a linearizable read.
    let second = start_like_talos(binary, stop(second)?, "cp2", &[])?;
    let mut new = Client::open(second.client())?;
    expect_ok(new.range(&get("health")))?;
    assert_eq!(member_id(&mut new)?, new_id);
    let list: pb::MemberListResponse =
        retry(&mut new, "Cluster/MemberList", &pb::MemberListRequest { linearizable: true })?;
    assert_eq!(list.members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>(), ["cp2"]);
    Ok(())
}

/// Starts a member with the flags of Talos and `initial`, and waits until its port for HTTP answers.
fn start_like_talos(binary: &Binary, site: Site, name: &str, initial: &[&str]) -> Result<Server> {
    let [http] = free_ports()?;
    let mut flags = vec![
        format!("--advertise-client-urls=http://{}", site.client()),
        "--auto-tls=false".to_owned(),
        format!("--data-dir={}", site.data_dir().display()),
        "--feature-gates=InitialCorruptCheck=true".to_owned(),
        "--feature-gates=CompactHashCheck=true".to_owned(),
        format!("--initial-advertise-peer-urls=http://{}", site.peer()),
        format!("--listen-client-http-urls=http://127.0.0.1:{http}"),
        format!("--listen-client-urls=http://{}", site.client()),
        format!("--listen-peer-urls=http://{}", site.peer()),
        format!("--name={name}"),
        "--peer-auto-tls=false".to_owned(),
        "--tls-min-version=TLS1.3".to_owned(),
        "--watch-progress-notify-interval=5s".to_owned(),
    ];
    flags.extend(initial.iter().map(|&flag| flag.to_owned()));
    start(binary, site, &flags, &Endpoint::local(http), "/livez")
}

/// Returns the ID of the client's member. Talos takes it from the header of the list of alarms.
fn member_id(client: &mut Client) -> Result<u64> {
    Ok(expect_ok(client.alarm(&pb::AlarmRequest::default()))?.header.context("no header")?.member_id)
}

/// Calls `method` of the package `etcdserverpb` until it succeeds, as all three tools do.
fn retry<R: Message + Default>(client: &mut Client, method: &str, request: &impl Message) -> Result<R> {
    let mut result = Err(std::io::ErrorKind::TimedOut.into());
    wait_until(HANG_TIMEOUT, || {
        result = expect_ok(client.call(&format!("/etcdserverpb.{method}"), request));
        result.is_ok()
    });
    result.with_context(|| format!("{method} never succeeded"))
}

/// Starts the server with `flags` and those of its configuration, and polls `path` until it returns 200.
fn start(binary: &Binary, site: Site, flags: &[String], endpoint: &Endpoint, path: &str) -> Result<Server> {
    let mut server = Server::launch_with_args(binary, site, &[flags, &binary.flags].concat())?;
    let (mut response, mut is_ready) = (Ok(String::new()), false);
    wait_until(SERVER_START_TIMEOUT, || {
        response = endpoint.get(path);
        is_ready = response.as_ref().is_ok_and(|response| response.starts_with("HTTP/1.1 200"));
        is_ready || !server.is_running()
    });
    assert!(is_ready, "{endpoint:?} {path} never returned 200: {response:?}\n{}", server.log().join("\n"));
    Ok(server)
}

/// Sends SIGTERM and checks that the server terminates by that signal.
fn stop(server: Server) -> Result<Site> {
    let (status, site) = server.terminate()?;
    assert_eq!(status.and_then(|status| status.signal()), Some(libc::SIGTERM), "the status is {status:?}");
    Ok(site)
}
