//! `kontiki utl snapshot restore`: the equivalent of `etcdutl snapshot restore` for a Kontiki data directory.
//!
//! The flags are those of `etcdutl`, but `--bump-revision` is required. The ones that describe the new member are also
//! server flags, so they are passed to the server's parser and get the same defaults and checks as on a first start.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use clap::{ArgAction, Args, value_parser};
use datadir::{DataDir, DataDirError, Identity, member_dir};
use recovery::snapshot_file::read::{self, Database};
use recovery::snapshot_file::restore::{self, RestorePlan, RestoreTarget};
use server::bootstrap;
use server::config::flags::{Invocation, StartupError, read_settings_file};
use server::config::{self, Config, HostInfo, Loaded};
use service::http::status::space::has_room;
use storage::deletion::{self, Evidence};
use storage::disk::DiskError;
use storage::disk::file::FileDisk;
use storage::disk::write_behind::WriteBehindDisk;
use storage::wal;

use super::snapshot_file::SnapshotFile;
use crate::output::{note, size};

pub(super) const EXAMPLES: &str = "\
Examples:
  Restore the first of three members, which had fewer than a billion revisions after the snapshot:
    kontiki utl snapshot restore backup.db --data-dir /var/lib/kontiki/data --name m1 \\
      --initial-advertise-peer-urls http://10.0.0.1:2380 \\
      --initial-cluster m1=http://10.0.0.1:2380,m2=http://10.0.0.2:2380,m3=http://10.0.0.3:2380 \\
      --initial-cluster-token restore-1 --bump-revision 1000000000 --mark-compacted

  Move a single-member cluster whose clients stopped writing before the snapshot:
    kontiki utl snapshot restore backup.db --data-dir /var/lib/kontiki/data \\
      --initial-cluster-token restore-1 --bump-revision 0

For every restore, choose a token that the cluster has never had, and use it on all members.";

/// A snapshot does not show how far its cluster went afterwards, so no default for `--bump-revision` is safe.
const MISSING_BUMP: &str = "\
--bump-revision is required. A client that has seen a later revision than the restored cluster has
would miss changes without an error, and the snapshot does not show how far its cluster went.
Add one of these, with the same value on every member:
  --bump-revision N --mark-compacted
      starts N revisions later, and makes watchers read their keys again. N must exceed the number of
      revisions since the snapshot, including the bump of any restore since then. Without such a
      restore, 1000000000 covers a week of 1,500 writes per second.
  --bump-revision 0
      keeps the revisions and the history. Use it for a planned move, in which the writes stopped
      before the snapshot, or for a copy that no client of the old cluster will use.
If the cluster is down, `kontiki recover` finds its newest data and chooses the revision for you. See
`kontiki help recover`.";

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Snapshot file, as written by "etcdctl snapshot save"
    file: PathBuf,

    #[command(flatten)]
    member: NewMemberArgs,

    /// Do not verify the snapshot's hash; a copy of etcd's member/snap/db needs this flag
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value_t = false, default_missing_value = "true", hide_possible_values = true)]
    skip_hash_check: bool,
}

impl RestoreArgs {
    /// Returns the message for a usage error that `clap` cannot explain.
    pub(crate) fn usage_error(&self) -> Option<&'static str> {
        self.member.bump_revision.is_none().then_some(MISSING_BUMP)
    }
}

/// The flags that describe the member to create. `kontiki backup restore` has them too.
#[derive(Debug, Args)]
pub(crate) struct NewMemberArgs {
    /// Data directory to create, which must be empty or absent (default: NAME.etcd)
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,

    /// Separate directory to create for the write-ahead log, which must not exist
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<String>,

    /// Name of the restored member (default: default)
    #[arg(long, allow_hyphen_values = true)]
    name: Option<String>,

    /// All members of the new cluster, as comma-separated NAME=URL pairs (default: only this member)
    #[arg(long, value_name = "MEMBERS", allow_hyphen_values = true)]
    initial_cluster: Option<String>,

    /// Token from which the IDs of the new cluster are derived (default: etcd-cluster)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    initial_cluster_token: Option<String>,

    /// Comma-separated peer URLs of the restored member (default: localhost on port 2380)
    #[arg(long, value_name = "URLS")]
    initial_advertise_peer_urls: Option<String>,

    /// Increase the revision by this amount, so that clients do not see it go back; needs --mark-compacted,
    /// except for 0, which keeps the revisions
    #[arg(long, value_name = "N", value_parser = value_parser!(i64).range(0..))]
    pub(crate) bump_revision: Option<i64>,

