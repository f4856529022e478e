//! The faults of the outage benchmark and the soak: how each is injected and repaired, and what proves that it has
//! taken effect.
//!
//! Every fault is applied from outside, by the kernel, and is the same for etcd and Kontiki. The cluster must be on a
//! [bridge](super::network::Network::Bridge).

mod read_throttle;

use std::fs::{self, File};
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;

use crate::harness::client::{Client, expect_ok};
use crate::harness::cluster::Cluster;
use crate::harness::disk::Disk;
use crate::harness::network::{BRIDGE_IP, MemberAddrs, run};
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::harness::random::Random;
use crate::harness::requests::{compare, del_range, op, put, txn};

use read_throttle::ReadThrottle;

/// The number of values of 1 MiB that exceed what a new member has preallocated and what it buffers.
const FULL_DISK_VALUES_MAX: u32 = 192;
/// The time between two of these values.
const FULL_DISK_VALUE_INTERVAL: Duration = Duration::from_millis(40);
/// The number of large values that exceed the history which Kontiki keeps in its own memory.
const COLD_STORE_VALUES: u32 = 192;
const LARGE_VALUE_BYTES: usize = 128 << 10;
/// The time between two large values.
const LARGE_VALUE_INTERVAL: Duration = Duration::from_millis(5);
/// The time between two attempts to take the space that has become free on a full disk.
const REFILL_INTERVAL: Duration = Duration::from_millis(50);
/// The file that takes this space.
const SECOND_FILLER: &str = "second-filler";
/// The size above which packets are dropped, as on a path with a smaller MTU than its ends assume.
const PACKET_BYTES_MAX: usize = 1400;
/// The time for which a proxy closes connections, which is a little less than half the default election timeout.
const PROXY_RESTART: Duration = Duration::from_millis(400);

/// A fault of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// The disk is full.
    FullDisk,
    /// No write to the disk completes.
    HungDisk,
    /// No read from the disk completes.
    HungReads,
    /// The links to the peers lose large packets.
    LargePackets,
    /// The peers cannot open connections to the member.
    NoDialIn,
    /// The member cannot open connections to its peers.
    NoDialOut,
    /// A proxy between the member and its peers restarts.
    ProxyRestart,
    /// The process is stopped.
    Stop,
    /// The process is killed.
    Kill,
    /// The process is paused.
    Pause,
    /// The links to the peers lose all packets.
    Partition,
    /// The link between a follower and the leader loses all packets.
    BrokenLink,
}

impl Fault {
    /// Returns the sentences with which the report explains the fault.
    pub fn description(self) -> &'static str {
        match self {
            Fault::FullDisk => {
                "Other files keep taking all free blocks. Both servers preallocate space, so a further client then \
                 writes 25 MiB per second until the member refuses connections."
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
            Fault::BrokenLink => {
                "All packets between one follower and the leader are dropped. The other links work."
            }
        }
    }

    /// Returns whether the member's disk is unusable, so that it is not ready even if it still answers.
    pub fn breaks_disk(self) -> bool {
        matches!(self, Fault::FullDisk | Fault::HungDisk | Fault::HungReads)
    }

    /// Returns whether the fault drops packets between members until it is repaired.
    pub fn breaks_link(self) -> bool {
        matches!(
            self,
            Fault::LargePackets | Fault::NoDialIn | Fault::NoDialOut | Fault::Partition | Fault::BrokenLink
        )
    }
}

/// One fault on one member of a running cluster.
///
/// Dropping it releases the member's disk. That must happen before the cluster is dropped, because a process
/// that waits for its disk cannot be killed.
#[derive(Debug)]
pub struct Injection {
    fault: Fault,
    victim: usize,
    process_id: u32,
    mount_point: PathBuf,
    addrs: MemberAddrs,
    peers: Vec<MemberAddrs>,
    /// The number of lines that the member had logged before the fault.
    earlier_lines: usize,
    throttle: Option<ReadThrottle>,
    /// Dropping this ends the thread that keeps the disk full.
    refill: Option<Sender<()>>,
    threads: Vec<JoinHandle<()>>,
}

