//! Checks that Kontiki starts on the data directory of real etcd, and serves what etcd would have served.
//!
//! Each round loads a single etcd member, stops it, and copies its directory. etcd is then restarted on the
//! copy and Kontiki on the original, and the two must agree. A last scenario switches a whole cluster.

mod load;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::harness::cluster::Cluster;
use crate::harness::network::Network;
use crate::harness::random::Random;
use crate::harness::scratch::{Scratch, workspace};
use crate::harness::server::{Binary, Server, Site, StartError};

use super::{CheckResult, Failure, HANG_TIMEOUT, ensure, expect_ok, wait_until};

/// Flags for both servers that shorten the elections and the hashing of passwords.
const FLAGS: [&str; 4] =
    ["--heartbeat-interval=20", "--election-timeout=200", "--bcrypt-cost=4", "--strict-reconfig-check=false"];

/// The length in bytes of the hash that follows the database in a snapshot file.
const SNAPSHOT_HASH_BYTES: usize = 32;

/// The state in which etcd leaves its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    /// etcd is killed under load.
    Killed,
    /// etcd is killed under load, and its database is replaced by an earlier state of itself. etcd writes the
    /// database at once for many types of request, so only this leaves all of them unapplied in the WAL.
    KilledFarBehind,
    /// etcd is stopped with SIGTERM.
    Stopped,
    /// `etcdutl snapshot restore` creates the directory.
    Restored,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    ending: Ending,
    has_wal_dir: bool,
    /// Whether a first import is killed.
    is_interrupted: bool,
    seed: u64,
}

/// Imports `imports` killed members, of which `kills` have their first import killed as well. It also imports
/// a stopped member, a restored one and a cluster. The rounds alternate between etcd 3.6 and, if it is built,
/// etcd 3.7.
///
/// # Errors
///
/// Returns the failure of the first round that does not pass.
pub fn run(binary: &Binary, imports: u64, kills: u64, seed: u64) -> CheckResult {
    let mut etcds = vec![Binary::etcd()?];
    etcds.extend(Binary::at("etcd37", &workspace().join("tests/borrowed/bin/etcd37/etcd"), "").ok());
    let mut random = Random::new(seed);
    let killed =
        (0..imports).map(|number| [Ending::KilledFarBehind, Ending::Killed][number as usize / 2 % 2]);
    let mut etcd_runs = 0;
    for (number, ending) in killed.chain([Ending::Stopped, Ending::Restored]).enumerate() {
        let is_interrupted = (number as u64) < kills;
        let round = Round { ending, has_wal_dir: number % 3 == 1, is_interrupted, seed: random.bits() >> 8 };
        let etcd = &etcds[number % etcds.len()];
        let has_etcd_run = run_round(binary, etcd, round)
            .inspect_err(|_| println!("import: failed in {round:?} with {}", etcd.name))?;
        etcd_runs += u64::from(has_etcd_run);
    }
    switch_cluster(binary, &etcds[0])?;
    Ok(format!(
        "{imports} killed members of {} versions of etcd, a stopped one, a restored one and a cluster; etcd ran \
         again after {etcd_runs} of {} killed imports, and exited after the others",
        etcds.len(),
        kills.min(imports + 2)
    ))
}

fn flags(site: &Site, round: Round) -> Vec<String> {
    let wal_dir = round.has_wal_dir.then(|| wal_flag(site));
    FLAGS.map(String::from).into_iter().chain(wal_dir).collect()
}

fn wal_flag(site: &Site) -> String {
    format!("--wal-dir={}", site.data_dir().with_file_name("wal").display())
}

fn as_strs(strings: &[String]) -> Vec<&str> {
    strings.iter().map(String::as_str).collect()
}

fn try_start(binary: &Binary, site: Site, round: Round) -> Result<Server, (StartError, Site)> {
    let flags = flags(&site, round);
    Server::start_at(binary, site, &as_strs(&flags))
}

fn start(binary: &Binary, site: Site, round: Round) -> Result<Server, Failure> {
    Ok(try_start(binary, site, round).map_err(|(error, _)| error)?)
}

/// Runs a command, and checks its exit code.
fn run_tool(tool: &Binary, args: &[String], code: i32) -> Result<(), Failure> {
    let exit = tool.run(&as_strs(args), HANG_TIMEOUT)?;
    ensure(exit.status.code() == Some(code), || format!("{} {args:?} ended with {exit:?}", tool.name))
}

