//! Checks that the server works with the command lines and probes that Kubernetes tools use for etcd.
//!
//! The command lines come from these sources, with `http` in place of `https`:
//!
//! - kubeadm 1.37: `cmd/kubeadm/app/phases/etcd/local.go`, and the kubelet's probes of that pod;
//! - controller-runtime's envtest: `pkg/internal/testing/controlplane/etcd.go`;
//! - the Kubernetes integration tests: `test/integration/framework/etcd.go`.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::scratch::free_ports;
use kontiki_tests::harness::server::{Binary, SERVER_START_TIMEOUT, SERVER_STOP_TIMEOUT, Server, Site};

use super::targets::Targets;
use super::{CheckResult, Failure, HANG_TIMEOUT, SHUTDOWN_TARGET, ensure};

/// The delay between readiness probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// The target for the latency of a probe. It is the timeout that kubeadm configures for its probes.
const PROBE_LATENCY_TARGET: Duration = Duration::from_secs(15);

/// Starts and probes the server in each of the three ways.
pub fn run(binary: &Binary, targets: &mut Targets) -> CheckResult {
    kubeadm(binary, targets)?;
    envtest(binary, targets)?;
    integration(binary, targets)?;
    Ok("the command lines of kubeadm, envtest and the Kubernetes integration tests work".to_owned())
}

/// Mimics kubeadm's static pod: probes on the metrics port, clients on two addresses, and a restart with the
/// same command line.
fn kubeadm(binary: &Binary, targets: &mut Targets) -> Result<()> {
    let mut site = Site::new("kubeadm")?;
    let [metrics] = free_ports()?;
    let probes = Endpoint::Tcp(([127, 0, 0, 1], metrics).into());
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
    let mut slowest_probe = Duration::ZERO;
    for run_name in ["first", "second"] {
        let mut server = Server::launch_with_args(binary, site, &flags)?;
        wait_ready(&mut server, &probes, "/readyz")?;
        for (path, expected_text) in [
            ("/livez", "ok"),
            // kubeadm used these two probes before version 1.34.
            ("/health?exclude=NOSPACE&serializable=true", r#""health":"true""#),
            ("/health?serializable=false", r#""health":"true""#),
            ("/metrics", "etcd_server_has_leader 1"),
        ] {
            let started = Instant::now();
            probes.get(path)?.expect(path, 200, expected_text)?;
            slowest_probe = slowest_probe.max(started.elapsed());
        }
        Endpoint::Tcp(host).get("/version")?.expect("/version", 200, r#""etcdserver":"3.7."#)?;
        for address in [host, server.client()] {
            let put = Client::open(address)?.put(b"/registry/health", run_name.as_bytes())?;
            assert!(put.is_ok(), "put through {address} failed in the {run_name} run: {put:?}");
        }
        site = stop(server, targets)?;
    }
    targets.at_most("slowest probe", slowest_probe, PROBE_LATENCY_TARGET);
    Ok(())
}

/// Mimics envtest, which searches `--help` for `--unsafe-no-fsync` and then polls `/health`.
fn envtest(binary: &Binary, targets: &mut Targets) -> Result<()> {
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
    let mut server = Server::launch_with_args(binary, site, &flags)?;
    wait_ready(&mut server, &client, "/health")?;
    stop(server, targets)?;
    Ok(())
}

/// Mimics the integration tests: flag values as separate arguments, a flag with a single dash, a Unix socket
/// inside the data directory, and port 0.
fn integration(binary: &Binary, targets: &mut Targets) -> Result<()> {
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
    let mut server = Server::launch_with_args(binary, site, &flags)?;
    wait_ready(&mut server, &Endpoint::Unix(socket), "/health")?;
    stop(server, targets)?;
    Ok(())
}

/// Polls `path` until it returns status 200.
fn wait_ready(server: &mut Server, endpoint: &Endpoint, path: &str) -> Result<()> {
    let started = Instant::now();
    loop {
        let response = endpoint.get(path);
        if response.as_ref().is_ok_and(|response| response.code == 200) {
            return Ok(());
        }
        assert!(
            started.elapsed() < SERVER_START_TIMEOUT && server.is_running(),
            "{endpoint} {path} never returned 200: {response:?}\n{}",
            server.log().join("\n")
        );
        thread::sleep(PROBE_INTERVAL);
    }
}

/// Sends SIGTERM and checks that the server terminates by that signal.
fn stop(server: Server, targets: &mut Targets) -> Result<Site> {
    let started = Instant::now();
    let (status, site) = server.terminate()?;
    targets.at_most("shutdown time", started.elapsed(), SHUTDOWN_TARGET);
    let signal = status.and_then(|status| status.signal());
    assert!(
        signal == Some(15),
        "expected termination by SIGTERM within {SERVER_STOP_TIMEOUT:?}, got \
                                           {status:?}"
    );
    Ok(site)
}

/// The address that probes are sent to.
enum Endpoint {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl Endpoint {
    fn get(&self, path: &str) -> io::Result<HttpResponse> {
        match self {
            Endpoint::Tcp(address) => {
                let stream = TcpStream::connect(address)?;
                stream.set_read_timeout(Some(HANG_TIMEOUT))?;
                exchange(stream, path)
            }
            Endpoint::Unix(name) => {
                let stream = UnixStream::connect(name)?;
                stream.set_read_timeout(Some(HANG_TIMEOUT))?;
                exchange(stream, path)
            }
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Tcp(address) => write!(f, "{address}"),
            Endpoint::Unix(name) => write!(f, "{}", name.display()),
        }
    }
}

/// The status code and full text of an HTTP response.
#[derive(Debug)]
struct HttpResponse {
    code: u16,
    text: String,
}

impl HttpResponse {
    fn expect(&self, path: &str, code: u16, expected_text: &str) -> Result<()> {
        assert!(
            self.code == code && self.text.contains(expected_text),
            "expected {code} with {expected_text:?} from {path}, got {self:?}"
        );
        Ok(())
    }
}

fn exchange(mut stream: impl Read + Write, path: &str) -> io::Result<HttpResponse> {
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let code = text.split(' ').nth(1).and_then(|code| code.parse().ok());
    let code = code.ok_or_else(|| io::Error::other(format!("malformed HTTP response: {text:?}")))?;
    Ok(HttpResponse { code, text })
}
