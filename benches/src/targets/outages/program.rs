//! Starts the Go programs in `tests/clients/go/outage`, and exchanges lines with them during a try.

use std::io::{BufRead, BufReader, Lines, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context, Result};

use crate::targets::go_program::GoProgram;

/// The program with the five clients that send requests.
pub(super) const REQUESTS: GoProgram =
    GoProgram { name: "outage", package: "./outage", module_file: "go.mod" };
/// The programs that count ended and silent watches, with the current Go client and with 3.5.
pub(super) const WATCHES: [GoProgram; 2] = [
    GoProgram { name: "watches", package: "./outage/watches", module_file: "go.mod" },
    GoProgram {
        name: "watches-3.5",
        package: "./outage/watches",
        module_file: "outage/watches/clientv3-3.5.mod",
    },
];
/// The program with the client that never reopens a stream.
pub(super) const STREAMS: GoProgram =
    GoProgram { name: "streams", package: "./outage/streams", module_file: "go.mod" };

/// The process of a [`GoProgram`]. It exits by itself after the measurement, or when it finds its input closed.
#[derive(Debug)]
pub(super) struct RunningProgram {
    name: &'static str,
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl RunningProgram {
    /// Starts `program`. The first of `endpoints` is that of the member which will have the fault.
    pub(super) fn start(
        program: GoProgram,
        endpoints: &[String],
        certificates: &Path,
        flags: &[String],
    ) -> Result<RunningProgram> {
        let mut child = Command::new(program.path())
            .arg(format!("-endpoints={}", endpoints.join(",")))
            .arg("-certificates")
            .arg(certificates)
            .args(flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start the Go program {}", program.name))?;
        let lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
        Ok(RunningProgram { name: program.name, child, lines })
    }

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
