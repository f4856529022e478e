//! Tests of each state in which startup can find a data directory.

use super::*;

const ID: Identity = Identity { cluster_id: 1, member_id: 2, initial_members: Vec::new() };

fn dir() -> (tempfile::TempDir, PathBuf) {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("a").join("data");
    (parent, path)
}

fn initialize(path: &Path) {
    let mut data = DataDir::create(path, None, ID).unwrap();
    write_wal(data.wal_dir());
    data.commit(None).unwrap();
}

/// Writes a file with the name of a WAL segment. Its contents are never read.
fn write_wal(dir: &Path) {
    fs::write(dir.join("0000000000000001.log"), "blocks").unwrap();
}

/// Creates `entries` in a new directory and inspects it. A trailing slash denotes a subdirectory.
fn inspect_with(entries: &[&str]) -> Result<Inspection, DataDirError> {
    let (_parent, path) = dir();
    fs::create_dir_all(&path).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
    for entry in entries {
        match entry.strip_suffix('/') {
            Some(folder) => fs::create_dir_all(path.join(folder)).unwrap(),
            None => fs::write(path.join(entry), "x").unwrap(),
        }
    }
    inspect(&path, None)
}

#[test]
fn missing_or_empty_directory_is_fresh() {
    for (entries, unknown_files) in [(&[] as &[&str], &[] as &[&str]), (&["lost+found/"], &["lost+found"])] {
        let inspection = inspect_with(entries).unwrap();
        assert_eq!(inspection.state, DirState::Fresh, "{entries:?}");
        assert_eq!(inspection.unknown_files, unknown_files);
    }
    assert_eq!(inspect(Path::new("/nonexistent/data"), None).unwrap().state, DirState::Fresh);
}

#[test]
fn directory_with_only_the_marker_file_is_fresh() {
    let (_parent, path) = dir();
    fs::create_dir_all(&path).unwrap();
    fs::write(path.join(MARKER), MARKER_TEXT).unwrap();
    assert_eq!(inspect(&path, None).unwrap().state, DirState::Fresh);
}

#[test]
fn directory_with_unexpected_contents_is_rejected() {
    for (entries, text) in [
        (&["member/"] as &[&str], "contains etcd data (member/ is a directory)"),
        (&["member/", "identity"], "contains etcd data"),
        (&["member"], "contains unknown files (member)"),
        (&["x.db"], "contains unknown files (x.db)"),
        (&["lost+found/", "proxy/"], "contains unknown files (lost+found, proxy)"),
        (&["member", "index.db"], "has no identity file but still contains index.db, member"),
        (&["log/"], "has no identity file but still contains log"),
        (&["identity"], "not an identity file"),
    ] {
        let error = inspect_with(entries).unwrap_err().to_string();
        assert!(error.contains(text), "{entries:?}: {error}");
    }
}

