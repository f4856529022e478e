//! Lets a command that runs as root create files that the server's user can use.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use datadir::links;
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, set_capabilities, set_keep_capabilities, set_thread_groups,
    set_thread_res_gid, set_thread_res_uid,
};

/// The files that a thread may read after [`become_owner_of`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadAccess {
    /// The thread has kept its user.
    Unchanged,
    /// The thread may read every file, so it must [refuse](links::refuse) the links that the owner may create later.
    Everything,
    /// The thread may read only what the owner may.
    Owner,
}

/// Makes a thread that runs as root continue as the owner of `dir`, or of its nearest parent that exists. Threads that it
/// starts later do so too.
///
/// Every new file thus belongs to the server's user from the start, also if the command is interrupted. The owner may
/// be unable to reach `dir`, or to read the files that a server has created there as root. The thread therefore keeps
/// `CAP_DAC_READ_SEARCH`, unless a symbolic link in `dir` could lead it to the files of others.
pub(crate) fn become_owner_of(dir: &Path) -> io::Result<ReadAccess> {
    let owner = dir.ancestors().find_map(|path| path.metadata().ok());
    let Some(owner) = owner.filter(|owner| geteuid().is_root() && owner.uid() != 0) else {
        return Ok(ReadAccess::Unchanged);
    };
    let user = Uid::from_raw(owner.uid());
    let group = Gid::from_raw(owner.gid());
    let kept = CapabilitySet::DAC_READ_SEARCH;
    let keeps_reading = capabilities(None)?.permitted.contains(kept) && !links::exist_in(dir);
    set_keep_capabilities(keeps_reading)?;
    set_thread_groups(&[group])?;
    set_thread_res_gid(group, group, group)?;
    set_thread_res_uid(user, user, user)?;
    if !keeps_reading {
        return Ok(ReadAccess::Owner);
    }
    set_capabilities(
        None,
        CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() },
    )?;
    Ok(ReadAccess::Everything)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    /// Without root, the test shows that nothing changes.
    #[test]
    fn root_writes_as_the_owner_and_goes_on_reading_unless_there_is_a_link() {
        const OWNER: u32 = 4242;
        let needed = CapabilitySet::CHOWN | CapabilitySet::SETUID | CapabilitySet::DAC_READ_SEARCH;
        let is_root = geteuid().is_root() && capabilities(None).unwrap().effective.contains(needed);
        for has_link in [false, true] {
            let private = tempfile::tempdir().unwrap();
            fs::set_permissions(private.path(), Permissions::from_mode(0o700)).unwrap();
            let member = private.path().join("member");
            let [database, created] = ["db", "new"].map(|name| member.join(name));
            fs::create_dir(&member).unwrap();
            fs::write(&database, "data").unwrap();
            fs::set_permissions(&database, Permissions::from_mode(0o600)).unwrap();
            if has_link {
                symlink(private.path(), member.join("link")).unwrap();
            }
            if is_root {
                chown(&member, Some(OWNER), Some(OWNER)).unwrap();
            }
            let run = || {
                let access = become_owner_of(&member).unwrap();
                let creator =
                    fs::write(&created, "").and_then(|()| created.metadata()).map(|file| file.uid());
                (access, fs::read(&database).is_ok(), fs::write(&database, "").is_ok(), creator.ok())
            };
            let expected = match (is_root, has_link) {
                (false, _) => (ReadAccess::Unchanged, true, true, Some(geteuid().as_raw())),
                (true, false) => (ReadAccess::Everything, true, false, Some(OWNER)),
                (true, true) => (ReadAccess::Owner, false, false, None),
            };
            assert_eq!(std::thread::scope(|scope| scope.spawn(run).join().unwrap()), expected);
        }
    }
}