fn etcd_tool(etcd: &Binary, name: &str) -> Result<Binary, StartError> {
    Binary::at(name, &etcd.path.with_file_name(name), "run tests/borrowed/get-etcd.sh")
}

/// Returns whether etcd ran again after a killed import.
fn run_round(binary: &Binary, etcd: &Binary, round: Round) -> Result<bool, Failure> {
    let (mut site, mut acknowledged) = prepare_directory(etcd, round)?;
    let mut copy = Site::new("import-copy")?;
    let mut cp = Command::new("cp");
    cp.args(["-a", "--sparse=always"]).arg(site.scratch().path().join(".")).arg(copy.scratch().path());
    ensure(cp.status()?.success(), || "cannot copy etcd's directory".into())?;
    let reference = start(etcd, copy, round)?;
    let mut reference_client = load::connect(reference.client(), "root")?;

    let mut has_etcd_run = false;
    if round.is_interrupted {
        site = match try_start(etcd, interrupt_import(binary, site, round)?, round) {
            Ok(server) => {
                // etcd changes its files, so the next import must not reuse the first one's work.
                let mut client = load::connect(server.client(), "root")?;
                load::check_acknowledged(&mut client, &acknowledged)?;
                acknowledged.push(expect_ok(load::put_recorded(&mut client, "late"))?);
                expect_ok(load::put_recorded(&mut reference_client, "late"))?;
                has_etcd_run = true;
                server.kill()?
            }
            Err((error, site)) => check_etcd_was_stopped(error).map(|()| site)?,
        };
    }

    let server = start(binary, site, round)?;
    let mut client = load::connect(server.client(), "root")?;
    load::check_acknowledged(&mut client, &acknowledged)?;
    let (found, expected) =
        (load::describe_state(&mut client)?, load::describe_state(&mut reference_client)?);
    ensure(found == expected, || format!("Kontiki has {found:#?}, but etcd has {expected:#?}"))?;
    if !round.is_interrupted {
        check_after_import(binary, etcd, server.kill()?, round, &acknowledged)?;
    }
    Ok(has_etcd_run)
}

/// Runs etcd under load and ends it. Returns its site and the recorded keys that it must have.
fn prepare_directory(etcd: &Binary, round: Round) -> Result<(Site, Vec<String>), Failure> {
    let mut random = Random::new(round.seed);
    let server = start(etcd, Site::new("import")?, round)?;
    let (address, sent) = (server.client(), AtomicU64::new(0));
    let mut client = load::connect(address, "root")?;
    let mut acknowledged = load::run(&mut client, round.seed, 30, &AtomicU64::new(0));
    let snapshot = server.site().data_dir().with_file_name("snapshot.db");
    let snapshot_arg = snapshot.display().to_string();
    let save = [format!("--endpoints={address}"), "snapshot".into(), "save".into(), snapshot_arg.clone()];
    run_tool(&etcd_tool(etcd, "etcdctl")?, &save, 0)?;
    if round.ending == Ending::Restored {
        let site = Site::new("import-restored")?;
        let mut args = vec!["snapshot".into(), "restore".into(), snapshot_arg];
        args.extend(
            site.flags().into_iter().filter(|flag| !flag.contains("client") && !flag.contains("listen")),
        );
        args.extend(round.has_wal_dir.then(|| wal_flag(&site)));
        run_tool(&etcd_tool(etcd, "etcdutl")?, &args, 0)?;
        return Ok((site, acknowledged));
    }
    load::change_members(&mut client)?;
    if round.ending != Ending::Killed || random.percent(50) {
        load::enable_auth(&mut client)?;
    }
    drop(client);
    let (mut clients, target) = (Vec::new(), 100 + random.below(200));
    for user in ["root", "root", "root", "limited"] {
        clients.push(load::connect(address, user)?);
    }
    let site = std::thread::scope(|scope| {
        let (sent, seeds) = (&sent, round.seed + 1..);
        let writer = |(mut client, seed)| scope.spawn(move || load::run(&mut client, seed, 10_000, sent));
        let writers: Vec<_> = clients.into_iter().zip(seeds).map(writer).collect();
        wait_until(HANG_TIMEOUT, || sent.load(Ordering::Relaxed) >= target);
        let site = match round.ending {
            Ending::Stopped => server.terminate().map(|(_, site)| site),
            _ => server.kill(),
        };
        acknowledged.extend(writers.into_iter().flat_map(|writer| writer.join().expect("a writer panicked")));
        site
    })?;
    if round.ending == Ending::KilledFarBehind {
        let file = fs::read(&snapshot)?;
        fs::write(site.member_dir().join("snap/db"), &file[..file.len() - SNAPSHOT_HASH_BYTES])?;
    }
    Ok((site, acknowledged))
}

