//! Runs `kontiki migrate prepare` beside real etcd members, and then switches them.
//!
//! A switch that cannot use the preparation imports in full, and so serves the right data too. Every test therefore
//! also states which [`Import`] it expects. This module has the helpers, and the tests of single runs beside a sole
//! voter. `follow` tests `--follow`, `unfit` the preparations that must not be used, `crashes` kills at each file
//! operation, `loaded` fills the quota, `upgraded` begins on etcd 3.4, and `clusters` switches three members.

mod clusters;
mod crashes;
mod follow;
mod loaded;
mod unfit;
mod upgraded;

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::model::verify_inserted;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::rollback::{minor_version, roll_back};
use kontiki_tests::harness::server::{Binary, Process, ProcessOutput, Server, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::workload::{Call, Session};

use super::random::wait_for_cluster_version;
use super::rollback::assert_exit;
use super::{FLAGS, as_strs, run_tool, state, wal_flag};
use crate::file_tree::read_tree;
use crate::subject;

/// The beginning of the line that the command prints before each build.
const BUILDING: &str = "Building the store from etcd's database";
/// The text before the index of the last applied entry, in the report and in the lines of `--follow`.
const PREPARED_AT: &str = "prepared at entry ";

/// The way in which a server has imported etcd's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Import {
    /// It has used the prepared store.
    Prepared,
    /// It has found a preparation, and imported in full.
    Fallback,
    /// It has found no preparation.
    Unprepared,
}

impl Import {
    /// Returns the way that the `log` of a server shows, or `None` if the server has not completed an import.
    fn logged(log: &[String]) -> Option<Import> {
        let has = |text| log.iter().any(|line| line.contains(text));
        has("imported etcd's data directory").then(|| {
            match (
                has("cannot use the prepared store; importing in full"),
                has("imported the prepared store"),
            ) {
                (true, true) => panic!("the server has logged both ways: {log:#?}"),
                (true, false) => Import::Fallback,
                (false, true) => Import::Prepared,
                (false, false) => Import::Unprepared,
            }
        })
    }

    #[track_caller]
    pub(super) fn assert_logged(self, log: &[String]) {
        assert_eq!(Import::logged(log), Some(self), "{log:#?}");
    }
}

/// The figures of a successful run.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) has_built: bool,
    /// The index of the last applied entry.
    entry: u64,
    /// The number of entries that have been applied since the build.
    applied: u64,
    /// The number of versions of keys that have been compared.
    compared: u64,
}

/// Returns the number that follows `text` in the last of the `lines` that has one.
fn number_after(lines: &[String], text: &str) -> Option<u64> {
    lines.iter().rev().find_map(|line| {
        line.split_once(text)?.1.trim_start().split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
    })
}

fn arguments(flags: &[String], more: &[&str]) -> Vec<String> {
    [&["migrate", "prepare"], &as_strs(flags)[..], more].concat().into_iter().map(String::from).collect()
}

/// Runs the command with etcd's `flags`, followed by `more`.
fn try_run(flags: &[String], more: &[&str]) -> Result<ProcessOutput> {
    Ok(subject::kontiki()?.run(&as_strs(&arguments(flags, more)), HANG_TIMEOUT)?)
}

/// Runs the command once with etcd's `flags`. It must succeed.
pub(super) fn run(flags: &[String]) -> Result<Report> {
    let exit = try_run(flags, &[])?;
    println!("{}", exit.output.join("\n"));
    assert_exit(&exit, 0, "with no difference");
    let number = |text| number_after(&exit.output, text).with_context(|| format!("no {text:?} in {exit:?}"));
    Ok(Report {
        has_built: exit.output.iter().any(|line| line.starts_with(BUILDING)),
        entry: number(PREPARED_AT)?,
        applied: number("Applied ")?,
        compared: number("Compared ")?,
    })
}

/// Writes a key, makes the etcd member at `address` commit its database, and returns the index of that database.
pub(super) fn flush(address: SocketAddr) -> Result<u64> {
    // etcd rejects a request that overlaps a change of users or roles.
    let mut result = try_flush(address);
    wait_until(HANG_TIMEOUT, || {
        if result.is_err() {
            result = try_flush(address);
        }
        result.is_ok()
    });
    result
}

fn try_flush(address: SocketAddr) -> Result<u64> {
    let mut client = state::connect(address)?;
    expect_ok(client.put(b"last", b""))?;
    // The status counts an entry only after its response has been sent, which a linearizable read waits for.
    expect_ok(client.range(&get("last")))?;
    let index = expect_ok(client.status())?.raft_applied_index;
    expect_ok::<()>(client.call("/etcdserverpb.Maintenance/Hash", &()))?;
    Ok(index)
}

/// A running `kontiki migrate prepare --follow`.
struct Following(Process);

