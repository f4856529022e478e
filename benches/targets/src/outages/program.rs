//! Builds the Go programs in `tests/clients/go/outage`, and exchanges lines with them during a try.

use std::io::{BufRead, BufReader, Lines, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::scratch::workspace;

/// The program with the five clients that send requests.
pub(super) const REQUESTS: Program = Program { name: "outage", package: "./outage", module_file: "go.mod" };
/// The programs that count ended and silent watches, with the current Go client and with 3.5.
pub(super) const WATCHES: [Program; 2] = [
    Program { name: "watches", package: "./outage/watches", module_file: "go.mod" },
    Program {
        name: "watches-3.5",
        package: "./outage/watches",
        module_file: "outage/watches/clientv3-3.5.mod",
    },
];

/// One build of a Go package. The comment of the package describes its input and output.
#[derive(Clone, Copy, Debug)]
pub(super) struct Program {
    name: &'static str,
    package: &'static str,
    /// The file that selects the version of etcd's client.
    module_file: &'static str,
}

impl Program {
    /// Builds the program. Go caches the build, so repeated calls are cheap.
    pub(super) fn build(self) -> Result<()> {
        let mut command = Command::new("go");
        command.current_dir(workspace().join("tests/clients/go")).env("CGO_ENABLED", "0");
        command.args(["build", "-trimpath", "-modfile", self.module_file]);
        command.arg("-o").arg(self.path()).arg(self.package);
        let status = command.status().context("cannot run Go (see https://go.dev/dl)")?;
        ensure!(status.success(), "cannot build the Go program {}", self.name);
        Ok(())
    }

    /// Starts the program. The first of `endpoints` is that of the member which will have the fault.
    pub(super) fn start(
        self,
        endpoints: &[String],
        certificates: &Path,
        flags: &[String],
    ) -> Result<RunningProgram> {
        let mut child = Command::new(self.path())
            .arg(format!("-endpoints={}", endpoints.join(",")))
            .arg("-certificates")
            .arg(certificates)
            .args(flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start the Go program {}", self.name))?;
        let lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
        Ok(RunningProgram { name: self.name, child, lines })
    }

    fn path(self) -> PathBuf {
        workspace().join("target/clients").join(self.name)
    }
}

/// The process of a [`Program`]. It exits by itself after the measurement, or when it finds its input closed.
#[derive(Debug)]
pub(super) struct RunningProgram {
    name: &'static str,
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl RunningProgram {
    /// Tells the program that the try has reached its next step.
    pub(super) fn advance(&mut self) -> Result<()> {
        writeln!(self.child.stdin.as_mut().expect("stdin is piped"))
            .with_context(|| format!("the Go program {} has failed", self.name))
    }

    pub(super) fn read_line(&mut self) -> Result<String> {
        Ok(self.lines.next().with_context(|| format!("the Go program {} has failed", self.name))??)
    }

    pub(super) fn wait(mut self) -> Result<()> {
        self.child.wait()?;
        Ok(())
    }
}
