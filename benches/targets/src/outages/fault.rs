//! The faults of the benchmark: how each is injected, and what proves that it has taken effect.
//!
//! Every fault is applied from outside, by the kernel, and is the same for both servers.

use std::fs::{self, File};
use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::network::{BRIDGE_IP, MemberAddrs, run};
use kontiki_tests::harness::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{compare, op, put, txn};

use super::read_throttle::ReadThrottle;

/// The number of large values that exceed what a new member has preallocated and what it buffers.
const FULL_DISK_VALUES: u32 = 768;
/// The number of large values that exceed the history which Kontiki keeps in its own memory.
const COLD_STORE_VALUES: u32 = 192;
const LARGE_VALUE_BYTES: usize = 128 << 10;
/// The time between two large values.
const LARGE_VALUE_INTERVAL: Duration = Duration::from_millis(5);
/// The time between two attempts to take the space that has become free on a full disk.
const REFILL_INTERVAL: Duration = Duration::from_millis(50);
/// The size above which packets are dropped, as on a path with a smaller MTU than its ends assume.
const PACKET_BYTES_MAX: usize = 1400;
/// The time for which a proxy closes connections, which is a little less than half the default election timeout.
const PROXY_RESTART: Duration = Duration::from_millis(400);

/// A fault of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Fault {
    FullDisk,
    HungDisk,
    HungReads,
    LargePackets,
    NoDialIn,
    NoDialOut,
    ProxyRestart,
    Stop,
    Kill,
    Pause,
    Partition,
}

impl Fault {
    /// Returns the sentences with which the report explains the fault.
    pub(super) fn description(self) -> &'static str {
        match self {
            Fault::FullDisk => {
                "Other files keep taking all free blocks. Both servers preallocate space, so a further client then \
                 writes 96 MiB within four seconds."
            }
            Fault::HungDisk => "The file system is frozen with `fsfreeze`, so no write completes.",
            Fault::HungReads => {
                "A store of 24 MiB is evicted from the page cache. Two seconds later, a control group stops the \
                 member's disk reads, and one transaction compares an old value."
            }
            Fault::LargePackets => {
                "Packets of more than 1,400 bytes between the member and its peers are dropped."
            }
            Fault::NoDialIn => {
                "The connections that peers have opened to the member are reset, and new ones are dropped."
            }
            Fault::NoDialOut => {
                "The connections that the member has opened to its peers are reset, and new ones are dropped."
            }
            Fault::ProxyRestart => {
                "The member's peer connections are reset, and for 400 ms each new one is accepted and then closed."
            }
            Fault::Stop => "The process receives SIGTERM.",
            Fault::Kill => "The process receives SIGKILL.",
            Fault::Pause => "The process receives SIGSTOP.",
            Fault::Partition => {
                "All packets between the member and its peers are dropped. Clients still reach it."
            }
        }
    }

    /// Returns whether the member's disk is unusable, so that it is not ready even if it still answers.
    pub(super) fn breaks_disk(self) -> bool {
        matches!(self, Fault::FullDisk | Fault::HungDisk | Fault::HungReads)
    }
}

/// One fault on one member of a running cluster.
///
/// Dropping it releases the member's disk. That must happen before the cluster is dropped, because a process
/// that waits for its disk cannot be killed.
pub(super) struct Injection {
    fault: Fault,
    victim: usize,
    process_id: u32,
    mount_point: PathBuf,
    addrs: MemberAddrs,
    peers: Vec<MemberAddrs>,
    throttle: Option<ReadThrottle>,
}

impl Injection {
    /// Takes the steps that must precede `fault` on the member with the index `victim`.
    pub(super) fn prepare(fault: Fault, cluster: &mut Cluster, victim: usize) -> Result<Injection> {
        let mut peers: Vec<_> = cluster.members().iter().map(|member| member.addrs.clone()).collect();
        let addrs = peers.remove(victim);
        let member = &mut cluster.members()[victim];
        let process_id = member.process().context("the member has no process")?.id();
        let mount_point = member.dir().to_owned();
        let mut injection =
            Injection { fault, victim, process_id, mount_point, addrs, peers, throttle: None };
        if fault == Fault::HungReads {
            let throttle = injection.throttle.insert(ReadThrottle::new(process_id, &injection.mount_point)?);
            let revision = write_large_values(injection.peers[0].client, COLD_STORE_VALUES)?;
            cluster.wait_applied(revision)?;
            throttle.evict_page_cache()?;
        }
        Ok(injection)
    }

