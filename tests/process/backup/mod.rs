//! Checks `kontiki backup` against a running cluster, with faults of the target, the cluster and the backup process.
//!
//! The workload records the source's `HashKV` at random revisions. After each fault, the backup must catch up and
//! pass `backup verify`. At the end, members are restored at some of those revisions, and must have the same hashes.

mod mistakes;
mod storage;
mod workload;

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;

use self::storage::Storage;
use self::workload::{LEASE_TTL, Sample, Workload};
use super::{CheckResult, Failure, HANG_TIMEOUT, ensure, expect_ok, http_get, wait_until};
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{del_range, op, put, range, txn};
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::server::{Binary, Process, Server, Site};

/// The time after which a backup that should have made progress is considered to hang. It exceeds the time for
/// which a process waits before it takes over from another one.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);

/// The flag for frequent snapshots, so that restores start from many different ones.
const FREQUENT: &str = "--snapshot-interval=3s";

/// A part of the warning about a restore that gives the cluster its old ID.
const SAME_ID: &str = "which the cluster in the backup has too";

/// The variant of the check.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Whether to use three members and all faults. This needs private network and mount namespaces.
    pub is_large: bool,
    /// Whether the target is a MinIO server instead of a directory.
    pub uses_s3: bool,
    /// Whether the cluster that is backed up runs etcd.
    pub is_source_etcd: bool,
    /// The seed of the workload.
    pub seed: u64,
}

/// Runs the check.
pub fn run(subject: &Binary, options: Options) -> CheckResult {
    if options.is_large {
        storage::run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
    }
    let scratch = Scratch::new("backup")?;
    let source = if options.is_source_etcd { Binary::etcd()? } else { subject.clone() };
    let cluster =
        Cluster::start(&source, Network::Loopback, scratch.path(), if options.is_large { 3 } else { 1 })?;
    let storage = Storage::start(scratch.path().join("storage"), options.is_large, options.uses_s3)?;
    let workload = Workload::new(cluster.clients()[cluster.wait_leader()?], options.seed)?;
    let mut check = Check {
        options,
        tool: storage.connect(subject),
        server: subject.clone(),
        cluster,
        storage,
        workload,
    };

    mistakes::end_the_first_start(&check.tool, &source, &check.storage)?;
    let (succeeded, output) = check.try_command("list", &[])?;
    assert!(!succeeded && output.contains("holds no backup"), "the list of an empty target: {output}");

    let mut backup = check.start_backup(&[FREQUENT])?;
    backup.wait_for_revision(1)?;
    check.write_and_verify(&backup)?;
    backup = check.kill_the_backup(backup)?;
    check.interrupt_the_target(&backup, "cannot write", |storage, is_faulty| {
        storage.set_reachable(!is_faulty)
    })?;
    if options.is_large {
        let text = if options.uses_s3 { "XMinioStorageFull" } else { "No space left on device" };
        check.interrupt_the_target(&backup, text, |storage, is_faulty| storage.set_full(is_faulty))?;
        check.kill_each_leader(&backup)?;
        backup = check.compete(backup)?;
    }
    check.stop(backup)?;
    assert!(check.ranges()?.len() == 1, "a fault has left a gap: {:?}", check.ranges());
    check.overtake_with_a_compaction()?;
    let restores = if options.is_large { 20 } else { 3 };
    for _ in 0..restores {
        let sample = *check.workload.random.pick(&check.workload.samples);
        check.restore_and_compare(sample, &format!("--to-revision={}", sample.revision))?;
    }
    check.change_users_and_restore_to_a_time()?;
    check.restore_the_source()?;
    check.inspect_the_files()?;
    let mut summary = format!("{restores} restores at random revisions had the source's hash");
    if options.is_large {
        let lag = check.kill_during_a_snapshot()?;
        summary += &format!("; the backup lagged by at most {lag:.1} s during large snapshots");
    }
    Ok(summary)
}

/// A process of `kontiki backup run`.
struct Backup {
    process: Process,
    metrics: SocketAddr,
}

