//! Checks `kontiki backup` against a running cluster, with faults of the target, the cluster and the backup
//! process.
//!
//! The tests record the source's `HashKV` at random revisions. After each fault, the backup must catch up and
//! pass `backup verify`. At the end, members are restored at some of those revisions, and must have the same
//! hashes.

mod comparison;
pub(crate) mod encryption;
mod large;
mod members;
mod mistakes;
mod random;
mod read_back;
mod readiness;
mod source;
mod stopping;
mod storage;
mod timelines;
mod unwatched;

use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kontiki_tests::harness::auth::call_auth;
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::memory::anonymous_bytes;
use kontiki_tests::harness::network::{self, Network};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{del_range, op, put, range, txn};
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::server::{Binary, Process, Server, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::workload::{LEASE_TTL, current_revision};
use rustix::process::Signal;
use serde_json::Value;

use self::source::{Sample, Source};
use self::storage::Storage;
use crate::subject;

/// The time after which a backup that should have made progress is considered to hang. It exceeds the time
/// for which a process waits before it takes over from another one.
pub(crate) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);

/// The flag for frequent snapshots, so that restores start from many different ones.
const FREQUENT: &str = "--snapshot-interval=3s";

/// A part of the warning about a restore that gives the cluster its old ID.
const SAME_ID: &str = "which a cluster in the backup has too";

/// The source and the target of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    /// One member is backed up to a directory.
    OneMember,
    /// Three members are backed up to a directory on a file system of its own.
    ThreeMembers,
    /// Three members are backed up to a MinIO server.
    S3,
    /// Three members of etcd are backed up to a directory on a file system of its own.
    FromEtcd,
}

impl Variant {
    /// Returns whether the variant has three members, and runs in private network and mount namespaces.
    fn is_large(self) -> bool {
        self != Variant::OneMember
    }
}

/// Defines a test of `scenario` for each large [`Variant`], and for the small one too if it is named.
macro_rules! test_variants {
    ($scenario:ident $(, also $small:ident)?) => {
        mod $scenario {
            use super::{Check, Result, Variant};

            $(
                #[test]
                fn $small() -> Result<()> {
                    super::$scenario(&mut Check::start(Variant::OneMember)?)
                }
            )?

            #[test]
            #[ignore = "needs root"]
            fn three_members() -> Result<()> {
                super::$scenario(&mut Check::start(Variant::ThreeMembers)?)
            }

            #[test]
            #[ignore = "needs root and MinIO"]
            fn s3() -> Result<()> {
                super::$scenario(&mut Check::start(Variant::S3)?)
            }

            #[test]
            #[ignore = "needs root"]
            fn from_etcd() -> Result<()> {
                super::$scenario(&mut Check::start(Variant::FromEtcd)?)
            }
        }
    };
}

test_variants!(wrong_settings_end_the_first_start, also one_member);

/// None of the failed starts may leave a backup in the target.
fn wrong_settings_end_the_first_start(check: &mut Check) -> Result<()> {
    mistakes::end_the_first_start(&check.tool, &check.source_binary, &check.storage)?;
    let (succeeded, output) = check.try_command("list", &[])?;
    assert!(!succeeded && output.contains("holds no backup"), "the list of an empty target: {output}");
    Ok(())
}

test_variants!(newest_point_is_compared_with_the_cluster, also one_member);

fn newest_point_is_compared_with_the_cluster(check: &mut Check) -> Result<()> {
    comparison::compare_until_a_compaction(check)
}

test_variants!(killed_backup_continues_its_chain, also one_member);

fn killed_backup_continues_its_chain(check: &mut Check) -> Result<()> {
    check.expect_no_gap_after(Check::kill_the_backup)
}

test_variants!(encryption_is_turned_on_rotated_and_turned_off, also one_member);

fn encryption_is_turned_on_rotated_and_turned_off(check: &mut Check) -> Result<()> {
    encryption::change_the_recipients(check)
}

test_variants!(unreachable_target_leaves_no_gap, also one_member);

fn unreachable_target_leaves_no_gap(check: &mut Check) -> Result<()> {
    check.expect_no_gap_after(|check, backup| {
        check.interrupt_the_target(backup, "cannot write", |storage, is_faulty| {
            storage.set_reachable(!is_faulty)
        })
    })
}

test_variants!(full_target_leaves_no_gap);

