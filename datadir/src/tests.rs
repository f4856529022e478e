//! Tests of each state in which startup can find a data directory.

use std::os::unix::fs::{PermissionsExt, symlink};

use super::*;
use engine::types::MemberId;

const ID: Identity = Identity { cluster_id: 1, member_id: MemberId(2), initial_members: Vec::new() };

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
    fs::write(dir.join("0000000000000001.walseg"), "blocks").unwrap();
}

/// Creates `entries` in a new directory and inspects it. A trailing slash denotes a subdirectory.
fn inspect_with(entries: &[&str]) -> Result<Inspection, DataDirError> {
    let (_parent, path) = dir();
    fs::create_dir_all(&path).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
    for entry in entries {
        match entry.strip_suffix('/') {
            Some(folder) => fs::create_dir_all(path.join(folder)).unwrap(),
            None => {
                fs::create_dir_all(path.join(entry).parent().unwrap()).unwrap();
                fs::write(path.join(entry), "x").unwrap();
            }
        }
    }
    inspect(&path, None)
}

#[test]
fn missing_or_empty_directory_is_fresh() {
    for (entries, unknown_files) in [
        (&[] as &[&str], &[] as &[&str]),
        (&[".keep", "etcd.log", "lost+found/"], &[".keep", "etcd.log", "lost+found"]),
        (&["member/", "fixtures/"], &[]),
        (&["member/snap/", "member/wal/", "member/lost+found/x", "member/.keep"], &[]),
        (&["member/snap"], &[]),
    ] {
        let inspection = inspect_with(entries).unwrap();
        assert_eq!(inspection.state, DirState::Fresh, "{entries:?}");
        assert_eq!(inspection.unknown_files, unknown_files);
    }
    assert_eq!(inspect(Path::new("/nonexistent/data"), None).unwrap().state, DirState::Fresh);
}

#[test]
fn member_in_a_subdirectory_is_found() {
    for (file, is_member) in [
        ("default/member/snap/db", true),
        ("default/member/wal/0000000000000000-0000000000000000.wal", true),
        ("data/member/identity", true),
        ("data/member/identity.import", true),
        ("data/member/identity.new", false),
        ("member.old/identity", false),
        ("member.old/snap/db", false),
        ("backups/monday/member/snap/db", false),
        ("etcd.log", false),
    ] {
        let (_parent, path) = dir();
        check_no_member_nearby(&path).unwrap();
        fs::create_dir_all(path.join(file).parent().unwrap()).unwrap();
        fs::write(path.join(file), "x").unwrap();
        let found = match check_no_member_nearby(&path) {
            Ok(()) => None,
            Err(DataDirError::MemberBelow(_, below)) => Some(below),
            Err(error) => panic!("{file}: {error}"),
        };
        assert_eq!(found, is_member.then(|| path.join(file.split('/').next().unwrap())), "{file}");
    }
}

#[test]
fn member_whose_path_was_lengthened_is_found() {
    let (_parent, path) = dir();
    let check = |tail: &str| check_no_member_nearby(Path::new(&format!("{}{tail}", path.display())));
    let tails = [
        "  # on /dev/sdb",
        "# SSD",
        "\r",
        "\t",
        "\u{a0}",
        "\x1a",
        "/\r",
        "ETCD_NAME=a",
        "ETCD_WAL_DIR=/a/b",
        "no_proxy=",
    ];
    tails.into_iter().for_each(|tail| check(tail).unwrap());
    initialize(&path);
    for tail in tails {
        let Err(DataDirError::LengthenedPath(_, member)) = check(tail) else { panic!("{tail:?}") };
        assert_eq!(member, path);
    }
    for tail in ["-events", "2", ".new", "_events", "events", "-a b", "-a=b", "=a", "/events", "é"] {
        check(tail).unwrap();
    }
}

