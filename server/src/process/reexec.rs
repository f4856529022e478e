//! Restarts the server by replacing the process image, which keeps the process ID.
//!
//! A member does this when it finds damage while it is running (see `crate::damage`), to install a Raft
//! snapshot if its address space is limited (see `reopen`), and to take the IDs under which a peer lists it.
//!
//! The restart must work even if the program or the configuration file has been moved or changed since the
//! member started. The kernel keeps the program reachable as `/proc/self/exe`, and the contents of the
//! configuration file are passed on in an anonymous file. The kernel names a process after the path that it has
//! executed, so the new process would be called `exe`. It therefore takes the old name again.

use std::ffi::{CString, OsStr};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::OnceLock;

use engine::replica::handshake::Listing;
use engine::types::MemberId;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::config::flags::read_settings_file;
use crate::runtime::listen::close_on_exec;

/// The environment variable that marks a process started by [`reexec`], so that one-time actions such as
/// `--force-new-cluster` are not repeated.
const REEXEC_MARKER: &str = "KONTIKI_STARTED_OVER";

/// The environment variable in which [`reexec`] names the copy of the configuration file.
const CONFIG_COPY: &str = "KONTIKI_STARTED_OVER_CONFIG";

/// The environment variable in which [`reexec_as`] passes on the cluster ID and the member ID.
const LISTING: &str = "KONTIKI_STARTED_OVER_AS";

/// The environment variable in which [`reexec`] passes on the name of the process, by which `ps -C` and `pgrep` find it.
const PROCESS_NAME: &str = "KONTIKI_STARTED_OVER_NAME";

/// The contents of the configuration file with which the member was started.
static CONFIG: OnceLock<Vec<u8>> = OnceLock::new();

/// Reads the configuration file at `path`. A process that has restarted itself gets the contents that the
/// first process read.
///
/// # Errors
///
/// Returns an error if the file cannot be read, or is too large.
pub(crate) fn read_config_file(path: &str) -> io::Result<Vec<u8>> {
    let contents = read_settings_file(std::env::var_os(CONFIG_COPY).unwrap_or_else(|| path.into()))?;
    Ok(CONFIG.get_or_init(|| contents).clone())
}

/// Returns whether this process was started by [`reexec`].
pub(crate) fn was_reexeced() -> bool {
    std::env::var_os(REEXEC_MARKER).is_some()
}

/// Gives a process that was started by [`reexec`] its earlier name. Call this on the main thread before any other is
/// started, because threads inherit the name.
pub(crate) fn restore_process_name() {
    if let Some(name) = std::env::var_os(PROCESS_NAME).and_then(|name| CString::new(name.into_vec()).ok()) {
        // The member works under any name.
        let _ = rustix::thread::set_name(&name);
    }
}

/// Executes this program again with the same arguments. All file descriptors except the standard streams are
/// closed, as if the process had been killed. Returns only on failure.
pub(crate) fn reexec() -> io::Error {
    execute(reexec_command())
}

/// Works like [`reexec`], and makes [`inherited_listing`] return `listing` in the new process.
pub(crate) fn reexec_as(listing: Listing) -> io::Error {
    let mut command = reexec_command();
    command.env(LISTING, format!("{}/{}", listing.cluster, listing.member.0));
    execute(command)
}

/// Returns the IDs that an earlier process has passed to [`reexec_as`].
pub(crate) fn inherited_listing() -> Option<Listing> {
    let text = std::env::var(LISTING).ok()?;
    let (cluster, member) = text.split_once('/')?;
    Some(Listing { cluster: cluster.parse().ok()?, member: MemberId(member.parse().ok()?) })
}

fn execute(mut command: Command) -> io::Error {
    let config = CONFIG.get();
    match close_on_exec().and_then(|()| config.map(|config| pass_config(&mut command, config)).transpose()) {
        Ok(_copy) => command.exec(),
        Err(error) => error,
    }
}

/// Gives `command` a copy of the configuration file. The returned file must stay open until the command runs.
fn pass_config(command: &mut Command, contents: &[u8]) -> io::Result<File> {
    let mut copy = File::from(memfd_create("kontiki-config", MemfdFlags::empty())?);
    copy.write_all(contents)?;
    command.env(CONFIG_COPY, format!("/proc/self/fd/{}", copy.as_raw_fd()));
    Ok(copy)
}

fn reexec_command() -> Command {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let mut command = Command::new("/proc/self/exe");
    command.arg0(name).args(arguments).env(REEXEC_MARKER, "1");
    if let Ok(line) = fs::read("/proc/self/comm") {
        command.env(PROCESS_NAME, OsStr::from_bytes(line.strip_suffix(b"\n").unwrap_or(&line)));
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: after a re-exec, `--force-new-cluster` was applied again and removed the members that
    /// had been added in the meantime.
    #[test]
    fn reexec_marks_the_new_process() {
        assert!(!was_reexeced());
        assert!(reexec_command().get_envs().any(|(name, value)| name == REEXEC_MARKER && value.is_some()));
    }
}