fn full_target_leaves_no_gap(check: &mut Check) -> Result<()> {
    let text = if check.variant == Variant::S3 { "XMinioStorageFull" } else { "No space left on device" };
    check.expect_no_gap_after(|check, backup| {
        check.interrupt_the_target(backup, text, |storage, is_faulty| storage.set_full(is_faulty))
    })
}

test_variants!(killed_leaders_leave_no_gap);

fn killed_leaders_leave_no_gap(check: &mut Check) -> Result<()> {
    check.expect_no_gap_after(Check::kill_each_leader)
}

test_variants!(frozen_members_leave_no_gap);

/// The backup's timeout is 30 seconds here, and it must not wait for that.
fn frozen_members_leave_no_gap(check: &mut Check) -> Result<()> {
    check.expect_no_gap_after(|check, backup| {
        for index in 0..3 {
            check.cluster.pause(index, true)?;
            check.source.client = Client::open(check.cluster.clients()[check.cluster.wait_leader()?])?;
            check.write_and_verify(&backup)?;
            check.cluster.pause(index, false)?;
        }
        backup.wait_for_line("does not respond; following")?;
        assert_eq!(backup.count_lines("no response within"), 0, "the backup has waited for a timeout");
        Ok(backup)
    })
}

test_variants!(emptied_target_is_noticed_and_filled_again, also one_member);

fn emptied_target_is_noticed_and_filled_again(check: &mut Check) -> Result<()> {
    let backup = check.start_backup(&[])?;
    backup.wait_for_revision(1)?;
    check.storage.empty()?;
    // The next listing is due only after the timeout of this wait.
    backup.wait_for_line("objects have disappeared")?;
    let is_saved = backup.metric("last_success_timestamp_seconds") > Some(0.0);
    assert!(!is_saved || !check.ranges()?.is_empty(), "the metrics report a backup that is gone");
    backup.wait("another snapshot", || backup.count_lines("saved a snapshot") > 1)?;
    // The cluster is idle, so only the loss itself can have caused a new segment.
    check.command("verify", &[])?;
    assert_eq!(backup.count_lines("objects have disappeared"), 1, "one loss was reported several times");
    check.stop(backup)?;
    check.restore_at_random_revisions()
}

#[test]
fn backup_releases_its_memory_after_it_has_caught_up() -> Result<()> {
    const IDLE_BYTES_MAX: u64 = 24 << 20;
    let (mut check, mut random) = (Check::start(Variant::OneMember)?, Random::new(1));
    let backup = check.start_backup(&[])?;
    backup.wait_for_revision(1)?;
    backup.process.signal(Signal::STOP)?;
    for _ in 0..1000 {
        expect_ok(check.source.client.put(b"key", &random.bytes(64 << 10)))?;
    }
    backup.process.signal(Signal::CONT)?;
    backup.wait_for_revision(current_revision(&mut check.source.client)?)?;
    let used = || anonymous_bytes(backup.process.id()).expect("the backup is running");
    let is_released = wait_until(HANG_TIMEOUT, || used() <= IDLE_BYTES_MAX).is_some();
    assert!(is_released, "the idle backup uses {} MiB", used() >> 20);
    Ok(())
}

/// The file system fails without writing its cache, as in a power cut. It must hold every revision that the backup
/// has reported as saved.
#[test]
#[ignore = "needs root"]
fn power_cut_loses_no_saved_revision() -> Result<()> {
    network::enter()?;
    let check = &mut Check::start(Variant::OneMember)?;
    let mut disk = Disk::mount(Path::new(&check.storage.url()))?;
    for _ in 0..6 {
        let mut backup = check.start_backup(&["--snapshot-interval=1s"])?;
        backup.wait_for_revision(1)?;
        check.source.write(20)?;
        backup.wait_for_revision(check.source.revision)?;
        let cut_at = Instant::now() + Duration::from_millis(check.source.random.below(2500));
        while Instant::now() < cut_at {
            check.source.write(5)?;
        }
        disk.fail()?;
        let saved = backup.metric("revision").unwrap_or(f64::MAX) as i64;
        backup.process.kill()?;
        disk.repair()?;
        check.command("verify", &[])?;
        let ranges = check.ranges()?;
        assert!(matches!(ranges[..], [[_, last]] if last >= saved), "revision {saved} is not in {ranges:?}");
        let sample =
            check.source.samples.iter().rfind(|sample| sample.revision <= saved).expect("there are samples");
        check.restore_and_compare(*sample, &[&format!("--to-revision={}", sample.revision)])?;
    }
    Ok(())
}

