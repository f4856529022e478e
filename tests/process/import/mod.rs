//! Checks that Kontiki starts on the data directory of real etcd, and serves what etcd would have served.
//!
//! Each round loads a single etcd member, stops it, and copies its directory. etcd is then restarted on the
//! copy and Kontiki on the original, and the two must agree. `clusters` switches whole clusters.

mod clusters;
mod load;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::server::{Binary, Server, Site, StartError};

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

/// Imports `imports` killed members, which are divided among the releases `etcds`. Half of them have their
/// first import killed as well. For each release, it also imports a stopped member and a restored one, and
/// switches three clusters.
pub fn run(binary: &Binary, etcds: &[Binary], imports: u64, seed: u64) -> CheckResult {
    let mut random = Random::new(seed);
    let (mut kills, mut etcd_runs) = (0, 0);
    for (position, etcd) in etcds.iter().enumerate() {
        let (share, path) = ((position as u64..imports).step_by(etcds.len()).count(), etcd.path.display());
        let killed = (0..share).map(|number| [Ending::KilledFarBehind, Ending::Killed][number / 2 % 2]);
        for (number, ending) in killed.chain([Ending::Stopped, Ending::Restored]).enumerate() {
            let is_interrupted = number < share && number % 2 == 0;
            let round =
                Round { ending, has_wal_dir: number % 3 == 1, is_interrupted, seed: random.bits() >> 8 };
            let has_etcd_run = run_round(binary, etcd, round)
                .inspect_err(|_| println!("import: failed in {round:?} with {path}"))?;
            (kills, etcd_runs) = (kills + u64::from(is_interrupted), etcd_runs + u64::from(has_etcd_run));
        }
        clusters::run(binary, etcd).inspect_err(|_| println!("import: failed with a cluster of {path}"))?;
    }
    let releases = etcds.len();
    Ok(format!(
        "{imports} killed members, {releases} stopped, {releases} restored and {} clusters; etcd ran again after \
         {etcd_runs} of {kills} killed imports, and exited after the others",
        3 * releases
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

fn start(binary: &Binary, site: Site, round: Round) -> Result<Server> {
    Ok(try_start(binary, site, round).map_err(|(error, _)| error)?)
}

/// Runs a command, and checks its exit code.
fn run_tool(tool: &Binary, args: &[String], code: i32) -> Result<()> {
    let exit = tool.run(&as_strs(args), HANG_TIMEOUT)?;
    assert!(exit.status.code() == Some(code), "{} {args:?} ended with {exit:?}", tool.name);
    Ok(())
}

fn etcd_tool(etcd: &Binary, name: &str) -> Result<Binary, StartError> {
    Binary::at(name, &etcd.path.with_file_name(name), "run tests/borrowed/get-etcd.sh")
}

fn save_snapshot(etcd: &Binary, address: SocketAddr, path: &Path) -> Result<()> {
    let args =
        [format!("--endpoints={address}"), "snapshot".into(), "save".into(), path.display().to_string()];
    run_tool(&etcd_tool(etcd, "etcdctl")?, &args, 0)
}

/// Replaces the database of a stopped etcd member with a `snapshot` that was saved from that member. All later
/// entries in its WAL are then unapplied.
fn rewind_database(data_dir: &Path, snapshot: &Path) -> Result<()> {
    let file = fs::read(snapshot)?;
    Ok(fs::write(data_dir.join("member/snap/db"), &file[..file.len() - SNAPSHOT_HASH_BYTES])?)
}

/// Returns whether etcd ran again after a killed import.
fn run_round(binary: &Binary, etcd: &Binary, round: Round) -> Result<bool> {
    let (mut site, mut acknowledged) = prepare_directory(etcd, round)?;
    let mut copy = Site::new("import-copy")?;
    let mut cp = Command::new("cp");
    cp.args(["-a", "--sparse=always"]).arg(site.scratch().path().join(".")).arg(copy.scratch().path());
    assert!(cp.status()?.success(), "cannot copy etcd's directory");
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
    assert!(found == expected, "Kontiki has {found:#?}, but etcd has {expected:#?}");
    if !round.is_interrupted {
        check_after_import(binary, etcd, server.kill()?, round, &acknowledged)?;
    }
    Ok(has_etcd_run)
}

/// Runs etcd under load and ends it. Returns its site and the recorded keys that it must have.
fn prepare_directory(etcd: &Binary, round: Round) -> Result<(Site, Vec<String>)> {
    let mut random = Random::new(round.seed);
    let server = start(etcd, Site::new("import")?, round)?;
    let (address, sent) = (server.client(), AtomicU64::new(0));
    let mut client = load::connect(address, "root")?;
    let mut acknowledged = load::run(&mut client, round.seed, 30, &AtomicU64::new(0));
    let snapshot = server.site().data_dir().with_file_name("snapshot.db");
    save_snapshot(etcd, address, &snapshot)?;
    if round.ending == Ending::Restored {
        let site = Site::new("import-restored")?;
        let mut args = vec!["snapshot".into(), "restore".into(), snapshot.display().to_string()];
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
        rewind_database(&site.data_dir(), &snapshot)?;
    }
    Ok((site, acknowledged))
}

/// Starts an import, and kills it soon after a randomly chosen file has appeared.
fn interrupt_import(binary: &Binary, site: Site, round: Round) -> Result<Site> {
    let (mut random, member, flags) = (Random::new(!round.seed), site.member_dir(), flags(&site, round));
    let files = ["identity.import", "index.db", "wal.manifest", "rollback-open", "snap.etcd", "identity"];
    let file = *random.pick(&files);
    let mut server = Server::launch(binary, site, &as_strs(&flags))?;
    let has_appeared = |name| Path::exists(&member.join(name));
    let started = std::time::Instant::now();
    // The steps take less time than the polling interval of `wait_until`.
    while !has_appeared(file) && !has_appeared("identity") {
        assert!(
            server.is_running() && started.elapsed() < HANG_TIMEOUT,
            "the import did not create {file}: {:?}",
            server.log()
        );
        std::thread::sleep(Duration::from_micros(100));
    }
    std::thread::sleep(Duration::from_micros(random.below(2000)));
    Ok(server.kill()?)
}

/// Checks that etcd failed to start because of the guard file.
fn check_etcd_was_stopped(error: StartError) -> Result<()> {
    let is_guarded = matches!(&error, StartError::Exited { log, .. }
        if log.iter().any(|line| line.contains("failed to create snapshot directory")));
    assert!(is_guarded, "etcd neither ran nor exited because of the guard file: {error}");
    Ok(())
}

/// Checks a member that has served: there is no way back to etcd, and it does not need etcd's files.
fn check_after_import(
    binary: &Binary,
    etcd: &Binary,
    site: Site,
    round: Round,
    acknowledged: &[String],
) -> Result<()> {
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
