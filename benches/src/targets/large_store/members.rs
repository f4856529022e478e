//! The members that hold the large store, each with a memory limit and a port for mutual TLS.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Result, ensure};
use kontiki_tests::harness::certificates::{self, CertificateAuthority};
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::memory::{MemoryGroup, anonymous_bytes};
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::free_ports;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::wait_until;
use kontiki_tests::harness::wire::Conn;
use rustls::ClientConfig;

use super::STEP_TIMEOUT;
use super::reads::Reads;
use crate::disk_space::allocated_bytes;

/// The TLS port of one member, and the client certificate for it.
#[derive(Clone, Debug)]
pub(super) struct Endpoint(SocketAddr, Arc<ClientConfig>);

impl Endpoint {
    pub(super) fn connect(&self) -> io::Result<Conn> {
        Conn::open_tls(self.0, &self.1)
    }
}

/// The TLS port, the memory limit and the flags of one member.
#[derive(Debug)]
struct Host {
    endpoint: Endpoint,
    group: MemoryGroup,
    /// The program with the member's own flags, which starts in `group`.
    binary: Binary,
}

/// A cluster whose members have memory limits.
#[derive(Debug)]
pub(super) struct Members {
    /// It comes before `hosts`, so that its processes are killed before their control groups are removed.
    cluster: Cluster,
    hosts: Vec<Host>,
    dir: PathBuf,
}

/// The resources that the members have used.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// The bytes read from disk, the bytes written to it, and the CPU time in clock ticks, by process ID.
    totals: BTreeMap<u32, [u64; 3]>,
    /// The largest anonymous memory among the members.
    anonymous_bytes: u64,
    /// The largest data directory among the members.
    pub directory_bytes: u64,
}

impl Usage {
    /// Describes the usage between `earlier` and this sample.
    pub(super) fn since(&self, earlier: &Usage) -> String {
        if self.totals.is_empty() {
            return "no member is running".into();
        }
        let [read, written, ticks] = [0, 1, 2].map(|field| {
            let before = |id| earlier.totals.get(id).map_or(0, |totals| totals[field]);
            self.totals.iter().map(|(id, totals)| totals[field] - before(id)).sum::<u64>()
        });
        format!(
            "read {} MB, wrote {} MB, {:.1} CPU-seconds; anonymous memory {} MB, directory {} MB",
            read / 1_000_000,
            written / 1_000_000,
            ticks as f64 / rustix::param::clock_ticks_per_second() as f64,
            self.anonymous_bytes / 1_000_000,
            self.directory_bytes / 1_000_000,
        )
    }
}

impl Members {
    /// Starts `count` members in `dir`, each limited to `memory_bytes`.
    pub(super) fn start(binary: &Binary, dir: &Path, count: usize, memory_bytes: u64) -> Result<Members> {
        let authority = CertificateAuthority::new("large-store");
        let files = authority.issue("server", &["localhost", "127.0.0.1"]).write(dir, "server")?;
        fs::write(dir.join("ca.crt"), authority.pem())?;
        let config = certificates::client(&authority, Some(&authority.issue("client", &[])), &["h2"]);
        let cluster = Cluster::start(binary, Network::Loopback, dir, count)?;
        let mut members = Members { cluster, hosts: Vec::new(), dir: dir.into() };
        for (index, plain) in members.cluster.clients().into_iter().enumerate() {
            let ([port], group) = (free_ports()?, MemoryGroup::new(memory_bytes)?);
            let secure = SocketAddr::from(([127, 0, 0, 1], port));
            let binary = group.wrap(binary).with_flags(&[
                &format!("--listen-client-urls=http://{plain},https://{secure}"),
                &format!("--cert-file={}", files.certificate.display()),
                &format!("--key-file={}", files.key.display()),
                &format!("--trusted-ca-file={}", dir.join("ca.crt").display()),
                "--client-cert-auth",
            ]);
            members.hosts.push(Host { endpoint: Endpoint(secure, Arc::clone(&config)), group, binary });
            members.restart(index)?;
        }
        Ok(members)
    }

