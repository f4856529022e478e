//! A log file that is rotated by size, as etcd does with the lumberjack library.
//!
//! This module decides when to rotate, and names and compresses the backups. The `file-rotate` crate renames and
//! deletes them. Its compression is not used, because it deletes a backup before the copy is complete.
//!
//! The backup of `etcd.log` is named like `etcd-2026-01-31T23-59-59.999.log`, with `.gz` appended if it is
//! compressed, so backups that etcd has left behind count toward the limits too.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use file_rotate::compression::Compression;
use file_rotate::suffix::{Representation, SuffixScheme};
use file_rotate::{ContentLimit, FileRotate, SuffixInfo};
use flate2::write::GzEncoder;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

/// The format of the time in the name of a backup.
const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";

/// The permissions of a new log file, which are etcd's. A file that replaces another one inherits its
/// permissions instead.
const NEW_FILE_MODE: u32 = 0o600;

/// The settings of `--log-rotation-config-json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rotation {
    /// The file is rotated before a line would take it beyond this size.
    pub file_bytes_max: u64,
    /// Backups that are older than this many days are deleted. `None` means that there is no limit.
    pub age_days_max: Option<u64>,
    /// The number of backups to keep. `None` means that there is no limit.
    pub backups_max: Option<u64>,
    /// Whether the names of backups have the local time instead of UTC.
    pub uses_local_time: bool,
    /// Whether backups are compressed with gzip.
    pub is_compressed: bool,
}

/// An open log file with its rotation settings.
pub(super) struct RotatingFile {
    /// An absolute path that has a parent and a file name.
    path: PathBuf,
    rotation: Rotation,
    file: File,
}

impl RotatingFile {
    /// Opens the file for appending. It is created if it does not exist, together with its directory.
    pub(super) fn open(path: &Path, rotation: Rotation) -> io::Result<RotatingFile> {
        let path = std::path::absolute(path)?;
        Ok(RotatingFile { file: open_file(&path)?, path, rotation })
    }

    /// Appends complete `lines`, and rotates between two lines where necessary. `now` names the backups.
    ///
    /// If the file cannot be rotated, the lines are appended nevertheless, and the next call tries again. If
    /// another program has removed or renamed the file or its directory, they are created again.
    ///
    /// After an error, `lines` holds those that have not been written.
    pub(super) fn write(&mut self, now: Timestamp, lines: &mut &[u8]) -> io::Result<()> {
        let open = self.file.metadata()?;
        if !fs::metadata(&self.path).is_ok_and(|named| (named.dev(), named.ino()) == (open.dev(), open.ino()))
        {
            self.file = open_file(&self.path)?;
        }
        while !lines.is_empty() {
            let size = self.file.metadata()?.len();
            let room =
                usize::try_from(self.rotation.file_bytes_max.saturating_sub(size)).unwrap_or(usize::MAX);
            let len = match lines[..room.min(lines.len())].iter().rposition(|byte| *byte == b'\n') {
                Some(last) => last + 1,
                // A line that is longer than the limit gets a file of its own.
                None if size == 0 => {
                    lines.split_inclusive(|byte| *byte == b'\n').next().map_or(0, <[u8]>::len)
                }
                None if self.rotate(now).is_ok() => continue,
                None => lines.len(),
            };
            if let Err(error) = self.file.write_all(&lines[..len]) {
                // A full disk may have taken a part of a line, which would also spoil the next one.
                let written = self.file.metadata()?.len().saturating_sub(size).min(len as u64) as usize;
                let complete =
                    lines[..written].iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
                if complete < written {
                    _ = self.file.set_len(size + complete as u64);
                }
                *lines = &lines[complete..];
                return Err(error);
            }
            *lines = &lines[len..];
        }
        Ok(())
    }