    /// Mark all earlier revisions as compacted, so that watchers start over; needs --bump-revision
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value_t = false, default_missing_value = "true", hide_possible_values = true)]
    mark_compacted: bool,
}

/// The reason why a restore failed. The first three messages begin with the text of `etcdutl`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    #[error(
        "--mark-compacted required if --revision-bump > 0. Pass --bump-revision and --mark-compacted together"
    )]
    UnpairedBump,
    #[error(
        "data-dir {0:?} not empty or could not be read. A restore never overwrites data, so move it aside"
    )]
    DataDirInUse(PathBuf),
    #[error("wal-dir {0:?} exists. A restore never overwrites data, so move it aside")]
    WalDirExists(PathBuf),
    /// The server's flag parser rejected a value with the given message.
    #[error("{0}")]
    InvalidFlag(String),
    #[error("{}", .0.cause())]
    InvalidConfig(StartupError),
    #[error("cannot read {0}: {1}")]
    ReadFile(PathBuf, io::Error),
    #[error(transparent)]
    InvalidSnapshot(#[from] read::Error),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Restore(#[from] restore::Error),
}

/// Restores the snapshot and returns the report to print.
pub(super) fn run(args: &RestoreArgs) -> Result<String, RestoreError> {
    let member = args.member.check()?;
    let file = File::open(&args.file).map_err(|error| RestoreError::ReadFile(args.file.clone(), error))?;
    member.restore(&file, &args.file, args.skip_hash_check)
}

/// A member whose flags are valid.
pub(crate) struct NewMember {
    config: Config,
    identity: Identity,
    /// The number of revisions to skip. If it is positive, all earlier ones are compacted.
    pub(crate) bump_revision: i64,
    /// The quota with which the member will run, if the command knows it. It is `u64::MAX` if it is disabled.
    pub(crate) quota_bytes: Option<u64>,
}

impl NewMember {
    /// Returns the member that the server flags in `flags` describe. The function does not look at its directories.
    pub(crate) fn from_flags(flags: &[String], bump_revision: i64) -> Result<NewMember, RestoreError> {
        let config = load_config(flags, &[], &HostInfo::default())?;
        let identity = bootstrap::identity_for_restore(&config).map_err(RestoreError::InvalidConfig)?;
        Ok(NewMember { config, identity, bump_revision, quota_bytes: None })
    }

    /// Returns the ID that the restored cluster will have.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.identity.cluster_id
    }

    /// Creates the member's directories from the snapshot in `file`, and returns the report to print. `name`
    /// describes the file. After a failure, the directories are removed again.
    pub(crate) fn restore(
        self,
        file: &File,
        name: &Path,
        skip_hash_check: bool,
    ) -> Result<String, RestoreError> {
        let snapshot = open_snapshot(file, name, skip_hash_check)?;
        let report = self.create(&snapshot, name);
        // A wrong hash explains any other failure, so it is the error to report.
        snapshot.wait_for_hash()?;
        report
    }

    /// Works like [`NewMember::restore`] for directories that are still in use. It first makes every check of the file,
    /// and then calls `make_room`, which must move the old data away. After a later failure, the directories hold an
    /// incomplete restore, on which no server starts.
    pub(crate) fn replace<E: From<RestoreError>>(
        self,
        file: &File,
        name: &Path,
        make_room: impl FnOnce() -> Result<(), E>,
    ) -> Result<String, E> {
        let snapshot = open_snapshot(file, name, false)?;
        snapshot.wait_for_hash().map_err(RestoreError::from)?;
        let read_at = |buffer: &mut [u8], offset: u64| snapshot.read_at(buffer, offset);
        let database = Database::open(&read_at, snapshot.len, true).map_err(RestoreError::from)?;
        let plan = self.check_rows(&snapshot, &database)?;
        make_room()?;
        let store_bytes = self.write(&snapshot, &plan)?;
        Ok(self.report(name, &plan, store_bytes))
    }

    /// Does the work of [`NewMember::restore`].
    fn create(self, snapshot: &SnapshotFile<'_>, name: &Path) -> Result<String, RestoreError> {
        let read_at = |buffer: &mut [u8], offset: u64| snapshot.read_at(buffer, offset);
        let database = Database::open(&read_at, snapshot.len, true)?;
        let plan = self.check_rows(snapshot, &database)?;
        // Reading the snapshot may have taken long enough for a server to start there.
        check_destination_is_unused(&self.config)?;
        let store_bytes = remove_on_failure(&self.config, || self.write(snapshot, &plan))?;
        Ok(self.report(name, &plan, store_bytes))
    }

    fn check_rows<'a>(
        &self,
        snapshot: &SnapshotFile<'_>,
        database: &'a Database<'a>,
    ) -> Result<RestorePlan<'a>, RestoreError> {
        Ok(snapshot
            .with_progress("Checking the snapshot", || RestorePlan::new(database, self.bump_revision))?)
    }

    /// Writes the member's directories, and returns the size of its store in bytes. The directories become usable only
    /// after the hash has been verified.
    fn write(&self, snapshot: &SnapshotFile<'_>, plan: &RestorePlan<'_>) -> Result<u64, RestoreError> {
        let NewMember { config, identity, .. } = self;
        let target = RestoreTarget {
            identity: wal::Identity { cluster: identity.cluster_id, member: identity.member_id },
            initial_members: identity.initial_members.clone(),
            wal: wal::Config::default(),
        };
        let dir = DataDir::begin_restoring(&config.data_dir, config.wal_dir.as_deref(), identity.clone())?;
        let mut disk = WriteBehindDisk::start(FileDisk::with_wal_dir(dir.path(), dir.wal_dir())?)?;
        let nonce = u64::from_le_bytes(server::lifecycle::random());
        let (_, store_bytes) = snapshot
            .with_progress("Writing the store", || restore::restore(plan, &target, &mut disk, nonce))?;
        snapshot.wait_for_hash()?;
        dir.end_restoring()?;
        Ok(store_bytes)
    }

    /// Prints the warnings about a finished restore, and returns its report.
    fn report(&self, name: &Path, plan: &RestorePlan<'_>, store_bytes: u64) -> String {
        for warning in plan.warnings() {
            note(format_args!("warning: {warning}"));
        }
        quota_advice(store_bytes, self.quota_bytes).into_iter().for_each(note);
        format!(
            "Restored {} into {} at revision {}, as member {:x} of cluster {:x}.\n",
            name.display(),
            self.config.data_dir.display(),
            plan.revision(),
            self.identity.member_id,
            self.identity.cluster_id,
        )
    }
}