test_variants!(second_process_yields_and_takes_over);

fn second_process_yields_and_takes_over(check: &mut Check) -> Result<()> {
    check.expect_no_gap_after(Check::compete)
}

test_variants!(each_chain_restores_its_own_history, also one_member);

/// A compaction that overtakes the backup begins a second chain, and a restore of the source begins a third.
/// Each step relies on the chains of the earlier ones.
fn each_chain_restores_its_own_history(check: &mut Check) -> Result<()> {
    check.expect_no_gap_after(|_, backup| Ok(backup))?;
    check.overtake_with_a_compaction()?;
    check.restore_at_random_revisions()?;
    check.change_users_and_restore_to_a_time()?;
    check.restore_the_source()?;
    check.inspect_the_files()?;
    if check.variant.is_large() {
        check.kill_during_a_snapshot()?;
    }
    Ok(())
}

/// A process of `kontiki backup run`.
pub(crate) struct Backup {
    pub process: Process,
    metrics: SocketAddr,
}

impl Backup {
    pub(crate) fn start(tool: &Binary, to: &str, endpoints: &[SocketAddr], flags: &[&str]) -> Result<Backup> {
        let metrics = SocketAddr::from(([127, 0, 0, 1], free_ports::<1>()?[0]));
        let endpoints: Vec<String> = endpoints.iter().map(SocketAddr::to_string).collect();
        let (endpoints, address) = (endpoints.join(","), metrics.to_string());
        let args = ["backup", "run", "--to", to, "--endpoints", &endpoints, "--listen-metrics", &address];
        Ok(Backup { process: tool.spawn([&args[..], flags].concat())?, metrics })
    }

    fn metric(&self, name: &str) -> Option<f64> {
        let text = http_get(self.metrics, "/metrics").ok()?;
        text.lines()
            .find_map(|line| line.strip_prefix("kontiki_backup_")?.strip_prefix(name)?.trim().parse().ok())
    }

    fn wait(&self, what: &str, holds: impl FnMut() -> bool) -> Result<()> {
        assert!(
            wait_until(PROGRESS_TIMEOUT, holds).is_some(),
            "timed out waiting for {what}. The backup has logged:\n{}",
            self.process.lines().join("\n")
        );
        Ok(())
    }

    pub(crate) fn wait_for_revision(&self, revision: i64) -> Result<()> {
        self.wait(&format!("revision {revision}"), || self.metric("revision") >= Some(revision as f64))
    }

    /// Sends SIGTERM, and requires the status of a partial result with `text` in the last line of the log.
    fn expect_partial_stop(&mut self, text: &str) -> Result<()> {
        let (status, lines) = (self.process.terminate()?, self.process.lines());
        let has_text = lines.last().is_some_and(|line| line.contains(text));
        assert!(status.and_then(|status| status.code()) == Some(3) && has_text, "{status:?}: {lines:#?}");
        Ok(())
    }

    fn count_lines(&self, text: &str) -> usize {
        self.process.lines().iter().filter(|line| line.contains(text)).count()
    }

    fn wait_for_line(&self, text: &str) -> Result<()> {
        self.wait(&format!("{text:?}"), || self.count_lines(text) > 0)
    }
}

/// The state of a test. The order of the fields ends the processes before their directory is deleted.
struct Check {
    variant: Variant,
    /// The program under test, with access to the storage.
    tool: Binary,
    /// The program that serves restored data directories.
    server: Binary,
    /// The program that the cluster runs.
    source_binary: Binary,
    cluster: Cluster,
    storage: Storage,
    source: Source,
    /// The `--identity` flags of every `restore` and `verify`.
    identities: Vec<String>,
    _scratch: Scratch,
}