    /// Turns the file into a backup, starts a new one, and compresses and deletes backups.
    fn rotate(&mut self, now: Timestamp) -> io::Result<()> {
        // Another program may have removed the file or its directory. The crate requires both to exist.
        self.file = open_file(&self.path)?;
        let metadata = self.file.metadata()?;
        if metadata.len() == 0 {
            return Ok(());
        }
        let zone = if self.rotation.uses_local_time { TimeZone::system() } else { TimeZone::UTC };
        let backups = Backups { now: zone.to_datetime(now), rotation: self.rotation };
        // A new instance lists the directory again, so it knows of backups that were deleted in the meantime.
        let mut rotator =
            FileRotate::new(&self.path, backups, ContentLimit::None, Compression::None, Some(open_options()));
        let outcome = rotator.rotate();
        self.file = open_file(&self.path)?;
        self.file.set_permissions(metadata.permissions())?;
        if self.rotation.is_compressed {
            for backup in backups.scan_suffixes(&self.path).iter().filter(|backup| !backup.compressed) {
                // A backup that cannot be compressed stays as it is, and the next rotation tries again.
                let _ = compress(&backup.to_path(&self.path));
            }
        }
        outcome
    }
}

/// Replaces `backup` with a compressed copy that has the same permissions.
fn compress(backup: &Path) -> io::Result<()> {
    let (mode, copy_path) = (fs::metadata(backup)?.mode(), backup.with_added_extension("gz"));
    // An interrupted attempt may have left a part of the copy.
    let _ = fs::remove_file(&copy_path);
    let copy = OpenOptions::new().write(true).create_new(true).mode(mode).open(&copy_path)?;
    compress_into(backup, copy, &copy_path)
}

/// Compresses `backup` into `copy`, and deletes it once the copy is durable. On failure, deletes the copy instead.
fn compress_into(backup: &Path, copy: File, copy_path: &Path) -> io::Result<()> {
    let write_copy = || {
        let mut source = File::open(backup)?;
        // The umask may have removed some of the permissions.
        copy.set_permissions(source.metadata()?.permissions())?;
        let mut encoder = GzEncoder::new(copy, flate2::Compression::default());
        io::copy(&mut source, &mut encoder)?;
        encoder.finish()?.sync_all()?;
        copy_path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    };
    let outcome = write_copy();
    let removal = fs::remove_file(if outcome.is_ok() { backup } else { copy_path });
    outcome.and(removal)
}

fn open_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.append(true).create(true).mode(NEW_FILE_MODE);
    options
}

fn open_file(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    open_options().open(path)
}

/// Returns the path of another log in the same directory, such as `audit-suffix.log` for `audit.log`. Its files are
/// never mistaken for backups of the first, unless `suffix` is a time.
pub(super) fn with_suffix(path: &Path, suffix: impl fmt::Display) -> PathBuf {
    let (stem, extension) = split_name(path);
    path.with_file_name(format!("{stem}-{suffix}{extension}"))
}

/// Splits the name of a log file at its last dot. The second part includes the dot, and is empty without one.
fn split_name(path: &Path) -> (&str, &str) {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    name.split_at(name.rfind('.').unwrap_or(name.len()))
}

/// The time in the name of a backup. Newer backups sort first, as the crate requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BackupTime(Reverse<DateTime>);

impl fmt::Display for BackupTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.0.strftime(TIME_FORMAT).fmt(f)
    }
}

impl Representation for BackupTime {
    fn to_path(&self, log_file: &Path) -> PathBuf {
        with_suffix(log_file, self)
    }
}

/// The rules for naming and keeping backups during one rotation.
#[derive(Clone, Copy)]
struct Backups {
    now: DateTime,
    rotation: Rotation,
}

impl SuffixScheme for Backups {
    type Repr = BackupTime;

    /// Returns the current time, or a later one if that is necessary to sort after the newest backup.
    fn rotate_file(
        &mut self,
        _: &Path,
        newest: Option<&BackupTime>,
        _: &Option<BackupTime>,
    ) -> io::Result<BackupTime> {
        let after_newest = newest.map(|newest| newest.0.0.checked_add(SignedDuration::from_millis(1)));
        let after_newest = after_newest.transpose().map_err(io::Error::other)?;
        Ok(BackupTime(Reverse(after_newest.map_or(self.now, |time| time.max(self.now)))))
    }

    fn parse(&self, text: &str) -> Option<BackupTime> {
        let time = BackupTime(Reverse(DateTime::strptime(TIME_FORMAT, text).ok()?));
        // The parser also accepts other spellings, and the names of such files could not be reproduced.
        (time.to_string() == text).then_some(time)
    }

