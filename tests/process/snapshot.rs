//! Checks that snapshots can move data from Kontiki to etcd and back.
//!
//! Two servers hold the same data if they return the same keys and the same hashes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use kontiki_tests::harness::background::{on_threads, repeat_until, run_during};
use kontiki_tests::harness::bulk::{self, LARGE_QUOTA};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::memory::anonymous_bytes;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{del_range, op, put, range};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Server, Site};

use crate::subject;

const VALUE_LEN: u64 = 1000;
/// The number of clients that send sequential puts during the snapshot.
const WRITERS: u64 = 4;
/// The maximum growth of the server's anonymous memory during a snapshot of any size.
const GROWTH_BYTES_MAX: u64 = 64 << 20;
/// The delay between two samples of the server's memory.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// The number of revisions whose hashes are compared.
const HASHES: i64 = 5;
/// The timeout for `HashKV`. etcd scans its whole database, and may have to read it from disk first.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for a restore.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);
/// The number of keys per request when two stores are compared.
const PAGE_LIMIT: i64 = 1000;

/// `etcdctl` saves a snapshot while clients write, which may use only little of the server's memory. An etcd
/// that is restored from the file has the same data, and so has a Kontiki that is restored from a snapshot of
/// that etcd.
#[test]
fn snapshot_taken_under_load_moves_the_data_to_etcd_and_back() -> Result<()> {
    let (binary, tools) = (&subject::kontiki()?, EtcdTools::find()?);
    let server = start_loaded(binary, subject::size(20, 1024))?;
    let scratch = Scratch::new("snapshot")?;
    let file = scratch.path().join("snapshot.db");

    let (address, process) = (server.client(), server.id());
    let memory_before = anonymous_bytes(process)?;
    let mut memory_peak = memory_before;
    let sample =
        || anonymous_bytes(process).map(|bytes| memory_peak = memory_peak.max(bytes)).map_err(Into::into);
    run_during(
        |done| on_threads(WRITERS, |writer| put_until(done, address, writer)),
        || run_during(|done| repeat_until(done, SAMPLE_INTERVAL, sample), || tools.save(&server, &file)),
    )?;
    let growth = memory_peak - memory_before;
    assert!(growth <= GROWTH_BYTES_MAX, "the snapshot used {} MiB of memory", growth >> 20);

    let status = tools.status(&file)?;
    let revision = status["revision"].as_i64().unwrap_or_default();
    tools.same_status(binary, &file)?;
    let restored = tools.restore(&file, &[])?;
    same_hashes(&server, &restored, revision)?;
    let key_count = same_keys(&server, &restored, revision)?;
    assert_eq!(status["totalKey"].as_u64(), Some(key_count), "the snapshot's status is {status}");

    let file = scratch.path().join("etcd.db");
    tools.save(&restored, &file)?;
    let round_tripped = restore(binary, binary, &["utl"], &file, &[])?;
    same_hashes(&round_tripped, &restored, revision)?;
    same_keys(&round_tripped, &restored, revision)?;
    Ok(())
}

/// Both servers restore a snapshot of etcd with a bumped revision, and have the same hash after a write. The
/// same holds for a snapshot of the bumped Kontiki server.
#[test]
fn restore_with_a_bumped_revision_gives_the_same_hash_as_etcd() -> Result<()> {
    let (binary, tools) = (&subject::kontiki()?, EtcdTools::find()?);
    let scratch = Scratch::new("snapshot")?;
    let file = &scratch.path().join("snapshot.db");
    tools.save(&start_loaded(binary, subject::size(2, 1024))?, file)?;
    tools.save(&tools.restore(file, &[])?, file)?;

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
        assert_eq!(hashes[0], hashes[1], "the hashes differ after a bump");
        tools.save(&servers[0], file)?;
        tools.same_status(binary, file)?;
    }
    Ok(())
}

