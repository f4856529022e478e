//! Opens files for a process that may read more than the owner of the directory may.
//!
//! That owner can replace any file with a symbolic link at any time. A command that followed it would copy another user's
//! data into files that the owner can read.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{CWD, Mode, OFlags, openat};

static ARE_REFUSED: AtomicBool = AtomicBool::new(false);

/// Makes [`open`] and [`read`] fail on a path with a symbolic link, for the rest of this process's life.
pub fn refuse() {
    ARE_REFUSED.store(true, Ordering::Relaxed);
}

/// Opens `path` for reading.
///
/// # Errors
///
/// Fails as [`File::open`] does. After [`refuse`], it also fails if any part of `path` is a symbolic link.
pub fn open(path: &Path) -> io::Result<File> {
    if ARE_REFUSED.load(Ordering::Relaxed) { open_without_links(path) } else { File::open(path) }
}

/// Returns the contents of the file at `path`.
///
/// # Errors
///
/// Fails if [`open`] or a read does.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut contents = Vec::new();
    open(path)?.read_to_end(&mut contents)?;
    Ok(contents)
}

/// Returns whether `path`, or anything below it that can be listed, is a symbolic link.
pub fn exist_in(path: &Path) -> bool {
    path.is_symlink() || path.read_dir().into_iter().flatten().flatten().any(|entry| exist_in(&entry.path()))
}

/// Opens one part of `path` after the other, because old kernels and some containers lack `openat2`.
fn open_without_links(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut opened: Option<File> = None;
    for part in path {
        let parent = opened.as_ref().map_or(CWD, AsFd::as_fd);
        opened = Some(openat(parent, part, flags, Mode::empty())?.into());
    }
    opened.ok_or_else(|| io::ErrorKind::NotFound.into())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn link_is_found_and_refused_in_any_part_of_a_path() {
        for linked in ["member", "member/snap", "member/snap/db"] {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().canonicalize().unwrap();
            let (member, file) = (root.join("member"), root.join("member/snap/db"));
            fs::create_dir_all(member.join("snap")).unwrap();
            fs::write(&file, "data").unwrap();
            assert!(!exist_in(&member));
            assert_eq!(io::read_to_string(open_without_links(&file).unwrap()).unwrap(), "data");

            fs::rename(root.join(linked), root.join("elsewhere")).unwrap();
            symlink(root.join("elsewhere"), root.join(linked)).unwrap();
            assert!(exist_in(&member) && open_without_links(&file).is_err(), "{linked}");
            assert_eq!(read(&file).unwrap(), b"data");
        }
    }
}
