//! `kontiki utl snapshot restore`: what `etcdutl snapshot restore` does, into a data directory of ours.
//!
//! Flags and sentences are etcd's. Those that say who the member is are the server's own, and are read and checked by it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use engine::disk::file::FileDisk;
use engine::snapshot::bbolt::read::Database;
use engine::snapshot::bbolt::restore::{self, Founding};
use engine::wal;

use server::bootstrap::addresses::{LOOK_UP_MAX, resolve_by_system};
use server::bootstrap::{self, Outside};
use server::config::flags::Start;
use server::config::{self, Config, Host, Loaded};
use server::datadir::{DataDir, Identity};
use server::telemetry::logging::{Logger, Options};

/// How it is called.
pub const USAGE: &str = "\
  kontiki utl snapshot restore FILE [--data-dir DIR] [--wal-dir DIR] [--name NAME] [--initial-cluster MEMBERS]
      [--initial-cluster-token TOKEN] [--initial-advertise-peer-urls URLS] [--skip-hash-check]
      [--bump-revision N --mark-compacted]
      Makes the data directory DIR out of a snapshot of etcd or Kontiki, for a member of a new cluster. The flags are
      those of etcdutl; each member restores the same file. --skip-hash-check takes a copy of etcd's member/snap/db.
";

/// Flags that the server has as well.
const FOUNDING: [&str; 6] = [
    "name",
    "data-dir",
    "wal-dir",
    "initial-cluster",
    "initial-cluster-token",
    "initial-advertise-peer-urls",
];

/// What was asked for.
#[derive(Debug, Default, PartialEq, Eq)]
struct Order {
    file: String,
    skip_hash_check: bool,
    bump_revision: i64,
    mark_compacted: bool,
    /// Flags for the server.
    founding: Vec<String>,
}

/// Restores as the arguments behind `snapshot restore` say. Returns what is to be told.
pub fn run(arguments: &[&str]) -> Result<String, String> {
    let order = Order::parse(arguments)?;
    let config = order.config()?;
    let identity = identity(&config)?;
    refuse_used(&config)?;
    let path = Path::new(&order.file);
    let told = |error: io::Error| format!("cannot read {}: {error}", path.display());
    let file = File::open(path).map_err(told)?;
    let len = file.metadata().map_err(told)?.len();
    let read = |buffer: &mut [u8], offset: u64| file.read_exact_at(buffer, offset);
    let database = Database::open(&read, len, order.skip_hash_check).map_err(|error| error.to_string())?;

    let founding = Founding {
        identity: wal::Identity { cluster: identity.cluster_id, member: identity.member_id },
        founders: identity.founders.clone(),
        bump: order.bump_revision,
    };
    let dir = DataDir::begin_restoring(&config.data_dir, config.wal_dir.as_deref(), identity)
        .map_err(|error| error.to_string())?;
    let mut disk = FileDisk::with_log(dir.path(), dir.log_dir()).map_err(|error| error.to_string())?;
    let nonce = u64::from_le_bytes(server::lifecycle::random());
    let state = restore::restore(&database, &founding, &mut disk, nonce).map_err(|error| {
        format!("{error}\n{} is of no use now: remove it before the next attempt", dir.path().display())
    })?;
    let report = format!(
        "Restored {} into {}: revision {}, member {:x} of cluster {:x}\n",
        path.display(),
        dir.path().display(),
        state.revision,
        founding.identity.member,
        founding.identity.cluster,
    );
    dir.end_restoring().map_err(|error| error.to_string())?;
    Ok(report)
}

