//! Checks that snapshots can move data from Kontiki to etcd and back.
//!
//! `etcdctl snapshot save` takes a snapshot while clients write. `etcdutl` must accept the file, and an etcd
//! restored from it must return the same keys and hashes. A Kontiki server restored from a snapshot of that
//! etcd must do the same.
//!
//! The same must hold after both restores have bumped the revision, and for a snapshot that is exported from
//! the directory of a killed server. `kontiki utl verify` must accept that directory until it is damaged.
//!
//! The check also limits the memory that a snapshot uses. The latency of concurrent puts is a timing target.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{del_range, op, put, range, txn};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Server, Site};

use super::targets::Targets;
use super::{CheckResult, Failure, ensure, expect_ok};
use kontiki_tests::harness::latency::LatencySummary;

const VALUE_LEN: u64 = 1000;
/// The number of keys that one transaction writes while loading.
const BATCH_KEYS: u64 = 100;
/// The number of clients that send sequential puts before and during the snapshot.
const WRITERS: u64 = 4;
/// The duration of the baseline latency measurement.
const BASELINE_DURATION: Duration = Duration::from_secs(5);
/// The number of puts during the snapshot below which the p99 is meaningless and has no target.
const SAMPLES_MIN: usize = 2000;
/// The allowance for noise with snapshots below `SMALL_MIB`. They take about a second, so their p99 mostly
/// reflects stalls of a shared machine.
const SMALL_RUN_NOISE: Duration = Duration::from_millis(2);
const SMALL_MIB: u64 = 512;
/// The maximum growth of the server's anonymous memory during a snapshot of any size, in KiB.
const MEMORY_KIB_MAX: u64 = 64 << 10;
/// The number of revisions whose hashes are compared.
const HASHES: i64 = 5;
/// The timeout for `HashKV`. etcd scans its whole database, and may have to read it from disk first.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for a restore.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);
/// The number of keys per request when two stores are compared.
const PAGE_LIMIT: i64 = 1000;

/// Runs the check with `mib` MiB of values.
pub fn run(binary: &Binary, mib: u64, targets: &mut Targets) -> CheckResult {
    let tools = EtcdTools::find()?;
    let server = Server::start(binary, &["--quota-backend-bytes=8589934592"])?;
    let keys = (mib << 20) / VALUE_LEN;
    load(server.client(), keys)?;
    let scratch = Scratch::new("snapshot")?;
    let file = scratch.path().join("snapshot.db");

    let baseline = Writers::start(server.client());
    thread::sleep(BASELINE_DURATION);
    let baseline = baseline.stop()?;
    let memory_before = anonymous_kib(server.id());
    let writers = Writers::start(server.client());
    let started = Instant::now();
    let memory = tools.save(&server, &file)?;
    let elapsed = started.elapsed();
    let under_load = writers.stop()?;
    let growth_kib = memory.saturating_sub(memory_before);

    println!(
        "snapshot: took {elapsed:.1?} and {growth_kib} KiB; puts before: {baseline}, during: {under_load}"
    );
    let status = tools.status(&file)?;
    let revision = status["revision"].as_i64().unwrap_or_default();
    tools.same_status(binary, &file)?;
    let restored = tools.restore(&file, &[])?;
    same_hashes(&server, &restored, revision)?;
    let same = same_keys(&server, &restored, revision)?;
    assert!(status["totalKey"].as_u64() == Some(same), "found {same} keys, but snapshot status is {status}");
    let file = scratch.path().join("etcd.db");
    tools.save(&restored, &file)?;
    let round_tripped = restore(binary, binary, &["utl"], &file, &[])?;
    same_hashes(&round_tripped, &restored, revision)?;
    same_keys(&round_tripped, &restored, revision)?;
    drop((round_tripped, restored));
    check_bump(binary, &tools, &file)?;
    check_offline_tools(binary, &tools, server, &scratch.path().join("exported.db"))?;
    let summary = format!(
        "{} bytes, {same} keys in {elapsed:.1?} with {growth_kib} KiB; puts before: {baseline}, \
         during: {under_load}",
        status["totalSize"]
    );
    assert!(growth_kib <= MEMORY_KIB_MAX, "the snapshot used too much memory: {summary}");
    let noise = if mib < SMALL_MIB { SMALL_RUN_NOISE } else { Duration::ZERO };
    if under_load.count >= SAMPLES_MIN {
        targets.at_most("put p99 during the snapshot", under_load.p99, baseline.p99 * 2 + noise);
    } else {
        println!("snapshot: the put p99 has no target with fewer than {SAMPLES_MIN} samples");
    }
    Ok(summary)
}

