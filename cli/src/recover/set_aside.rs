//! Moves a member's old files out of the way of a restore.
//!
//! `member` and the WAL directory may be mount points or symbolic links, so neither is renamed. The files of each move
//! into a subdirectory of it instead, which is on the same file system:
//!
//! ```text
//! DATA_DIR/member/before-restore.N/member/   the old member; before-restore.N is a data directory
//! WAL_DIR/before-restore.N/                  its WAL, if the member has a --wal-dir
//! ```
//!
//! The subdirectory is called `before-restore.part` until it is complete, so a move that was interrupted continues into
//! the same place. No server starts on a part of the files: the identity file moves first, and the server refuses a
//! `member` that has no identity and is not empty.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};

use datadir::member_dir;
use storage::deletion::rename_without_replacing;
use storage::disk::FileName;

use super::error::RecoverError;

const PREFIX: &str = "before-restore.";
pub(super) const UNFINISHED: &str = "before-restore.part";
pub(super) const IDENTITY: &str = "identity";

/// The extensions of the files that Kontiki and etcd keep in a WAL directory, which may hold other files too.
const WAL_EXTENSIONS: [&str; 6] = ["walseg", "spare", "stamp", "wal", "broken", "tmp"];

/// Durably moves the old files of a member, and returns the directories that now hold them.
pub(super) fn move_old_files(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Vec<PathBuf>, RecoverError> {
    let member = member_dir(data_dir);
    if holds_incomplete_restore(&member) {
        return Ok(Vec::new());
    }
    let mut names = entries(&member)?;
    names.retain(|name| !stays_in_member(&member.join(name), wal_dir));
    names.sort_by_key(|name| name != IDENTITY);
    let mut destinations =
        Vec::from_iter(move_entries(&member, &names, &member_dir(&member.join(UNFINISHED)))?);
    if let Some(wal) = wal_dir {
        let mut names = entries(wal)?;
        names.retain(|name| {
            Path::new(name).extension().is_some_and(|own| WAL_EXTENSIONS.iter().any(|known| own == *known))
        });
        destinations.extend(move_entries(wal, &names, &wal.join(UNFINISHED))?);
    }
    Ok(destinations)
}

/// Returns the WAL directory of a member in `data_dir` that has no `--wal-dir`.
pub(super) fn default_wal(data_dir: &Path) -> PathBuf {
    let mut path = member_dir(data_dir).join(FileName::Wal(0).path());
    path.pop();
    path
}

/// Returns whether a part of the member's files has been moved.
pub(super) fn is_interrupted(data_dir: &Path, wal_dir: Option<&Path>) -> bool {
    member_dir(data_dir).join(UNFINISHED).exists() || wal_dir.is_some_and(|wal| wal.join(UNFINISHED).exists())
}

/// Returns the data directories that restores have set aside in `data_dir`.
pub(super) fn list(data_dir: &Path) -> Vec<PathBuf> {
    subdirectories(&member_dir(data_dir))
}

/// Returns the subdirectories of `dir` into which restores have moved files.
fn subdirectories(dir: &Path) -> Vec<PathBuf> {
    let names = entries(dir).unwrap_or_default();
    names
        .iter()
        .filter(|name| name.to_string_lossy().starts_with(PREFIX))
        .map(|name| dir.join(name))
        .collect()
}

/// Returns the WAL directory of `old`, which is one of those that [`list`] returns. `wal_dir` is the value of `--wal-dir`.
///
/// A restore may have found only a member or only a WAL, so their numbers can differ. Their stamps show which belong
/// together.
pub(super) fn find_wal(old: &Path, wal_dir: Option<&Path>) -> Option<PathBuf> {
    let mut stamps = entries(&member_dir(old)).unwrap_or_default();
    stamps.retain(|name| Path::new(name).extension().is_some_and(|extension| extension == "stamp"));
    let separate =
        wal_dir.into_iter().flat_map(|wal| subdirectories(wal).into_iter().chain([wal.to_owned()]));
    let mut stamped = separate.filter(|wal| stamps.iter().any(|stamp| wal.join(stamp).exists()));
    stamped.next().or_else(|| Some(default_wal(old)).filter(|wal| wal.is_dir()))
}

/// Returns whether the files in `member` are those of a restore that has not ended. They have never served, and the
/// next restore removes them.
fn holds_incomplete_restore(member: &Path) -> bool {
    let has = |name: &str| member.join(name).exists();
    has("restoring") && has("identity.new") && !has(IDENTITY)
}

/// Returns whether `entry` of the directory `member` is not a part of the old member.
fn stays_in_member(entry: &Path, wal_dir: Option<&Path>) -> bool {
    let name = entry.file_name().unwrap_or_default().to_string_lossy();
    // A rollback to etcd sets files aside as `kontiki.N`.
    let is_set_aside = name.starts_with(PREFIX) || name.starts_with("kontiki.");
    let is_guard_against_etcd = name == "snap" && entry.is_file();
    let wal = wal_dir.and_then(|wal| wal.canonicalize().ok());
    let leads_to_wal = wal.zip(entry.canonicalize().ok()).is_some_and(|(wal, entry)| wal.starts_with(entry));
    name == "lost+found" || is_set_aside || is_guard_against_etcd || leads_to_wal
}

/// Moves the entries `names` of `dir` to `destination`, which is in the unfinished subdirectory of `dir`, and then
/// gives that its final name. Returns this name, or `None` if there was nothing to move.
fn move_entries(dir: &Path, names: &[OsString], destination: &Path) -> Result<Option<PathBuf>, RecoverError> {
    let unfinished = dir.join(UNFINISHED);
    if names.is_empty() && !unfinished.exists() {
        return Ok(None);
    }
    create_subdirectory(dir, &unfinished)?;
    create_subdirectory(&unfinished, destination)?;
    for name in names {
        let from = dir.join(name);
        rename_without_replacing(&from, &destination.join(name)).map_err(RecoverError::io("move", &from))?;
        if name == IDENTITY {
            sync(destination)?;
            sync(dir)?;
        }
    }
    sync(destination)?;
    let numbers =
        entries(dir)?.into_iter().filter_map(|name| name.to_str()?.strip_prefix(PREFIX)?.parse::<u32>().ok());
    let finished = dir.join(format!("{PREFIX}{}", numbers.max().map_or(1, |last| u64::from(last) + 1)));
    rename_without_replacing(&unfinished, &finished).map_err(RecoverError::io("rename", &unfinished))?;
    sync(dir)?;
    Ok(Some(finished))
}

/// Durably creates `path` in `parent`, with the owner of `parent`, unless it exists.
fn create_subdirectory(parent: &Path, path: &Path) -> Result<(), RecoverError> {
    if !path.is_dir() {
        let owner = parent.metadata().map_err(RecoverError::io("read", parent))?;
        DirBuilder::new().mode(0o700).create(path).map_err(RecoverError::io("create", path))?;
        if rustix::process::geteuid().is_root() {
            lchown(path, Some(owner.uid()), Some(owner.gid()))
                .map_err(RecoverError::io("change the owner of", path))?;
        }
    }
    sync(parent)
}

/// Returns the sorted names in `dir`, or none if it does not exist.
pub(super) fn entries(dir: &Path) -> Result<Vec<OsString>, RecoverError> {
    if matches!(dir.try_exists(), Ok(false)) {
        return Ok(Vec::new());
    }
    let names = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    let mut names: Vec<OsString> = names.map_err(RecoverError::io("read", dir))?;
    names.sort();
    Ok(names)
}

fn sync(dir: &Path) -> Result<(), RecoverError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(RecoverError::io("sync", dir))
}