impl Following {
    /// Starts the command with etcd's `flags`, and waits until it has caught up with the member at `address`.
    fn start(flags: &[String], address: SocketAddr) -> Result<Following> {
        let index = flush(address)?;
        let mut following = Following(subject::kontiki()?.spawn(arguments(flags, &["--follow"]))?);
        following.wait_for_entry(index);
        Ok(following)
    }

    #[track_caller]
    fn wait_for_entry(&mut self, index: u64) {
        let has_entry = |process: &Process| number_after(&process.lines(), PREPARED_AT) >= Some(index);
        wait_until(HANG_TIMEOUT, || has_entry(&self.0) || !self.0.is_running());
        assert!(has_entry(&self.0), "entry {index} was not applied: {:#?}", self.0.lines());
    }

    /// Waits until the command has applied and compared everything that the member at `address` has.
    fn catch_up(&mut self, address: SocketAddr) -> Result<()> {
        self.wait_for_entry(flush(address)?);
        Ok(())
    }

    /// Checks how often the command has started a build since its first comparison.
    #[track_caller]
    fn assert_rebuilds(&self, count: usize) {
        let lines = self.0.lines();
        let later = lines.iter().skip_while(|line| !line.contains(PREPARED_AT));
        assert_eq!(later.filter(|line| line.starts_with(BUILDING)).count(), count, "{lines:#?}");
    }

    /// Waits until the command exits, and checks its exit status and that it has printed `text`.
    fn expect_exit(&mut self, code: i32, text: &str) -> Result<()> {
        let status = self.0.wait(HANG_TIMEOUT)?.with_context(|| format!("no exit: {:#?}", self.0.lines()))?;
        assert_exit(&ProcessOutput { status, output: self.0.lines() }, code, text);
        Ok(())
    }
}

/// A sole voter, which runs either server, and the calls that it has received.
struct Voter {
    server: Server,
    /// The flags of both servers and of the command, in addition to those of the site.
    flags: Vec<String>,
    session: Session,
    calls: Vec<Call>,
}

impl Voter {
    fn start(etcd: &Binary) -> Result<Voter> {
        Voter::start_at(etcd, Site::new("prepare")?, &[])
    }

    /// Starts `etcd` with the additional `flags`, and gives it some data.
    fn start_at(etcd: &Binary, site: Site, flags: &[&str]) -> Result<Voter> {
        let flags: Vec<String> = FLAGS.iter().chain(flags).map(|&flag| flag.into()).collect();
        let server = start(etcd, site, &flags)?;
        wait_for_cluster_version(server.client(), &minor_version(etcd)?)?;
        let session = Session::new(state::MIX, subject::seed()?);
        let mut voter = Voter { server, flags, session, calls: Vec::new() };
        voter.write()?;
        Ok(voter)
    }

    fn address(&self) -> SocketAddr {
        self.server.client()
    }

    fn client(&self) -> Result<Client> {
        state::connect(self.address())
    }

    fn all_flags(&self) -> Vec<String> {
        [self.server.site().flags(), self.flags.clone()].concat()
    }

    fn folder(&self) -> PathBuf {
        folder(self.server.site())
    }

    /// Sends requests of every type.
    fn write(&mut self) -> Result<()> {
        let calls = self.session.run(&mut self.client()?, 60)?;
        self.calls.extend(calls);
        Ok(())
    }

    /// Runs the command once, and checks that it has reached etcd's last write.
    fn prepare(&self) -> Result<Report> {
        let index = flush(self.address())?;
        let report = run(&self.all_flags())?;
        ensure!(report.entry >= index, "entry {index} was not applied: {report:?}");
        Ok(report)
    }

    fn follow(&self) -> Result<Following> {
        Following::start(&self.all_flags(), self.address())
    }

    /// Describes the state. The write before it keeps etcd from responding with a cached hash.
    fn describe(&self) -> Result<Vec<String>> {
        let mut client = self.client()?;
        expect_ok(client.put(b"last", b""))?;
        state::describe_replicated_state(&mut client)
    }

    /// Kills the server, calls `change` while none runs, and starts `binary`.
    fn restart(self, binary: &Binary, change: impl FnOnce(&Site) -> Result<()>) -> Result<Voter> {
        let site = self.server.kill()?;
        change(&site)?;
        Ok(Voter { server: start(binary, site, &self.flags)?, ..self })
    }

    /// Works like [`Voter::restart`], but writes first, and checks that `binary` then has the same state.
    fn replace(mut self, binary: &Binary, change: impl FnOnce(&Site) -> Result<()>) -> Result<Voter> {
        self.write()?;
        let expected = self.describe()?;
        let voter = self.restart(binary, change)?;
        let mut client = voter.client()?;
        verify_inserted(&mut client, &voter.calls)?;
        assert_eq!(state::describe_replicated_state(&mut client)?, expected);
        Ok(voter)
    }