    fn too_old(&self, time: &BackupTime, newer_backups: usize) -> bool {
        let age_days = u64::try_from(self.now.duration_since(time.0.0).as_hours() / 24).unwrap_or(0);
        self.rotation.backups_max.is_some_and(|max| newer_backups as u64 >= max)
            || self.rotation.age_days_max.is_some_and(|max| age_days >= max)
    }

    fn scan_suffixes(&self, log_file: &Path) -> BTreeSet<SuffixInfo<BackupTime>> {
        let (stem, extension) = split_name(log_file);
        let entries =
            log_file.parent().and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten().flatten();
        let names: BTreeSet<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        let parse =
            |name: &str| self.parse(name.strip_prefix(stem)?.strip_prefix('-')?.strip_suffix(extension)?);
        let backup =
            |name: &String| match name.strip_suffix(".gz").and_then(|plain| Some((plain, parse(plain)?))) {
                // The compression was interrupted, and will be repeated.
                Some((plain, _)) if names.contains(plain) => None,
                Some((_, suffix)) => Some(SuffixInfo { suffix, compressed: true }),
                None => Some(SuffixInfo { suffix: parse(name)?, compressed: false }),
            };
        names.iter().filter_map(backup).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};

    use super::*;

    const SMALL: Rotation = Rotation {
        file_bytes_max: 8,
        age_days_max: None,
        backups_max: None,
        uses_local_time: false,
        is_compressed: false,
    };

    /// Writes `lines` to `dir/a.log` at noon on 10 March 2026.
    fn write(dir: &Path, rotation: Rotation, lines: &str) {
        let mut file = RotatingFile::open(&dir.join("a.log"), rotation).unwrap();
        file.write("2026-03-10T12:00:00.0005Z".parse().unwrap(), &mut lines.as_bytes()).unwrap();
    }

    /// Returns `name=contents` for each file in `dir`, in order of name. Compressed files are decompressed.
    fn files(dir: &Path) -> Vec<String> {
        let describe = |path: PathBuf| {
            let (name, file) = (path.file_name().unwrap().to_str().unwrap(), File::open(&path).unwrap());
            let text = if name.ends_with(".gz") {
                io::read_to_string(flate2::read::GzDecoder::new(file))
            } else {
                io::read_to_string(file)
            };
            format!("{name}={}", text.unwrap())
        };
        let mut files: Vec<_> =
            fs::read_dir(dir).unwrap().map(|entry| describe(entry.unwrap().path())).collect();
        files.sort();
        files
    }

