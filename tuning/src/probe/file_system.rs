//! Identifies the file system that holds a directory, and the block device below it.
//!
//! `statfs` alone is not enough. ext2, ext3 and ext4 share a magic number, and the files of btrfs have device
//! numbers that belong to no disk. The mount table supplies the rest.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{major, makedev, minor, statfs};

/// The magic numbers of file systems, from `linux/magic.h`.
const EXT_MAGIC: u32 = 0xef53;
const XFS_MAGIC: u32 = 0x5846_5342;

/// The file system that holds a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileSystem {
    /// The type as `findmnt` shows it, or `unknown`.
    pub name: String,
    /// Whether an `O_DSYNC` write is known to be durable when it completes, also if io_uring submitted it.
    ///
    /// This holds only for ext4 and XFS. btrfs can complete such a write before it has committed the metadata
    /// that points to the new data, and an overlay can have any file system below it.
    pub has_durable_dsync: bool,
}

impl FileSystem {
    /// Identifies the file system of the existing directory `dir`.
    pub fn of(dir: &Path) -> FileSystem {
        // Magic numbers have 32 bits, but the type of the field depends on the architecture.
        let magic = statfs(dir).map_or(0, |stat| stat.f_type as u32);
        let device = fs::metadata(dir).map_or(0, |metadata| metadata.dev());
        FileSystem::identify(magic, device, mount_of(dir))
    }

    fn identify(magic: u32, device: u64, mount: Option<Mount>) -> FileSystem {
        if magic == XFS_MAGIC {
            return FileSystem { name: "xfs".to_owned(), has_durable_dsync: true };
        }
        let is_ext4 = |mount: &Mount| magic == EXT_MAGIC && mount.device == device && mount.kind == "ext4";
        FileSystem {
            has_durable_dsync: mount.as_ref().is_some_and(is_ext4),
            name: mount.map_or_else(|| "unknown".to_owned(), |mount| mount.kind),
        }
    }
}

/// Returns the sysfs directory of the disk or partition that holds `dir`. If the file system spans several
/// devices, this is the one from which it was mounted.
pub(crate) fn block_device(dir: &Path) -> Option<PathBuf> {
    let source = || mount_of(dir).map(|mount| mount.source);
    find_block_device(Path::new("/sys"), fs::metadata(dir).ok()?.dev(), source)
}

fn find_block_device(sys: &Path, device: u64, source: impl FnOnce() -> Option<PathBuf>) -> Option<PathBuf> {
    let by_number =
        |device| sys.join(format!("dev/block/{}:{}", major(device), minor(device))).canonicalize();
    by_number(device).ok().or_else(|| {
        let source = source().filter(|source| source.starts_with("/dev"))?;
        match fs::metadata(&source) {
            Ok(node) if node.file_type().is_block_device() => by_number(node.rdev()).ok(),
            // A container usually lacks the host's device nodes.
            _ => sys.join("class/block").join(source.file_name()?).canonicalize().ok(),
        }
    })
}

/// A line of `/proc/self/mountinfo`.
#[derive(Debug)]
struct Mount {
    device: u64,
    point: PathBuf,
    kind: String,
    source: PathBuf,
}

impl Mount {
    fn parse(line: &str) -> Option<Mount> {
        let (mount, file_system) = line.split_once(" - ")?;
        let (mut mount, mut file_system) = (mount.split(' '), file_system.split(' '));
        let (major, minor) = mount.nth(2)?.split_once(':')?;
        let path = |text: &str| {
            let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
            PathBuf::from(escapes.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to)))
        };
        Some(Mount {
            device: makedev(major.parse().ok()?, minor.parse().ok()?),
            point: path(mount.nth(1)?),
            kind: file_system.next()?.to_owned(),
            source: path(file_system.next()?),
        })
    }
}

fn mount_of(dir: &Path) -> Option<Mount> {
    let table = fs::read("/proc/self/mountinfo").ok()?;
    find_mount(&String::from_utf8_lossy(&table), fs::metadata(dir).ok()?.dev(), &dir.canonicalize().ok()?)
}

/// Returns the mount of `device` or, if there is none, the last one with the longest mount point above `dir`.
fn find_mount(table: &str, device: u64, dir: &Path) -> Option<Mount> {
    let mounts = table.lines().filter_map(Mount::parse);
    mounts
        .filter(|mount| mount.device == device || dir.starts_with(&mount.point))
        .max_by_key(|mount| (mount.device == device, mount.point.as_os_str().len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BTRFS_MAGIC: u32 = 0x9123_683e;
    const OVERLAY_MAGIC: u32 = 0x794c_7630;

    const TABLE: &str = "\
        20 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
        21 20 8:2 / /old rw - ext3 /dev/sda2 rw\n\
        22 20 8:3 / /older rw - ext2 /dev/sda3 rw\n\
        23 20 0:30 / /the\\040pool rw - btrfs /dev/test1 rw\n\
        24 20 0:40 / /merged rw - overlay overlay rw\n\
        nonsense\n";

    #[test]
    fn only_ext4_and_xfs_are_trusted_with_dsync() {
        for (table, magic, (major, minor), dir, name, has_durable_dsync) in [
            (TABLE, EXT_MAGIC, (8, 1), "/var/lib", "ext4", true),
            (TABLE, EXT_MAGIC, (8, 2), "/old/wal", "ext3", false),
            (TABLE, EXT_MAGIC, (8, 3), "/older/wal", "ext2", false),
            (TABLE, BTRFS_MAGIC, (0, 31), "/the pool/wal", "btrfs", false),
            (TABLE, OVERLAY_MAGIC, (0, 40), "/merged/wal", "overlay", false),
            // The mount table and the directory disagree.
            (TABLE, OVERLAY_MAGIC, (8, 1), "/var/lib", "ext4", false),
            (TABLE, EXT_MAGIC, (8, 9), "/var/lib", "ext4", false),
            ("", EXT_MAGIC, (8, 1), "/var/lib", "unknown", false),
            ("", XFS_MAGIC, (8, 1), "/var/lib", "xfs", true),
        ] {
            let device = makedev(major, minor);
            let found = FileSystem::identify(magic, device, find_mount(table, device, Path::new(dir)));
            assert_eq!(found, FileSystem { name: name.to_owned(), has_durable_dsync }, "{dir}");
        }
    }

    #[test]
    fn disk_below_btrfs_is_found_through_the_mount_source() {
        let dir = tempfile::tempdir().unwrap();
        let sys = dir.path().canonicalize().unwrap();
        let disk = sys.join("class/block/test1");
        fs::create_dir_all(&disk).unwrap();
        let find = |device, dir: &str| {
            find_block_device(&sys, device, || find_mount(TABLE, device, Path::new(dir)).map(|m| m.source))
        };
        assert_eq!(find(makedev(0, 31), "/the pool/wal"), Some(disk));
        assert_eq!(find(makedev(0, 40), "/merged"), None);
    }
}
