//! Builds and runs the Go programs in `tests/clients/go`, which are the clients of several measurements.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::scratch::workspace;

/// One build of a Go package. The comment of the package describes its input and output.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GoProgram {
    pub(crate) name: &'static str,
    pub(crate) package: &'static str,
    /// The file that selects the version of etcd's client.
    pub(crate) module_file: &'static str,
}

impl GoProgram {
    /// Builds the program. Go caches the build, so repeated calls are cheap.
    pub(crate) fn build(self) -> Result<()> {
        let mut command = Command::new("go");
        command.current_dir(workspace().join("tests/clients/go")).env("CGO_ENABLED", "0");
        command.args(["build", "-trimpath", "-modfile", self.module_file]);
        command.arg("-o").arg(self.path()).arg(self.package);
        let status = command.status().context("cannot run Go (see https://go.dev/dl)")?;
        ensure!(status.success(), "cannot build the Go program {}", self.name);
        Ok(())
    }

    /// Runs the program to its end, and returns its standard output. `wrapper` is a command that starts the program,
    /// and may be empty. All of these processes are ended after `limit`.
    pub(crate) fn run(self, wrapper: &[String], args: &[String], limit: Duration) -> Result<String> {
        let mut command = Command::new("timeout");
        command.arg("--verbose").arg(limit.as_secs().to_string());
        command.args(wrapper).arg(self.path()).args(args);
        let output = command.output().context("cannot run timeout, which is in the package coreutils")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        // Caddy and etcd's client log a line of JSON for each failed call, which would bury the program's own message.
        let errors: Vec<_> = errors.lines().filter(|line| !line.starts_with('{')).collect();
        ensure!(output.status.success(), "the Go program {} has failed: {}", self.name, errors.join("\n"));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Returns the path of the executable.
    pub(crate) fn path(self) -> PathBuf {
        workspace().join("target/clients").join(self.name)
    }
}
