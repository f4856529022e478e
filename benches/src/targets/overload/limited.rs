//! Sends one load to a leader in a control group, while another client sends small requests.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::background::{repeat_until, run_during};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::memory::{MemoryGroup, anonymous_bytes};
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::{Scratch, free_ports, workspace};
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use super::{CLIENTS, LOAD_TIMEOUT, PROXY_CLIENT};
use crate::report::Report;

/// The time for which the server is observed after the load has closed its connections. It is the longest election
/// timeout.
const TIME_AFTER_LOAD: Duration = Duration::from_secs(2);
const SMALL_REQUEST_PAUSE: Duration = Duration::from_millis(50);
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// The size of the control group, from which the server derives its limit on the memory for clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Memory {
    /// A single member has 4 GiB, and must serve the whole load.
    Ample,
    /// The leader of three members has 512 MiB, and may end calls of the load.
    Short,
}

/// The traffic of the client that holds the most memory.
#[derive(Clone, Copy, Debug)]
pub(super) enum Load {
    /// The client sends 1,000 puts of 1 MB at once.
    Puts { connections: u32 },
    /// The client sends 200 puts of 1 MB at once through an HTTP/2 proxy.
    Proxied { proxy: &'static str },
    /// The client starts calls, and does not read their responses.
    Unread { kind: &'static str, calls: u32 },
    /// The client fills the limit with watchers or streams, and closes its connection.
    Close { kind: &'static str },
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Load::Puts { connections: 1 } => write!(f, "puts-on-one-connection"),
            Load::Puts { connections } => write!(f, "puts-on-{connections}-connections"),
            Load::Proxied { proxy } => write!(f, "puts-through-{proxy}"),
            Load::Unread { kind, .. } => write!(f, "unread-{kind}"),
            Load::Close { kind } => write!(f, "close-{kind}"),
        }
    }
}

impl Load {
    /// Sends the load, and returns the client's summary. A proxy keeps its files in `dir`.
    fn send(self, server: SocketAddr, memory: Memory, dir: &Path) -> Result<String> {
        let mut flags = vec![format!("-endpoint={server}"), format!("-may-fail={}", memory == Memory::Short)];
        match self {
            Load::Puts { connections } => {
                flags.extend(["-load=puts".to_owned(), format!("-connections={connections}")]);
            }
            Load::Unread { calls, .. } => flags.extend([format!("-load={self}"), format!("-calls={calls}")]),
            Load::Close { .. } => flags.push(format!("-load={self}")),
            Load::Proxied { proxy } => return send_through(proxy, server, dir),
        }
        CLIENTS.run(&[], &flags, LOAD_TIMEOUT)
    }
}

fn send_through(proxy: &str, server: SocketAddr, dir: &Path) -> Result<String> {
    let script = workspace().join("tests/clients/proxy.sh").display().to_string();
    let [port] = free_ports()?;
    let wrapper = ["bash".to_owned(), script, proxy.to_owned(), dir.display().to_string(), port.to_string()];
    PROXY_CLIENT.run(&wrapper, &[server.to_string()], LOAD_TIMEOUT)
}

/// Runs the row called `name`, prints its figures and records its misses.
pub(super) fn run(
    subject: &Binary,
    memory: Memory,
    load: Load,
    name: &str,
    report: &mut Report,
) -> Result<()> {
    let group = MemoryGroup::new(if memory == Memory::Ample { 4 << 30 } else { 512 << 20 })?;
    let scratch = Scratch::new("overload")?;
    let mut cluster = match memory {
        Memory::Ample => Cluster::start(&group.wrap(subject), Network::Loopback, scratch.path(), 1)?,
        Memory::Short => start_with_limited_leader(subject, &group, scratch.path())?,
    };
    let leader = cluster.wait_leader()?;
    let address = cluster.clients()[leader];
    let process = cluster.members()[leader].process().context("the leader has no process")?.id();
    // Members report the term of their last applied entry, which can still be the old one just after a leader transfer.
    expect_ok(Client::open(address)?.put(b"small", b"value"))?;
    let term_before = highest_term(&cluster);

    let started = Instant::now();
    let send_load = || {
        let summary = load.send(address, memory, scratch.path());
        thread::sleep(TIME_AFTER_LOAD);
        Ok(summary)
    };
    let run_clients = || run_during(|done| Ok(send_small_requests(address, done)), send_load);
    let (peak_bytes, (longest_wait, summary)) =
        run_during(|done| Ok(peak_anonymous_bytes(process, done)), run_clients)?;

    let mut figures =
        format!("{:.1?}, peak of {} MiB", started.elapsed() - TIME_AFTER_LOAD, peak_bytes >> 20);
    if let Some(bytes) = group.peak_bytes() {
        figures += &format!(" ({} with the page cache)", bytes >> 20);
    }
    let mut problems = Vec::new();
    if group.oom_kills().is_some_and(|kills| kills > 0) {
        problems.push("the server was killed for lack of memory".to_owned());
    } else if !cluster.members().iter_mut().filter_map(|member| member.process()).all(|it| it.is_running()) {
        problems.push("a member has exited".to_owned());
    } else if highest_term(&cluster) > term_before {
        problems.push("there was an election".to_owned());
    }
    match longest_wait {
        Ok(wait) => figures += &format!(", small requests within {wait:.1?}"),
        Err(error) => problems.push(format!("a small request has failed: {error:#}")),
    }
    match summary {
        Ok(summary) => figures += &format!("; {}", summary.trim().replace('\n', "; ")),
        Err(error) => problems.push(format!("{error:#}")),
    }
    if problems.is_empty() {
        println!("  met     {name}: {figures}");
    } else {
        report.miss(&format!("{name}: {figures}; {}", problems.join("; ")));
    }
    Ok(())
}

/// Starts three members, of which only the leader is in `group`. That member is restarted in the group, because a server
/// reads its limit at startup.
fn start_with_limited_leader(subject: &Binary, group: &MemoryGroup, dir: &Path) -> Result<Cluster> {
    let mut cluster = Cluster::start(subject, Network::Loopback, dir, 3)?;
    let first_leader = cluster.wait_leader()?;
    let limited = (first_leader + 1) % 3;
    cluster.stop(limited)?;
    cluster.use_binary(group.wrap(subject));
    cluster.launch(limited)?;
    cluster.wait_ready(limited)?;
    cluster.wait_applied(0)?;
    cluster.move_leader(first_leader, limited)?;
    let transfer = wait_until(HANG_TIMEOUT, || cluster.leader() == Some(limited));
    ensure!(transfer.is_some(), "the member in the control group has not become the leader");
    Ok(cluster)
}

fn highest_term(cluster: &Cluster) -> Option<u64> {
    let statuses = (0..cluster.clients().len()).filter_map(|member| cluster.status(member));
    statuses.map(|status| status.raft_term).max()
}

/// Repeats a put and a linearizable get until `done` is set, and returns the longest time that such a pair took.
fn send_small_requests(server: SocketAddr, done: &AtomicBool) -> Result<Duration> {
    let mut client = Client::open(server)?;
    let latencies = repeat_until(done, SMALL_REQUEST_PAUSE, || {
        expect_ok(client.put(b"small", b"value"))?;
        expect_ok(client.range(&get("small")))?;
        Ok(())
    })?;
    Ok(latencies.max)
}

/// Samples the anonymous memory of `process` until `done` is set. The kernel's own peaks include mapped files.
fn peak_anonymous_bytes(process: u32, done: &AtomicBool) -> u64 {
    let mut peak = 0;
    while !done.load(Ordering::Relaxed) {
        peak = peak.max(anonymous_bytes(process).unwrap_or(0));
        thread::sleep(MEMORY_SAMPLE_INTERVAL);
    }
    peak
}