    #[test]
    fn file_is_rotated_between_lines_before_it_exceeds_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), SMALL, "one\n");
        write(dir.path(), SMALL, "two\nthree\na very long line\nfour\n");
        let expected = [
            "a-2026-03-10T12-00-00.000.log=one\ntwo\n",
            "a-2026-03-10T12-00-00.001.log=three\n",
            "a-2026-03-10T12-00-00.002.log=a very long line\n",
            "a.log=four\n",
        ];
        assert_eq!(files(dir.path()), expected);
    }

    #[test]
    fn backups_beyond_either_limit_are_deleted_and_other_files_are_kept() {
        for rotation in
            [Rotation { backups_max: Some(2), ..SMALL }, Rotation { age_days_max: Some(2), ..SMALL }]
        {
            let dir = tempfile::tempdir().unwrap();
            for name in [
                "a-2026-03-01T00-00-00.000.log.gz",
                "a-2026-03-08T11-59-59.000.log",
                "a-2026-03-08T12-00-01.000.log",
                "a-notes.log",
                "b-2026-03-01T00-00-00.000.log",
            ] {
                File::create(dir.path().join(name)).unwrap();
            }
            write(dir.path(), rotation, "first\nsecond\n");
            let expected = [
                "a-2026-03-08T12-00-01.000.log=",
                "a-2026-03-10T12-00-00.000.log=first\n",
                "a-notes.log=",
                "a.log=second\n",
                "b-2026-03-01T00-00-00.000.log=",
            ];
            assert_eq!(files(dir.path()), expected, "{rotation:?}");
        }
    }

    #[test]
    fn backups_are_compressed_also_after_an_interruption() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("a-2026-03-09T00-00-00.000.log"), "old\n").unwrap();
        File::create(dir.path().join("a-2026-03-09T00-00-00.000.log.gz")).unwrap();
        write(dir.path(), Rotation { is_compressed: true, ..SMALL }, "first\nsecond\n");
        let expected = [
            "a-2026-03-09T00-00-00.000.log.gz=old\n",
            "a-2026-03-10T12-00-00.000.log.gz=first\n",
            "a.log=second\n",
        ];
        assert_eq!(files(dir.path()), expected);
    }

    #[test]
    fn new_file_and_backup_inherit_the_permissions() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join("a.log"))
            .unwrap()
            .set_permissions(PermissionsExt::from_mode(0o640))
            .unwrap();
        write(dir.path(), Rotation { is_compressed: true, ..SMALL }, "first\nsecond\n");
        let modes =
            fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().metadata().unwrap().permissions());
        assert_eq!(modes.map(|permissions| permissions.mode() & 0o777).collect::<Vec<_>>(), [0o640; 2]);
    }

    #[test]
    fn each_compressed_backup_keeps_its_own_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let backups = [("a-2026-03-08T00-00-00.000.log", 0o600), ("a-2026-03-09T00-00-00.000.log", 0o666)];
        for (name, mode) in backups {
            File::create(dir.path().join(name))
                .unwrap()
                .set_permissions(PermissionsExt::from_mode(mode))
                .unwrap();
        }
        write(dir.path(), Rotation { is_compressed: true, ..SMALL }, "first\nsecond\n");
        for (name, mode) in backups {
            assert_eq!(fs::metadata(dir.path().join(format!("{name}.gz"))).unwrap().mode() & 0o777, mode);
        }
    }

    #[test]
    fn backup_is_kept_if_its_copy_runs_out_of_space_at_any_point() {
        // The gzip header and trailer alone take 18 bytes.
        for room in 0..=20 {
            let dir = tempfile::tempdir().unwrap();
            let (backup, copy_path) = (dir.path().join("a.log"), dir.path().join("a.log.gz"));
            fs::write(&backup, "line\n").unwrap();
            File::create(&copy_path).unwrap();
            let copy = File::from(memfd_create("copy", MemfdFlags::ALLOW_SEALING).unwrap());
            copy.set_len(room).unwrap();
            fcntl_add_seals(&copy, SealFlags::GROW).unwrap();
            compress_into(&backup, copy, &copy_path).unwrap_err();
            assert_eq!(files(dir.path()), ["a.log=line\n"], "{room} bytes");
        }
    }

    #[test]
    fn removed_file_is_created_again_before_it_is_due_for_rotation() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("logs");
        let mut file = RotatingFile::open(&dir.join("a.log"), SMALL).unwrap();
        fs::remove_file(dir.join("a.log")).unwrap();
        file.write(Timestamp::UNIX_EPOCH, &mut &b"one\n"[..]).unwrap();
        assert_eq!(files(&dir), ["a.log=one\n"]);
        fs::remove_dir_all(&dir).unwrap();
        file.write(Timestamp::UNIX_EPOCH, &mut &b"two\n"[..]).unwrap();
        assert_eq!(files(&dir), ["a.log=two\n"]);
        fs::rename(dir.join("a.log"), dir.join("b")).unwrap();
        file.write(Timestamp::UNIX_EPOCH, &mut &b"3\n"[..]).unwrap();
        assert_eq!(files(&dir), ["a.log=3\n", "b=two\n"]);
    }

    #[test]
    fn logging_continues_after_the_directory_was_removed_or_replaced() {
        let parent = tempfile::tempdir().unwrap();
        let (dir, now) = (parent.path().join("logs"), Timestamp::UNIX_EPOCH);
        let mut file = RotatingFile::open(&dir.join("a.log"), SMALL).unwrap();
        file.write(now, &mut &b"first\n"[..]).unwrap();
        fs::remove_dir_all(&dir).unwrap();
        File::create(&dir).unwrap();
        file.write(now, &mut &b"second\n"[..]).unwrap_err();
        fs::remove_file(&dir).unwrap();
        file.write(now, &mut &b"third\n"[..]).unwrap();
        assert_eq!(files(&dir), ["a.log=third\n"]);
    }
}
