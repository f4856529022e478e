//! Prepares a store once, as a snapshot file and as a data directory of etcd, and times the operations on it.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::bulk::LARGE_QUOTA;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::memory::peak_bytes;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::server::{Binary, Process, Site};
use kontiki_tests::harness::wait::wait_until;

use super::stores::Store;

/// The time after which a step is considered to hang.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// The key of the first write after a start.
const PROBE_KEY: &[u8] = b"/probe";

/// The costs and the result of one operation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub elapsed: Duration,
    /// The highest resident memory of a process that took part, not counting the leader of a new member.
    pub peak_bytes: u64,
    pub store_bytes: u64,
    /// Whether `HashKV` equals that of the server that saved the snapshot.
    pub has_same_hash: bool,
}

/// The files from which all operations start, and the site at which they run.
pub(super) struct Source {
    site: Site,
    snapshot: PathBuf,
    etcd_dir: PathBuf,
    /// The revision of the snapshot, and its `HashKV`.
    revision: i64,
    hash: u32,
}

impl Source {
    /// Fills a server of `binary` with `store`, and creates the files.
    pub(super) fn prepare(binary: &Binary, etcd: &Binary, store: &Store) -> Result<Source> {
        let mut site = Site::new("whole-stores")?;
        let [snapshot, etcd_dir] = ["snapshot.db", "etcd"].map(|name| site.scratch().path().join(name));
        let tool = |name| Binary { path: etcd.path.with_file_name(name), ..etcd.clone() };

        let server = start(binary, &site, write)?;
        store.fill(site.client())?;
        let hashed = expect_ok(Client::open(site.client())?.hash_kv(0))?;
        let endpoint = format!("--endpoints={}", site.client());
        run_tool(&tool("etcdctl"), &[&endpoint, "snapshot", "save", &snapshot.to_string_lossy()])?;
        discard(server, &site)?;

        restore(&tool("etcdutl"), &["snapshot", "restore", "--skip-hash-check"], &snapshot, &site)?;
        start(etcd, &site, write)?.terminate()?.context("etcd did not stop")?;
        fs::rename(site.data_dir(), &etcd_dir)?;
        let revision = hashed.header.unwrap_or_default().revision;
        Ok(Source { site, snapshot, etcd_dir, revision, hash: hashed.hash })
    }

    /// Returns the time that it takes to copy the snapshot file and to sync the copy.
    pub(super) fn copy(&self) -> Result<Duration> {
        let path = self.snapshot.with_extension("copy");
        let started = begin();
        let mut original = File::open(&self.snapshot)?;
        let mut copy = File::create(&path)?;
        // `fs::copy` may share the blocks instead of writing them.
        let mut buffer = vec![0; 1 << 20];
        while let len @ 1.. = original.read(&mut buffer)? {
            copy.write_all(&buffer[..len])?;
        }
        copy.sync_all()?;
        let elapsed = started.elapsed();
        fs::remove_file(path)?;
        Ok(elapsed)
    }

    /// Measures a restore, a switch from etcd and a new member, and returns them in that order.
    pub(super) fn measure(&self, binary: &Binary) -> Result<[Sample; 3]> {
        let site = &self.site;
        let started = begin();
        let tool_peak_bytes = restore(binary, &["utl", "snapshot", "restore"], &self.snapshot, site)?;
        let server = start(binary, site, write)?;
        let mut restored = self.sample(started.elapsed(), &server, site)?;
        restored.peak_bytes = restored.peak_bytes.max(tool_peak_bytes);
        let joined = self.add_member(binary)?;
        discard(server, site)?;

        // The import does not modify etcd's files, so hard links can stand for a copy.
        let linked = Command::new("cp").arg("-al").arg(&self.etcd_dir).arg(site.data_dir()).status()?;
        ensure!(linked.success(), "cannot link etcd's files");
        let started = begin();
        let server = start(binary, site, write)?;
        let switched = self.sample(started.elapsed(), &server, site)?;
        discard(server, site)?;
        Ok([restored, switched, joined])
    }

