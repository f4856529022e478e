//! Measures how long writes pause when a cluster of three is switched from etcd, and when it is rolled back, with
//! the procedures of `docs/guides/migrate-from-etcd.md`.
//!
//! Clients that know all endpoints write all the time, and the pause is the longest time in which none of them had
//! a write acknowledged. Every member also has an open watch, which delays a graceful exit of etcd. The members
//! share one host, so conversions that run together compete for its disk and processors.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::background::on_threads;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{op, put, txn};
use kontiki_tests::harness::rollback::roll_back;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Process};
use kontiki_tests::harness::wait::wait_until;
use kontiki_tests::harness::watcher::Watcher;
use rustix::process::Signal;

use crate::report::{Report, describe_setup, list_seconds};
use crate::write_gap::longest_gap;

/// The log message of a switched member that has no quorum of switched members yet.
const KONTIKI_WAITING: &str = "waiting for more members to be switched";
/// The log message of an etcd member that has opened its files and its peer port.
const ETCD_WAITING: &str = "serving peer traffic";
/// The length of a stored value, which is typical of a Kubernetes object.
const VALUE_BYTES: usize = 2048;
/// The number of puts in each transaction that fills the store.
const BATCH_KEYS: u64 = 16;
/// The number of clients that fill the store.
const FILL_CLIENTS: u64 = 8;
/// The time after which a client gives up a write and sends another. A member that has lost its leader holds
/// a write for several seconds, which would lengthen the measured pause.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time after which a step is considered to hang. It allows for the import of a large store.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);
/// The time that the guide gives etcd between SIGTERM and SIGKILL.
const KILL_DELAY: Duration = Duration::from_millis(300);
/// The size of a small store, up to which [`PAUSE_TARGET`] applies.
const SMALL_MIB: u64 = 8;
/// The target for the pause during a switch from etcd.
const PAUSE_TARGET: Duration = Duration::from_secs(3);

/// The command-line options of the measurement.
#[derive(Debug, clap::Args)]
#[group(id = "switch-outage")]
pub(crate) struct Options {
    /// For switch-outage: the sizes of etcd's database. The disk needs space for 15 times the largest
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [SMALL_MIB, 1024])]
    database_mib: Vec<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Switch,
    Rollback,
}

/// Measures both directions for each size of the database, and writes the report to `path`.
pub(crate) fn run(
    subject: &Binary,
    options: &Options,
    rounds: u32,
    path: &Path,
    report: &mut Report,
) -> Result<()> {
    let mut text = format!(
        "# The switch from etcd, and the rollback\n\n\
         `cargo xtask targets switch-outage` wrote this report. The figures are the longest pause in writes of each \
         round.\nAll three members share the host, and each has an open watch.\n\n{}\n\
         | Database | etcd to Kontiki | Kontiki to etcd |\n|---|---|---|\n",
        describe_setup(subject)?
    );
    for &size_mib in &options.database_mib {
        let scratch = Scratch::new("switch-outage")?;
        let mut members = Members::start(subject, size_mib, &scratch)?;
        let leader = members.cluster.wait_leader()?;
        let filled_mib = fill(members.cluster.clients()[leader], size_mib << 20)? >> 20;
        println!("  with a database of {filled_mib} MiB");
        let (mut switches, mut rollbacks) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            switches.push(members.measure(Direction::Switch)?);
            rollbacks.push(members.measure(Direction::Rollback)?);
        }
        text +=
            &format!("| {filled_mib} MiB | {} | {} |\n", list_seconds(&switches), list_seconds(&rollbacks));
        if let Some(&longest) = switches.iter().max().filter(|_| size_mib <= SMALL_MIB) {
            report.at_most("longest pause during the switch of a small store", longest, PAUSE_TARGET);
        }
    }
    println!("\n{text}");
    fs::write(path, text).with_context(|| format!("cannot write the report {}", path.display()))
}

/// Writes new keys until the database has `size_bytes`, and returns its actual size.
fn fill(address: SocketAddr, size_bytes: u64) -> Result<u64> {
    let size = |client: &mut Client| expect_ok(client.status()).map(|status| status.db_size as u64);
    let next_key = AtomicU64::new(0);
    let write = |seed| -> Result<()> {
        let (mut client, mut random) = (Client::open(address)?, Random::new(seed));
        while size(&mut client)? < size_bytes {
            let mut request = txn([], [], []);
            for _ in 0..BATCH_KEYS {
                let key = format!("/registry/objects/{:012}", next_key.fetch_add(1, Ordering::Relaxed));
                let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| random.bits().to_le_bytes()).collect();
                request.success.push(op(put(key, value)));
            }
            // A write may time out while the disk is busy. Only the resulting size matters.
            if let Err(status) = client.txn(&request)? {
                ensure!(status.code == 14, "filling the store failed: {status:?}");
            }
        }
        Ok(())
    };
    on_threads(FILL_CLIENTS, write)?;
    Ok(size(&mut Client::open(address)?)?)
}

/// A cluster, and the two servers that its members run in turn.
struct Members {
    cluster: Cluster,
    subject: Binary,
    etcd: Binary,
}

