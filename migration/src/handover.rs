//! Passes a member directory that holds the files of both servers from one to the other. The import and the
//! rollback end with these steps.
//! `docs/internals/migration.md#a-crash-during-the-import` has the states that a crash can leave.
//!
//! `member/snap` is a directory for etcd, and the [guard file](datadir::guard) for Kontiki. Not every file system
//! can exchange the two in one step, and etcd must not start while the name is missing. The *outer guard* covers
//! that time. It is an empty file named `proxy` beside `member`, on which etcd exits before it opens anything.
//!
//! etcd can therefore start exactly if `snap` is a directory and there is no outer guard. The outer guard is
//! created only while Kontiki's files are complete and up to date, so Kontiki uses them in every other state.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use datadir::{
    DataDirError, ETCD_DATABASE, ETCD_SNAP, ETCD_WAL, GUARD, HISTORY, IDENTITY, IDENTITY_ROLLBACK,
    ROLLED_BACK, WAL, create_file, engine_files, guard, inspect, list, lock, lock_error, make_dir,
    member_dir, remove_file, rename, stamp, sync_dir, wal_path,
};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use storage::deletion::Evidence;

/// The name of the outer guard. etcd takes it for the data of a v2 proxy, which cannot be a member as well.
const OUTER_GUARD: &str = "proxy";

/// The directories in which rollbacks keep files are named with this prefix and a number from 1.
const KEPT_PREFIX: &str = "kontiki.";

/// The directories that take part in an import or a rollback.
pub(super) struct Paths {
    pub data_dir: PathBuf,
    pub member: PathBuf,
    /// Kontiki's WAL directory.
    pub wal: PathBuf,
    /// etcd's WAL directory. With `--wal-dir` it is the same as Kontiki's, and the file names differ.
    pub etcd_wal: PathBuf,
}

impl Paths {
    pub(super) fn new(data_dir: &Path, wal_dir: Option<&Path>) -> Paths {
        let member = member_dir(data_dir);
        let etcd_wal = wal_dir.map_or_else(|| member.join(ETCD_WAL), Path::to_owned);
        Paths { data_dir: data_dir.to_owned(), wal: wal_path(&member, wal_dir), etcd_wal, member }
    }

    /// Returns whether `member` has an entry called `name`.
    pub(super) fn has(&self, name: &str) -> bool {
        self.member.join(name).exists()
    }

    /// Returns whether etcd can start.
    pub(super) fn is_owned_by_etcd(&self) -> bool {
        self.member.join(GUARD).is_dir() && !self.data_dir.join(OUTER_GUARD).is_file()
    }

    /// Returns whether an import has been completed.
    pub(super) fn has_been_imported(&self) -> bool {
        self.has(IDENTITY)
    }

    /// Returns the path of etcd's database, wherever its directory is now.
    pub(super) fn database(&self) -> PathBuf {
        let snap = if self.member.join(GUARD).is_dir() { GUARD } else { ETCD_SNAP };
        self.member.join(snap).join(ETCD_DATABASE)
    }

    /// Locks etcd's database. bbolt takes the same lock, so it excludes etcd as well as another import or rollback.
    pub(super) fn lock_database(&self, wait: Duration) -> Result<File, DataDirError> {
        let path = self.database();
        let file = File::open(&path).map_err(|error| DataDirError::Io(path, "open", error))?;
        lock::acquire(&file, wait).map_err(|error| lock_error(&self.member, error))?;
        Ok(file)
    }

