//! Checks that Kontiki starts on the data directory of real etcd, and serves what etcd would have served.
//!
//! Each round loads a single etcd member, stops it, and copies its directory. etcd is then restarted on the
//! copy and Kontiki on the original. Every acknowledged write must be present, and the two must agree on the
//! hash, leases, users, roles and members. `clusters` and `switch` import whole clusters, `random` compares
//! how the two servers apply a log, and `check` and `prepare` run those commands of `kontiki migrate` beside a
//! running etcd.

/// Defines a test of `scenario` for each release of etcd, in a module of the same name. The attributes apply
/// to the test with etcd 3.7.
macro_rules! test_each_release {
    ($(#[$attribute:meta])* $scenario:ident) => {
        mod $scenario {
            use kontiki_tests::harness::server::Binary;

            #[test]
            $(#[$attribute])*
            fn etcd_3_7() -> anyhow::Result<()> {
                super::$scenario(&Binary::etcd()?)
            }

            #[test]
            #[ignore = "needs etcd 3.6"]
            fn etcd_3_6() -> anyhow::Result<()> {
                super::$scenario(&Binary::etcd_3_6()?)
            }

            #[test]
            #[ignore = "needs etcd 3.5"]
            fn etcd_3_5() -> anyhow::Result<()> {
                super::$scenario(&Binary::etcd_3_5()?)
            }
        }
    };
}

mod check;
mod clusters;
mod prepare;
mod random;
mod random_requests;
mod rollback;
mod round_trip;
mod state;
mod switch;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::model::verify_inserted;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::server::{Binary, Server, Site, StartError};
use kontiki_tests::harness::wait::HANG_TIMEOUT;
use kontiki_tests::harness::workload::{Call, ClientOptions, RetryPolicy, Session, Workload};

use crate::subject;

/// Part of the message that an imported member logs while it has no quorum.
const WAITING: &str = "waiting for more members to be switched";
/// Part of the message that an imported member logs if its store differs from a verified one.
const MISMATCH: &str = "the imported or repaired data differs";

/// Flags for both servers that shorten the elections and the hashing of passwords.
const FLAGS: [&str; 4] =
    ["--heartbeat-interval=20", "--election-timeout=200", "--bcrypt-cost=4", "--strict-reconfig-check=false"];

/// The length in bytes of the hash that follows the database in a snapshot file.
const SNAPSHOT_HASH_BYTES: usize = 32;

/// The files that an import creates.
const IMPORT_FILES: [&str; 6] =
    ["identity.import", "index.db", "wal.manifest", "rollback-open", "snap.etcd", "identity"];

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
    has_auth: bool,
    /// The file after whose appearance a first import is killed, if there is such an import.
    interruption: Option<&'static str>,
    seed: u64,
}

impl Round {
    /// Returns a round with authentication, without `--wal-dir` and without an interruption.
    fn new(ending: Ending) -> Result<Round> {
        let seed = Random::new(subject::seed()? << 8 | ending as u64).bits() >> 8;
        Ok(Round { ending, has_wal_dir: false, has_auth: true, interruption: None, seed })
    }
}

test_each_release!(killed_member_is_imported);

fn killed_member_is_imported(etcd: &Binary) -> Result<()> {
    let round = Round::new(Ending::Killed)?;
    [false, true].into_iter().try_for_each(|has_auth| run_round(etcd, Round { has_auth, ..round }))
}

test_each_release!(unapplied_entries_are_imported);

fn unapplied_entries_are_imported(etcd: &Binary) -> Result<()> {
    run_round(etcd, Round { has_wal_dir: true, ..Round::new(Ending::KilledFarBehind)? })
}

test_each_release!(killed_import_can_be_repeated);

/// After the kill, etcd must either run on its files or exit.
fn killed_import_can_be_repeated(etcd: &Binary) -> Result<()> {
    let rounds = [
        (Ending::KilledFarBehind, "identity.import"),
        (Ending::Killed, "snap.etcd"),
        (Ending::Killed, "identity"),
    ];
    rounds.into_iter().try_for_each(|(ending, file)| {
        run_round(etcd, Round { interruption: Some(file), ..Round::new(ending)? })
    })
}

test_each_release!(stopped_member_is_imported);

fn stopped_member_is_imported(etcd: &Binary) -> Result<()> {
    let round = Round::new(Ending::Stopped)?;
    [false, true].into_iter().try_for_each(|has_wal_dir| run_round(etcd, Round { has_wal_dir, ..round }))
}

test_each_release!(restored_member_is_imported);

fn restored_member_is_imported(etcd: &Binary) -> Result<()> {
    let round = Round::new(Ending::Restored)?;
    [false, true].into_iter().try_for_each(|has_wal_dir| run_round(etcd, Round { has_wal_dir, ..round }))
}

test_each_release!(
    #[ignore = "kills and imports etcd in many rounds"]
    many_killed_members_are_imported
);

/// Any twelve consecutive rounds have every combination of the ending, the WAL directory and the interruption.
fn many_killed_members_are_imported(etcd: &Binary) -> Result<()> {
    let mut random = Random::new(subject::seed()?);
    (0..67).try_for_each(|number| {
        let ending = [Ending::KilledFarBehind, Ending::Killed][number / 2 % 2];
        let (has_wal_dir, has_auth) = (number % 3 == 1, ending != Ending::Killed || random.percent(50));
        let interruption = (number % 2 == 0).then(|| *random.pick(&IMPORT_FILES));
        run_round(etcd, Round { ending, has_wal_dir, has_auth, interruption, seed: random.bits() >> 8 })
    })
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
    assert_eq!(exit.status.code(), Some(code), "{} {args:?} ended with {exit:?}", tool.name);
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

/// Replaces the database of a stopped etcd member with a `snapshot` that was saved from that member. All
/// later entries in its WAL are then unapplied.
fn rewind_database(data_dir: &Path, snapshot: &Path) -> Result<()> {
    let file = fs::read(snapshot)?;
    Ok(fs::write(data_dir.join("member/snap/db"), &file[..file.len() - SNAPSHOT_HASH_BYTES])?)
}

fn run_round(etcd: &Binary, round: Round) -> Result<()> {
    println!("{round:?}");
    let binary = &subject::kontiki()?;
    let (mut site, mut calls) = prepare_directory(etcd, round)?;
    let mut copy = Site::new("import-copy")?;
    let mut cp = Command::new("cp");
    cp.args(["-a", "--sparse=always"]).arg(site.scratch().path().join(".")).arg(copy.scratch().path());
    assert!(cp.status()?.success(), "cannot copy etcd's directory");
    let reference = start(etcd, copy, round)?;
    let mut reference_client = state::connect(reference.client())?;

    if let Some(file) = round.interruption {
        site = match try_start(etcd, interrupt_import(binary, site, round, file)?, round) {
            Ok(server) => {
                // etcd changes its files, so the next import must not reuse the first one's work.
                let mut client = state::connect(server.client())?;
                verify_inserted(&mut client, &calls)?;
                calls.extend(state::insert(&mut client, round.seed + 2)?);
                state::insert(&mut reference_client, round.seed + 2)?;
                server.kill()?
            }
            Err((error, site)) => {
                check_etcd_was_stopped(&error);
                site
            }
        };
    }

    let server = start(binary, site, round)?;
    let mut client = state::connect(server.client())?;
    verify_inserted(&mut client, &calls)?;
    let (found, expected) =
        (state::describe_state(&mut client)?, state::describe_state(&mut reference_client)?);
    assert_eq!(found, expected, "Kontiki's state differs from etcd's");
    if round.interruption.is_none() {
        check_after_import(binary, etcd, server.kill()?, round, &calls)?;
    }
    Ok(())
}

/// Runs etcd under load and ends it. Returns its site and the calls that it received.
fn prepare_directory(etcd: &Binary, round: Round) -> Result<(Site, Vec<Call>)> {
    let mut random = Random::new(round.seed);
    let server = start(etcd, Site::new("import")?, round)?;
    let address = server.client();
    let mut client = state::connect(address)?;
    let mut calls = Session::new(state::MIX, round.seed).run(&mut client, 60)?;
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
        return Ok((site, calls));
    }
    state::change_members(&mut client)?;
    if round.has_auth {
        state::enable_auth(&mut client)?;
    }
    drop(client);
    let clients = ["root", "root", "root", state::LIMITED]
        .map(|user| ClientOptions { policy: RetryPolicy::Sticky, user: round.has_auth.then_some(user) });
    let workload = Workload::start(&[address], state::MIX, clients, round.seed + 1);
    workload.wait_for_writes(100 + random.below(200))?;
    let site = if round.ending == Ending::Stopped { server.terminate()?.1 } else { server.kill()? };
    calls.extend(workload.stop()?.calls);
    if round.ending == Ending::KilledFarBehind {
        rewind_database(&site.data_dir(), &snapshot)?;
    }
    Ok((site, calls))
}

/// Starts an import, and kills it soon after `file` has appeared.
fn interrupt_import(binary: &Binary, site: Site, round: Round, file: &str) -> Result<Site> {
    let (mut random, member, flags) = (Random::new(!round.seed), site.member_dir(), flags(&site, round));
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

/// Checks that etcd failed to start because of the guard file or the outer guard.
fn check_etcd_was_stopped(error: &StartError) {
    let messages = ["failed to create snapshot directory", "both member and proxy directories exist"];
    let is_guarded = matches!(error, StartError::Exited { log, .. }
        if log.iter().any(|line| messages.iter().any(|message| line.contains(message))));
    assert!(is_guarded, "etcd neither ran nor exited because of the guard file: {error}");
}

/// Checks a member that has served: etcd's old files are not given back, and it does not need them.
fn check_after_import(
    binary: &Binary,
    etcd: &Binary,
    site: Site,
    round: Round,
    calls: &[Call],
) -> Result<()> {
    for (group, command, code) in
        [("migrate", "rollback", 1), ("utl", "delete-etcd-files", 0), ("utl", "verify", 0)]
    {
        let mut args = vec![group.into(), command.into(), site.data_dir().display().to_string()];
        args.extend(round.has_wal_dir.then(|| wal_flag(&site)));
        run_tool(binary, &args, code)?;
    }
    let Err((error, site)) = try_start(etcd, site, round) else {
        panic!("etcd started on an imported directory");
    };
    check_etcd_was_stopped(&error);
    let server = start(binary, site, round)?;
    verify_inserted(&mut state::connect(server.client())?, calls)
}