    /// Replaces etcd with Kontiki, which must import in the way `expected`.
    fn switch(self, expected: Import) -> Result<Voter> {
        let voter = self.replace(&subject::kontiki()?, |_| Ok(()))?;
        expected.assert_logged(&voter.server.log());
        Ok(voter)
    }

    /// Replaces Kontiki with `etcd`.
    fn roll_back(self, etcd: &Binary) -> Result<Voter> {
        let flags = self.all_flags();
        self.replace(etcd, |_| roll_back(&subject::kontiki()?, etcd, &flags))
    }

    /// Checks that Kontiki's files are intact, and that they keep further writes across a kill.
    fn verify_files(self) -> Result<Voter> {
        let kontiki = subject::kontiki()?;
        let mut args =
            vec!["utl".into(), "verify".into(), self.server.site().data_dir().display().to_string()];
        args.extend(self.flags.iter().filter(|flag| flag.starts_with("--wal-dir")).cloned());
        self.replace(&kontiki, |_| run_tool(&kontiki, &args, 0))
    }
}

fn start(binary: &Binary, site: Site, flags: &[String]) -> Result<Server> {
    Ok(Server::start_at(binary, site, &as_strs(flags)).map_err(|(error, _)| error)?)
}

/// Returns the directory that holds the files of a preparation.
fn folder(site: &Site) -> PathBuf {
    site.member_dir().join("prepared")
}

/// Returns `binary` under strace with `options`. The process that is started is the program, and not strace.
fn traced(binary: Binary, options: &[&str]) -> Binary {
    let launcher = ["strace", "--daemonize", "--follow-forks"].iter().chain(options);
    Binary { launcher: launcher.map(|&word| word.into()).collect(), ..binary }
}

test_each_release!(later_runs_apply_what_the_wal_has_gained);

fn later_runs_apply_what_the_wal_has_gained(etcd: &Binary) -> Result<()> {
    let site = Site::new("prepare")?;
    let wal_dir = wal_flag(&site);
    let mut voter = Voter::start_at(etcd, site, &[&wal_dir])?;
    let mut last = voter.prepare()?;
    assert!(last.has_built, "{last:?}");
    for change in [state::change_members, state::enable_auth] {
        change(&mut voter.client()?)?;
        voter.write()?;
        let report = voter.prepare()?;
        assert!(!report.has_built && report.compared > last.compared, "{report:?} after {last:?}");
        assert_eq!(report.applied - last.applied, report.entry - last.entry);
        last = report;
    }
    let voter = voter.switch(Import::Prepared)?.verify_files()?;
    assert!(!voter.folder().exists());
    assert_exit(&try_run(&voter.all_flags(), &[])?, 1, "holds no member of etcd");
    assert!(!voter.folder().exists());
    Ok(())
}

#[test]
fn preparation_changes_and_locks_no_file_of_etcd_and_connects_only_to_its_member() -> Result<()> {
    let voter = Voter::start(&Binary::etcd()?)?;
    let data_dir = voter.server.site().data_dir();
    let path = data_dir.with_file_name("trace");
    let output = format!("--output={}", path.display());
    let binary = traced(subject::kontiki()?, &["-y", "--trace=flock,fcntl,openat,connect", &output]);
    flush(voter.address())?;
    voter.server.process().pause()?;
    let before = read_tree(&data_dir)?;
    let exit = binary.run(&as_strs(&arguments(&voter.all_flags(), &[])), HANG_TIMEOUT)?;
    assert_exit(&exit, 0, PREPARED_AT);
    let mut after = read_tree(&data_dir)?;
    after.retain(|name, _| !name.starts_with("member/prepared/"));
    assert!(after == before, "the files have changed: {:?}", after.keys());

    let trace = fs::read_to_string(path)?;
    let words = ["flock(", "SETLK", "O_RDWR", "O_WRONLY"];
    let calls = trace.lines().filter(|line| words.iter().any(|word| line.contains(word)));
    let (own, other): (Vec<_>, Vec<_>) = calls.partition(|line| line.contains("/member/prepared"));
    assert!(own.iter().any(|line| line.contains("flock(")) && other.is_empty(), "{own:#?} {other:#?}");
    let port = format!("htons({})", voter.address().port());
    // Reading the flags looks up the default route with a UDP socket, which sends nothing and does not wait.
    assert!(
        trace.lines().filter(|line| line.contains("EINPROGRESS")).all(|line| line.contains(&port)),
        "{trace}"
    );
    Ok(())
}

#[test]
#[ignore = "needs etcd 3.6"]
fn prepared_member_is_rolled_back_and_prepared_again() -> Result<()> {
    for etcd in [Binary::etcd()?, Binary::etcd_3_6()?] {
        let voter = Voter::start(&etcd)?;
        voter.prepare()?;
        let voter = voter.switch(Import::Prepared)?.roll_back(&etcd)?;
        voter.prepare()?;
        voter.switch(Import::Prepared)?.verify_files()?;
    }
    Ok(())
}