/// Returns the message that names the quota for a restored store, unless it is known to have room in `quota_bytes`.
///
/// The quota of the old cluster may not be enough: its store may have been in the quota's reserve, and a snapshot of
/// etcd can grow. A snapshot does not record that quota, so only a store below 1 MiB is taken to fit an unknown one.
fn quota_advice(store_bytes: u64, quota_bytes: Option<u64>) -> Option<String> {
    let (store, flag) = (size(store_bytes), (2 * store_bytes).next_multiple_of(1 << 20));
    let advice = format!("start every member with --quota-backend-bytes={flag}");
    match quota_bytes {
        Some(quota) => (!has_room(store_bytes, quota)).then(|| {
            format!(
                "warning: the store takes {store} of a quota of {}, so writes may be refused; {advice}",
                size(quota)
            )
        }),
        None => (store_bytes >= 1 << 20).then(|| {
            format!(
                "The store takes {store}. Unless the quota (2 GiB by default) is well above that, {advice}."
            )
        }),
    }
}

/// Prepares to read `file`, which `name` describes.
fn open_snapshot<'a>(
    file: &'a File,
    name: &Path,
    skip_hash_check: bool,
) -> Result<SnapshotFile<'a>, RestoreError> {
    let len = file.metadata().map_err(|error| RestoreError::ReadFile(name.to_owned(), error))?.len();
    Ok(SnapshotFile::new(file, len, skip_hash_check)?)
}

/// Runs `create`, which writes to the unused directories of `config`, and removes what it wrote if it fails.
fn remove_on_failure<T>(
    config: &Config,
    create: impl FnOnce() -> Result<T, RestoreError>,
) -> Result<T, RestoreError> {
    let had_data_dir = config.data_dir.exists();
    let result = create();
    let is_ours = match &result {
        Ok(_) => return result,
        // The other errors of a data directory mean that another process has begun to use it.
        Err(RestoreError::DataDir(error)) => matches!(error, DataDirError::Io(..)),
        Err(_) => true,
    };
    if is_ours {
        for dir in config.wal_dir.iter().chain([&member_dir(&config.data_dir)]) {
            let _ = deletion::remove_directory(dir, Evidence::UnfinishedCopy);
        }
        if !had_data_dir {
            let _ = fs::remove_dir(&config.data_dir);
        }
    }
    result
}

