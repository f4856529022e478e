//! Checks that the server works with the command lines and probes that Kubernetes tools use for etcd.
//!
//! The command lines come from these sources, with `http` in place of `https`:
//!
//! - kubeadm 1.37: `cmd/kubeadm/app/phases/etcd/local.go`, and the kubelet's probes of that pod;
//! - controller-runtime's envtest: `pkg/internal/testing/controlplane/etcd.go`;
//! - the Kubernetes integration tests: `test/integration/framework/etcd.go`.

use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;

use anyhow::Result;

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::scratch::free_ports;
use kontiki_tests::harness::server::{Binary, SERVER_START_TIMEOUT, Server, Site};
use kontiki_tests::harness::wait::wait_until;

use crate::endpoint::Endpoint;

test_with!(command_line_and_probes_of_kubeadm_work: io_uring, epoll, frontend_thread);
test_with!(command_line_of_envtest_works: io_uring, epoll, frontend_thread);
test_with!(command_line_of_the_integration_tests_works: io_uring, epoll, frontend_thread);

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
