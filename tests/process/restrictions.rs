//! Starts a server under the restrictions that a container runtime or a service manager can impose.
//!
//! Resource limits belong to a whole process, so a shell sets them before it executes the server. Seccomp
//! filters and capabilities belong to a thread and are inherited by its children, so a temporary thread takes
//! them on and starts the server. Neither affects other tests in the same process.

use std::{panic, thread};

use anyhow::Result;
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, apply_filter};

use kontiki_tests::harness::server::Binary;

/// Returns a copy of `binary` that is started by the shell command `script`.
pub(crate) fn via_shell(binary: &Binary, script: String) -> Binary {
    Binary { launcher: vec!["sh".to_owned(), "-c".to_owned(), script], ..binary.clone() }
}

/// Returns a copy of `binary` that starts under the limit that `ulimit` sets with `arguments`.
pub(crate) fn with_ulimit(binary: &Binary, arguments: &str) -> Binary {
    via_shell(binary, format!("ulimit {arguments} && exec \"$0\" \"$@\""))
}

/// A restriction that the processes started by a thread inherit from it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Restriction {
    /// A seccomp filter denies io_uring, as the default profiles of container runtimes do.
    NoIoUring,
    /// A seccomp filter kills a process that tries io_uring, as systemd's `SystemCallFilter=~` does.
    FatalIoUring,
    /// `CAP_IPC_LOCK` is dropped, so that the limit on locked memory applies even to root.
    NoIpcLock,
}

impl Restriction {
    /// Runs `work` on a new thread, so that every process that it starts has the restriction.
    pub(crate) fn apply_to<T: Send>(self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        thread::scope(|scope| scope.spawn(|| self.install().and_then(|()| work())).join())
            .unwrap_or_else(|payload| panic::resume_unwind(payload))
    }

    fn install(self) -> Result<()> {
        match self {
            Restriction::NoIoUring | Restriction::FatalIoUring => {
                let calls = [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register];
                let rules = calls.into_iter().map(|call| (call, Vec::new())).collect();
                let deny = if matches!(self, Restriction::FatalIoUring) {
                    SeccompAction::KillProcess
                } else {
                    SeccompAction::Errno(libc::EPERM.unsigned_abs())
                };
                let filter = SeccompFilter::new(
                    rules,
                    SeccompAction::Allow,
                    deny,
                    std::env::consts::ARCH.try_into()?,
                )?;
                apply_filter(&BpfProgram::try_from(filter)?)?;
            }
            Restriction::NoIpcLock => {
                // This fails for an unprivileged process, which lacks the capability in the first place.
                let _ = remove_capability_from_bounding_set(CapabilitySet::IPC_LOCK);
            }
        }
        Ok(())
    }
}
