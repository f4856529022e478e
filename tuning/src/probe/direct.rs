//! Determines whether a directory supports direct I/O, and which alignment it needs.
//!
//! The probe opens a temporary file with `O_DIRECT`, unlinks it, and writes to it with increasing alignments.
//! tmpfs and ramfs are rejected by their file system type, because newer kernels accept `O_DIRECT` on tmpfs
//! although the data stays in memory.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, fstatfs};

use crate::ProbeError;

/// The alignments to try, in ascending order. They are the sector sizes of older and newer disks.
const UNITS: [usize; 2] = [512, 4096];

/// The magic numbers of in-memory file systems, from `linux/magic.h`.
const TMPFS_MAGIC: u64 = 0x0102_1994;
const RAMFS_MAGIC: u64 = 0x8584_58f6;

/// Returns the alignment in bytes (512 or 4096) for direct I/O in `dir`. File offsets, lengths and buffer
/// addresses must be multiples of it. The call blocks for up to two writes.
///
/// # Errors
///
/// Returns a [`ProbeError`] if `dir` is not writable, is on an in-memory file system, or does not support
/// direct I/O.
pub fn unit(dir: &Path) -> Result<usize, ProbeError> {
    unit_with(dir, |path| OpenOptions::new().write(true).create_new(true).mode(0o600).open(path))
}

/// Implements [`unit()`], and creates the temporary file with `create`.
fn unit_with(dir: &Path, create: impl Fn(&Path) -> io::Result<File>) -> Result<usize, ProbeError> {
    let probe_error = |problem: &str, error: &dyn std::fmt::Display| {
        let dir = dir.display();
        ProbeError(format!(
            "{problem} {dir} ({error}): set --data-dir to a directory on a local disk (ext4 or XFS)"
        ))
    };
    let path = scratch_path(dir);
    let (opened, may_write) = match create(&path).map(drop) {
        Ok(()) => {
            let opened = direct_options().write(true).open(&path);
            // Unlink the file before checking the result, so that no error path leaves it behind.
            std::fs::remove_file(&path).map_err(|error| probe_error("cannot remove a file in", &error))?;
            (opened, true)
        }
        // The result holds until the next start, so it must not depend on free space. An existing file is only read.
        Err(error) => match is_full(&error).then(|| any_file(dir)).flatten() {
            Some(existing) => (direct_options().open(existing), false),
            None => return Err(probe_error("cannot create a file in", &error)),
        },
    };
    let file = opened.map_err(|error| probe_error("cannot use direct I/O in", &error))?;
    let kind = fstatfs(&file).map(|stat| stat.f_type as u64).unwrap_or(0);
    if [TMPFS_MAGIC, RAMFS_MAGIC].contains(&kind) {
        return Err(probe_error(
            "cannot use direct I/O in",
            &"it is an in-memory file system, which loses its contents when the host restarts",
        ));
    }
    smallest_unit(|unit| if may_write { write_unit(&file, unit) } else { Err(ErrorKind::StorageFull.into()) })
        .map_err(|error| probe_error("direct writes fail in", &error))
}