impl Backup {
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

    fn wait_for_revision(&self, revision: i64) -> Result<()> {
        self.wait(&format!("revision {revision}"), || self.metric("revision") >= Some(revision as f64))
    }

    fn count_lines(&self, text: &str) -> usize {
        self.process.lines().iter().filter(|line| line.contains(text)).count()
    }

    fn wait_for_line(&self, text: &str) -> Result<()> {
        self.wait(&format!("{text:?}"), || self.count_lines(text) > 0)
    }
}

struct Check {
    options: Options,
    /// The program under test, with access to the storage.
    tool: Binary,
    /// The program that serves restored data directories.
    server: Binary,
    cluster: Cluster,
    storage: Storage,
    workload: Workload,
}

impl Check {
    fn start_backup(&self, flags: &[&str]) -> Result<Backup> {
        let metrics = SocketAddr::from(([127, 0, 0, 1], free_ports::<1>()?[0]));
        let endpoints: Vec<String> = self.cluster.clients().iter().map(SocketAddr::to_string).collect();
        let (to, endpoints, address) = (self.storage.url(), endpoints.join(","), metrics.to_string());
        let args = ["backup", "run", "--to", &to, "--endpoints", &endpoints, "--listen-metrics", &address];
        let process =
            self.tool.spawn([&args[..], &["--user=root:secret", "--command-timeout=30s"], flags].concat())?;
        Ok(Backup { process, metrics })
    }

    /// Runs a subcommand of `kontiki backup`, and returns whether it succeeded and its output.
    fn try_command(&self, name: &str, flags: &[&str]) -> Result<(bool, String)> {
        let url = self.storage.url();
        let result = self.tool.run(&[&["backup", name, "--from", &url], flags].concat(), PROGRESS_TIMEOUT)?;
        Ok((result.status.success(), result.output.join("\n")))
    }

    fn command(&self, name: &str, flags: &[&str]) -> Result<String> {
        let (succeeded, output) = self.try_command(name, flags)?;
        assert!(succeeded, "backup {name} {flags:?} failed: {output}");
        Ok(output)
    }

    fn listed(&self, field: &str) -> Result<Vec<Value>> {
        let list: Value = serde_json::from_str(&self.command("list", &["-w", "json"])?)?;
        let chains = list["chains"].as_array().into_iter().flatten();
        Ok(chains.filter_map(|chain| chain[field].as_array()).flatten().cloned().collect())
    }

    /// Returns the first and last revision of each restorable range.
    fn ranges(&self) -> Result<Vec<[i64; 2]>> {
        let bounds =
            |range: &Value| ["first_revision", "last_revision"].map(|name| range[name].as_i64().unwrap_or(0));
        Ok(self.listed("restorable")?.iter().map(bounds).collect())
    }

    /// Writes, waits for the backup, verifies it, and compacts a part of what it holds.
    fn write_and_verify(&mut self, backup: &Backup) -> Result<()> {
        self.workload.write(60)?;
        backup.wait_for_revision(self.workload.revision)?;
        self.command("verify", &[])?;
        let revision = self.workload.revision - self.workload.random.between(0, 20);
        self.workload.compact(revision)
    }

    /// Stops the backup with SIGTERM right after a write, which must then be in the target.
    fn stop(&mut self, mut backup: Backup) -> Result<()> {
        self.workload.sample()?;
        let status = backup.process.terminate()?;
        let last = self.ranges()?.last().map(|range| range[1]);
        assert!(
            status.is_some_and(|status| status.success()) && last == Some(self.workload.revision),
            "{}",
            {
                let (revision, log) = (self.workload.revision, backup.process.lines().join("\n"));
                format!(
                    "after SIGTERM, the status is {status:?} and the backup ends at {last:?}, not {revision}:\n{log}"
                )
            }
        );
        self.command("verify", &[]).map(drop)
    }

