//! Measures the start of a server, its probes, its shutdown, and the first watch after a restart.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::scratch::free_ports;
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wait::HANG_TIMEOUT;
use kontiki_tests::harness::watch::{Watch, watch_range};
use kontiki_tests::scenarios::start::{StartupCosts, WRITTEN_BYTES_MAX};

use crate::report::Report;

/// The number of first starts, of which the median counts.
const STARTS: usize = 15;
/// The probes of kubeadm's current and earlier releases, and the path from which metrics are collected.
const PROBES: [&str; 5] = [
    "/readyz",
    "/livez",
    "/health?exclude=NOSPACE&serializable=true",
    "/health?serializable=false",
    "/metrics",
];
/// The target for the latency of a probe. It is the timeout that kubeadm configures.
const PROBE_TARGET: Duration = Duration::from_secs(15);
/// The number of events that a watcher requests from before a restart.
const COLD_EVENTS: usize = 200;
/// The size of their values in bytes. It is large enough that each one needs its own disk read.
const COLD_VALUE_LEN: usize = 20 << 10;

/// Measures first starts on each I/O backend, unless the server is etcd or has been given flags.
pub(crate) fn first_start(binary: &Binary, report: &mut Report) -> Result<()> {
    let variants: &[&[&str]] = if binary.flags.is_empty() && binary.is_kontiki()? {
        &[&["--kontiki-io-backend=io_uring"], &["--kontiki-io-backend=epoll"]]
    } else {
        &[&[]]
    };
    for flags in variants {
        let costs = StartupCosts::measure(&binary.clone().with_flags(flags), STARTS)?;
        let name = |figure: &str| [&[figure], *flags].concat().join(" with ");
        report.at_most(
            &name("median time until healthy"),
            costs.times[STARTS / 2],
            Duration::from_millis(100),
        );
        report.at_most(
            &name("median KiB written"),
            costs.written_bytes[STARTS / 2] >> 10,
            WRITTEN_BYTES_MAX >> 10,
        );
    }
    Ok(())
}

/// Measures the probes on the metrics port and the time from SIGTERM to the exit, before and after a restart.
pub(crate) fn probes_and_shutdown(binary: &Binary, report: &mut Report) -> Result<()> {
    let [port] = free_ports()?;
    let metrics = SocketAddr::from(([127, 0, 0, 1], port));
    let flag = format!("--listen-metrics-urls=http://{metrics}");
    let mut site = Site::new("lifecycle")?;
    let (mut slowest_probe, mut slowest_shutdown) = (Duration::ZERO, Duration::ZERO);
    for _ in 0..2 {
        let server = Server::start_at(binary, site, &[&flag]).map_err(|(error, _)| error)?;
        expect_ok(Client::open(server.client())?.put(b"key", b"value"))?;
        for path in PROBES {
            let started = Instant::now();
            let response = http_get(metrics, path)?;
            slowest_probe = slowest_probe.max(started.elapsed());
            ensure!(response.split(' ').nth(1) == Some("200"), "{path} failed: {response}");
        }
        let started = Instant::now();
        (_, site) = server.terminate()?;
        slowest_shutdown = slowest_shutdown.max(started.elapsed());
    }
    report.at_most("slowest probe", slowest_probe, PROBE_TARGET);
    report.at_most("time from SIGTERM to the exit", slowest_shutdown, Duration::from_secs(5));
    Ok(())
}

/// Measures how long a watcher takes to receive events that were written before a restart.
pub(crate) fn watch_after_restart(binary: &Binary, report: &mut Report) -> Result<()> {
    let mut server = Server::start(binary, &[])?;
    let mut client = Client::open(server.client())?;
    for number in 0..COLD_EVENTS {
        expect_ok(client.put(format!("watched/{number:04}").as_bytes(), &[b'c'; COLD_VALUE_LEN]))?;
    }
    server.restart(binary)?;
    let started = Instant::now();
    let mut watch = Watch::open(server.client())?;
    watch.create(pb::WatchCreateRequest { start_revision: 2, ..watch_range("watched/", "watched0") })?;
    let mut received = 0;
    while received < COLD_EVENTS {
        received += watch.recv(HANG_TIMEOUT)?.context("the watcher is stuck")?.events.len();
    }
    report.at_most("delivery of 200 events from disk", started.elapsed(), Duration::from_secs(4));
    Ok(())
}
