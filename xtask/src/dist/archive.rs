//! Builds tar archives whose bytes depend only on their contents, and not on the user, the umask or the clock.

use std::collections::BTreeMap;
use std::io::{self, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

enum Entry {
    Dir { mode: u32 },
    File { mode: u32, contents: Vec<u8> },
    Symlink { target: &'static str },
}

/// A tree of files in memory, all of which belong to root.
///
/// Paths are relative. Adding an entry also adds the directories above it.
#[derive(Default)]
pub(super) struct FileTree {
    /// A directory sorts before its contents, because its path is a prefix of theirs.
    entries: BTreeMap<String, Entry>,
}

impl FileTree {
    /// Adds a file that everybody can read.
    pub(super) fn add_file(&mut self, path: impl Into<String>, contents: impl Into<Vec<u8>>) {
        self.add(path.into(), Entry::File { mode: 0o644, contents: contents.into() });
    }

    /// Adds a file that only root can read.
    pub(super) fn add_private_file(&mut self, path: impl Into<String>, contents: Vec<u8>) {
        self.add(path.into(), Entry::File { mode: 0o600, contents });
    }

    /// Adds a file that everybody can read and run.
    pub(super) fn add_executable(&mut self, path: impl Into<String>, contents: Vec<u8>) {
        self.add(path.into(), Entry::File { mode: 0o755, contents });
    }

    /// Adds a directory with the permission bits `mode`.
    pub(super) fn add_dir(&mut self, path: &str, mode: u32) {
        self.add(path.to_owned(), Entry::Dir { mode });
    }

    /// Adds a symbolic link.
    pub(super) fn add_symlink(&mut self, path: &str, target: &'static str) {
        self.add(path.to_owned(), Entry::Symlink { target });
    }

    fn add(&mut self, path: String, entry: Entry) {
        for (end, _) in path.match_indices('/') {
            self.entries.entry(path[..end].to_owned()).or_insert(Entry::Dir { mode: 0o755 });
        }
        self.entries.insert(path, entry);
    }

    /// Returns the disk space of the tree in KiB, with each entry rounded up as Debian's policy describes.
    pub(super) fn size_kib(&self) -> usize {
        let size = |entry: &Entry| match entry {
            Entry::File { contents, .. } => contents.len().div_ceil(1024),
            Entry::Dir { .. } | Entry::Symlink { .. } => 1,
        };
        self.entries.values().map(size).sum()
    }

    /// Returns the tree as a tar archive in which every entry was modified at `time`, in seconds since 1970.
    pub(super) fn to_tar(&self, time: u64) -> io::Result<Vec<u8>> {
        let mut tar = Builder::new(Vec::new());
        for (path, entry) in &self.entries {
            let header = |kind, mode, size: usize| {
                let mut header = Header::new_gnu();
                header.set_entry_type(kind);
                header.set_mode(mode);
                header.set_size(size as u64);
                header.set_mtime(time);
                header.set_uid(0);
                header.set_gid(0);
                header.set_username("root")?;
                header.set_groupname("root")?;
                io::Result::Ok(header)
            };
            match entry {
                Entry::Dir { mode } => tar.append_data(
                    &mut header(EntryType::Directory, *mode, 0)?,
                    format!("{path}/"),
                    io::empty(),
                ),
                Entry::File { mode, contents } => tar.append_data(
                    &mut header(EntryType::Regular, *mode, contents.len())?,
                    path,
                    &contents[..],
                ),
                Entry::Symlink { target } => {
                    tar.append_link(&mut header(EntryType::Symlink, 0o777, 0)?, path, target)
                }
            }?;
        }
        tar.into_inner()
    }
}

/// Compresses `bytes` like `gzip -9n`, which records neither a name nor a time.
pub(super) fn gzip(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(bytes)?;
    encoder.finish()
}

/// Returns the SHA-256 hash of `bytes` in hexadecimal.
pub(super) fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_lists_parents_first_whatever_the_order_of_insertion() {
        let additions: [fn(&mut FileTree); 3] = [
            |tree| tree.add_file("tmp/a/b", "text"),
            |tree| tree.add_dir("tmp", 0o1777),
            |tree| tree.add_symlink("link", "tmp"),
        ];
        let (mut forwards, mut backwards) = (FileTree::default(), FileTree::default());
        additions.iter().for_each(|add| add(&mut forwards));
        additions.iter().rev().for_each(|add| add(&mut backwards));
        let tar = forwards.to_tar(7).unwrap();
        assert_eq!(tar, backwards.to_tar(7).unwrap());

        let describe = |entry: io::Result<tar::Entry<'_, &[u8]>>| {
            let header = entry.unwrap().header().clone();
            assert_eq!((header.mtime().unwrap(), header.uid().unwrap()), (7, 0));
            format!("{} {:o}", header.path().unwrap().display(), header.mode().unwrap())
        };
        let entries: Vec<String> = tar::Archive::new(&tar[..]).entries().unwrap().map(describe).collect();
        assert_eq!(entries, ["link 777", "tmp/ 1777", "tmp/a/ 755", "tmp/a/b 644"]);
    }
}
