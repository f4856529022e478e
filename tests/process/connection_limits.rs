//! Checks that one address with too many connections shuts out neither clients, nor scrapers, nor peers.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};

use anyhow::{Context, Result};

use kontiki_tests::harness::certificates;
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::secure::{HttpsConn, connect_from};
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::tls_server::TlsServer;
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use crate::restrictions::with_ulimit;

/// A number of connections that no port has room for within the limit of [`with_few_files`].
const FLOOD_LEN: usize = 140;
/// The source address of the floods. The harness connects from 127.0.0.1.
const FLOODER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 9, 1));
/// The source address of a further client.
const NEWCOMER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 9, 2));

test_with!(every_port_serves_others_during_a_flood: one_thread, three_threads, epoll);
test_with!(flood_without_a_certificate_disconnects_nobody: one_thread, three_threads);
test_with!(idle_grpc_connection_gives_way_to_another_address: one_thread, three_threads, epoll);
test_with!(member_rejoins_through_a_flooded_peer_port: one_thread, three_threads);

fn with_few_files(binary: &Binary) -> Binary {
    with_ulimit(binary, "-n 256")
}

/// Opens connections that send nothing.
fn open_silent(port: SocketAddr) -> io::Result<Vec<TcpStream>> {
    (0..FLOOD_LEN).map(|_| connect_from(FLOODER, port)).collect()
}

/// Sends a request from `source`, and returns the connection if the server has begun to respond.
fn request_from(source: IpAddr, port: SocketAddr) -> io::Result<TcpStream> {
    let mut stream = connect_from(source, port)?;
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
    stream.read_exact(&mut [0])?;
    Ok(stream)
}

/// Takes all places for established connections to `port`, which have no timeout, and then all other places.
fn flood(port: SocketAddr) -> io::Result<Vec<TcpStream>> {
    let mut streams: Vec<TcpStream> = (0..FLOOD_LEN).flat_map(|_| request_from(FLOODER, port)).collect();
    assert!((10..FLOOD_LEN).contains(&streams.len()), "{port} has served {} connections", streams.len());
    streams.extend(open_silent(port)?);
    Ok(streams)
}

fn every_port_serves_others_during_a_flood(binary: &Binary) -> Result<()> {
    let metrics = SocketAddr::from(([127, 0, 0, 1], free_ports::<1>()?[0]));
    let server =
        Server::start(&with_few_files(binary), &[&format!("--listen-metrics-urls=http://{metrics}")])?;
    let mut earlier = Client::open(server.client())?;
    expect_ok(earlier.put(b"a", b"b"))?;
    let checks = [(server.client(), "/health"), (metrics, "/metrics"), (server.site().peer(), "/version")];
    let _floods = checks.iter().map(|(port, _)| flood(*port)).collect::<io::Result<Vec<_>>>()?;
    for (port, path) in checks {
        let response = http_get(port, path).with_context(|| format!("{path} was not answered"))?;
        assert!(response.contains(" 200 OK"), "{path}: {response}");
    }
    expect_ok(Client::open(server.client())?.put(b"a", b"c"))?;
    expect_ok(earlier.put(b"a", b"d"))?;
    assert!(server.wait_for_line("too many connections", HANG_TIMEOUT), "{:#?}", server.log());
    let failures = server.log().into_iter().filter(|line| line.contains("failed to accept"));
    assert_eq!(failures.collect::<Vec<_>>(), [""; 0], "the server has run out of descriptors");
    Ok(())
}

/// The address with a certificate has by far the most connections, and must still keep all of them.
fn flood_without_a_certificate_disconnects_nobody(binary: &Binary) -> Result<()> {
    let fixture = TlsServer::start_with_client_auth(&with_few_files(binary))?;
    let config = certificates::client(&fixture.authority, Some(&fixture.client), &["http/1.1"]);
    let connect = |source| {
        let mut conn = HttpsConn::handshake(connect_from(source, fixture.tls_address)?, &config)?;
        conn.get("/version").map(|_| conn)
    };
    let mut earlier: Vec<HttpsConn> = (0..FLOOD_LEN).flat_map(|_| connect([127, 0, 0, 1].into())).collect();
    assert!((20..FLOOD_LEN).contains(&earlier.len()), "{} connections were served", earlier.len());
    let mut silent = open_silent(fixture.tls_address)?;
    // The end of this connection shows that the server has accepted more of them than it has room for.
    assert_eq!(silent[0].read(&mut [0])?, 0);
    for conn in &mut earlier {
        conn.get("/version").context("a client with a certificate was disconnected")?;
    }
    connect(NEWCOMER).context("another client with a certificate was shut out")?;
    Ok(())
}

fn idle_grpc_connection_gives_way_to_another_address(binary: &Binary) -> Result<()> {
    let server = Server::start(&with_few_files(binary), &[])?;
    let connect = || {
        let mut client = Client::open(server.client())?;
        expect_ok(client.status()).map(|_| client)
    };
    let mut clients: Vec<Client> = (0..FLOOD_LEN).flat_map(|_| connect()).collect();
    // More connections than there are spare places can be opened only if the displaced ones are really closed.
    let newcomers =
        (0..10).map(|_| request_from(NEWCOMER, server.client())).collect::<io::Result<Vec<_>>>()?;
    let lost = clients.iter_mut().map(Client::status).filter(Result::is_err).count();
    assert!((1..=newcomers.len()).contains(&lost), "{lost} clients were disconnected");
    Ok(())
}

/// Only the second member can dial, so its connections must get through the first member's peer port.
fn member_rejoins_through_a_flooded_peer_port(binary: &Binary) -> Result<()> {
    let scratch = Scratch::new("flooded-peers")?;
    let mut cluster = Cluster::start(&with_few_files(binary), Network::OneWay(1), scratch.path(), 2)?;
    cluster.kill(1)?;
    let addrs = &cluster.members()[0].addrs;
    let _floods = [flood(addrs.client)?, flood(addrs.peer_listen)?];
    cluster.launch(1)?;
    cluster.wait_ready(1)?;
    cluster.retry_on_leader("cannot write", |client| client.put(b"a", b"b").ok()?.ok())?;
    Ok(())
}
