//! Checks each kind of listener: Unix sockets, a metrics-only port, separate HTTP and gRPC ports, and port 0.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::scratch::free_ports;
use kontiki_tests::harness::server::{Binary, Server, Site};

use super::{CheckResult, Failure, HANG_TIMEOUT, ensure};

const READ_TIMEOUT: Duration = HANG_TIMEOUT;

/// Starts the server with several listener configurations and sends requests to each listener.
///
/// The Unix socket file must remain after SIGKILL without preventing a restart, and must be removed on
/// SIGTERM.
pub fn run(binary: &Binary) -> CheckResult {
    let mut site = Site::new("ports")?;
    let [metrics, http_port] = free_ports()?;
    let socket_path = site.scratch().path().join("client.sock");
    let clients = format!("--listen-client-urls=http://{},unix:{}", site.client(), socket_path.display());
    let metrics_url = format!("--listen-metrics-urls=http://127.0.0.1:{metrics}");
    let advertised = format!("--advertise-client-urls=unix:{}", socket_path.display());
    // Only the listen URL uses port 0. The advertised peer URL is still that of the site.
    let flags = [clients.as_str(), &advertised, &metrics_url, "--listen-peer-urls=http://127.0.0.1:0"];
    let http_url = format!("--listen-client-http-urls=http://127.0.0.1:{http_port}");
    let start = |site| Server::start_at(binary, site, &flags).map_err(|(error, _)| error);

    let server = start(site)?;
    check(&get(UnixStream::connect(&socket_path)?, "/health")?, "200", r#""health":"true""#)?;
    check(&get(UnixStream::connect(&socket_path)?, "/version")?, "200", "etcdserver")?;
    let site = server.kill()?;
    assert!(socket_path.exists(), "{} should still exist after SIGKILL", socket_path.display());

    let server = start(site)?;
    check(&get(UnixStream::connect(&socket_path)?, "/readyz")?, "200", "ok")?;
    let get_metrics = |path| -> Result<String> { get(TcpStream::connect(("127.0.0.1", metrics))?, path) };
    check(&get_metrics("/metrics")?, "200", "etcd_server_has_leader 1")?;
    check(&get_metrics("/health")?, "200", r#""health":"true""#)?;
    check(&get_metrics("/version")?, "404", "404 page not found")?;
    server.wait_for_line("serving peer traffic", HANG_TIMEOUT);
    let peer = server.log().into_iter().find(|line| line.contains("serving peer traffic"));
    assert!(
        peer.as_ref().is_some_and(|line| !line.contains(":0\"")),
        "the log does not show the port that was assigned for port 0: {peer:?}"
    );
    let (_, site) = server.terminate()?;
    assert!(!socket_path.exists(), "{} still exists after SIGTERM", socket_path.display());

    // With `--listen-client-http-urls`, the client URLs serve only gRPC.
    let server = Server::start_at(binary, site, &[&http_url]).map_err(|(error, _)| error)?;
    check(&get(TcpStream::connect(("127.0.0.1", http_port))?, "/version")?, "200", "etcdserver")?;
    let response = get(TcpStream::connect(server.client())?, "/version").unwrap_or_default();
    assert!(!response.starts_with("HTTP/1"), "the gRPC-only port served HTTP: {response}");
    let put = Client::open(server.client())?.put(b"a", b"b")?;
    assert!(put.is_ok(), "put: {put:?}");
    let result =
        Client::open(SocketAddr::from(([127, 0, 0, 1], http_port))).map(|mut client| client.put(b"a", b"b"));
    assert!(!matches!(result, Ok(Ok(_))), "the HTTP-only port served a put: {result:?}");
    Ok("Unix socket, metrics port, separate HTTP and gRPC ports, port 0".to_owned())
}

fn check(response: &str, code: &str, expected_text: &str) -> Result<()> {
    let good = response.starts_with(&format!("HTTP/1.1 {code}")) && response.contains(expected_text);
    assert!(good, "expected {code} with {expected_text:?}, got: {response}");
    Ok(())
}

fn get(mut stream: impl Read + Write + Timeout, path: &str) -> Result<String> {
    stream.set_timeout(READ_TIMEOUT)?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// A stream with a configurable read timeout.
trait Timeout {
    fn set_timeout(&self, time: Duration) -> std::io::Result<()>;
}

impl Timeout for TcpStream {
    fn set_timeout(&self, time: Duration) -> std::io::Result<()> {
        self.set_read_timeout(Some(time))
    }
}

impl Timeout for UnixStream {
    fn set_timeout(&self, time: Duration) -> std::io::Result<()> {
        self.set_read_timeout(Some(time))
    }
}