    /// Checks that etcd's directory `snap` can be renamed.
    pub(super) fn check_snap_is_movable(&self) -> Result<(), DataDirError> {
        let snap = self.member.join(GUARD);
        match statx(CWD, &snap, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty()) {
            Ok(status) if status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) => {
                Err(DataDirError::SnapIsMountPoint(snap))
            }
            _ => Ok(()),
        }
    }

    /// Renames etcd's directory to `snap.etcd`, and puts the guard file in its place. The call also completes or
    /// reverses an interrupted handover.
    pub(super) fn give_to_kontiki(&self) -> Result<(), DataDirError> {
        let snap = self.member.join(GUARD);
        self.create_outer_guard()?;
        if snap.is_dir()
            && let Err(error) = rename(&self.member, GUARD, ETCD_SNAP)
        {
            if snap.is_dir() {
                // The failure may be permanent, so etcd must be able to run again.
                self.remove_outer_guard()?;
            }
            return Err(error);
        }
        guard::install(&self.member)?;
        self.remove_outer_guard()
    }

    /// Takes the steps of [`Paths::give_to_kontiki`] backwards.
    pub(super) fn give_to_etcd(&self) -> Result<(), DataDirError> {
        if !self.member.join(GUARD).is_dir() {
            self.create_outer_guard()?;
            remove_file(&self.member, GUARD, Evidence::NoUserData)?;
            rename(&self.member, ETCD_SNAP, GUARD)?;
        }
        // An earlier process may have stopped between the rename and its sync.
        sync_dir(&self.member)?;
        self.remove_outer_guard()
    }

    fn create_outer_guard(&self) -> Result<(), DataDirError> {
        if self.data_dir.join(OUTER_GUARD).exists() {
            return sync_dir(&self.data_dir);
        }
        create_file(&self.data_dir, OUTER_GUARD, &[])
    }

    fn remove_outer_guard(&self) -> Result<(), DataDirError> {
        if self.data_dir.join(OUTER_GUARD).is_dir() {
            return Ok(());
        }
        remove_file(&self.data_dir, OUTER_GUARD, Evidence::NoUserData)
    }

    /// Gives `path` to the owner of `member`, so that the server can use a file that root has created.
    pub(super) fn adopt(&self, path: &Path) -> Result<(), DataDirError> {
        if !rustix::process::geteuid().is_root() {
            return Ok(());
        }
        let changed = self.member.metadata().and_then(|owner| match path.metadata()?.uid() {
            user if user == owner.uid() => Ok(()),
            _ => lchown(path, Some(owner.uid()), Some(owner.gid())),
        });
        changed.map_err(|error| DataDirError::Io(path.to_owned(), "change the owner of", error))
    }
}

/// The directory `member/kontiki.N`, in which a rollback keeps the files that etcd must not see or does not need.
///
/// It has the layout of a data directory, so that the offline tools can read it. A file on another file system
/// is instead kept in a subdirectory `kontiki.N` of its own directory.
pub(super) struct KeptFiles<'a> {
    paths: &'a Paths,
    name: String,
}