    pub(super) fn count(&self) -> usize {
        self.hosts.len()
    }

    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        self.hosts.iter().map(|host| host.endpoint.clone()).collect()
    }

    pub(super) fn leader(&self) -> Result<Endpoint> {
        Ok(self.hosts[self.cluster.wait_leader()?].endpoint.clone())
    }

    /// Returns the index of a member that is not the leader, unless there is only one.
    fn follower(&self) -> Result<usize> {
        Ok((self.cluster.wait_leader()? + 1) % self.count())
    }

    /// Kills a follower or the only member, and starts it again.
    pub(super) fn kill_and_restart(&mut self) -> Result<()> {
        self.restart(self.follower()?)
    }

    fn restart(&mut self, index: usize) -> Result<()> {
        self.cluster.kill(index)?;
        self.cluster.use_binary(self.hosts[index].binary.clone());
        self.cluster.launch(index)?;
        self.wait_for_read(index)
    }

    /// Removes a follower with its data, and adds an empty member in its place.
    pub(super) fn replace(&mut self) -> Result<()> {
        let index = self.follower()?;
        let (member, host) = (self.cluster.remove(index)?, self.hosts.remove(index));
        self.cluster.use_binary(host.binary.clone());
        self.hosts.push(host);
        let index = self.cluster.add_without_waiting(Some(member), false)?;
        self.wait_for_read(index)
    }

    fn wait_for_read(&mut self, index: usize) -> Result<()> {
        let read = || expect_ok(Client::from(self.hosts[index].endpoint.connect()?).range(&get("/")));
        let process = self.cluster.members()[index].process().expect("the member has been launched");
        wait_until(STEP_TIMEOUT, || read().is_ok() || !process.is_running());
        Ok(read().map(drop)?)
    }

    /// Kills all members and deletes their data.
    pub(super) fn destroy(&mut self) -> Result<()> {
        for index in 0..self.count() {
            self.cluster.kill(index)?;
            fs::remove_dir_all(self.cluster.members()[index].dir().join("data"))?;
        }
        Ok(())
    }

    /// Restores `snapshot` into a new directory, under the memory limit of a member.
    pub(super) fn restore(&mut self, snapshot: &Path) -> Result<()> {
        let mut tool = Binary { flags: Vec::new(), ..self.hosts[0].binary.clone() };
        let data_dir = format!("--data-dir={}", self.dir.join("restored").display());
        let mut args = vec!["snapshot", "restore", snapshot.to_str().expect("the path is UTF-8"), &data_dir];
        if tool.is_kontiki()? {
            args.insert(0, "utl");
            args.push("--bump-revision=0");
        } else {
            tool.path.set_file_name("etcdutl");
        }
        let outcome = tool.run(&args, STEP_TIMEOUT)?;
        ensure!(outcome.status.success(), "{outcome:?}");
        Ok(())
    }

    /// Samples the members that are running.
    pub(super) fn usage(&mut self) -> Usage {
        let mut usage = Usage::default();
        for member in self.cluster.members() {
            let id = member.process().expect("the member has been launched").id();
            usage.totals.extend(process_totals(id).map(|totals| (id, totals)));
            usage.anonymous_bytes = usage.anonymous_bytes.max(anonymous_bytes(id).unwrap_or(0));
            usage.directory_bytes = usage.directory_bytes.max(allocated_bytes(member.dir()));
        }
        usage
    }

    /// Samples the bytes that the members have read. `usage` must have been sampled just before.
    pub(super) fn reads(&self, usage: &Usage) -> Result<Reads> {
        let mut reads = Reads::default();
        for address in self.cluster.clients() {
            reads.add_metrics(&http_get(address, "/metrics")?)?;
        }
        reads.disk_bytes = usage.totals.values().map(|[read, ..]| read).sum();
        Ok(reads)
    }

    pub(super) fn oom_kills(&self) -> u64 {
        self.hosts.iter().filter_map(|host| host.group.oom_kills()).sum()
    }

    /// Returns the cumulative histogram of the durations of all members' event-loop iterations, as pairs of an
    /// upper bound in seconds and a count. It is empty for etcd.
    pub(super) fn iteration_counts(&self) -> Result<Vec<(String, u64)>> {
        let mut counts: Vec<(String, u64)> = Vec::new();
        for address in self.cluster.clients() {
            let metrics = http_get(address, "/metrics")?;
            let buckets = metrics.lines().filter_map(|line| {
                line.strip_prefix("kontiki_event_loop_iteration_duration_seconds_bucket{le=\"")?
                    .split_once("\"} ")
            });
            for (index, (bound, count)) in buckets.enumerate() {
                counts.extend((index == counts.len()).then(|| (bound.to_owned(), 0)));
                counts[index].1 += count.parse::<u64>()?;
            }
        }
        Ok(counts)
    }

    pub(super) fn print_last_log_lines(&mut self) {
        for member in self.cluster.members() {
            let log = member.log();
            log[log.len().saturating_sub(10)..].iter().for_each(|line| println!("    | {line}"));
        }
    }
}

/// Returns the bytes that a process has read and written, and its CPU time in clock ticks.
fn process_totals(id: u32) -> Option<[u64; 3]> {
    let [io, stat] = ["io", "stat"].map(|file| fs::read_to_string(format!("/proc/{id}/{file}")).ok());
    let (io, stat) = (io?, stat?);
    let field = |name| io.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
    let ticks = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2).map(|ticks| ticks.parse::<u64>().ok());
    Some([field("read_bytes: ")?, field("write_bytes: ")?, ticks.sum::<Option<u64>>()?])
}