    /// Adds a learner to the running member, and measures it until it serves the store.
    fn add_member(&self, binary: &Binary) -> Result<Sample> {
        let site = Site::new("whole-stores")?;
        let [leader_url, url] = [&self.site, &site].map(|site| site.url(site.peer()));
        let members = format!("--initial-cluster=m0={leader_url},m1={url}");
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url], is_learner: true };
        let added: pb::MemberAddResponse =
            expect_ok(Client::open(self.site.client())?.call("/etcdserverpb.Cluster/MemberAdd", &request))?;
        let binary = binary.clone().with_flags(&["--name=m1", &members, "--initial-cluster-state=existing"]);
        let read = pb::RangeRequest { serializable: true, ..get(PROBE_KEY) };
        let started = begin();
        let learner = start(&binary, &site, |client| {
            expect_ok(client.range(&read)).is_ok_and(|found| found.count > 0)
        })?;
        let elapsed = started.elapsed();
        // A learner does not answer `HashKV`.
        let request = pb::MemberPromoteRequest { id: added.member.unwrap_or_default().id };
        let mut leader = Client::open(self.site.client())?;
        wait_until(STEP_TIMEOUT, || {
            expect_ok::<pb::MemberPromoteResponse>(
                leader.call("/etcdserverpb.Cluster/MemberPromote", &request),
            )
            .is_ok()
        })
        .context("the learner was not promoted")?;
        wait_until(STEP_TIMEOUT, || Client::open(site.client()).is_ok_and(|mut client| write(&mut client)));
        self.sample(elapsed, &learner, &site)
    }

    /// Describes the `server` that an operation has resulted in.
    fn sample(&self, elapsed: Duration, server: &Process, site: &Site) -> Result<Sample> {
        let mut client = Client::open(site.client())?;
        Ok(Sample {
            elapsed,
            peak_bytes: peak_bytes(server.id())?,
            store_bytes: expect_ok(client.status())?.db_size as u64,
            has_same_hash: expect_ok(client.hash_kv(self.revision))?.hash == self.hash,
        })
    }
}

/// Waits until the disk has finished the previous step, and returns the time.
fn begin() -> Instant {
    rustix::fs::sync();
    Instant::now()
}

/// Restores `snapshot` at `site` with the subcommand `command`, and returns the peak memory in bytes.
fn restore(tool: &Binary, command: &[&str], snapshot: &Path, site: &Site) -> Result<u64> {
    let flags = site.flags();
    let is_accepted =
        |flag: &&str| ["--name", "--data-dir", "--initial"].iter().any(|start| flag.starts_with(start));
    let flags: Vec<&str> = flags.iter().map(String::as_str).filter(is_accepted).collect();
    run_tool(tool, &[command, &[&snapshot.to_string_lossy()], &flags].concat())
}

/// Runs `tool` to its end, and returns its peak memory in bytes.
fn run_tool(tool: &Binary, args: &[&str]) -> Result<u64> {
    let mut process = tool.spawn(args)?;
    let mut peak = 0;
    wait_until(STEP_TIMEOUT, || {
        peak = peak_bytes(process.id()).unwrap_or(peak);
        !process.is_running()
    });
    let status = process.wait(STEP_TIMEOUT)?;
    ensure!(status.is_some_and(|status| status.success()), "{args:?} failed: {:?}", process.lines());
    Ok(peak)
}

fn write(client: &mut Client) -> bool {
    expect_ok(client.put(PROBE_KEY, b"")).is_ok()
}

/// Starts a server, and repeats `probe` until it succeeds.
fn start(binary: &Binary, site: &Site, probe: impl Fn(&mut Client) -> bool) -> Result<Process> {
    let mut process =
        binary.spawn([site.flags(), vec![LARGE_QUOTA.into()], binary.flags.clone()].concat())?;
    let mut serves = false;
    wait_until(STEP_TIMEOUT, || {
        serves = Client::open(site.client()).is_ok_and(|mut client| probe(&mut client));
        serves || !process.is_running()
    });
    ensure!(serves, "{} does not serve: {:?}", binary.name, process.lines());
    Ok(process)
}

fn discard(mut server: Process, site: &Site) -> Result<()> {
    server.kill()?;
    Ok(fs::remove_dir_all(site.data_dir())?)
}