impl Injection {
    /// Takes the steps that must precede `fault` on the member with the index `victim`.
    ///
    /// # Errors
    ///
    /// Fails if the member has never run, or if a control group or the cold values cannot be created.
    pub fn prepare(fault: Fault, cluster: &mut Cluster, victim: usize) -> Result<Injection> {
        let mut peers: Vec<_> = cluster.members().iter().map(|member| member.addrs.clone()).collect();
        let addrs = peers.remove(victim);
        let member = &mut cluster.members()[victim];
        let process = member.process().context("the member has no process")?;
        let (process_id, earlier_lines) = (process.id(), process.lines().len());
        let mount_point = member.dir().to_owned();
        let mut injection = Injection {
            fault,
            victim,
            process_id,
            mount_point,
            addrs,
            peers,
            earlier_lines,
            throttle: None,
            refill: None,
            threads: Vec::new(),
        };
        if fault == Fault::HungReads {
            let throttle = injection.throttle.insert(ReadThrottle::new(process_id, &injection.mount_point)?);
            let revision = write_large_values(injection.peers[0].client, COLD_STORE_VALUES)?;
            cluster.wait_applied(revision)?;
            throttle.evict_page_cache()?;
        }
        Ok(injection)
    }

    /// Starts the fault. `disk` is the disk of the faulty member.
    ///
    /// # Errors
    ///
    /// Fails if the host lacks a program or a feature of the kernel that the fault needs.
    pub fn start(&mut self, cluster: &mut Cluster, disk: &Disk) -> Result<()> {
        let (ip, healthy) = (self.addrs.peer.ip(), self.peers[0].client);
        let (to, from) = (format!("ip daddr {ip}"), format!("ip saddr {ip}"));
        match self.fault {
            Fault::FullDisk => {
                let mut rest = File::create(self.mount_point.join(SECOND_FILLER))?;
                disk.fill()?;
                // A member may free some of its own space, which this thread takes until the fault ends.
                let (refill, ended) = mpsc::channel();
                self.refill = Some(refill);
                self.threads.push(thread::spawn(move || {
                    loop {
                        while rest.write_all(&[0; 4096]).is_ok() {}
                        if ended.recv_timeout(REFILL_INTERVAL) == Err(RecvTimeoutError::Disconnected) {
                            break;
                        }
                    }
                }));
                let faulty = self.addrs.client;
                self.threads.push(thread::spawn(move || write_until_refused(healthy, faulty)));
            }
            Fault::HungDisk => run("fsfreeze", &["--freeze", &self.mount_point.display().to_string()])?,
            Fault::HungReads => {
                self.throttle.as_ref().expect("the fault was prepared").stop_reads()?;
                // The fault may keep this transaction from being answered.
                self.threads.push(thread::spawn(move || drop(compare_old_value(healthy))));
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
            Fault::BrokenLink => {
                let leader = cluster.wait_leader()?;
                let leader = cluster.members()[leader].addrs.peer.ip();
                drop_packets(&[format!("{to} ip saddr {leader}"), format!("{from} ip daddr {leader}")])?;
            }
        }
        Ok(())
    }

    /// Ends the fault, and waits for the requests that it has sent. [`delete_large_values`] removes what they wrote.
    ///
    /// # Errors
    ///
    /// Fails for a fault of the process or the proxy, which has no repair, and if a repair fails.
    ///
    /// # Panics
    ///
    /// Panics if a thread of the fault has panicked.
    pub fn repair(mut self, disk: &Disk) -> Result<()> {
        let (fault, second_filler) = (self.fault, self.mount_point.join(SECOND_FILLER));
        let threads = std::mem::take(&mut self.threads);
        drop(self);
        threads.into_iter().for_each(|thread| thread.join().expect("a thread of the fault has panicked"));
        match fault {
            Fault::FullDisk => disk.free().and_then(|()| fs::remove_file(second_filler))?,
            Fault::HungDisk | Fault::HungReads => {}
            Fault::LargePackets
            | Fault::NoDialIn
            | Fault::NoDialOut
            | Fault::Partition
            | Fault::BrokenLink => {
                run("nft", &["delete table bridge fault"])?;
            }
            Fault::ProxyRestart | Fault::Stop | Fault::Kill | Fault::Pause => {
                bail!("{fault:?} has no repair")
            }
        }
        Ok(())
    }

    /// Checks that the fault has reached the member and is still in place.
    ///
    /// # Errors
    ///
    /// Fails if it has not, or is not.
    pub fn verify(&self, cluster: &mut Cluster) -> Result<()> {
        let process = cluster.members()[self.victim].process().context("the member has no process")?;
        let is_running = process.is_running();
        match self.fault {
            Fault::FullDisk => {
                let lines = process.lines();
                let has_logged = |text| lines.iter().skip(self.earlier_lines).any(|line| line.contains(text));
                let has_run_out = has_logged("no space left on device") || has_logged("disk is full");
                ensure!(has_run_out, "the member has not run out of space");
            }
            Fault::Stop | Fault::Kill => ensure!(!is_running, "the member is still running"),
            _ if !is_running => bail!("the member has exited"),
            Fault::HungDisk | Fault::HungReads => {
                // A thread that waits for a working disk does not do so in every sample.
                for _ in 0..10 {
                    ensure!(
                        !self.threads_in_state('D')?.is_empty(),
                        "no thread of the member waits for the disk"
                    );
                    thread::sleep(Duration::from_millis(10));
                }
                eprintln!("These threads wait for the disk: {:?}", self.threads_in_state('D')?);
            }
            // `restart_proxy` has checked that the proxy was dialled.
            Fault::ProxyRestart => {}
            Fault::Pause => ensure!(!self.threads_in_state('T')?.is_empty(), "the member is not paused"),
            Fault::LargePackets | Fault::Partition | Fault::BrokenLink => {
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

/// Returns the request that deletes the large values which some faults write.
pub fn delete_large_values() -> pb::DeleteRangeRequest {
    del_range("/large/", "/large0")
}

fn large_key(number: u32) -> Vec<u8> {
    format!("/large/{number:03}").into_bytes()
}

/// Writes `count` large values through the member at `address`, and returns the last revision.
fn write_large_values(address: SocketAddr, count: u32) -> Result<i64> {
    let mut client = Client::open(address)?;
    let value = Random::new(1).bytes(LARGE_VALUE_BYTES);
    let (started, mut revision) = (Instant::now(), 0);
    for number in 0..count {
        thread::sleep((LARGE_VALUE_INTERVAL * number).saturating_sub(started.elapsed()));
        let response = expect_ok(client.put(&large_key(number), &value))?;
        revision = response.header.map_or(revision, |header| header.revision);
    }
    Ok(revision)
}

/// Writes large values through the member at `healthy` until the one at `faulty` refuses connections. With a full
/// disk, etcd does so because it exits, and Kontiki once it can no longer serve.
fn write_until_refused(healthy: SocketAddr, faulty: SocketAddr) {
    let (value, mut client) = (Random::new(1).bytes(1 << 20), None);
    for number in 0..FULL_DISK_VALUES_MAX {
        let started = Instant::now();
        if TcpStream::connect(faulty).is_err() {
            return eprintln!("The member refuses connections after {number} MiB.");
        }
        // A change of the leader may make a write fail.
        client = client.or_else(|| Client::open(healthy).ok());
        client.take_if(|client| client.put(&large_key(number), &value).is_err());
        thread::sleep(FULL_DISK_VALUE_INTERVAL.saturating_sub(started.elapsed()));
    }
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