impl<'a> KeptFiles<'a> {
    /// Chooses a number that no earlier rollback has used. This creates nothing yet.
    pub(super) fn new(paths: &'a Paths) -> Result<KeptFiles<'a>, DataDirError> {
        Ok(KeptFiles::numbered(paths, KeptFiles::highest_number(paths)?.saturating_add(1)))
    }

    /// Returns the directory of the rollback that is in progress.
    pub(super) fn resume(paths: &'a Paths) -> Result<KeptFiles<'a>, DataDirError> {
        let newest = KeptFiles::numbered(paths, KeptFiles::highest_number(paths)?);
        let is_unfinished = newest.member().is_dir() && !newest.member().join(IDENTITY).exists();
        if is_unfinished { Ok(newest) } else { KeptFiles::new(paths) }
    }

    fn numbered(paths: &'a Paths, number: u64) -> KeptFiles<'a> {
        KeptFiles { paths, name: format!("{KEPT_PREFIX}{number}") }
    }

    fn highest_number(paths: &Paths) -> Result<u64, DataDirError> {
        let mut highest = 0;
        for dir in KeptFiles::parents(paths) {
            let number = |name: &String| name.strip_prefix(KEPT_PREFIX)?.parse().ok();
            highest = list(&dir)?.iter().filter_map(number).fold(highest, u64::max);
        }
        Ok(highest)
    }

    fn parents(paths: &Paths) -> Vec<PathBuf> {
        let Paths { member, wal, .. } = paths;
        let mut parents = vec![member.clone(), member.join(HISTORY), member.join(ETCD_WAL)];
        parents.extend((!parents.contains(wal)).then(|| wal.clone()));
        parents
    }

    fn member(&self) -> PathBuf {
        member_dir(&self.paths.member.join(&self.name))
    }

    /// Returns the directories that hold kept files.
    pub(super) fn directories(&self) -> Vec<PathBuf> {
        let all = KeptFiles::parents(self.paths).into_iter().map(|dir| dir.join(&self.name));
        all.filter(|dir| dir.is_dir()).collect()
    }

    /// Moves the files that an earlier import has kept, so that a rollback can use their names.
    pub(super) fn take_etcd_files(&self) -> Result<(), DataDirError> {
        let Paths { member, etcd_wal, .. } = self.paths;
        self.create_member()?;
        for dir in [&member.join(ETCD_WAL), etcd_wal] {
            let names: Vec<_> =
                list(dir)?.into_iter().filter(|name| inspect::is_etcd_wal_file(name)).collect();
            self.take(dir, &names, ETCD_WAL)?;
        }
        // This directory goes last, because startup accepts etcd's segments only beside it.
        self.take(member, self.paths.has(ETCD_SNAP).then(|| ETCD_SNAP.to_owned()).as_slice(), "")
    }

    /// Moves Kontiki's files out of a directory that etcd owns, which completes a rollback. The identity goes
    /// last, because it shows that the others are still to be moved.
    pub(super) fn take_own_files(&self) -> Result<(), DataDirError> {
        let Paths { member, wal, .. } = self.paths;
        // A wrong `--wal-dir` may belong to another member. The stamps show that, so they go after the segments.
        inspect::check_wal_is_unused(member, wal)?;
        self.create_member()?;
        for (dir, prefix) in [(wal, WAL), (&member.join(HISTORY), HISTORY), (member, "")] {
            self.take(dir, &engine_files(dir, prefix)?, prefix)?;
        }
        for (dir, prefix) in [(wal, WAL), (member, "")] {
            self.take(dir, &Vec::from_iter(stamp::read(dir)?), prefix)?;
        }
        for dir in [member.join(HISTORY), member.join(WAL)] {
            // A directory that is a mount point or holds other files stays, and does no harm.
            let _ = fs::remove_dir(dir);
        }
        let identity = member.join(IDENTITY_ROLLBACK);
        fs::rename(&identity, self.member().join(IDENTITY))
            .map_err(|error| DataDirError::Io(identity, "move", error))?;
        sync_dir(&self.member())?;
        sync_dir(member)
    }

    /// Durably moves the entries `names` of `dir` to the subdirectory `prefix` of the kept member.
    fn take(&self, dir: &Path, names: &[String], prefix: &str) -> Result<(), DataDirError> {
        if names.is_empty() {
            return Ok(());
        }
        let mut destination = self.member().join(prefix);
        self.create(&destination)?;
        for name in names {
            let mut moved = fs::rename(dir.join(name), destination.join(name));
            if moved.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::CrossesDevices) {
                destination = dir.join(&self.name);
                self.create(&destination)?;
                moved = fs::rename(dir.join(name), destination.join(name));
            }
            moved.map_err(|error| DataDirError::Io(dir.join(name), "move", error))?;
        }
        sync_dir(&destination)?;
        sync_dir(dir)
    }

    /// Creates the directory, with the files that keep both servers from starting on it.
    fn create_member(&self) -> Result<(), DataDirError> {
        let member = self.member();
        self.create(&member)?;
        if !member.join(ROLLED_BACK).exists() {
            create_file(&member, ROLLED_BACK, &[])?;
        }
        guard::install(&member)?;
        [ROLLED_BACK, GUARD].into_iter().try_for_each(|name| self.paths.adopt(&member.join(name)))
    }

    fn create(&self, dir: &Path) -> Result<(), DataDirError> {
        if !dir.is_dir() {
            dir.parent().into_iter().try_for_each(|parent| self.create(parent))?;
            make_dir(dir)?;
            self.paths.adopt(dir)?;
        }
        Ok(())
    }
}