    fn kill_the_backup(&mut self, mut backup: Backup) -> Result<Backup> {
        self.workload.write(30)?;
        backup.process.kill()?;
        self.workload.write(30)?;
        self.command("verify", &[])?;
        let backup = self.start_backup(&[FREQUENT])?;
        backup.wait_for_line("continuing chain 1")?;
        self.write_and_verify(&backup)?;
        Ok(backup)
    }

    /// Gives the target a fault until the backup has logged `text`.
    fn interrupt_the_target(
        &mut self,
        backup: &Backup,
        text: &str,
        set_faulty: impl Fn(&mut Storage, bool) -> Result<()>,
    ) -> Result<()> {
        set_faulty(&mut self.storage, true)?;
        self.workload.write(30)?;
        backup.wait_for_line(text)?;
        assert!(backup.metric("errors_total") > Some(0.0), "the failure was not counted");
        self.workload.write(30)?;
        set_faulty(&mut self.storage, false)?;
        self.write_and_verify(backup)
    }

    /// Makes each member the leader and kills it, so that the one that the backup watches is among them.
    fn kill_each_leader(&mut self, backup: &Backup) -> Result<()> {
        for index in 0..3 {
            backup.wait("a leader transfer", || {
                self.cluster.leader().is_some_and(|leader| {
                    let _ = self.cluster.move_leader(leader, index);
                    leader == index
                })
            })?;
            self.workload.write(20)?;
            self.cluster.kill(index)?;
            self.workload.client = Client::open(self.cluster.clients()[self.cluster.wait_leader()?])?;
            self.write_and_verify(backup)?;
            self.cluster.launch(index)?;
            self.cluster.wait_ready(index)?;
        }
        backup.wait_for_line("following the cluster works again")
    }

    /// Starts a second process. One of the two must yield, and take over when the other is killed.
    fn compete(&mut self, first: Backup) -> Result<Backup> {
        let mut both = vec![first, self.start_backup(&[FREQUENT])?];
        both[1].wait_for_line("continuing chain 1")?;
        self.workload.write(30)?;
        let has_yielded = |backup: &Backup| backup.count_lines("another backup process") > 0;
        both[1].wait("one process to yield", || both.iter().any(has_yielded))?;
        let waiting = both.remove(usize::from(!has_yielded(&both[0])));
        self.write_and_verify(&both[0])?;
        drop(both);
        self.write_and_verify(&waiting)?;
        Ok(waiting)
    }

    fn overtake_with_a_compaction(&mut self) -> Result<()> {
        let (end, samples) = (self.workload.revision, self.workload.samples.len());
        self.workload.write(30)?;
        self.workload.samples.truncate(samples);
        self.workload.compact(self.workload.revision)?;
        let backup = self.start_backup(&[FREQUENT])?;
        backup.wait_for_line(&format!("but the chain ends at revision {end}"))?;
        backup.wait_for_revision(self.workload.revision)?;
        self.workload.write(60)?;
        self.stop(backup)?;
        let (succeeded, output) = self.try_command("restore", &[&format!("--to-revision={}", end + 1)])?;
        assert!(!succeeded && output.contains("is not in the backup"), "a restore into the gap: {output}");
        Ok(())
    }

    /// Restores a single member with `flag`, and checks that it has the hash of `sample`.
    fn restore_and_compare(&self, sample: Sample, flag: &str) -> Result<Server> {
        let site = Site::new("backup-restored")?;
        let output =
            self.command("restore", &[flag, &format!("--data-dir={}", site.data_dir().display())])?;
        assert!(!output.contains(SAME_ID), "a restore with a new ID has warned: {output}");
        let server = Server::start_at(&self.server, site, &[]).map_err(|(error, _)| error)?;
        let mut client = Client::open(server.client())?;
        if expect_ok(client.hash_kv(0))?.compact_revision < sample.compact_revision {
            expect_ok(client.compact(sample.compact_revision, true))?;
        }
        let found = expect_ok(client.hash_kv(sample.revision))?;
        assert!(
            (found.hash, found.compact_revision) == (sample.hash, sample.compact_revision),
            "the source had {sample:?}, but a restore with {flag} has {found:?}"
        );
        Ok(server)
    }