/// The directory of a killed server passes `verify`, and its export gives etcd the same hash. Both tools
/// leave the directory unchanged, and fail once it is damaged.
#[test]
fn directory_of_a_killed_server_is_verified_and_exported_unless_it_is_damaged() -> Result<()> {
    let (binary, tools) = (&subject::kontiki()?, EtcdTools::find()?);
    let mut server = start_loaded(binary, subject::size(20, 1024))?;
    // The restart writes a checkpoint, so that the tools have to read both the history and the WAL.
    server.restart(&binary.clone().with_flags(&[LARGE_QUOTA]))?;
    write(server.client(), 0..1000)?;
    let scratch = Scratch::new("snapshot")?;
    let file = &scratch.path().join("exported.db");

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
    assert_eq!(modification_times(&site.data_dir())?, before, "a tool modified the directory");
    let restored = tools.restore(file, &[])?;
    let mut client = Client::open(restored.client())?;
    client.conn().set_read_timeout(HASH_TIMEOUT)?;
    let found = hash(&mut client, 0)?;
    assert_eq!((found.hash, found.hash_revision), (expected.hash, expected.hash_revision));

    // A graceful stop writes a checkpoint, after which the history is the only copy of the values.
    let (_, site) = Server::start_at(binary, site, &[]).map_err(|(error, _)| error)?.terminate()?;
    for segment in std::fs::read_dir(site.member_dir().join("history"))? {
        std::fs::write(segment?.path(), [])?;
    }
    let exported = std::fs::metadata(file)?.modified()?;
    expect(&verify, 1, ".seg: ")?;
    expect(&export, 1, "add --overwrite")?;
    expect(&[&export[..], &["--overwrite"]].concat(), 1, "Nothing was exported")?;
    assert_eq!(std::fs::metadata(file)?.modified()?, exported, "a failed export replaced the file");
    Ok(())
}

/// One flipped bit in an overwritten value, and then one in a current value, lose only what the export lists.
#[test]
fn damaged_history_of_the_only_member_is_salvaged() -> Result<()> {
    let (binary, scratch) = (&subject::kontiki()?, Scratch::new("snapshot")?);
    let file = &scratch.path().join("rescued.db");
    let export = |site: &Site, flags: &[&str]| -> Result<(Option<i32>, String)> {
        let (data_dir, file) = (site.data_dir().display().to_string(), file.display().to_string());
        let exit = binary
            .run(&[&["utl", "snapshot", "export", &data_dir, &file], flags].concat(), RESTORE_TIMEOUT)?;
        Ok((exit.status.code(), format!("{:?}", exit.output)))
    };
    let values = |server: &Server| -> Result<Vec<String>> {
        let found = expect_ok(Client::open(server.client())?.range(&range("\0", "\0")))?;
        Ok(found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.value).into_owned()).collect())
    };
    let flip = |site: &Site, value: &[u8]| -> Result<()> {
        for segment in std::fs::read_dir(site.member_dir().join("history"))? {
            let path = segment?.path();
            let mut bytes = std::fs::read(&path)?;
            if let Some(at) = bytes.windows(value.len()).position(|window| window == value) {
                bytes[at] ^= 1;
                return Ok(std::fs::write(path, bytes)?);
            }
        }
        anyhow::bail!("the history does not contain {}", value.escape_ascii())
    };
    let server = Server::start(binary, &[])?;
    let mut client = Client::open(server.client())?;
    for (key, value) in [("key", "obsolete"), ("key", "current"), ("other", "precious")] {
        expect_ok(client.put(key.as_bytes(), value.as_bytes()))?;
    }
    drop(client);
    let (_, site) = server.terminate()?;
    flip(&site, b"obsolete")?;
    let (code, output) = export(&site, &[])?;
    assert!(code == Some(1) && output.contains("add --accept-data-loss"), "{output}");
    let (code, output) = export(&site, &["--accept-data-loss"])?;
    assert_eq!(code, Some(0), "{output}");
    let restored = restore(binary, binary, &["utl"], file, &[])?;
    assert_eq!(values(&restored)?, ["current", "precious"]);

    // The WAL of a restored member does not contain the values, so the export cannot take them from there.
    let (_, site) = restored.terminate()?;
    flip(&site, b"current")?;
    let before = modification_times(&site.data_dir())?;
    let (code, output) = export(&site, &["--accept-data-loss", "--overwrite"])?;
    assert!(code == Some(3) && output.contains("MISSING"), "{output}");
    assert_eq!(modification_times(&site.data_dir())?, before, "the export modified the directory");
    let report = std::fs::read_to_string(file.with_added_extension("lost"))?;
    assert!(report.contains("lost key \"key\", written at revision 3\nlost revision 3\n"), "{report}");
    assert_eq!(values(&restore(binary, binary, &["utl"], file, &[])?)?, ["precious"]);
    Ok(())
}

