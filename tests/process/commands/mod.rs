//! Checks the commands of `kontiki` that talk to a running cluster, against Kontiki and against etcd.
//!
//! The commands always come from the program under test. etcdctl prepares the servers, and its JSON is the
//! reference for that of the commands.

/// Defines the tests `scenario::kontiki`, `scenario::etcd` and `scenario::etcd_3_6`, each of which calls the
/// function `scenario` with the client programs and with that server. An optional attribute applies to
/// `scenario::etcd`.
macro_rules! test_against_each_server {
    ($scenario:ident $(, etcd: #[$attribute:meta])?) => {
        mod $scenario {
            use kontiki_tests::harness::server::Binary;

            use crate::commands::{Tools, without_fsync};

            #[test]
            fn kontiki() -> anyhow::Result<()> {
                super::$scenario(&Tools::find()?, &without_fsync(crate::subject::kontiki()?))
            }

            #[test]
            $(#[$attribute])?
            fn etcd() -> anyhow::Result<()> {
                super::$scenario(&Tools::find()?, &without_fsync(Binary::etcd()?))
            }

            #[test]
            #[ignore = "needs etcd 3.6"]
            fn etcd_3_6() -> anyhow::Result<()> {
                super::$scenario(&Tools::find()?, &without_fsync(Binary::etcd_3_6()?))
            }
        }
    };
}

mod bench;
mod can_stop;
mod compaction;
mod keys;
mod lost_data;
mod members;
mod reserve;
mod security;
mod split;
mod terminal;
mod undo;
mod waiting;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Result;
use serde_json::Value;

use kontiki_tests::harness::server::{Binary, Process};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::subject;

/// Timeouts that a slow machine does not reach. A flag that is given later overrides them.
const TIMEOUTS: &str = "--dial-timeout=30s --command-timeout=30s";

/// Turns off the server's syncs. Durability is not checked here, and a busy disk could cause elections.
fn without_fsync(server: Binary) -> Binary {
    server.with_flags(&["--unsafe-no-fsync"])
}

/// The two client programs.
struct Tools {
    kontiki: Binary,
    etcdctl: PathBuf,
}

impl Tools {
    fn find() -> Result<Tools> {
        Ok(Tools { kontiki: subject::kontiki()?, etcdctl: Binary::etcd()?.path.with_file_name("etcdctl") })
    }

    /// Returns the programs with the connection flags `flags`.
    fn with(&self, flags: impl std::fmt::Display) -> Shell<'_> {
        Shell { tools: self, flags: format!("{TIMEOUTS} {flags}") }
    }
}

/// Runs command lines with common connection flags, which are placed before the name of the command. A line
/// is split at spaces, and `''` is an empty argument.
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

    /// Repeats a command of `kontiki` until `holds` is true of its outcome, and panics if that never happens.
    #[track_caller]
    fn kontiki_until(&self, line: &str, holds: impl Fn(&Outcome) -> bool) -> Result<()> {
        if wait_until(HANG_TIMEOUT, || self.kontiki(line).is_ok_and(|outcome| holds(&outcome))).is_none() {
            self.kontiki(line)?.require(holds, "eventually have another outcome");
        }
        Ok(())
    }

    fn etcdctl(&self, line: &str) -> Result<Outcome> {
        Ok(Outcome::new(line, self.command(&self.tools.etcdctl, line).output()?).succeeds())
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
        Ok(self.kontiki("get any -w json")?.succeeds().json()?["header"]["revision"].as_i64().unwrap_or(0))
    }
}

/// Returns whether `output` contains `phrase`, which may have been wrapped at a space.
pub(crate) fn has_phrase(output: &str, phrase: &str) -> bool {
    let unwrapped = output.lines().map(str::trim_start).collect::<Vec<_>>().join(" ");
    output.contains(phrase) || unwrapped.contains(phrase)
}

/// The output and the exit status of a command. The methods that take `self` are assertions.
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

    fn has_succeeded(&self) -> bool {
        self.status == Some(0)
    }

    /// Returns whether the exit status is 1, and `text` is on standard error.
    fn has_failed_with(&self, text: &str) -> bool {
        self.status == Some(1) && has_phrase(&self.stderr, text)
    }

    /// Returns whether `text` is on standard output or standard error.
    fn contains(&self, text: &str) -> bool {
        has_phrase(&self.stdout, text) || has_phrase(&self.stderr, text)
    }

    #[track_caller]
    fn require(self, holds: impl FnOnce(&Outcome) -> bool, expected: &str) -> Outcome {
        let Outcome { line, status, stdout, stderr } = &self;
        assert!(
            holds(&self),
            "`{line}` should {expected}, but exited with {status:?} and printed:\n{stdout:.2000}{stderr}"
        );
        self
    }

    #[track_caller]
    fn succeeds(self) -> Outcome {
        self.require(Outcome::has_succeeded, "succeed")
    }

    /// Requires success, and exactly `expected` on standard output.
    #[track_caller]
    fn prints(self, expected: &str) -> Outcome {
        self.succeeds().require(|outcome| outcome.stdout == expected, &format!("print {expected:?}"))
    }

    #[track_caller]
    fn mentions(self, text: &str) -> Outcome {
        self.require(|outcome| outcome.contains(text), &format!("mention {text:?}"))
    }

    /// Requires the exit status of a partial result, and `text` on standard output or standard error.
    #[track_caller]
    fn exits_partially_with(self, text: &str) -> Outcome {
        self.require(|outcome| outcome.status == Some(3), "exit with 3").mentions(text)
    }

    #[track_caller]
    fn fails_with(self, text: &str) -> Outcome {
        self.require(|outcome| outcome.has_failed_with(text), &format!("fail with {text:?}"))
    }

    fn json(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.stdout)?)
    }
}