impl NewMemberArgs {
    /// Checks the flags, and that the restore would not overwrite anything.
    pub(crate) fn check(&self) -> Result<NewMember, RestoreError> {
        let bump_revision = self.bump_revision.unwrap_or(0);
        if (bump_revision > 0) != self.mark_compacted {
            return Err(RestoreError::UnpairedBump);
        }
        let member = NewMember::from_flags(&self.server_flags(), bump_revision)?;
        check_destination_is_unused(&member.config)?;
        Ok(member)
    }

    /// Returns the flags that were given and that the server also has, as a server command line.
    fn server_flags(&self) -> Vec<String> {
        let flags = [
            ("data-dir", &self.data_dir),
            ("wal-dir", &self.wal_dir),
            ("name", &self.name),
            ("initial-cluster", &self.initial_cluster),
            ("initial-cluster-token", &self.initial_cluster_token),
            ("initial-advertise-peer-urls", &self.initial_advertise_peer_urls),
        ];
        flags.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?))).collect()
    }
}

/// Returns the configuration of a server that is started with the flags `args` and the variables `env`.
pub(crate) fn load_config(
    args: &[String],
    env: &[(String, String)],
    host: &HostInfo,
) -> Result<Config, RestoreError> {
    let invocation =
        Invocation { program: "kontiki", args, env, read_file: &|path| read_settings_file(path) };
    match config::load(&invocation, host) {
        Loaded::Serve(config) => Ok(*config),
        Loaded::Failed(error, _) => Err(RestoreError::InvalidConfig(error)),
        // The lines after the first are the server's usage text, which does not apply to this command.
        Loaded::EarlyExit(exit) => {
            Err(RestoreError::InvalidFlag(exit.stderr.lines().next().unwrap_or_default().to_owned()))
        }
        Loaded::Help => Err(RestoreError::InvalidFlag("--help is not a setting of a member".into())),
    }
}