/// Restores `file` into both servers with a bumped revision, and compares them after a write. Then does the
/// same with a snapshot of the bumped Kontiki server.
fn check_bump(binary: &Binary, tools: &EtcdTools, file: &Path) -> Result<()> {
    let flags = ["--bump-revision=1000", "--mark-compacted"];
    for _ in 0..2 {
        let servers = [restore(binary, binary, &["utl"], file, &flags)?, tools.restore(file, &flags)?];
        let mut hashes = Vec::new();
        for server in &servers {
            let mut client = Client::open(server.client())?;
            client.conn().set_read_timeout(HASH_TIMEOUT)?;
            expect_ok(client.put(b"bumped", b"value"))?;
            let found = hash(&mut client, 0)?;
            hashes.push((found.hash, found.hash_revision, found.compact_revision));
        }
        assert!(hashes[0] == hashes[1], "the hashes differ after a bump: {hashes:?}");
        tools.save(&servers[0], file)?;
        tools.same_status(binary, file)?;
    }
    Ok(())
}

/// Kills `server`, exports its directory to `file` for etcd, and verifies the directory with and without
/// damage.
fn check_offline_tools(binary: &Binary, tools: &EtcdTools, server: Server, file: &Path) -> Result<()> {
    let (data_dir, file_name) = (server.site().data_dir().display().to_string(), file.display().to_string());
    let expect = |args: &[&str], code: i32, text: &str| -> Result<()> {
        let exit = binary.run(&[&["utl"], args].concat(), RESTORE_TIMEOUT)?;
        let output = format!("{:?}", exit.output);
        assert!(
            exit.status.code() == Some(code) && output.contains(text),
            "utl {args:?} should exit with {code} and print {text:?}: {}, {output}",
            exit.status
        );
        Ok(())
    };
    let (verify, export) = (["verify", &data_dir], ["snapshot", "export", &data_dir, &file_name]);
    expect(&export, 1, "is in use by")?;
    let mut client = Client::open(server.client())?;
    client.conn().set_read_timeout(HASH_TIMEOUT)?;
    expect_ok(client.put(b"last", b"write"))?;
    let expected = hash(&mut client, 0)?;
    let site = server.kill()?;

    let before = modification_times(&site.data_dir())?;
    expect(&verify, 0, "is intact")?;
    expect(&export, 0, "not known to be committed")?;
    assert!(modification_times(&site.data_dir())? == before, "a tool modified the directory");
    let restored = tools.restore(file, &[])?;
    let mut client = Client::open(restored.client())?;
    client.conn().set_read_timeout(HASH_TIMEOUT)?;
    let found = hash(&mut client, 0)?;
    assert!(
        (found.hash, found.hash_revision) == (expected.hash, expected.hash_revision),
        "etcd has {found:?} after the export, but the member had {expected:?}"
    );

    // A graceful stop writes a checkpoint, after which the history is the only copy of the values.
    let (_, site) = Server::start_at(binary, site, &[]).map_err(|(error, _)| error)?.terminate()?;
    for segment in std::fs::read_dir(site.member_dir().join("history"))? {
        std::fs::write(segment?.path(), [])?;
    }
    let exported = std::fs::metadata(file)?.modified()?;
    expect(&verify, 1, ".seg: ")?;
    expect(&export, 1, "Nothing was exported")?;
    assert!(std::fs::metadata(file)?.modified()? == exported, "a failed export replaced the file");
    Ok(())
}

/// Returns `path` and everything below it, with the times of their last modification.
fn modification_times(path: &Path) -> std::io::Result<BTreeMap<PathBuf, SystemTime>> {
    let mut times = BTreeMap::from([(path.to_owned(), path.symlink_metadata()?.modified()?)]);
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            times.extend(modification_times(&entry?.path())?);
        }
    }
    Ok(times)
}

/// Writes `keys` keys, and adds overwrites and deletes both before and after a compaction.
fn load(address: SocketAddr, keys: u64) -> Result<()> {
    write(address, 0, keys)?;
    let mut client = Client::open(address)?;
    write(address, 0, keys / 20)?;
    let response = client.delete(&del_range(key(keys / 40), key(keys / 30)))?;
    let deleted = response.map_err(|status| Failure::Violation(format!("deleting: {status:?}")))?;
    let revision = deleted.header.unwrap_or_default().revision;
    client
        .compact(revision - 10, false)?
        .map_err(|status| Failure::Violation(format!("compact: {status:?}")))?;
    write(address, keys / 30, keys / 25)?;
    expect_ok(client.delete(&del_range(key(0), key(20))))?;
    Ok(())
}