/// The server refuses to start without its identity file or its WAL, and the commands that it suggests work.
#[test]
fn advice_for_a_lost_identity_file_or_wal_directory_works() -> Result<()> {
    let (binary, scratch) = (&subject::kontiki()?, Scratch::new("snapshot")?);
    let file = &scratch.path().join("rescued.db");
    let run = |args: &[&str], code: i32| -> Result<()> {
        let exit = binary.run(args, RESTORE_TIMEOUT)?;
        assert_eq!(exit.status.code(), Some(code), "{exit:?}");
        Ok(())
    };
    let has_key = |server: &Server| -> Result<bool> {
        Ok(expect_ok(Client::open(server.client())?.range(&range("key", "")))?.count == 1)
    };
    let server = Server::start(binary, &[])?;
    expect_ok(Client::open(server.client())?.put(b"key", b"value"))?;
    let (_, site) = server.terminate()?;
    let (data_dir, identity) = (site.data_dir().display().to_string(), site.member_dir().join("identity"));
    let intact = std::fs::read(&identity)?;
    for is_missing in [false, true] {
        if is_missing {
            std::fs::remove_file(&identity)?
        } else {
            std::fs::write(&identity, &intact[1..])?
        }
        run(&["utl", "snapshot", "export", "--overwrite", &data_dir, &file.display().to_string()], 0)?;
        assert!(has_key(&restore(binary, binary, &["utl"], file, &[])?)?);
    }

    std::fs::write(&identity, intact)?;
    let wal = site.member_dir().join("log");
    std::fs::remove_dir_all(&wal)?;
    let refusal = binary.run(&["utl", "verify", &data_dir], RESTORE_TIMEOUT)?.output.join("\n");
    let command = refusal.split('`').find_map(|part| part.strip_prefix("kontiki ")).expect(&refusal);
    std::fs::create_dir(wal)?;
    run(&command.split(' ').collect::<Vec<_>>(), 1)?;
    run(
        &[
            "utl",
            "snapshot",
            "export",
            "--overwrite",
            "--accept-data-loss",
            &data_dir,
            &file.display().to_string(),
        ],
        3,
    )?;
    assert!(has_key(&restore(binary, binary, &["utl"], file, &[])?)?);
    Ok(())
}

