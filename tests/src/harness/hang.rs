//! Blocks chosen system calls of a running server, as a hung disk would. It uses strace, and needs root.

use std::io;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::wait::{HANG_TIMEOUT, wait_until};

/// A hang that lasts until this value is dropped, and for at most ten minutes.
#[derive(Debug)]
pub struct Hang(Child);

impl Hang {
    /// Blocks every thread of the process `pid` that opens the file `path`.
    ///
    /// # Errors
    ///
    /// Fails if strace cannot be started, or does not attach to the process.
    pub fn opening(pid: u32, path: &Path) -> io::Result<Hang> {
        Hang::start(
            Command::new("strace").args(["--follow-forks", "--trace=openat", "--trace-path"]).arg(path),
            pid,
        )
    }

    /// Blocks the main thread of the process `pid` at its next system call. The other threads keep running.
    ///
    /// # Errors
    ///
    /// Fails like [`Hang::opening`].
    pub fn main_thread(pid: u32) -> io::Result<Hang> {
        Hang::start(&mut Command::new("strace"), pid)
    }

    fn start(strace: &mut Command, pid: u32) -> io::Result<Hang> {
        strace.args(["--inject=all:delay_enter=600s", &format!("--attach={pid}")]);
        let hang = Hang(strace.stderr(Stdio::null()).spawn()?);
        let tracer = format!("TracerPid:\t{}\n", hang.0.id());
        let is_attached = || {
            std::fs::read_to_string(format!("/proc/{pid}/status"))
                .is_ok_and(|status| status.contains(&tracer))
        };
        wait_until(HANG_TIMEOUT, is_attached).ok_or_else(|| io::Error::other("strace has not attached"))?;
        Ok(hang)
    }
}

impl Drop for Hang {
    fn drop(&mut self) {
        // The kernel resumes the threads when their tracer has ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