impl Check {
    fn start(variant: Variant) -> Result<Check> {
        if variant.is_large() {
            network::enter()?;
        }
        let (server, scratch) = (subject::kontiki()?, Scratch::new("backup")?);
        let source_binary = if variant == Variant::FromEtcd { Binary::etcd()? } else { server.clone() };
        let members = if variant.is_large() { 3 } else { 1 };
        let cluster = Cluster::start(&source_binary, Network::Loopback, scratch.path(), members)?;
        let storage =
            Storage::start(scratch.path().join("storage"), variant.is_large(), variant == Variant::S3)?;
        let source = Source::new(cluster.clients()[cluster.wait_leader()?], subject::seed()?)?;
        let tool = storage.connect(&server);
        Ok(Check {
            variant,
            tool,
            server,
            source_binary,
            cluster,
            storage,
            source,
            identities: Vec::new(),
            _scratch: scratch,
        })
    }

    /// Starts the first backup, and passes it to `fault`, which returns the process that runs afterwards. The
    /// backup must then cover every revision.
    fn expect_no_gap_after(
        &mut self,
        fault: impl FnOnce(&mut Check, Backup) -> Result<Backup>,
    ) -> Result<()> {
        let backup = self.start_backup(&[FREQUENT])?;
        backup.wait_for_revision(1)?;
        self.write_and_verify(&backup)?;
        let backup = fault(self, backup)?;
        self.stop(backup)?;
        let ranges = self.ranges()?;
        assert_eq!(ranges.len(), 1, "the backup has a gap: {ranges:?}");
        self.restore_at_random_revisions()
    }

    fn restore_at_random_revisions(&mut self) -> Result<()> {
        for _ in 0..if self.variant.is_large() { 5 } else { 2 } {
            let sample = *self.source.random.pick(&self.source.samples);
            self.restore_and_compare(sample, &[&format!("--to-revision={}", sample.revision)])?;
        }
        Ok(())
    }

    fn start_backup(&self, flags: &[&str]) -> Result<Backup> {
        self.start_backup_of(&self.cluster.clients(), &[&["--command-timeout=30s"], flags].concat())
    }

    fn start_backup_of(&self, endpoints: &[SocketAddr], flags: &[&str]) -> Result<Backup> {
        Backup::start(&self.tool, &self.storage.url(), endpoints, &[&["--user=root:secret"], flags].concat())
    }

    /// Returns the flag that lets the current cluster take over the target.
    fn new_cluster_flag(&mut self) -> Result<String> {
        let id = expect_ok(self.source.client.status())?.header.unwrap_or_default().cluster_id;
        Ok(format!("--new-cluster-id={id:x}"))
    }

    /// Returns the flag that lets the current store take over the target from one with the same cluster ID.
    fn new_store_flag(&mut self) -> Result<String> {
        match self.source.client.founding_id()? {
            0 => self.new_cluster_flag(),
            id => Ok(format!("--new-cluster-id={id:x}")),
        }
    }

    /// Runs a subcommand of `kontiki backup`, and returns whether it succeeded and its output.
    fn try_command(&self, name: &str, flags: &[&str]) -> Result<(bool, String)> {
        let url = self.storage.url();
        let mut args = [&["backup", name, "--from", &url], flags].concat();
        if matches!(name, "restore" | "verify") {
            args.extend(self.identities.iter().map(String::as_str));
        }
        let result = self.tool.run(&args, PROGRESS_TIMEOUT)?;
        Ok((result.status.success(), result.output.join("\n")))
    }

    fn command(&self, name: &str, flags: &[&str]) -> Result<String> {
        let (succeeded, output) = self.try_command(name, flags)?;
        ensure!(succeeded, "backup {name} {flags:?} failed: {output}");
        Ok(output)
    }

    fn chains(&self) -> Result<Vec<Value>> {
        let list: Value = serde_json::from_str(&self.command("list", &["-w", "json"])?)?;
        Ok(list["chains"].as_array().cloned().unwrap_or_default())
    }

    fn listed(&self, field: &str) -> Result<Vec<Value>> {
        Ok(self.chains()?.iter().filter_map(|chain| chain[field].as_array()).flatten().cloned().collect())
    }

    /// Returns the numbers of the chains that are kept until they are removed.
    fn abandoned(&self) -> Result<Vec<i64>> {
        let chains = self.chains()?.into_iter().filter(|chain| chain["is_abandoned"] == true);
        Ok(chains.filter_map(|chain| chain["chain"].as_i64()).collect())
    }

    /// Returns the first and last revision of each restorable range.
    fn ranges(&self) -> Result<Vec<[i64; 2]>> {
        let bounds =
            |range: &Value| ["first_revision", "last_revision"].map(|name| range[name].as_i64().unwrap_or(0));
        Ok(self.listed("restorable")?.iter().map(bounds).collect())
    }