/// Checks that the restore would not overwrite anything.
fn check_destination_is_unused(config: &Config) -> Result<(), RestoreError> {
    let is_unused = match fs::read_dir(&config.data_dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    if !is_unused {
        return Err(RestoreError::DataDirInUse(config.data_dir.clone()));
    }
    match config.wal_dir.as_ref().filter(|dir| dir.symlink_metadata().is_ok()) {
        Some(dir) => Err(RestoreError::WalDirExists(dir.clone())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;
    use engine::snapshot::bbolt::layout::put_meta;
    use engine::snapshot::bbolt::{PageOutput, TreeWriter};

    use super::*;
    use crate::tests::parse_line;
    use crate::{Command, utl};

    #[test]
    fn quota_is_named_unless_the_store_is_known_to_fit() {
        for (store_mib, quota_mib, is_named) in [
            (11, Some(10), true),
            (9, Some(10), true),
            (8, Some(10), false),
            (8, None, true),
            (0, None, false),
        ] {
            let advice = quota_advice(store_mib << 20, quota_mib.map(|mib: u64| mib << 20));
            let flag = format!("--quota-backend-bytes={}", store_mib << 21);
            assert_eq!(advice.map(|advice| advice.contains(&flag)), is_named.then_some(true));
        }
        assert_eq!(quota_advice(1 << 40, Some(u64::MAX)), None);
    }

    fn parse(args: &str) -> Result<RestoreArgs, ErrorKind> {
        match parse_line(&format!("utl snapshot restore --bump-revision=0 {args}"))
            .map_err(|error| error.kind())?
        {
            Command::Utl(utl::Command::Snapshot(utl::SnapshotCommand::Restore(args))) => Ok(*args),
            other => panic!("{other:?}"),
        }
    }

    fn restore_error(args: &str) -> String {
        run(&parse(args).unwrap()).unwrap_err().to_string()
    }

    #[test]
    fn arguments_have_the_syntax_of_etcdutl() {
        let args = parse("--data-dir d a.db --name=first --name=n").unwrap();
        assert_eq!(args.file.to_str(), Some("a.db"));
        assert_eq!(args.member.server_flags(), ["--data-dir=d", "--name=n"]);
        assert_eq!(
            (args.member.bump_revision, args.member.mark_compacted, args.skip_hash_check),
            (Some(0), false, false)
        );
        let args = parse("a --bump-revision 9 --mark-compacted --skip-hash-check=false").unwrap();
        assert_eq!(
            (args.member.bump_revision, args.member.mark_compacted, args.skip_hash_check),
            (Some(9), true, false)
        );
        assert!(parse("--skip-hash-check a").unwrap().skip_hash_check);
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for (args, kind) in [
            ("--skip-hash-check", ErrorKind::MissingRequiredArgument),
            ("a b", ErrorKind::UnknownArgument),
            ("a --bump-revision=-1", ErrorKind::ValueValidation),
            ("a --name", ErrorKind::InvalidValue),
            ("a --listen-client-urls x", ErrorKind::UnknownArgument),
        ] {
            assert_eq!(parse(args).unwrap_err(), kind, "{args}");
        }
        for args in ["a --bump-revision=9", "a --mark-compacted"] {
            assert_eq!(
                restore_error(args),
                "--mark-compacted required if --revision-bump > 0. Pass --bump-revision and --mark-compacted together"
            );
        }
    }

    #[test]
    fn restore_without_a_choice_of_revision_is_a_usage_error_that_explains_the_choice() {
        for flags in ["", "--mark-compacted", "--skip-hash-check --data-dir d"] {
            let error = parse_line(&format!("utl snapshot restore a.db {flags}")).unwrap_err();
            let text = error.to_string();
            assert!(error.exit_code() == 2 && text.contains("`kontiki recover`"), "{text}");
            let choices = Vec::from_iter(text.lines().filter(|line| line.starts_with("  --")));
            assert_eq!(choices.len(), 2, "{text}");
            for choice in choices {
                let args = parse(&format!("a.db --data-dir=absent {}", choice.replace('N', "9"))).unwrap();
                assert!(args.member.check().is_ok(), "{choice}");
            }
        }
    }

    #[test]
    fn failed_restore_leaves_the_directories_as_they_were() {
        for had_data_dir in [false, true] {
            let parent = tempfile::tempdir().unwrap();
            let (data, wal) = (parent.path().join("data"), parent.path().join("wal"));
            if had_data_dir {
                fs::create_dir(&data).unwrap();
            }
            let args =
                parse(&format!("a --data-dir={} --wal-dir={}", data.display(), wal.display())).unwrap();
            let NewMember { config, identity, .. } = args.member.check().unwrap();
            let result: Result<(), _> = remove_on_failure(&config, || {
                DataDir::begin_restoring(&data, Some(&wal), identity).unwrap();
                Err(RestoreError::UnpairedBump)
            });
            assert!(result.is_err());
            assert_eq!((data.exists(), wal.exists()), (had_data_dir, false));
            assert!(args.member.check().is_ok());
        }
    }

    #[test]
    fn used_destination_is_rejected_before_the_snapshot_is_read() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().to_str().unwrap();
        let restore = |flag: &str| restore_error(&format!("no.db --data-dir={dir}/data {flag}"));
        let error = restore("--name=m1");
        assert!(error.starts_with("cannot read no.db: "), "{error}");
        let advice = "A restore never overwrites data, so move it aside";
        assert_eq!(restore(&format!("--wal-dir={dir}")), format!("wal-dir {dir:?} exists. {advice}"));
        let error = restore("--initial-cluster=m2=http://localhost:2380");
        assert_eq!(error, "couldn't find local name \"default\" in the initial cluster configuration");
        fs::create_dir_all(parent.path().join("data/member")).unwrap();
        let expected = format!("data-dir \"{dir}/data\" not empty or could not be read. {advice}");
        assert_eq!(restore("--name=m1"), expected);
    }

    /// Returns the database of an empty store, without a hash.
    fn empty_database() -> Vec<u8> {
        let mut pages = PageOutput::new(Vec::new());
        let keys = TreeWriter::new().finish(&mut pages);
        let mut buckets = TreeWriter::new();
        buckets.push_bucket(&mut pages, "key", keys);
        let root = buckets.finish(&mut pages);
        let mut file = Vec::new();
        (0..2).for_each(|id| put_meta(&mut file, id, root, root + 1, 1));
        [file, pages.out].concat()
    }

    #[test]
    fn wrong_or_missing_hash_is_the_reported_error_and_leaves_no_directory() {
        let parent = tempfile::tempdir().unwrap();
        let [file, data, wal] = ["a.db", "data", "wal"].map(|name| parent.path().join(name));
        let args = format!("{} --data-dir={} --wal-dir={}", file.display(), data.display(), wal.display());
        for database in [vec![7; 8192], empty_database()] {
            for (hash_len, expected) in [(0, "snapshot missing hash"), (32, "expected sha256 [0 0 ")] {
                fs::write(&file, [database.clone(), vec![0; hash_len]].concat()).unwrap();
                let error = restore_error(&args);
                assert!(error.starts_with(expected), "{error}");
                assert!(!data.exists() && !wal.exists());
            }
        }
        // The hash is the only fault of the last file.
        run(&parse(&format!("{args} --skip-hash-check")).unwrap()).unwrap();
    }
}