impl Members {
    /// Starts three etcd members with room for a database of `size_mib` MiB.
    fn start(subject: &Binary, size_mib: u64, scratch: &Scratch) -> Result<Members> {
        let quota = format!("--quota-backend-bytes={}", (2048 + 2 * size_mib) << 20);
        // The snapshot count is kubeadm's. It limits the part of the WAL that a restart and an import read.
        let flags = [quota.as_str(), "--snapshot-count=10000"];
        let [subject, etcd] = [subject.clone(), Binary::etcd()?].map(|binary| binary.with_flags(&flags));
        let cluster = Cluster::start(&etcd, Network::Loopback, scratch.path(), 3)?;
        Ok(Members { cluster, subject, etcd })
    }

    /// Moves all members to the other server, and returns the longest pause in writes.
    fn measure(&mut self, direction: Direction) -> Result<Duration> {
        let Members { cluster, subject, etcd } = self;
        let leader = cluster.wait_leader()?;
        let revision = revision(cluster, leader)?;
        cluster.wait_applied(revision)?;
        // The watchers reconnect to their member until they are dropped.
        let _watchers: Vec<Watcher> =
            cluster.clients().into_iter().map(|member| Watcher::resuming(&[member], 0, revision)).collect();
        cluster.use_binary(if direction == Direction::Switch { subject.clone() } else { etcd.clone() });
        // The leader goes last, so that all rounds start from the same situation.
        let order = [1, 2, 0].map(|offset| (leader + offset) % 3);
        let pause =
            longest_gap(cluster, |cluster| Procedure { cluster, subject, etcd, direction }.follow(order))?;
        println!("  {direction:?}: writes paused for {pause:.2?}");
        if direction == Direction::Rollback {
            for member in cluster.members() {
                fs::remove_dir_all(member.dir().join("data/member/kontiki.1"))?;
            }
        }
        Ok(pause)
    }
}

fn revision(cluster: &Cluster, index: usize) -> Result<i64> {
    let status = expect_ok(Client::open(cluster.clients()[index])?.status())?;
    Ok(status.header.unwrap_or_default().revision)
}

/// The operator's steps in one direction.
struct Procedure<'a> {
    cluster: &'a mut Cluster,
    subject: &'a Binary,
    etcd: &'a Binary,
    direction: Direction,
}

impl Procedure<'_> {
    /// Changes the first member of `order` as a trial, and then the others together.
    fn follow(&mut self, order: [usize; 3]) -> Result<()> {
        let is_switch = self.direction == Direction::Switch;
        self.replace(&order[..1], None)?;
        let waiting = if is_switch { KONTIKI_WAITING } else { ETCD_WAITING };
        ensure!(
            self.process(order[0]).wait_for_line(waiting, STEP_TIMEOUT),
            "the first member does not wait for a quorum: {:?}",
            self.cluster.members()[order[0]].log()
        );
        // The trial member must have missed some writes, as it does in a cluster that is in use.
        self.wait_for_write(order[2])?;
        let started = Instant::now();
        self.replace(&order[1..], is_switch.then_some(KILL_DELAY))?;
        order.iter().try_for_each(|&index| self.wait_for_write(index))?;
        println!("    all members accepted writes after {:.2?}", started.elapsed());
        Ok(())
    }

    fn process(&mut self, index: usize) -> &mut Process {
        self.cluster.members()[index].process().expect("every member has been launched")
    }

    /// Stops the members `indexes`, and launches the other server on them when all have exited. Those that still run
    /// after `kill_delay` are killed.
    fn replace(&mut self, indexes: &[usize], kill_delay: Option<Duration>) -> Result<()> {
        let started = Instant::now();
        indexes.iter().try_for_each(|&index| self.process(index).signal(Signal::TERM))?;
        if let Some(delay) = kill_delay {
            std::thread::sleep(delay);
            for &index in indexes {
                if self.process(index).is_running() {
                    self.process(index).signal(Signal::KILL)?;
                }
            }
        }
        wait_until(STEP_TIMEOUT, || indexes.iter().all(|&index| !self.process(index).is_running()))
            .context("a member did not exit")?;
        println!("    members {indexes:?} had exited after {:.2?}", started.elapsed());
        if self.direction == Direction::Rollback {
            let flags: Vec<_> = indexes.iter().map(|&index| self.cluster.members()[index].flags()).collect();
            let (subject, etcd) = (self.subject, self.etcd);
            on_threads(flags.len() as u64, |number| roll_back(subject, etcd, &flags[number as usize]))?;
            println!("    they were rolled back after {:.2?}", started.elapsed());
        }
        Ok(indexes.iter().try_for_each(|&index| self.cluster.launch(index))?)
    }

    fn wait_for_write(&mut self, index: usize) -> Result<()> {
        let (address, mut has_written) = (self.cluster.clients()[index], false);
        wait_until(STEP_TIMEOUT, || {
            has_written = try_write(address).is_ok();
            has_written || !self.process(index).is_running()
        });
        ensure!(has_written, "member {index} accepts no write: {:?}", self.cluster.members()[index].log());
        Ok(())
    }
}

fn try_write(address: SocketAddr) -> std::io::Result<()> {
    let mut client = Client::open(address)?;
    client.conn().set_read_timeout(WRITE_TIMEOUT)?;
    expect_ok(client.put(b"/probe", b"")).map(drop)
}