/// The history is the last copy of the data, so the server must not discard it.
#[test]
fn history_is_kept_and_exported_if_the_index_and_the_wal_are_lost() -> Result<()> {
    let (binary, scratch) = (&subject::kontiki()?, Scratch::new("snapshot")?);
    let start = |site| Server::start_at(binary, site, &[]);
    let run =
        |args: &[&str]| binary.run(&[&["utl"], args, &["--accept-data-loss"]].concat(), RESTORE_TIMEOUT);
    for is_index_missing in [true, false] {
        let (_, site) = Server::start(binary, &[])?.terminate()?;
        let (index, wal) = (site.member_dir().join("index.db"), site.member_dir().join("log"));
        let older_index = std::fs::read(&index)?;
        let server = start(site).map_err(|(error, _)| error)?;
        expect_ok(Client::open(server.client())?.put(b"key", b"value"))?;
        let (_, site) = server.terminate()?;
        if is_index_missing {
            std::fs::remove_file(index)?
        } else {
            std::fs::write(index, older_index)?
        }
        std::fs::remove_dir_all(&wal)?;
        std::fs::create_dir(wal)?;

        let Err((refusal, site)) = start(site) else { anyhow::bail!("the server started") };
        let refusal = refusal.to_string();
        assert!(refusal.contains("snapshot export"), "{refusal}");
        let (data_dir, file) = (site.data_dir().display().to_string(), &scratch.path().join("rescued.db"));
        let export = run(&["snapshot", "export", "--overwrite", &data_dir, &file.display().to_string()])?;
        assert_eq!(export.status.code(), Some(3), "{export:?}");
        let restored = restore(binary, binary, &["utl"], file, &[])?;
        assert_eq!(expect_ok(Client::open(restored.client())?.range(&range("key", "")))?.count, 1);
    }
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

/// Starts a server with `mib` MiB of values, and with overwrites and deletes before and after a compaction.
fn start_loaded(binary: &Binary, mib: u64) -> Result<Server> {
    let server = Server::start(binary, &[LARGE_QUOTA])?;
    let (address, keys) = (server.client(), (mib << 20) / VALUE_LEN);
    write(address, 0..keys)?;
    write(address, 0..keys / 20)?;
    let mut client = Client::open(address)?;
    let deleted = expect_ok(client.delete(&del_range(key(keys / 40), key(keys / 30))))?;
    expect_ok(client.compact(deleted.header.unwrap_or_default().revision - 10, false))?;
    write(address, keys / 30..keys / 25)?;
    expect_ok(client.delete(&del_range(key(0), key(20))))?;
    for number in 0..500 {
        expect_ok(client.put(format!("put/0/{}", number % 200).as_bytes(), b"value"))?;
    }
    Ok(server)
}

fn write(address: SocketAddr, numbers: Range<u64>) -> std::io::Result<()> {
    let value = |number: u64| vec![b'a' + (number % 26) as u8; VALUE_LEN as usize];
    bulk::apply(address, numbers.map(|number| op(put(key(number), value(number)))))
}

/// Cycles through 1,000 keys that belong to `writer`, and puts each, until `done` is set.
fn put_until(done: &AtomicBool, address: SocketAddr, writer: u64) -> Result<()> {
    let (mut client, mut count) = (Client::open(address)?, 0);
    repeat_until(done, Duration::ZERO, || {
        count += 1;
        expect_ok(client.put(format!("put/{writer}/{}", count % 1000).as_bytes(), b"value"))?;
        Ok(())
    })?;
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

    fn run(&self, tool: &str, args: &[&str]) -> Result<String> {
        let output = Command::new(self.dir.join(tool))
            .args(args)
            .output()
            .with_context(|| format!("cannot run {tool}; run tests/borrowed/get-etcd.sh"))?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{tool} {args:?}: {stderr}");
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Saves a snapshot of `server` to `file`.
    fn save(&self, server: &Server, file: &Path) -> Result<()> {
        let (endpoint, file) = (format!("--endpoints={}", server.client()), file.display().to_string());
        self.run("etcdctl", &[&endpoint, "snapshot", "save", &file, "--command-timeout=600s"]).map(drop)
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
/// The restore is done by `tool`, with `subcommand` placed before the arguments that `etcdutl` would take. It keeps
/// the revisions, unless `flags` have another `--bump-revision`.
pub(crate) fn restore(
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
    let args = ["snapshot", "restore", &file, "--name=m0", &data, &cluster, &advertise, "--bump-revision=0"];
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
    assert_eq!(newest.hash_revision, revision, "etcd is at the wrong revision");
    let compacted = newest.compact_revision;
    for step in 1..=HASHES {
        let at = compacted + (revision - compacted) * step / HASHES;
        let [ours, theirs] = clients.each_mut().map(|client| hash(client, at));
        let (ours, theirs) = (ours?, theirs?);
        assert_eq!(
            (ours.hash, ours.compact_revision),
            (theirs.hash, theirs.compact_revision),
            "the hashes differ at revision {at} of {revision}"
        );
    }
    Ok(())
}

fn hash(client: &mut Client, revision: i64) -> Result<pb::HashKvResponse> {
    expect_ok(client.hash_kv(revision)).with_context(|| format!("HashKV at revision {revision}"))
}

/// Compares all key-value pairs of two servers at `revision`, and returns their number.
fn same_keys(ours: &Server, theirs: &Server, revision: i64) -> Result<u64> {
    let mut clients = [Client::open(ours.client())?, Client::open(theirs.client())?];
    let mut from = b"\0".to_vec();
    let mut seen = 0;
    loop {
        let request = pb::RangeRequest { revision, limit: PAGE_LIMIT, ..range(from, "\0") };
        let [ours, theirs] = clients.each_mut().map(|client| expect_ok(client.range(&request)));
        let (ours, theirs) = (ours?, theirs?);
        assert!(ours.kvs == theirs.kvs, "the stores differ in the page that starts at {:?}", request.key);
        seen += ours.kvs.len() as u64;
        match ours.kvs.last() {
            Some(last) if ours.more => from = [&last.key[..], b"\0"].concat(),
            _ => return Ok(seen),
        }
    }
}