    /// Writes, waits for the backup, verifies it, and compacts a part of what it holds.
    fn write_and_verify(&mut self, backup: &Backup) -> Result<()> {
        self.source.write(60)?;
        backup.wait_for_revision(self.source.revision)?;
        self.command("verify", &[])?;
        let revision = self.source.revision - self.source.random.between(0, 20);
        self.source.compact(revision)
    }

    /// Stops the backup with SIGTERM right after a write, which must then be in the target.
    fn stop(&mut self, mut backup: Backup) -> Result<()> {
        // Restores of the whole chain are compared with this sample, so its revision must not be compacted.
        self.source.put("stopping", b"")?;
        self.source.sample()?;
        let status = backup.process.terminate()?;
        let last = self.ranges()?.last().map(|range| range[1]);
        let log = backup.process.lines().join("\n");
        assert!(status.is_some_and(|status| status.success()), "SIGTERM gave the status {status:?}:\n{log}");
        assert_eq!(last, Some(self.source.revision), "the end of the backup after SIGTERM:\n{log}");
        self.command("verify", &[]).map(drop)
    }

    fn kill_the_backup(&mut self, mut backup: Backup) -> Result<Backup> {
        self.source.write(30)?;
        backup.process.kill()?;
        self.source.write(30)?;
        self.command("verify", &[])?;
        let backup = self.start_backup(&[FREQUENT])?;
        backup.wait_for_line("continuing chain 1")?;
        self.write_and_verify(&backup)?;
        Ok(backup)
    }

    /// Gives the target a fault until the backup has logged `text`.
    fn interrupt_the_target(
        &mut self,
        backup: Backup,
        text: &str,
        set_faulty: impl Fn(&mut Storage, bool) -> Result<()>,
    ) -> Result<Backup> {
        set_faulty(&mut self.storage, true)?;
        self.source.write(30)?;
        backup.wait_for_line(text)?;
        assert!(backup.metric("errors_total") > Some(0.0), "the failure was not counted");
        self.source.write(30)?;
        set_faulty(&mut self.storage, false)?;
        self.write_and_verify(&backup)?;
        Ok(backup)
    }

    /// Makes each member the leader and kills it, so that the one that the backup watches is among them.
    fn kill_each_leader(&mut self, backup: Backup) -> Result<Backup> {
        for index in 0..3 {
            backup.wait("a leader transfer", || {
                self.cluster.leader().is_some_and(|leader| {
                    let _ = self.cluster.move_leader(leader, index);
                    leader == index
                })
            })?;
            self.source.write(20)?;
            self.cluster.kill(index)?;
            self.source.client = Client::open(self.cluster.clients()[self.cluster.wait_leader()?])?;
            self.write_and_verify(&backup)?;
            self.cluster.launch(index)?;
            self.cluster.wait_ready(index)?;
        }
        backup.wait_for_line("following the cluster works again")?;
        Ok(backup)
    }

    /// Starts a second process. One of the two must yield, and take over when the other is killed.
    fn compete(&mut self, first: Backup) -> Result<Backup> {
        let mut both = vec![first, self.start_backup(&[FREQUENT])?];
        both[1].wait_for_line("continuing chain 1")?;
        self.source.write(30)?;
        let has_yielded = |backup: &Backup| backup.count_lines("another backup process") > 0;
        both[1].wait("one process to yield", || both.iter().any(has_yielded))?;
        let waiting = both.remove(usize::from(!has_yielded(&both[0])));
        self.write_and_verify(&both[0])?;
        drop(both);
        self.write_and_verify(&waiting)?;
        Ok(waiting)
    }

    fn overtake_with_a_compaction(&mut self) -> Result<()> {
        let (end, samples) = (self.source.revision, self.source.samples.len());
        self.source.write(30)?;
        self.source.samples.truncate(samples);
        self.source.compact(self.source.revision)?;
        let backup = self.start_backup(&[FREQUENT])?;
        backup.wait_for_line(&format!("but the chain ends at revision {end}"))?;
        backup.wait_for_revision(self.source.revision)?;
        self.source.write(60)?;
        self.stop(backup)?;
        // etcd does not reveal whether it still has the same store.
        let expected = if self.variant == Variant::FromEtcd { vec![1] } else { Vec::new() };
        assert_eq!(self.abandoned()?, expected, "the abandoned chains after a gap");
        let (succeeded, output) = self.try_command("restore", &[&format!("--to-revision={}", end + 1)])?;
        assert!(!succeeded && output.contains("is not in the backup"), "a restore into the gap: {output}");
        Ok(())
    }