    /// Starts the fault. `disk` is the disk of the faulty member.
    pub(super) fn start(&self, cluster: &mut Cluster, disk: &Disk) -> Result<()> {
        let (ip, healthy) = (self.addrs.peer.ip(), self.peers[0].client);
        let (to, from) = (format!("ip daddr {ip}"), format!("ip saddr {ip}"));
        match self.fault {
            Fault::FullDisk => {
                let mut rest = File::create(self.mount_point.join("second-filler"))?;
                disk.fill()?;
                // A member may free some of its own space, which this thread takes until the try ends.
                thread::spawn(move || {
                    loop {
                        while rest.write_all(&[0; 4096]).is_ok() {}
                        thread::sleep(REFILL_INTERVAL);
                    }
                });
                // The fault may make these writes fail. The thread ends with the cluster at the latest.
                thread::spawn(move || write_large_values(healthy, FULL_DISK_VALUES));
            }
            Fault::HungDisk => run("fsfreeze", &["--freeze", &self.mount_point.display().to_string()])?,
            Fault::HungReads => {
                self.throttle.as_ref().expect("the fault was prepared").stop_reads()?;
                // The fault may keep this transaction from being answered.
                thread::spawn(move || compare_old_value(healthy));
            }
            Fault::LargePackets => {
                drop_packets(&[to, from].map(|side| format!("{side} ip length > {PACKET_BYTES_MAX}")))?;
            }
            Fault::NoDialIn | Fault::NoDialOut => {
                let side = if self.fault == Fault::NoDialIn { to } else { from };
                drop_packets(&[format!("{side} tcp flags & (syn | ack) == syn")])?;
                for (dialer, listener) in self.blocked_dials() {
                    cluster.network().reset(dialer, listener)?;
                }
            }
            Fault::ProxyRestart => self.restart_proxy(cluster)?,
            Fault::Stop => cluster.stop(self.victim)?,
            Fault::Kill => cluster.kill(self.victim)?,
            Fault::Pause => cluster.pause(self.victim, true)?,
            Fault::Partition => drop_packets(&[to, from])?,
        }
        Ok(())
    }

    /// Fails unless the fault has reached the member and is still in place.
    pub(super) fn verify(&self, cluster: &mut Cluster) -> Result<()> {
        let process = cluster.members()[self.victim].process().context("the member has no process")?;
        let is_running = process.is_running();
        match self.fault {
            Fault::FullDisk => {
                let has_logged = |text| process.wait_for_line(text, Duration::ZERO);
                let has_run_out = has_logged("no space left on device") || has_logged("disk is full");
                ensure!(has_run_out, "the member has not run out of space");
            }
            Fault::Stop | Fault::Kill => ensure!(!is_running, "the member is still running"),
            _ if !is_running => bail!("the member has exited"),
            Fault::HungDisk | Fault::HungReads => {
                eprintln!("These threads wait for the disk: {:?}", self.threads_in_state('D')?);
                // A thread that waits for a working disk does not do so in every sample.
                for _ in 0..10 {
                    ensure!(
                        !self.threads_in_state('D')?.is_empty(),
                        "no thread of the member waits for the disk"
                    );
                    thread::sleep(Duration::from_millis(10));
                }
            }
            // `restart_proxy` has checked that the proxy was dialled.
            Fault::ProxyRestart => {}
            Fault::Pause => ensure!(!self.threads_in_state('T')?.is_empty(), "the member is not paused"),
            Fault::LargePackets | Fault::Partition => {
                ensure!(has_dropped_packets()?, "no packet was dropped")
            }
            Fault::NoDialIn | Fault::NoDialOut => {
                ensure!(has_dropped_packets()?, "no attempt to connect was dropped");
                for (dialer, listener) in self.blocked_dials() {
                    let mut command = cluster.network().launcher(dialer);
                    command.extend(["ss", "-Htn", "state", "established", "dst"].map(String::from));
                    command.push(listener.peer.to_string());
                    let connections = output_of(&command)?;
                    ensure!(connections.is_empty(), "a connection has survived: {connections}");
                }
            }
        }
        Ok(())
    }