fn write(address: SocketAddr, from: u64, to: u64) -> Result<()> {
    let mut client = Client::open(address)?;
    for first in (from..to).step_by(BATCH_KEYS as usize) {
        let mut request = txn([], [], []);
        let value = |number: u64| vec![b'a' + (number % 26) as u8; VALUE_LEN as usize];
        let batch = first..to.min(first + BATCH_KEYS);
        request.success = batch.map(|number| op(put(key(number), value(number)))).collect();
        client.txn(&request)?.map_err(|status| Failure::Violation(format!("loading: {status:?}")))?;
    }
    Ok(())
}

fn key(number: u64) -> Vec<u8> {
    format!("snapshot/{number:09}").into_bytes()
}

/// The etcd server and the directory that holds `etcdctl` and `etcdutl`.
struct EtcdTools {
    etcd: Binary,
    dir: PathBuf,
}

impl EtcdTools {
    fn find() -> Result<EtcdTools> {
        let etcd = Binary::etcd()?;
        let dir = etcd.path.parent().expect("an executable has a parent directory").to_path_buf();
        Ok(EtcdTools { etcd, dir })
    }

    fn command(&self, tool: &str, args: &[&str]) -> Command {
        let mut command = Command::new(self.dir.join(tool));
        command.args(args);
        command
    }