    /// Restores a single member with `flags`, and starts it. Also returns the output of the restore.
    fn restore(&self, flags: &[&str]) -> Result<(Server, String)> {
        let site = Site::new("backup-restored")?;
        let data_dir = format!("--data-dir={}", site.data_dir().display());
        let (succeeded, output) = self.try_command("restore", &[flags, &[&data_dir]].concat())?;
        // How far the present is from the end of the backup depends on the speed of the machine.
        let is_late = flags.contains(&"--to-time=0s ago") && output.contains("the result is usable");
        ensure!(succeeded || is_late, "backup restore {flags:?} failed: {output}");
        assert!(!output.contains(SAME_ID), "a restore with a new ID has warned: {output}");
        Ok((Server::start_at(&self.server, site, &[]).map_err(|(error, _)| error)?, output))
    }

    /// Replaces the data of the only member with a restore that has `flags`, or with nothing.
    fn replace_the_store(&mut self, flags: Option<&[&str]>) -> Result<()> {
        self.cluster.kill(0)?;
        let member = &self.cluster.members()[0];
        let (data, name, peer) = (member.dir().join("data"), &member.name, member.addrs.peer);
        let identity = [
            format!("--data-dir={}", data.display()),
            format!("--name={name}"),
            format!("--initial-advertise-peer-urls=http://{peer}"),
            format!("--initial-cluster={name}=http://{peer}"),
        ];
        std::fs::remove_dir_all(&data)?;
        if let Some(flags) = flags {
            self.command("restore", &[flags, &identity.each_ref().map(String::as_str)].concat())?;
        }
        self.cluster.launch(0)?;
        self.cluster.wait_ready(0)?;
        self.reconnect()
    }

    /// Continues with a new client, and without the samples, because the cluster has another history.
    fn reconnect(&mut self) -> Result<()> {
        self.source =
            Source::new(self.cluster.clients()[self.cluster.wait_leader()?], self.source.random.bits())?;
        self.source.put("reconnected", b"")
    }

    /// Restores a single member with `flags` and its old revisions, and checks that it has the hash of `sample`.
    fn restore_and_compare(&self, sample: Sample, flags: &[&str]) -> Result<Server> {
        let (server, _) = self.restore(&[flags, &["--bump-revision=0"]].concat())?;
        let mut client = Client::open(server.client())?;
        if expect_ok(client.hash_kv(0))?.compact_revision < sample.compact_revision {
            expect_ok(client.compact(sample.compact_revision, true))?;
        }
        let found = expect_ok(client.hash_kv(sample.revision))?;
        let (found, expected) =
            ((found.hash, found.compact_revision), (sample.hash, sample.compact_revision));
        assert_eq!(
            found, expected,
            "the hash and the compaction of {sample:?} after a restore with {flags:?}"
        );
        Ok(server)
    }