    /// Diverts the peer connections of the member, in both directions, to a listener that closes each of them.
    fn restart_proxy(&self, cluster: &Cluster) -> Result<()> {
        let listener = TcpListener::bind((BRIDGE_IP, 0))?;
        listener.set_nonblocking(true)?;
        let proxy = listener.local_addr()?;
        let network = cluster.network();
        let links: Vec<_> =
            self.peers.iter().flat_map(|peer| [(peer, &self.addrs), (&self.addrs, peer)]).collect();
        let configure = |member, script: String| {
            output_of(&[network.launcher(member), vec!["nft".into(), script]].concat())
        };
        for (from, to) in &links {
            let (ip, port) = (to.peer.ip(), to.peer.port());
            configure(
                from,
                format!(
                    "add table ip proxy; add chain ip proxy out {{ type nat hook output priority 0; }}; \
                     add rule ip proxy out ip daddr {ip} tcp dport {port} dnat to {proxy}"
                ),
            )?;
        }
        let started = Instant::now();
        links.iter().try_for_each(|(from, to)| network.reset(from, to))?;
        let mut closed = 0;
        while started.elapsed() < PROXY_RESTART {
            closed += listener.incoming().map_while(Result::ok).count();
            thread::sleep(Duration::from_millis(1));
        }
        // Without the rules, the kernel would stop translating the connections that are already diverted.
        for member in self.peers.iter().chain([&self.addrs]) {
            configure(member, "insert rule ip proxy out accept".into())?;
        }
        // A connection that was diverted at the last moment must not be refused.
        listener.set_nonblocking(false)?;
        thread::spawn(move || listener.incoming().for_each(drop));
        ensure!(closed > 0, "no member has dialled the proxy");
        Ok(())
    }

    /// Returns the pairs of members of which the first cannot dial the second.
    fn blocked_dials(&self) -> impl Iterator<Item = (&MemberAddrs, &MemberAddrs)> {
        let is_inbound = self.fault == Fault::NoDialIn;
        self.peers.iter().map(move |peer| if is_inbound { (peer, &self.addrs) } else { (&self.addrs, peer) })
    }

    /// Returns the names of the member's threads that have `state`, which is one of the letters that `ps` shows.
    fn threads_in_state(&self, state: char) -> Result<Vec<String>> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.process_id))?.flatten();
        let statuses = threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok());
        let matching = statuses.filter(|status| status.contains(&format!("\nState:\t{state}")));
        Ok(matching
            .filter_map(|status| Some(status.lines().next()?.strip_prefix("Name:\t")?.to_owned()))
            .collect())
    }
}

impl Drop for Injection {
    fn drop(&mut self) {
        if self.fault == Fault::HungDisk {
            // This fails only if the file system was never frozen.
            let _ = run("fsfreeze", &["--unfreeze", &self.mount_point.display().to_string()]);
        }
    }
}

fn large_key(number: u32) -> Vec<u8> {
    format!("/large/{number:03}").into_bytes()
}

/// Writes `count` large values through the member at `address`, and returns the last revision.
fn write_large_values(address: SocketAddr, count: u32) -> Result<i64> {
    let mut client = Client::open(address)?;
    let mut random = Random::new(1);
    let value: Vec<u8> = (0..LARGE_VALUE_BYTES).map(|_| random.bits() as u8).collect();
    let (started, mut revision) = (Instant::now(), 0);
    for number in 0..count {
        thread::sleep((LARGE_VALUE_INTERVAL * number).saturating_sub(started.elapsed()));
        let response = expect_ok(client.put(&large_key(number), &value))?;
        revision = response.header.map_or(revision, |header| header.revision);
    }
    Ok(revision)
}

/// Sends a transaction that no member can apply without reading one of the oldest large values.
fn compare_old_value(address: SocketAddr) -> Result<()> {
    let is_not_empty = compare(
        large_key(8),
        CompareTarget::Value,
        CompareResult::Greater,
        TargetUnion::Value(Default::default()),
    );
    let request = txn([is_not_empty], [op(put("/compared", ""))], []);
    expect_ok(Client::open(address)?.txn(&request))?;
    Ok(())
}

/// Makes the bridge drop the packets that match one of `conditions`, which are in the syntax of nftables.
/// Packets of clients are not affected, because the bridge does not forward them.
fn drop_packets(conditions: &[String]) -> Result<()> {
    let mut script =
        "add table bridge fault; add chain bridge fault links { type filter hook forward priority 0; }"
            .to_owned();
    for condition in conditions {
        script += &format!("; add rule bridge fault links {condition} counter drop");
    }
    run("nft", &[&script]).context("cannot drop packets, which needs the package nftables")
}

fn has_dropped_packets() -> Result<bool> {
    let rules = output_of(&["nft", "list", "table", "bridge", "fault"].map(String::from))?;
    Ok(rules.lines().any(|rule| rule.contains("counter packets ") && !rule.contains("counter packets 0 ")))
}

/// Runs a program with its arguments, and returns its standard output without surrounding white space.
fn output_of(command: &[String]) -> Result<String> {
    let output = Command::new(&command[0]).args(&command[1..]).output();
    let output = output.with_context(|| format!("cannot run {}", command[0]))?;
    ensure!(output.status.success(), "{}: {}", command.join(" "), String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