/// Starts an import, and kills it soon after a randomly chosen file has appeared.
fn interrupt_import(binary: &Binary, site: Site, round: Round) -> Result<Site, Failure> {
    let (mut random, member, flags) = (Random::new(!round.seed), site.member_dir(), flags(&site, round));
    let files = ["identity.import", "index.db", "wal.manifest", "rollback-open", "snap.etcd", "identity"];
    let file = *random.pick(&files);
    let mut server = Server::launch(binary, site, &as_strs(&flags))?;
    let has_appeared = |name| Path::exists(&member.join(name));
    let started = std::time::Instant::now();
    // The steps take less time than the polling interval of `wait_until`.
    while !has_appeared(file) && !has_appeared("identity") {
        ensure(server.is_running() && started.elapsed() < HANG_TIMEOUT, || {
            format!("the import did not create {file}: {:?}", server.log())
        })?;
        std::thread::sleep(Duration::from_micros(100));
    }
    std::thread::sleep(Duration::from_micros(random.below(2000)));
    Ok(server.kill()?)
}

/// Checks that etcd failed to start because of the guard file.
fn check_etcd_was_stopped(error: StartError) -> Result<(), Failure> {
    let is_guarded = matches!(&error, StartError::Exited { log, .. }
        if log.iter().any(|line| line.contains("failed to create snapshot directory")));
    ensure(is_guarded, || format!("etcd neither ran nor exited because of the guard file: {error}"))
}

/// Checks a member that has served: there is no way back to etcd, and it does not need etcd's files.
fn check_after_import(
    binary: &Binary,
    etcd: &Binary,
    site: Site,
    round: Round,
    acknowledged: &[String],
) -> Result<(), Failure> {
    for (command, code) in [("rollback", 1), ("delete-etcd-files", 0), ("verify", 0)] {
        let mut args = vec!["utl".into(), command.into(), site.data_dir().display().to_string()];
        args.extend(round.has_wal_dir.then(|| wal_flag(&site)));
        run_tool(binary, &args, code)?;
    }
    let Err((error, site)) = try_start(etcd, site, round) else {
        return Err(Failure::Violation("etcd started on an imported directory".into()));
    };
    check_etcd_was_stopped(error)?;
    let server = start(binary, site, round)?;
    load::check_acknowledged(&mut load::connect(server.client(), "root")?, acknowledged)
}

/// Kills three etcd members at different points of their log, and starts Kontiki on all three.
fn switch_cluster(binary: &Binary, etcd: &Binary) -> Result<(), Failure> {
    let scratch = Scratch::new("import-cluster")?;
    let mut cluster = Cluster::start(etcd, Network::Loopback, scratch.path(), 3)?;
    let leader = cluster.wait_leader()?;
    let mut client = load::connect(cluster.clients()[leader], "root")?;
    let mut acknowledged = Vec::new();
    for (seed, index) in [(1, (leader + 1) % 3), (2, leader)] {
        acknowledged.extend(load::run(&mut client, seed, 40, &AtomicU64::new(0)));
        cluster.kill(index)?;
    }
    cluster.kill((leader + 2) % 3)?;
    cluster.use_binary(binary.clone());
    (0..3).try_for_each(|index| cluster.launch(index))?;
    (0..3).try_for_each(|index| cluster.wait_ready(index))?;
    let mut hashes = Vec::new();
    for address in cluster.clients() {
        let mut client = load::connect(address, "root")?;
        load::check_acknowledged(&mut client, &acknowledged)?;
        let hash = expect_ok(client.hash_kv(0))?;
        hashes.push((hash.hash, hash.compact_revision));
    }
    ensure(hashes.iter().all(|hash| *hash == hashes[0]), || format!("the members differ: {hashes:?}"))
}