#[test]
fn directory_with_unexpected_contents_is_rejected() {
    for (entries, text) in [
        (&["member/snap/1-1.snap"] as &[&str], "member/snap/db is missing"),
        (&["member/snap", "member/identity.import"], "member/snap/db is missing"),
        (&["member/snap/db", "member/index.db"], "also holds Kontiki's files"),
        (&["member/snap/db", "member/identity.import", "member/snap.etcd/db"], "also holds Kontiki's files"),
        (&["member/snap", "member/snap.etcd/db"], "has no identity file but still contains snap.etcd"),
        (&["member/snap/db", "member/identity"], "also holds Kontiki's files"),
        (&["member/wal/0000000000000000-0000000000000000.wal"], "member/wal contains etcd data"),
        (&["member"], "member is not a directory"),
        (&["member", "identity", "index.db"], "holds the contents of a member directory"),
        (&["identity", "index.db"], "holds the contents of a member directory"),
        (&["snap", "identity", "index.db"], "holds the contents of a member directory"),
        (&["snap/db"], "holds the contents of a member directory"),
        (&["member/member/identity"], "contains unknown files (member)"),
        (&["member/snap", "member/index.db"], "has no identity file but still contains index.db"),
        (&["member/log/0000000000000001.walseg"], "has no identity file but still contains log"),
        (&["member/identity"], "not an identity file"),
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
    assert!(data.wal_dir().is_dir() && data.path().join(HISTORY).is_dir());
    fs::write(data.index_file(), "half").unwrap();
    data.commit(None).unwrap();
    assert_eq!(
        inspect(&path, None).unwrap(),
        Inspection { state: DirState::Initialized(ID), unknown_files: Vec::new() }
    );
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    assert_eq!(fs::metadata(data.path().join(IDENTITY)).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn unfinished_directory_is_cleared_and_created_again() {
    let (_parent, path) = dir();
    let data =
        DataDir::create(&path, None, Identity { cluster_id: 7, member_id: MemberId(7), ..ID }).unwrap();
    write_wal(data.wal_dir());
    fs::write(data.index_file(), "half").unwrap();
    drop(data);
    let mut data = DataDir::create(&path, None, ID).unwrap();
    assert!(!data.index_file().exists());
    assert!(!has_wal(data.wal_dir()).unwrap());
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
    fs::write(member_dir(&path).join(INDEX), "data").unwrap();
    assert!(matches!(DataDir::create(&path, None, ID), Err(DataDirError::InitializedConcurrently(_))));
    assert!(member_dir(&path).join(INDEX).exists());
}

#[test]
fn wal_can_be_outside_the_data_directory() {
    let (_parent, path) = dir();
    let wal = path.with_file_name("wal");
    let data = DataDir::create(&path, Some(&wal), ID).unwrap();
    assert_eq!(data.wal_dir(), wal);
    assert!(wal.is_dir() && !data.path().join(WAL).exists());
}

#[test]
fn own_wal_directory_without_segments_is_left_to_wal_recovery() {
    let (_parent, path) = dir();
    let wal = path.with_file_name("wal");
    DataDir::create(&path, Some(&wal), ID).unwrap().commit(None).unwrap();
    DataDir::open(&path, Some(&wal), Duration::ZERO).unwrap();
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
    DataDir::open_for_reading(&path, Some(&wal), Duration::ZERO).unwrap();
    write_wal(&wal);
    assert_eq!(DataDir::open(&path, Some(&wal), Duration::ZERO).unwrap().wal_dir(), wal);
}

#[test]
fn wal_directory_in_place_of_the_guard_is_rejected() {
    let (_parent, path) = dir();
    for wal in ["member/snap", "member/snap/wal"] {
        let error = inspect(&path, Some(&path.join(wal))).unwrap_err();
        assert!(matches!(error, DataDirError::WalInGuard(_)), "{error}");
    }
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
    fs::write(data.path().join(RESERVE), "zeroes").unwrap();
    assert!(data.release_reserve().unwrap() && !data.path().join(RESERVE).exists());
    assert!(!data.release_reserve().unwrap());
}

#[test]
fn inspection_reports_unknown_files() {
    let (_parent, path) = dir();
    initialize(&path);
    fs::create_dir(path.join("backup")).unwrap();
    let inspection = inspect(&path, None).unwrap();
    assert_eq!(inspection.state, DirState::Initialized(ID));
    assert_eq!(inspection.unknown_files, ["backup"]);
}

#[test]
fn guard_file_exists_before_any_data_and_is_restored() {
    let (_parent, path) = dir();
    let guard = member_dir(&path).join(GUARD);
    fs::create_dir_all(&guard).unwrap();
    let data = DataDir::create(&path, None, ID).unwrap();
    assert!(fs::read_to_string(&guard).unwrap().contains("not of etcd"));
    fs::remove_file(&guard).unwrap();
    data.restore_guard().unwrap();
    assert!(guard.is_file());
}

#[test]
fn member_can_be_a_symbolic_link_unless_it_is_broken() {
    let (parent, path) = dir();
    let target = parent.path().join("volume");
    fs::create_dir_all(&path).unwrap();
    symlink(&target, member_dir(&path)).unwrap();
    assert!(matches!(inspect(&path, None), Err(DataDirError::NotADirectory(_))));
    fs::create_dir(&target).unwrap();
    initialize(&path);
    assert!(target.join(IDENTITY).exists());
    assert_eq!(inspect(&path, None).unwrap().state, DirState::Initialized(ID));
}

#[test]
fn wal_can_be_anywhere_and_beside_other_files() {
    for place in
        [".", "wal", "a/b", "member", "member/wal", "member/log", "member/a/b", "../data/x", "../link"]
    {
        let (_parent, path) = dir();
        fs::create_dir_all(path.join("linked")).unwrap();
        symlink(path.join("linked"), path.with_file_name("link")).unwrap();
        let wal = path.join(place);
        fs::create_dir_all(&wal).unwrap();
        fs::write(wal.join(".unrelated"), "x").unwrap();
        let state = || {
            let mut inspection = inspect(&path, Some(&wal)).unwrap();
            inspection.unknown_files.retain(|name| name != ".unrelated" && name != "linked");
            assert_eq!(inspection.unknown_files, [""; 0], "{place}");
            inspection.state
        };
        assert_eq!(state(), DirState::Fresh, "{place}");
        write_wal(DataDir::create(&path, Some(&wal), ID).unwrap().wal_dir());
        assert_eq!(state(), DirState::Unfinished, "{place}");
        let mut data = DataDir::create(&path, Some(&wal), ID).unwrap();
        assert!(!has_wal(&wal).unwrap() && wal.join(".unrelated").exists(), "{place}");
        write_wal(&wal);
        data.commit(None).unwrap();
        drop(data);
        assert_eq!(state(), DirState::Initialized(ID), "{place}");
        DataDir::open(&path, Some(&wal), Duration::ZERO).unwrap();
    }
}

#[test]
fn old_wal_is_never_combined_with_a_new_or_restored_member() {
    let (_parent, path) = dir();
    let (restored, wal) = (path.with_file_name("restored"), path.with_file_name("wal"));
    DataDir::create(&path, Some(&wal), ID).unwrap().commit(None).unwrap();
    write_wal(&wal);
    fs::remove_dir_all(member_dir(&path)).unwrap();
    assert!(matches!(inspect(&path, Some(&wal)), Err(DataDirError::LeftoverWal(..))));
    // The second attempt finds the `identity.new` of the first.
    for _ in 0..2 {
        assert!(matches!(DataDir::create(&path, Some(&wal), ID), Err(DataDirError::LeftoverWal(..))));
    }
    fs::remove_dir_all(member_dir(&path)).unwrap();
    initialize(&restored);
    fs::rename(member_dir(&restored), member_dir(&path)).unwrap();
    let opened = DataDir::open(&path, Some(&wal), Duration::ZERO);
    assert!(matches!(opened, Err(DataDirError::WalOfOtherMember(..))), "{opened:?}");
    fs::remove_dir_all(&wal).unwrap();
    fs::rename(member_dir(&path).join(WAL), &wal).unwrap();
    DataDir::open(&path, Some(&wal), Duration::ZERO).unwrap();
}

/// Works like `cp -r`. A child process would briefly inherit the locks of the tests that run at the same time.
fn copy_over(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            fs::create_dir_all(&target).unwrap();
            copy_over(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[test]
fn member_that_was_copied_over_another_is_rejected() {
    let (_parent, path) = dir();
    let other = path.with_file_name("other");
    initialize(&path);
    initialize(&other);
    copy_over(&member_dir(&other), &member_dir(&path));
    assert!(matches!(DataDir::open(&path, None, Duration::ZERO), Err(DataDirError::MixedMembers(_))));
}

#[test]
fn errors_about_the_identity_file_name_the_next_command() {
    let member = PathBuf::from("data/member");
    let invalid = DataDirError::Identity(member.join(IDENTITY), Identity::decode(b"").unwrap_err());
    for error in [invalid, DataDirError::IdentityMissing(member, vec![INDEX.to_owned()])] {
        let message = error.to_string();
        assert!(message.contains("--initial-cluster-state=existing"), "{message}");
        assert!(message.contains("`kontiki utl snapshot export`"), "{message}");
    }
}
