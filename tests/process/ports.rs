//! Checks each kind of listener: Unix sockets, a metrics-only port, separate HTTP and gRPC ports, and port 0.

use std::net::SocketAddr;

use anyhow::Result;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::scratch::free_ports;
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use crate::endpoint::Endpoint;

test_with!(unix_socket_is_reused_after_a_kill_and_removed_on_exit: io_uring, epoll, frontend_thread);
test_with!(metrics_port_serves_only_metrics_and_health: io_uring, epoll, frontend_thread);
test_with!(port_zero_is_logged_as_the_assigned_port: io_uring, epoll, frontend_thread);
test_with!(http_and_grpc_can_have_separate_ports: io_uring, epoll, frontend_thread);

/// The socket file must remain after SIGKILL without preventing a restart, and must be removed on SIGTERM.
fn unix_socket_is_reused_after_a_kill_and_removed_on_exit(binary: &Binary) -> Result<()> {
    let mut site = Site::new("ports")?;
    let path = site.scratch().path().join("client.sock");
    let socket = Endpoint::Unix(path.clone());
    let clients = format!("--listen-client-urls=http://{},unix:{}", site.client(), path.display());
    let advertised = format!("--advertise-client-urls=unix:{}", path.display());
    let start = |site| Server::start_at(binary, site, &[&clients, &advertised]).map_err(|(error, _)| error);

    let server = start(site)?;
    socket.assert_response("/health", 200, r#""health":"true""#)?;
    socket.assert_response("/version", 200, "etcdserver")?;
    let site = server.kill()?;
    assert!(path.exists(), "{} should still exist after SIGKILL", path.display());

    let server = start(site)?;
    socket.assert_response("/readyz", 200, "ok")?;
    // The site is kept until the end, because dropping it would delete the socket file too.
    let (_, _site) = server.terminate()?;
    assert!(!path.exists(), "{} still exists after SIGTERM", path.display());
    Ok(())
}

fn metrics_port_serves_only_metrics_and_health(binary: &Binary) -> Result<()> {
    let [port] = free_ports()?;
    let _server = Server::start(binary, &[&format!("--listen-metrics-urls=http://127.0.0.1:{port}")])?;
    let metrics = Endpoint::local(port);
    metrics.assert_response("/metrics", 200, "etcd_server_has_leader 1")?;
    metrics.assert_response("/health", 200, r#""health":"true""#)?;
    metrics.assert_response("/version", 404, "404 page not found")?;
    Ok(())
}

fn port_zero_is_logged_as_the_assigned_port(binary: &Binary) -> Result<()> {
    // Only the listen URL uses port 0. The advertised peer URL is still that of the site.
    let server = Server::start(binary, &["--listen-peer-urls=http://127.0.0.1:0"])?;
    server.wait_for_line("serving peer traffic", HANG_TIMEOUT);
    let peer = server.log().into_iter().find(|line| line.contains("serving peer traffic"));
    assert!(
        peer.as_ref().is_some_and(|line| !line.contains(":0\"")),
        "the log does not show the port that was assigned for port 0: {peer:?}"
    );
    Ok(())
}

/// With `--listen-client-http-urls`, those URLs serve only HTTP, and the client URLs serve only gRPC.
fn http_and_grpc_can_have_separate_ports(binary: &Binary) -> Result<()> {
    let [port] = free_ports()?;
    let http = SocketAddr::from(([127, 0, 0, 1], port));
    let server = Server::start(binary, &[&format!("--listen-client-http-urls=http://{http}")])?;
    Endpoint::Tcp(http).assert_response("/version", 200, "etcdserver")?;
    let response = Endpoint::Tcp(server.client()).get("/version").unwrap_or_default();
    assert!(!response.starts_with("HTTP/1"), "the gRPC-only port served HTTP: {response}");
    expect_ok(Client::open(server.client())?.put(b"a", b"b"))?;
    let result = Client::open(http).map(|mut client| client.put(b"a", b"b"));
    assert!(!matches!(result, Ok(Ok(_))), "the HTTP-only port served a put: {result:?}");
    Ok(())
}
