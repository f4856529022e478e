//! Checks the commands of `kontiki` that talk to a running cluster, against Kontiki and against etcd.
//!
//! The commands always come from the program under test. etcdctl prepares the servers, and its JSON is the
//! reference for that of the commands.

mod bench;
mod keys;
mod members;
mod security;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use kontiki_tests::harness::server::{Binary, Process};

use super::{CheckResult, Failure, HANG_TIMEOUT, ensure, wait_until};

/// Timeouts that a slow machine does not reach. A flag that is given later overrides them.
const TIMEOUTS: &str = "--dial-timeout=30s --command-timeout=30s";

/// Runs every scenario against `subject` and against each of `etcds`, which must not be empty.
pub fn run(subject: &Binary, etcds: &[Binary]) -> CheckResult {
    let tools = Tools { kontiki: subject.clone(), etcdctl: etcds[0].path.with_file_name("etcdctl") };
    let check = |server: &Binary| {
        // Durability is not checked here, and a busy disk could cause elections.
        let mut server = server.clone();
        server.flags.push("--unsafe-no-fsync".into());
        [keys::run, security::run, members::run, bench::run]
            .iter()
            .try_for_each(|scenario| scenario(&tools, &server))
            .map_err(|failure| Failure::Violation(format!("against {}: {failure}", server.path.display())))
    };
    // The scenarios spend most of their time waiting, so the servers are checked at the same time.
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            std::iter::once(subject).chain(etcds).map(|server| scope.spawn(|| check(server))).collect();
        security::check_advertised_urls(&tools)?;
        threads.into_iter().try_for_each(|thread| thread.join().expect("a scenario does not panic"))
    })?;
    Ok(format!("the commands work against Kontiki and {} of etcd's releases", etcds.len()))
}

/// The two client programs.
struct Tools {
    kontiki: Binary,
    etcdctl: PathBuf,
}

impl Tools {
    /// Returns the programs with the connection flags `flags`.
    fn with(&self, flags: impl std::fmt::Display) -> Shell<'_> {
        Shell { tools: self, flags: format!("{TIMEOUTS} {flags}") }
    }
}

/// Runs command lines with common connection flags, which are placed before the name of the command. A line is
/// split at spaces, and `''` is an empty argument.
struct Shell<'a> {
    tools: &'a Tools,
    flags: String,
}

impl Shell<'_> {
    fn kontiki(&self, line: &str) -> Result<Outcome> {
        self.kontiki_with_input(line, b"")
    }

    fn kontiki_with_input(&self, line: &str, input: &[u8]) -> Result<Outcome> {
        let mut child = self.command(&self.tools.kontiki.path, line).spawn()?;
        child.stdin.take().expect("standard input is piped").write_all(input)?;
        Ok(Outcome::new(line, child.wait_with_output()?))
    }

    fn etcdctl(&self, line: &str) -> Result<Outcome> {
        Outcome::new(line, self.command(&self.tools.etcdctl, line).output()?).succeeds()
    }

    /// Starts a command of `kontiki` that keeps running.
    fn spawn(&self, line: &str) -> Result<Process> {
        Ok(self.tools.kontiki.spawn(self.arguments(line))?)
    }

    fn arguments<'a>(&'a self, line: &'a str) -> impl Iterator<Item = &'a str> {
        self.flags.split_whitespace().chain(line.split_whitespace()).map(|word| word.trim_matches('\''))
    }

    fn command(&self, program: &Path, line: &str) -> Command {
        let mut command = Command::new(program);
        command.env_clear().args(self.arguments(line));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Returns the current revision of the store.
    fn revision(&self) -> Result<i64> {
        Ok(self.kontiki("get any -w json")?.succeeds()?.json()?["header"]["revision"].as_i64().unwrap_or(0))
    }
}

/// What a command has printed, and its exit status.
#[derive(Debug)]
struct Outcome {
    line: String,
    status: Option<i32>,
    stdout: String,
    stderr: String,
}

impl Outcome {
    fn new(line: &str, output: std::process::Output) -> Outcome {
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into());
        Outcome { line: line.to_owned(), status: output.status.code(), stdout, stderr }
    }

    fn require(self, holds: impl FnOnce(&Outcome) -> bool, expected: &str) -> Result<Outcome> {
        assert!(holds(&self), "{}", {
            let Outcome { line, status, stdout, stderr } = &self;
            format!(
                "`{line}` should {expected}, but exited with {status:?} and printed:\n{stdout:.2000}{stderr}"
            )
        });
        Ok(self)
    }

    fn succeeds(self) -> Result<Outcome> {
        self.require(|outcome| outcome.status == Some(0), "succeed")
    }

    /// Requires success, and exactly `expected` on standard output.
    fn prints(self, expected: &str) -> Result<Outcome> {
        self.succeeds()?.require(|outcome| outcome.stdout == expected, &format!("print {expected:?}"))
    }

    /// Requires `text` on standard output or standard error.
    fn mentions(self, text: &str) -> Result<Outcome> {
        self.require(|o| o.stdout.contains(text) || o.stderr.contains(text), &format!("mention {text:?}"))
    }

    /// Requires exit status 1, and `text` on standard error.
    fn fails_with(self, text: &str) -> Result<Outcome> {
        self.require(|o| o.status == Some(1) && o.stderr.contains(text), &format!("fail with {text:?}"))
    }

    fn json(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.stdout)?)
    }
}

/// Repeats `attempt` until it passes. If it never does, the failure of a last attempt is returned.
fn eventually<T>(attempt: impl Fn() -> Result<T>) -> Result<()> {
    match wait_until(HANG_TIMEOUT, || attempt().is_ok()) {
        Some(_) => Ok(()),
        None => attempt().map(drop),
    }
}

fn ensure_equal<T: PartialEq + std::fmt::Debug>(what: &str, found: T, expected: T) -> Result<()> {
    assert!(found == expected, "{what}: found {found:?}, but expected {expected:?}");
    Ok(())
}