/// Returns the smallest alignment for which `write` succeeds.
fn smallest_unit(write: impl Fn(usize) -> io::Result<()>) -> io::Result<usize> {
    let [small, large] = UNITS;
    match write(small).map(|()| small).or_else(|_| write(large).map(|()| large)) {
        // A full disk does not rule out direct I/O, and every current disk accepts the larger alignment.
        Err(error) if is_full(&error) => Ok(large),
        result => result,
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

fn any_file(dir: &Path) -> Option<PathBuf> {
    std::fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path()).find(|path| path.is_file())
}

/// Returns a path in `dir` for a temporary file that cannot clash with the server's own files.
///
/// Any existing file at that path is removed. Process IDs repeat in a container, so an earlier run that was
/// killed may have left one.
pub(super) fn scratch_path(dir: &Path) -> PathBuf {
    let path = dir.join(format!(".probe-{}-{:?}", std::process::id(), std::thread::current().id()));
    // The file usually does not exist. If it exists and cannot be removed, creating it reports the error.
    let _ = std::fs::remove_file(&path);
    path
}

/// Returns the options that open a file for direct reads.
fn direct_options() -> OpenOptions {
    OpenOptions::new().read(true).custom_flags(OFlags::DIRECT.bits() as i32).clone()
}

fn write_unit(file: &File, unit: usize) -> io::Result<()> {
    let buf = AlignedBuf::new(unit, unit);
    file.write_all_at(buf.as_slice(), unit as u64)
}

/// A zero-filled buffer with the address alignment that direct I/O needs.
pub(crate) struct AlignedBuf {
    memory: Vec<u8>,
    start: usize,
    len: usize,
}

impl AlignedBuf {
    pub(crate) fn new(len: usize, align: usize) -> AlignedBuf {
        let memory = vec![0; len + align];
        let start = memory.as_ptr().align_offset(align);
        assert!(start <= align, "cannot align the buffer to {align} bytes: the offset would be {start}");
        AlignedBuf { memory, start, len }
    }

    pub(crate) fn as_slice(&self) -> &[u8] {
        &self.memory[self.start..self.start + self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_ignores_a_leftover_file_and_leaves_none() {
        let dir = tempfile::tempdir().unwrap();
        // The probe fails if the temporary directory is on an in-memory file system.
        if let Ok(unit) = unit(dir.path()) {
            assert!(UNITS.contains(&unit));
            std::fs::write(scratch_path(dir.path()), "left over").unwrap();
            assert_eq!(super::unit(dir.path()).ok(), Some(unit));
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn smallest_working_alignment_is_chosen_even_on_a_full_disk() {
        let result = |small: Option<ErrorKind>, large: Option<ErrorKind>| {
            let outcome = |kind: Option<ErrorKind>| kind.map_or(Ok(()), |kind| Err(kind.into()));
            smallest_unit(|unit| outcome(if unit == 512 { small } else { large }))
                .map_err(|error| error.kind())
        };
        let (full, invalid) = (Some(ErrorKind::StorageFull), Some(ErrorKind::InvalidInput));
        assert_eq!(result(None, None), Ok(512));
        assert_eq!(result(invalid, None), Ok(4096));
        assert_eq!(result(full, full), Ok(4096));
        assert_eq!(result(invalid, invalid), Err(ErrorKind::InvalidInput));
    }

    #[test]
    fn disk_without_room_for_a_new_file_gets_the_same_verdict_and_is_not_written() {
        for dir in [tempfile::tempdir(), tempfile::tempdir_in("/dev/shm")].into_iter().flatten() {
            let (dir, segment) = (dir.path(), dir.path().join("segment"));
            let failing = |kind: ErrorKind| unit_with(dir, |_| Err(kind.into())).ok();
            assert_eq!(failing(ErrorKind::StorageFull), None);
            std::fs::write(&segment, "data").unwrap();
            for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
                assert_eq!(failing(kind), unit(dir).ok().map(|_| 4096));
            }
            assert_eq!(failing(ErrorKind::PermissionDenied), None);
            assert_eq!(std::fs::read(&segment).unwrap(), b"data");
        }
    }

    #[test]
    fn in_memory_file_system_is_rejected() {
        let Ok(dir) = tempfile::tempdir_in("/dev/shm") else { return };
        let text = unit(dir.path()).unwrap_err().to_string();
        assert!(
            text.starts_with("cannot use direct I/O in /dev/shm") && text.contains("--data-dir"),
            "{text}"
        );
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn error_for_a_missing_directory_names_it() {
        let text = unit(Path::new("/nonexistent")).unwrap_err().to_string();
        assert!(text.contains("/nonexistent"), "{text}");
    }

    #[test]
    fn buffers_are_aligned() {
        for align in [1, 512, 4096] {
            let buf = AlignedBuf::new(100, align);
            assert_eq!((buf.as_slice().as_ptr() as usize % align, buf.as_slice().len()), (0, 100));
        }
    }
}