    fn auth(&mut self, method: &str, request: &impl prost::Message) -> Result<()> {
        // The responses of these methods have only a header.
        let reply = self.workload.client.call(&format!("/etcdserverpb.Auth/{method}"), request);
        expect_ok::<pb::AuthEnableResponse>(reply).map(drop)
    }

    /// Adds a user and a leased key, deletes all keys, and restores to the time before the deletion.
    fn change_users_and_restore_to_a_time(&mut self) -> Result<()> {
        self.auth(
            "UserAdd",
            &pb::AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() },
        )?;
        let backup = self.start_backup(&[])?;
        backup.wait_for_line("saved a snapshot")?;
        let lease = self.workload.grant()?;
        expect_ok(self.workload.client.txn(&txn(
            [],
            [op(pb::PutRequest { lease, ..put("leased", "") })],
            [],
        )))?;
        self.workload.put("last", b"")?;
        let sample = self.workload.sample()?;
        backup.wait_for_revision(self.workload.revision)?;
        let date = Command::new("date").arg("+--to-time=%F %T.%N").output()?;
        expect_ok(self.workload.client.delete(&del_range("\0", "\0")))?;
        if self.options.is_large {
            self.auth(
                "UserGrantRole",
                &pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() },
            )?;
            self.auth("AuthEnable", &pb::AuthEnableRequest {})?;
            backup.wait_for_line("-on.db")?;
            let without_auth = backup.count_lines("-off.db");
            let request = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
            let reply = self.workload.client.call("/etcdserverpb.Auth/Authenticate", &request);
            self.workload.client.token = Some(expect_ok::<pb::AuthenticateResponse>(reply)?.token);
            self.write_and_verify(&backup)?;
            self.auth("AuthDisable", &pb::AuthDisableRequest {})?;
            self.workload.client.token = None;
            backup
                .wait("a snapshot without authentication", || backup.count_lines("-off.db") > without_auth)?;
        }
        self.stop(backup)?;

        let server = self.restore_and_compare(sample, String::from_utf8_lossy(&date.stdout).trim())?;
        let mut client = Client::open(server.client())?;
        let revision = expect_ok(client.range(&range("\0", "\0")))?.header.unwrap_or_default().revision;
        let users: pb::AuthUserListResponse =
            expect_ok(client.call("/etcdserverpb.Auth/UserList", &pb::AuthUserListRequest {}))?;
        let request = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
        let lease: pb::LeaseTimeToLiveResponse =
            expect_ok(client.call("/etcdserverpb.Lease/LeaseTimeToLive", &request))?;
        let found = (revision, users.users.len(), lease.granted_ttl, lease.keys.len());
        let expected = (sample.revision + 1, 1, LEASE_TTL, 1);
        assert!(
            found == expected,
            "the revision, users, TTL and leased keys are {found:?}, not {expected:?}"
        );
        Ok(())
    }

    /// Restores all members in place with their old cluster ID, and lets the cluster pass its old revision and Raft
    /// index. Only the contents of the revisions then show that the history is another one. In the large variant, a
    /// backup runs all the time instead, and must notice the restore when it reconnects.
    fn restore_the_source(&mut self) -> Result<()> {
        let (old, [first, end]) =
            (*self.workload.samples.last().expect("there are samples"), self.ranges()?[1]);
        let old_index = expect_ok(self.workload.client.status())?.raft_index;
        let running = self.options.is_large.then(|| self.start_backup(&[])).transpose()?;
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
            if self.options.is_source_etcd {
                self.command("restore", &[&point, "--snapshot-file", &file])?;
                etcdutl(&[&["snapshot", "restore", &file], &flags[..]].concat())?;
            } else {
                let output = self.command("restore", &[&[point.as_str()], &flags[..]].concat())?;
                assert!(output.contains(SAME_ID), "a restore reused the ID silently: {output}");
            }
        }
        (0..count).try_for_each(|index| self.cluster.launch(index))?;
        (0..count).try_for_each(|index| self.cluster.wait_ready(index))?;
        self.workload =
            Workload::new(self.cluster.clients()[self.cluster.wait_leader()?], self.options.seed + 1)?;
        while self.workload.revision <= end
            || expect_ok(self.workload.client.status())?.raft_index <= old_index
        {
            self.workload.write(20)?;
        }

        let backup = running.map_or_else(|| self.start_backup(&[]), Ok)?;
        backup.wait_for_line("its history is not the one in the chain")?;
        backup.wait_for_line("/chain-000003/snapshot-")?;
        self.stop(backup)?;
        self.restore_and_compare(old, "--chain=2")?;
        self.restore_and_compare(*self.workload.samples.last().expect("there are samples"), "--chain=3")
            .map(drop)
    }

    /// Checks that the files are private, that etcd accepts a snapshot, and that `verify` notices damage.
    fn inspect_the_files(&self) -> Result<()> {
        let files = self.storage.plain_files();
        for file in &files {
            assert!(file.metadata()?.permissions().mode() & 0o077 == 0, "others can read {}", file.display());
        }
        let Some(snapshot) =
            files.iter().find(|file| file.extension().is_some_and(|extension| extension == "db"))
        else {
            return Ok(());
        };
        let restored = Scratch::new("backup-etcdutl")?;
        etcdutl(&[
            "snapshot",
            "restore",
            &text(snapshot),
            "--data-dir",
            &text(&restored.path().join("data")),
        ])?;
        let bytes = std::fs::read(snapshot)?;
        std::fs::write(snapshot, &bytes[1..])?;
        let (succeeded, output) = self.try_command("verify", &[])?;
        std::fs::write(snapshot, bytes)?;
        assert!(!succeeded && output.contains("is damaged"), "verify missed a damaged snapshot: {output}");
        Ok(())
    }

    /// Kills the backup while it uploads a snapshot of several parts. The next process must remove what is left, and
    /// apply a short retention. Returns the highest lag in seconds while it takes one snapshot after another.
    fn kill_during_a_snapshot(&mut self) -> Result<f64> {
        for number in 0..24 {
            let value: Vec<u8> =
                (0..1 << 17).flat_map(|_| self.workload.random.bits().to_le_bytes()).collect();
            self.workload.put(&format!("large/{number}"), &value)?;
        }
        let started = Instant::now();
        let partial = loop {
            assert!(started.elapsed() < 3 * PROGRESS_TIMEOUT, "no kill hit an upload");
            let mut backup = self.start_backup(&["--snapshot-interval=1s"])?;
            backup.wait_for_line("saved a snapshot")?;
            let has_begun = || match self.options.uses_s3 {
                true => self.storage.partial_snapshots().iter().any(|file| file.ends_with("part.1")),
                false => !self.storage.partial_snapshots().is_empty(),
            };
            backup.wait("an upload", has_begun)?;
            backup.process.kill()?;
            if has_begun() {
                break self.storage.partial_snapshots();
            }
        };
        self.command("verify", &[])?;

        let backup = self.start_backup(&["--snapshot-interval=1s", "--retain=1s"])?;
        backup.wait_for_revision(self.workload.revision)?;
        backup.wait("the removal of the partial snapshot", || !partial.iter().any(|file| file.exists()))?;
        let (mut lag, started) = (0f64, Instant::now());
        while backup.count_lines("saved a snapshot") < 4 {
            assert!(started.elapsed() < 3 * PROGRESS_TIMEOUT, "the snapshots do not finish");
            self.workload.put("busy", b"")?;
            let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs_f64();
            lag = lag.max(now - backup.metric("last_success_timestamp_seconds").unwrap_or(now));
            std::thread::sleep(Duration::from_millis(50));
        }
        backup
            .wait("the removal of the old chains", || self.ranges().is_ok_and(|ranges| ranges.len() == 1))?;
        self.stop(backup)?;
        self.restore_and_compare(*self.workload.samples.last().expect("there are samples"), "--chain=3")?;
        Ok(lag)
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
