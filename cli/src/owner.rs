//! Lets a command that runs as root create files that the server's user can use.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// Makes a thread that runs as root continue as the owner of `dir`, or of its nearest parent that exists. Threads that it
/// starts later do so too.
///
/// Every new file thus belongs to the server's user from the start, also if the command is interrupted.
pub(crate) fn become_owner_of(dir: &Path) -> io::Result<()> {
    let owner = dir.ancestors().find_map(|path| path.metadata().ok());
    let Some(owner) = owner.filter(|owner| geteuid().is_root() && owner.uid() != 0) else { return Ok(()) };
    let user = Uid::from_raw(owner.uid());
    let group = Gid::from_raw(owner.gid());
    set_thread_groups(&[group])?;
    set_thread_res_gid(group, group, group)?;
    set_thread_res_uid(user, user, user)?;
    Ok(())
}