    /// Adds a user and a leased key, deletes all keys, and restores to the time before the deletion.
    fn change_users_and_restore_to_a_time(&mut self) -> Result<()> {
        call_auth(
            &mut self.source.client,
            "UserAdd",
            &pb::AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() },
        )?;
        let backup = self.start_backup(&[])?;
        backup.wait_for_line("saved a snapshot")?;
        let grant = pb::LeaseGrantRequest { ttl: LEASE_TTL, id: 0 };
        let granted = self.source.client.call("/etcdserverpb.Lease/LeaseGrant", &grant);
        let lease = expect_ok::<pb::LeaseGrantResponse>(granted)?.id;
        expect_ok(self.source.client.txn(&txn([], [op(pb::PutRequest { lease, ..put("leased", "") })], [])))?;
        self.source.put("last", b"")?;
        let sample = self.source.sample()?;
        backup.wait_for_revision(self.source.revision)?;
        let date = Command::new("date").arg("+--to-time=%F %T.%N").output()?;
        expect_ok(self.source.client.delete(&del_range("\0", "\0")))?;
        if self.variant.is_large() {
            call_auth(
                &mut self.source.client,
                "UserGrantRole",
                &pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() },
            )?;
            call_auth(&mut self.source.client, "AuthEnable", &pb::AuthEnableRequest {})?;
            backup.wait_for_line("-on-")?;
            let without_auth = backup.count_lines("-off-");
            let request = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
            let reply = self.source.client.call("/etcdserverpb.Auth/Authenticate", &request);
            self.source.client.token = Some(expect_ok::<pb::AuthenticateResponse>(reply)?.token);
            self.write_and_verify(&backup)?;
            call_auth(&mut self.source.client, "AuthDisable", &pb::AuthDisableRequest {})?;
            self.source.client.token = None;
            backup
                .wait("a snapshot without authentication", || backup.count_lines("-off-") > without_auth)?;
        }
        self.stop(backup)?;

        // In the large variants, the users change too soon after this time for the backup to know the order.
        let time = String::from_utf8_lossy(&date.stdout);
        let server = self.restore_and_compare(sample, &[time.trim(), "--chain=2", "--allow-older-users"])?;
        let mut client = Client::open(server.client())?;
        let revision = expect_ok(client.range(&range("\0", "\0")))?.header.unwrap_or_default().revision;
        let users: pb::AuthUserListResponse =
            expect_ok(client.call("/etcdserverpb.Auth/UserList", &pb::AuthUserListRequest {}))?;
        let request = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
        let lease: pb::LeaseTimeToLiveResponse =
            expect_ok(client.call("/etcdserverpb.Lease/LeaseTimeToLive", &request))?;
        let found = (revision, users.users.len(), lease.granted_ttl, lease.keys.len());
        let expected = (sample.revision + 1, 1, LEASE_TTL, 1);
        assert_eq!(found, expected, "the revision, users, TTL and leased keys");
        Ok(())
    }

    /// Restores all members in place with their old cluster ID, and lets the cluster pass its old revision
    /// and Raft index. Only the contents of the revisions then show that the history is another one. In a
    /// large variant, a backup runs all the time instead, and must notice the restore when it reconnects.
    fn restore_the_source(&mut self) -> Result<()> {
        let (old, [first, end]) =
            (*self.source.samples.last().expect("there are samples"), self.ranges()?[1]);
        let old_index = expect_ok(self.source.client.status())?.raft_index;
        let running = self.variant.is_large().then(|| self.start_backup(&[])).transpose()?;
        running.iter().try_for_each(|backup| backup.wait_for_revision(end))?;
        let count = self.cluster.clients().len();
        (0..count).try_for_each(|index| self.cluster.kill(index))?;
        let peers = self
            .cluster
            .members()
            .iter()
            .map(|member| format!("{}=http://{}", member.name, member.addrs.peer));
        let (peers, point) = (peers.collect::<Vec<_>>().join(","), format!("--to-revision={first}"));
        for index in 0..count {
            let member = &self.cluster.members()[index];
            let (data, file) =
                (member.dir().join("data"), member.dir().join("restored.db").display().to_string());
            std::fs::remove_dir_all(&data)?;
            let flags = [
                format!("--data-dir={}", data.display()),
                format!("--name={}", member.name),
                format!("--initial-advertise-peer-urls=http://{}", member.addrs.peer),
                format!("--initial-cluster={peers}"),
            ];
            let flags = flags.each_ref().map(String::as_str);
            if self.variant == Variant::FromEtcd {
                self.command("restore", &[&point, "--snapshot-file", &file])?;
                etcdutl(&[&["snapshot", "restore", &file], &flags[..]].concat())?;
            } else {
                let output =
                    self.command("restore", &[&[point.as_str(), "--bump-revision=0"], &flags[..]].concat())?;
                assert!(output.contains(SAME_ID), "a restore reused the ID silently: {output}");
            }
        }
        (0..count).try_for_each(|index| self.cluster.launch(index))?;
        (0..count).try_for_each(|index| self.cluster.wait_ready(index))?;
        self.source = Source::new(self.cluster.clients()[self.cluster.wait_leader()?], subject::seed()? + 1)?;
        while self.source.revision <= end || expect_ok(self.source.client.status())?.raft_index <= old_index {
            self.source.write(20)?;
        }

        let store = self.new_store_flag()?;
        let backup = running.map_or_else(|| self.start_backup(&[&store]), Ok)?;
        backup.wait_for_line("its history may not be the one in the chain")?;
        backup.wait_for_line("/chain-000003/snapshot-")?;
        self.stop(backup)?;
        self.restore_and_compare(old, &["--chain=2"])?;
        self.restore_and_compare(*self.source.samples.last().expect("there are samples"), &["--chain=3"])
            .map(drop)
    }

    /// Checks that the files are private, that etcd accepts a snapshot, and that `verify` notices damage.
    fn inspect_the_files(&self) -> Result<()> {
        let files = self.storage.plain_files();
        for file in &files {
            assert!(file.metadata()?.permissions().mode() & 0o077 == 0, "others can read {}", file.display());
        }
        let Some(snapshot) =
            files.iter().find(|file| file.extension().is_some_and(|extension| extension == "zst"))
        else {
            return Ok(());
        };
        let restored = Scratch::new("backup-etcdutl")?;
        let file = restored.path().join("snapshot.db");
        zstd::stream::copy_decode(File::open(snapshot)?, File::create(&file)?)?;
        etcdutl(&["snapshot", "restore", &text(&file), "--data-dir", &text(&restored.path().join("data"))])?;
        let bytes = std::fs::read(snapshot)?;
        std::fs::write(snapshot, &bytes[1..])?;
        let (succeeded, output) = self.try_command("verify", &[])?;
        std::fs::write(snapshot, bytes)?;
        assert!(!succeeded && output.contains("is damaged"), "verify missed a damaged snapshot: {output}");
        Ok(())
    }

    /// Kills the backup while it uploads a snapshot of several parts. The next process must remove what is
    /// left, and apply a short retention while it takes one snapshot after another.
    fn kill_during_a_snapshot(&mut self) -> Result<()> {
        for number in 0..24 {
            let value: Vec<u8> = (0..1 << 17).flat_map(|_| self.source.random.bits().to_le_bytes()).collect();
            self.source.put(&format!("large/{number}"), &value)?;
        }
        let started = Instant::now();
        let partial = loop {
            assert!(started.elapsed() < 3 * PROGRESS_TIMEOUT, "no kill hit an upload");
            let mut backup = self.start_backup(&["--snapshot-interval=1s"])?;
            backup.wait_for_line("saved a snapshot")?;
            let has_begun = || {
                if self.variant == Variant::S3 {
                    self.storage.partial_snapshots().iter().any(|file| file.ends_with("part.1"))
                } else {
                    !self.storage.partial_snapshots().is_empty()
                }
            };
            backup.wait("an upload", has_begun)?;
            backup.process.kill()?;
            if has_begun() {
                break self.storage.partial_snapshots();
            }
        };
        self.command("verify", &[])?;

        let backup = self.start_backup(&["--snapshot-interval=1s", "--retain=1s"])?;
        backup.wait_for_revision(self.source.revision)?;
        backup.wait("the removal of the partial snapshot", || !partial.iter().any(|file| file.exists()))?;
        let started = Instant::now();
        while backup.count_lines("saved a snapshot") < 4 {
            assert!(started.elapsed() < 3 * PROGRESS_TIMEOUT, "the snapshots do not finish");
            self.source.put("busy", b"")?;
            std::thread::sleep(Duration::from_millis(50));
        }
        backup.wait("a deletion", || {
            backup.count_lines("deleted ") > backup.count_lines("deleted the unfinished")
        })?;
        assert_eq!(self.abandoned()?.last(), Some(&2), "the last chain before the restore must be kept");
        while let Some(chain) = self.abandoned()?.pop() {
            self.command("remove", &[&format!("--chain={chain}"), "--yes"])?;
        }
        assert_eq!(self.ranges()?.len(), 1, "the old chains remain");
        self.stop(backup)?;
        self.restore_and_compare(*self.source.samples.last().expect("there are samples"), &["--chain=3"])?;
        Ok(())
    }
}

fn etcdutl(args: &[&str]) -> Result<()> {
    let path = Binary::etcd()?.path.with_file_name("etcdutl");
    let result = Binary::at("etcdutl", &path, "run tests/borrowed/get-etcd.sh")?.run(args, HANG_TIMEOUT)?;
    assert!(result.status.success(), "etcdutl {args:?} failed: {}", result.output.join("\n"));
    Ok(())
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