impl Order {
    fn parse(arguments: &[&str]) -> Result<Order, String> {
        let mut order = Order::default();
        let mut files = Vec::new();
        let mut arguments = arguments.iter().copied();
        while let Some(argument) = arguments.next() {
            let Some(flag) = argument.strip_prefix("--") else {
                files.push(argument);
                continue;
            };
            let (name, value) =
                flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value)));
            let invalid = |value: &str| format!("invalid argument {value:?} for \"--{name}\" flag");
            let switch = || value.map_or(Ok(true), |value| value.parse().map_err(|_| invalid(value)));
            match name {
                "skip-hash-check" => order.skip_hash_check = switch()?,
                "mark-compacted" => order.mark_compacted = switch()?,
                _ => {
                    let is_known = name == "bump-revision" || FOUNDING.contains(&name);
                    let value = value.or_else(|| arguments.next().filter(|_| is_known));
                    match value {
                        _ if !is_known => return Err(format!("unknown flag: --{name}")),
                        None => return Err(format!("flag needs an argument: --{name}")),
                        Some(value) if name == "bump-revision" => {
                            let bump = value.parse::<i64>().ok().filter(|bump| *bump >= 0);
                            order.bump_revision = bump.ok_or_else(|| invalid(value))?;
                        }
                        Some(value) => order.founding.push(format!("--{name}={value}")),
                    }
                }
            }
        }
        let [file] = files[..] else {
            return Err("snapshot restore requires exactly one argument".into());
        };
        if (order.bump_revision > 0) != order.mark_compacted {
            return Err("--mark-compacted required if --revision-bump > 0".into());
        }
        order.file = file.to_owned();
        Ok(order)
    }

    /// The configuration that a server would have with the flags given.
    fn config(&self) -> Result<Config, String> {
        let read_file = |path: &str| fs::read(path);
        let start = Start { program: "kontiki", args: &self.founding, env: &[], read_file: &read_file };
        match config::load(&start, &Host::default()) {
            Loaded::Serve(config) => Ok(*config),
            Loaded::Failed(failure, _) => Err(failure.error().to_owned()),
            Loaded::Answer(answer) => Err(answer.stderr),
        }
    }
}

/// Who the member will be, by the checks of a first start. Other members are not asked: they may be restored already.
fn identity(config: &Config) -> Result<Identity, String> {
    let deadline = Instant::now() + LOOK_UP_MAX;
    let log = Logger::open(&Options { outputs: Vec::new(), ..Options::default() })?;
    let outside = Outside {
        resolve: &|host| resolve_by_system(host, deadline),
        connect: &|_, _| Err(io::ErrorKind::ConnectionRefused.into()),
        look_up: &|_| Err("nobody asks for records".into()),
        log: &log,
    };
    let planned = bootstrap::plan(config, outside).map_err(|failure| failure.error().to_owned())?;
    Ok(planned.0)
}

/// Nothing is ever written over.
fn refuse_used(config: &Config) -> Result<(), String> {
    let is_free = match fs::read_dir(&config.data_dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    if !is_free {
        return Err(format!("data-dir {:?} not empty or could not be read", config.data_dir));
    }
    match config.wal_dir.as_ref().filter(|dir| dir.exists()) {
        Some(dir) => Err(format!("wal-dir {dir:?} exists")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_are_read_as_etcdutl_reads_them() {
        let check = |line: &str, expected: Result<Order, &str>| {
            let arguments: Vec<&str> = line.split_whitespace().collect();
            assert_eq!(Order::parse(&arguments), expected.map_err(str::to_owned), "{line}");
        };
        let order = Order { file: "a.db".into(), ..Order::default() };
        let founding = vec!["--data-dir=d".to_owned(), "--name=n".to_owned()];
        check("--data-dir d a.db --name=n", Ok(Order { founding, ..order }));
        let bumped = Order { file: "a".into(), bump_revision: 9, mark_compacted: true, ..Order::default() };
        check("a --bump-revision 9 --mark-compacted --skip-hash-check=false", Ok(bumped));
        check("--skip-hash-check", Err("snapshot restore requires exactly one argument"));
        check("a b", Err("snapshot restore requires exactly one argument"));
        check("a --bump-revision=9", Err("--mark-compacted required if --revision-bump > 0"));
        check("a --mark-compacted", Err("--mark-compacted required if --revision-bump > 0"));
        check("a --bump-revision=-1", Err("invalid argument \"-1\" for \"--bump-revision\" flag"));
        check("a --name", Err("flag needs an argument: --name"));
        check("a --listen-client-urls x", Err("unknown flag: --listen-client-urls"));
    }

    #[test]
    fn a_used_place_is_refused_before_anything_is_read() {
        let parent = tempfile::tempdir().unwrap();
        let place = parent.path().to_str().unwrap();
        let data_dir = format!("--data-dir={place}/data");
        let restore = |more: &str| run(&["no.db", &data_dir, more]).unwrap_err();
        let error = restore("--name=m1");
        assert!(error.starts_with("cannot read no.db: "), "{error}");
        assert_eq!(restore(&format!("--wal-dir={place}")), format!("wal-dir {place:?} exists"));
        let error = restore("--initial-cluster=m2=http://localhost:2380");
        assert_eq!(error, "couldn't find local name \"default\" in the initial cluster configuration");
        fs::create_dir_all(parent.path().join("data/member")).unwrap();
        let expected = format!("data-dir \"{place}/data\" not empty or could not be read");
        assert_eq!(restore("--name=m1"), expected);
    }
}
