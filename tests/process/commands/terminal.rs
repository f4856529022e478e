//! Runs commands on a pseudoterminal, and checks those that behave differently there.

use std::fs::File;
use std::io::{Read, Write};
use std::process::{Child, Command};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};

use kontiki_tests::harness::server::Server;

use super::{Outcome, Shell, Tools, without_fsync};
use crate::subject;

/// A command whose three standard streams are a terminal.
pub(super) struct Terminal {
    line: String,
    child: Child,
    controller: File,
    output: Vec<u8>,
}

impl Terminal {
    /// Starts a command of `kontiki`, and waits until it has printed `text`.
    pub(super) fn until(shell: &Shell<'_>, line: &str, text: &str) -> Result<Terminal> {
        let options = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let mut controller = File::from(openpt(options)?);
        unlockpt(&controller)?;
        let stream = || ioctl_tiocgptpeer(&controller, options);
        let program = &shell.tools.kontiki.path;
        let child =
            shell.command(program, line).stdin(stream()?).stdout(stream()?).stderr(stream()?).spawn()?;
        let (mut output, mut byte) = (Vec::new(), [0]);
        while !output.ends_with(text.as_bytes()) {
            let failure = || format!("`{line}` ended without {text:?}: {}", output.escape_ascii());
            controller.read_exact(&mut byte).with_context(failure)?;
            output.extend(byte);
        }
        Ok(Terminal { line: line.to_owned(), child, controller, output })
    }

    /// Types `input`, and waits for the end of the command. All output counts as standard error.
    pub(super) fn answer(&mut self, input: &str) -> Result<Outcome> {
        self.controller.write_all(input.as_bytes())?;
        // A terminal reports its end as an error.
        let _ = self.controller.read_to_end(&mut self.output);
        let (status, stderr) = (self.child.wait()?.code(), String::from_utf8_lossy(&self.output).into());
        Ok(Outcome { line: self.line.clone(), status, stdout: String::new(), stderr })
    }
}

#[test]
fn top_restores_the_terminal_after_q_and_after_signals() -> Result<()> {
    let (tools, server) = (Tools::find()?, Server::start(&without_fsync(subject::kontiki()?), &[])?);
    let shell = tools.with(format!("--endpoints={}", server.client()));
    let is_altered = |top: &Terminal| -> Result<bool> {
        let settings = Command::new("stty").stdin(top.controller.try_clone()?).output()?;
        Ok(String::from_utf8(settings.stdout)?.contains("-icanon"))
    };
    for signal in [None, Some(Signal::INT), Some(Signal::TERM), Some(Signal::QUIT), Some(Signal::HUP)] {
        let mut top = Terminal::until(&shell, "top", "Press q to quit.")?;
        assert!(is_altered(&top)?);
        signal.map(|signal| kill_process(Pid::from_child(&top.child), signal)).transpose()?;
        top.answer(if signal.is_none() { "xq" } else { "" })?.succeeds().mentions("\x1b[?1049l");
        assert!(!is_altered(&top)?, "after {signal:?}");
    }
    Ok(())
}

#[test]
fn kubernetes_object_is_described_on_a_terminal_and_in_tables_but_not_for_scripts() -> Result<()> {
    let (tools, server) = (Tools::find()?, Server::start(&without_fsync(subject::kontiki()?), &[])?);
    let shell = tools.with(format!("--endpoints={}", server.client()));
    let (pod, description) = ("k8s\0\n\x09\n\x02v1\x12\x03Pod\x12\x08\n\x06\n\x01a\x1a\x01b", "<v1 Pod b/a>");
    shell.kontiki_with_input("put k", pod.as_bytes())?.succeeds();
    Terminal::until(&shell, "get k", description)?.answer("")?.succeeds();
    shell.kontiki("get k -w table")?.mentions(description);
    shell.kontiki("history k")?.mentions(description);
    shell.kontiki("get k")?.prints(&format!("k\n{pod}\n"));
    Ok(())
}