    fn run(&self, tool: &str, args: &[&str]) -> Result<String> {
        let output = self.command(tool, args).output()?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{tool} {args:?}: {stderr}");
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Saves a snapshot of `server` to `file`. Returns the peak anonymous memory of the server meanwhile, in
    /// KiB.
    fn save(&self, server: &Server, file: &Path) -> Result<u64> {
        let endpoint = format!("--endpoints={}", server.client());
        let file = file.display().to_string();
        let mut saving: Child = self
            .command("etcdctl", &[&endpoint, "snapshot", "save", &file, "--command-timeout=600s"])
            .spawn()?;
        let mut memory = 0;
        let status = loop {
            memory = memory.max(anonymous_kib(server.id()));
            match saving.try_wait()? {
                Some(status) => break status,
                None => thread::sleep(Duration::from_millis(20)),
            }
        };
        assert!(status.success(), "etcdctl snapshot save: {status}");
        Ok(memory)
    }

    /// Returns the output of `etcdutl snapshot status`, which checks every page of the file.
    fn status(&self, file: &Path) -> Result<serde_json::Value> {
        let text = self.run("etcdutl", &["snapshot", "status", &file.display().to_string(), "-w", "json"])?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Checks that `kontiki utl snapshot status` prints the same numbers as `etcdutl`.
    fn same_status(&self, binary: &Binary, file: &Path) -> Result<()> {
        let file = file.display().to_string();
        let theirs = self.run("etcdutl", &["snapshot", "status", &file])?;
        let ours = binary.run(&["utl", "snapshot", "status", &file], RESTORE_TIMEOUT)?.output;
        assert!(format!("{ours:?}").contains(theirs.trim()), "status is {ours:?}, not {theirs:?}");
        Ok(())
    }

    /// Restores the snapshot with `etcdutl` and starts etcd on the result.
    fn restore(&self, file: &Path, flags: &[&str]) -> Result<Server> {
        let tool = Binary::at("etcdutl", &self.dir.join("etcdutl"), "run tests/borrowed/get-etcd.sh")?;
        restore(&self.etcd, &tool, &[], file, flags)
    }
}

/// Restores `file` into a new data directory and starts `binary` on it.
///
/// The restore is done by `tool`, with `subcommand` placed before the arguments that `etcdutl` would take.
fn restore(
    binary: &Binary,
    tool: &Binary,
    subcommand: &[&str],
    file: &Path,
    flags: &[&str],
) -> Result<Server> {
    let site = Site::new("restored")?;
    let peer = format!("http://{}", site.peer());
    let file = file.display().to_string();
    let data = format!("--data-dir={}", site.data_dir().display());
    let cluster = format!("--initial-cluster=m0={peer}");
    let advertise = format!("--initial-advertise-peer-urls={peer}");
    let args = ["snapshot", "restore", &file, "--name=m0", &data, &cluster, &advertise];
    let exit = tool.run(&[subcommand, &args, flags].concat(), RESTORE_TIMEOUT)?;
    assert!(exit.status.success(), "{} {args:?}: {:?}", tool.name, exit.output);
    Ok(Server::start_at(binary, site, &[]).map_err(|(error, _)| error)?)
}

/// Compares the hashes of two servers at several revisions between the compaction and `revision`.
fn same_hashes(ours: &Server, theirs: &Server, revision: i64) -> Result<()> {
    let mut clients = [Client::open(ours.client())?, Client::open(theirs.client())?];
    for client in &mut clients {
        client.conn().set_read_timeout(HASH_TIMEOUT)?;
    }
    let newest = hash(&mut clients[1], 0)?;
    assert!(newest.hash_revision == revision, "etcd is not at revision {revision}: {newest:?}");
    let compacted = newest.compact_revision;
    for step in 1..=HASHES {
        let at = compacted + (revision - compacted) * step / HASHES;
        let [ours, theirs] = clients.each_mut().map(|client| hash(client, at));
        let (ours, theirs) = (ours?, theirs?);
        let same = ours.hash == theirs.hash && ours.compact_revision == theirs.compact_revision;
        assert!(same, "hashes differ at {at} of {revision}: {ours:?}, etcd has {theirs:?}");
    }
    Ok(())
}

fn hash(client: &mut Client, revision: i64) -> Result<pb::HashKvResponse> {
    client
        .hash_kv(revision)?
        .map_err(|status| Failure::Violation(format!("HashKV at {revision}: {status:?}")))
}

/// Compares all key-value pairs of two servers at `revision`, and returns their number.
fn same_keys(ours: &Server, theirs: &Server, revision: i64) -> Result<u64> {
    let mut clients = [Client::open(ours.client())?, Client::open(theirs.client())?];
    let mut from = b"\0".to_vec();
    let mut seen = 0;
    loop {
        let request = pb::RangeRequest { revision, limit: PAGE_LIMIT, ..range(from, "\0") };
        let [ours, theirs] = clients.each_mut().map(|client| client.range(&request));
        let (ours, theirs) = (ours?, theirs?);
        let (Ok(ours), Ok(theirs)) = (ours, theirs) else {
            return Err(Failure::Violation(format!("a range request at revision {revision} failed")));
        };
        assert!(ours.kvs == theirs.kvs, "the stores differ in the page that starts at {:?}", request.key);
        seen += ours.kvs.len() as u64;
        match ours.kvs.last() {
            Some(last) if ours.more => from = [&last.key[..], b"\0"].concat(),
            _ => return Ok(seen),
        }
    }
}

/// Returns the anonymous memory of a process in KiB. Mapped files are excluded, because the kernel can evict
/// their pages.
fn anonymous_kib(id: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    line.and_then(|line| line.trim().trim_end_matches(" kB").parse().ok()).unwrap_or_default()
}

/// Background clients that measure put latency. Each sends at least one put, however soon it is stopped.
struct Writers {
    stop: Arc<AtomicBool>,
    workers: Vec<JoinHandle<Result<Vec<Duration>, String>>>,
}

impl Writers {
    fn start(address: SocketAddr) -> Writers {
        let stop = Arc::new(AtomicBool::new(false));
        let workers = (0..WRITERS)
            .map(|worker| {
                let stop = stop.clone();
                thread::spawn(move || puts(address, worker, &stop).map_err(|error| error.to_string()))
            })
            .collect();
        Writers { stop, workers }
    }

    fn stop(self) -> Result<LatencySummary> {
        self.stop.store(true, Ordering::Relaxed);
        let mut times = Vec::new();
        for worker in self.workers {
            times.extend(worker.join().expect("a client thread panicked").map_err(Failure::Violation)?);
        }
        Ok(LatencySummary::from_samples(times))
    }
}

fn puts(address: SocketAddr, worker: u64, stop: &AtomicBool) -> Result<Vec<Duration>> {
    let mut client = Client::open(address)?;
    let mut times = Vec::new();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) && !times.is_empty() {
            break;
        }
        let key = format!("put/{worker}/{}", number % 1000);
        let started = Instant::now();
        client
            .put(key.as_bytes(), b"value")?
            .map_err(|status| Failure::Violation(format!("put: {status:?}")))?;
        times.push(started.elapsed());
    }
    Ok(times)
}
