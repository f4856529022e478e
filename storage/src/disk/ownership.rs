//! Creates files and directories that belong to the owner of a member's directory, even if the process runs as root.
//!
//! Every start creates files. If root kept them, one start by hand would lock the service's user out.
//!
//! That user controls the names in the directory, and could make one of them lead to somebody else's file. The owner is
//! therefore changed only through the descriptor of something that has just been created, and never by a path.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

use rustix::process::geteuid;
use rustix::thread::{CapabilitySet, capabilities};

/// Creates the file `path` with the permissions `mode` for the owner of the directory `member`, and opens it for reading
/// and writing. The caller syncs the file and its directory.
///
/// # Errors
///
/// Fails if `path` exists, even as a symbolic link, or if it cannot be created.
pub fn create_file(member: &Path, path: &Path, mode: u32) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(mode).open(path)?;
    if let Some(owner) = other_owner(member) {
        give(&file, owner);
    }
    Ok(file)
}

/// Creates the directory `path` and its missing parents with mode 0700 for the owner of the directory `member`, and makes
/// their names durable. A directory that exists is left as it is.
///
/// # Errors
///
/// Returns the first error of a system call.
pub fn create_directories(member: &Path, path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    create_directories(member, parent)?;
    let open = |path, flags| OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY | flags).open(path);
    match (DirBuilder::new().mode(0o700).create(path), other_owner(member)) {
        (Ok(()), Some(owner)) => give(&open(path, libc::O_NOFOLLOW)?, owner),
        (Ok(()), None) => {}
        // Another process may have created the directory at the same time.
        (Err(_), _) if path.is_dir() => {}
        (Err(error), _) => return Err(error),
    }
    open(parent, 0)?.sync_all()
}

/// Returns the user and the group of `member`, if this process runs as root and must give them its files. Until
/// `member` has been created, they are those of the data directory around it.
///
/// A container may have dropped root's capabilities. It could then not open a file again that it has given away.
fn other_owner(member: &Path) -> Option<(u32, u32)> {
    if !geteuid().is_root() {
        return None;
    }
    let owner =
        member.ancestors().take(2).find_map(|dir| dir.metadata().ok()).filter(|owner| owner.uid() != 0)?;
    let needed = CapabilitySet::CHOWN | CapabilitySet::DAC_OVERRIDE;
    capabilities(None).ok()?.effective.contains(needed).then(|| (owner.uid(), owner.gid()))
}

fn give(created: &File, (user, group): (u32, u32)) {
    // Some file systems have no owners or do not trust root. This process can use the file all the same.
    let _ = fchown(created, Some(user), Some(group));
}

#[cfg(all(test, not(miri)))]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use rustix::thread::set_capabilities;

    use super::*;
    use crate::disk::file::FileDisk;
    use crate::disk::{Disk, FileName, Op};

    /// Returns a directory, which belongs to another user if this process can arrange that.
    fn foreign_directory() -> tempfile::TempDir {
        let member = tempfile::tempdir().unwrap();
        if capabilities(None).unwrap().effective.contains(CapabilitySet::CHOWN | CapabilitySet::DAC_OVERRIDE)
        {
            // The user may not be mapped into this namespace.
            let _ = chown(member.path(), Some(4242), Some(4243));
        }
        member
    }

    fn owner_of(path: &Path) -> (u32, u32) {
        path.metadata().map(|found| (found.uid(), found.gid())).unwrap()
    }

    #[test]
    fn new_files_and_directories_belong_to_the_owner_of_the_member() {
        let (member, volume) = (foreign_directory(), tempfile::tempdir().unwrap());
        let (wal, volume_owner) = (volume.path().join("one/wal"), owner_of(volume.path()));
        let mut disk = FileDisk::with_wal_dir(member.path(), &wal).unwrap();
        fs::remove_dir(member.path().join("history")).unwrap();
        let mut paths = vec![volume.path().join("one"), wal, member.path().join("history")];
        for file in [FileName::WalSpare(1), FileName::History(1), FileName::Reserve] {
            disk.run(Op::Create { file, len: 0 }).unwrap();
            paths.push(disk.path(file));
        }
        for path in paths {
            assert_eq!(owner_of(&path), owner_of(member.path()), "{}", path.display());
        }
        assert_eq!(owner_of(volume.path()), volume_owner);
    }

    #[test]
    fn nothing_that_exists_changes_its_owner() {
        let (member, other) = (foreign_directory(), tempfile::tempdir().unwrap());
        let (file, owner) = (other.path().join("file"), owner_of(other.path()));
        fs::write(&file, "").unwrap();
        let [to_file, to_directory, dangling] = ["a", "b", "c"].map(|name| member.path().join(name));
        symlink(&file, &to_file).unwrap();
        symlink(other.path(), &to_directory).unwrap();
        symlink(other.path().join("missing"), &dangling).unwrap();
        for path in [&file, &to_file, &dangling] {
            let error = create_file(member.path(), path, 0o600).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
            create_directories(member.path(), path).unwrap_err();
        }
        create_directories(member.path(), &to_directory).unwrap();
        assert_eq!([owner_of(&file), owner_of(other.path())], [owner; 2]);
    }

    #[test]
    fn root_without_its_capabilities_can_open_its_files_again() {
        for dropped in [CapabilitySet::CHOWN, CapabilitySet::DAC_OVERRIDE] {
            let member = foreign_directory();
            fs::set_permissions(member.path(), fs::Permissions::from_mode(0o777)).unwrap();
            let run = || {
                let mut sets = capabilities(None).unwrap();
                sets.effective.remove(dropped);
                set_capabilities(None, sets).unwrap();
                let path = member.path().join("new");
                create_file(member.path(), &path, 0o600).unwrap();
                fs::write(&path, "data").unwrap();
            };
            std::thread::scope(|scope| scope.spawn(run).join().unwrap());
        }
    }
}