#[test]
fn directory_is_unfinished_until_it_is_committed() {
    let (_parent, path) = dir();
    let mut data = DataDir::create(&path, None, ID).unwrap();
    assert_eq!(inspect(&path, None).unwrap().state, DirState::Unfinished);
    assert!(data.wal_dir().is_dir() && data.history_dir().is_dir());
    fs::write(data.index_file(), "half").unwrap();
    data.commit(None).unwrap();
    assert_eq!(
        inspect(&path, None).unwrap(),
        Inspection { state: DirState::Initialized(ID), unknown_files: Vec::new(), permissive_mode: None }
    );
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    assert_eq!(fs::metadata(path.join(IDENTITY)).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn unfinished_directory_is_cleared_and_created_again() {
    let (_parent, path) = dir();
    let data = DataDir::create(&path, None, Identity { cluster_id: 7, member_id: 7, ..ID }).unwrap();
    fs::write(data.wal_dir().join("segment"), "half").unwrap();
    fs::write(data.index_file(), "half").unwrap();
    drop(data);
    let mut data = DataDir::create(&path, None, ID).unwrap();
    assert!(!data.index_file().exists());
    assert_eq!(fs::read_dir(data.wal_dir()).unwrap().count(), 0);
    data.commit(None).unwrap();
    assert_eq!(inspect(&path, None).unwrap().state, DirState::Initialized(ID));
}

#[test]
fn locked_directory_cannot_be_created_or_opened_again() {
    let (_parent, path) = dir();
    let mut first = DataDir::create(&path, None, ID).unwrap();
    assert!(matches!(DataDir::create(&path, None, ID), Err(DataDirError::Locked(..))));
    write_wal(first.wal_dir());
    first.commit(None).unwrap();
    // The lock is still held after the identity file has been renamed.
    let error = DataDir::open(&path, None, Duration::ZERO).unwrap_err();
    assert!(error.to_string().contains("is in use by "), "{error}");
    drop(first);
    assert_eq!(*DataDir::open(&path, None, Duration::ZERO).unwrap().identity(), ID);
}

#[test]
fn create_does_not_clear_a_directory_that_was_initialized_concurrently() {
    let (_parent, path) = dir();
    initialize(&path);
    fs::write(path.join(INDEX), "data").unwrap();
    assert!(matches!(DataDir::create(&path, None, ID), Err(DataDirError::InitializedConcurrently(_))));
    assert!(path.join(INDEX).exists());
}

#[test]
fn wal_can_be_outside_the_data_directory() {
    let (_parent, path) = dir();
    let wal = path.with_file_name("wal");
    let data = DataDir::create(&path, Some(&wal), ID).unwrap();
    assert_eq!(data.wal_dir(), wal);
    assert!(wal.is_dir() && !path.join(WAL).exists());
}

#[test]
fn missing_wal_is_rejected_without_creating_anything() {
    let (_parent, path) = dir();
    initialize(&path);
    let wal = path.with_file_name("not-mounted");
    let rejected = || {
        let error = DataDir::open(&path, Some(&wal), Duration::ZERO).unwrap_err().to_string();
        assert!(error.contains("its WAL was not found in") && error.contains("--wal-dir"), "{error}");
    };
    rejected();
    assert!(!wal.exists());
    fs::create_dir(&wal).unwrap();
    fs::write(wal.join("0000000000000001.spare"), "zeroes").unwrap();
    rejected();
    write_wal(&wal);
    assert_eq!(DataDir::open(&path, Some(&wal), Duration::ZERO).unwrap().wal_dir(), wal);
}

#[test]
fn two_members_cannot_share_a_wal_directory() {
    let (_parent, path) = dir();
    let (other, wal) = (path.with_file_name("other"), path.with_file_name("wal"));
    let mut first = DataDir::create(&path, Some(&wal), ID).unwrap();
    write_wal(&wal);
    first.commit(None).unwrap();
    initialize(&other);
    for rejected in [
        DataDir::open(&other, Some(&wal), Duration::ZERO),
        DataDir::create(&path.with_file_name("third"), Some(&wal), ID),
    ] {
        let error = rejected.unwrap_err().to_string();
        assert!(error.contains("/wal is in use by "), "{error}");
    }
    drop(first);
    assert!(DataDir::open(&path, Some(&wal), Duration::ZERO).is_ok());
}

#[test]
fn reserve_is_released_only_once() {
    let (_parent, path) = dir();
    let data = DataDir::create(&path, None, ID).unwrap();
    assert!(!data.release_reserve().unwrap());
    fs::write(path.join(RESERVE), "zeroes").unwrap();
    assert!(data.release_reserve().unwrap() && !path.join(RESERVE).exists());
    assert!(!data.release_reserve().unwrap());
}

#[test]
fn inspection_reports_unknown_files_and_permissive_mode() {
    let (_parent, path) = dir();
    initialize(&path);
    fs::create_dir(path.join("backup")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    let inspection = inspect(&path, None).unwrap();
    assert_eq!(inspection.state, DirState::Initialized(ID));
    assert_eq!(inspection.unknown_files, ["backup"]);
    assert_eq!(inspection.permissive_mode, Some(0o755));
}

/// etcd calls `MkdirAll(member/snap)` at startup. The marker file exists to make that call fail.
#[test]
fn marker_file_prevents_etcd_from_creating_its_directory() {
    let (_parent, path) = dir();
    initialize(&path);
    assert!(fs::create_dir_all(path.join("member/snap")).is_err());
    assert!(fs::read_to_string(path.join(MARKER)).unwrap().contains("not of etcd"));
}