#[cfg(test)]
mod tests {
    use datadir::{DataDir, DirState, Identity, inspect};
    use engine::types::MemberId;

    use super::*;

    fn identity() -> Identity {
        Identity { cluster_id: 1, member_id: MemberId(2), initial_members: Vec::new() }
    }

    /// Creates a member that has an index and one WAL segment.
    fn create_member(data: &Path, wal: Option<&Path>) {
        let mut dir = DataDir::create(data, wal, identity()).unwrap();
        File::create_new(dir.index_file()).unwrap();
        File::create_new(dir.wal_dir().join("0000000000000001.walseg")).unwrap();
        dir.commit(None).unwrap();
    }

    /// Checks that `destinations` hold a complete member.
    fn assert_is_member(destinations: &[PathBuf]) {
        let wal = destinations.get(1).map(PathBuf::as_path);
        let dir = DataDir::open(&destinations[0], wal, std::time::Duration::ZERO).unwrap();
        assert!(dir.index_file().exists());
        assert!(dir.wal_dir().join("0000000000000001.walseg").exists());
    }

    #[test]
    fn each_restore_keeps_the_old_member_wherever_its_wal_is() {
        for wal in [None, Some("wal"), Some("data"), Some("data/wal"), Some("data/member/own/wal")] {
            let parent = tempfile::tempdir().unwrap();
            let data = parent.path().join("data");
            let wal = wal.map(|wal| parent.path().join(wal));
            let wal = wal.as_deref();
            let mut kept = Vec::new();
            for _ in 0..2 {
                create_member(&data, wal);
                kept.push(move_old_files(&data, wal).unwrap());
                assert!(inspect(&data, wal).is_err(), "a server would found an empty cluster");
                assert!(move_old_files(&data, wal).unwrap().is_empty());
            }
            assert_ne!(kept[0], kept[1]);
            kept.iter().for_each(|destinations| assert_is_member(destinations));
        }
    }

    #[test]
    fn files_of_others_stay_but_not_the_wal_that_an_import_has_kept() {
        let parent = tempfile::tempdir().unwrap();
        let [data, wal] = ["data", "wal"].map(|name| parent.path().join(name));
        create_member(&data, Some(&wal));
        let others = ["data/lost+found", "data/member/lost+found", "data/member/kontiki.1", "wal/lost+found"];
        others.iter().for_each(|name| fs::create_dir(parent.path().join(name)).unwrap());
        let etcd_segment = "0000000000000000-0000000000000000.wal";
        File::create_new(wal.join(etcd_segment)).unwrap();
        let destinations = move_old_files(&data, Some(&wal)).unwrap();
        assert!(others.iter().all(|name| parent.path().join(name).exists()));
        assert!(destinations[1].join(etcd_segment).exists());
    }

    #[test]
    fn move_that_is_interrupted_at_any_file_continues_and_lets_no_server_start() {
        for blocked in ["history", "index.db", "0000000000000001.walseg"] {
            let parent = tempfile::tempdir().unwrap();
            let [data, wal] = ["data", "wal"].map(|name| parent.path().join(name));
            create_member(&data, Some(&wal));
            // A directory that is not empty makes the rename fail.
            let place = if blocked.ends_with("walseg") {
                wal.join(UNFINISHED)
            } else {
                member_dir(&member_dir(&data).join(UNFINISHED))
            };
            fs::create_dir_all(place.join(blocked).join("x")).unwrap();
            assert!(move_old_files(&data, Some(&wal)).is_err());
            assert!(is_interrupted(&data, Some(&wal)));
            assert!(inspect(&data, Some(&wal)).is_err(), "a server would start");

            fs::remove_dir(place.join(blocked).join("x")).unwrap();
            fs::remove_dir(place.join(blocked)).unwrap();
            move_old_files(&data, Some(&wal)).unwrap();
            assert!(!is_interrupted(&data, Some(&wal)));
            assert_is_member(&[member_dir(&data), wal].map(|dir| dir.join("before-restore.1")));
        }
    }

    #[test]
    fn incomplete_restore_is_not_kept() {
        let parent = tempfile::tempdir().unwrap();
        let data = parent.path();
        create_member(data, None);
        let destinations = move_old_files(data, None).unwrap();
        drop(DataDir::begin_restoring(data, None, identity()).unwrap());
        assert!(move_old_files(data, None).unwrap().is_empty());
        DataDir::begin_restoring(data, None, identity()).unwrap().end_restoring().unwrap();
        assert_eq!(inspect(data, None).unwrap().state, DirState::Initialized(identity()));
        assert_eq!(list(data), destinations);
        assert_is_member(&destinations);
    }
}
