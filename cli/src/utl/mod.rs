//! `kontiki utl`: what can be done to a data directory while no server runs on it.

// One out of a snapshot.
mod restore;

use std::path::Path;
use std::process::ExitCode;

use engine::disk::file::FileDisk;
use engine::pager;
use engine::replica;
use engine::replica::maintenance::checkpoint_meta::Payload;
use engine::replica::open::find_voters;
use engine::wal::{EntryId, Identity, inspect};

use server::datadir::{self, DataDir, LOCK_WAIT};

const USAGE: &str = "\
Usage:
  kontiki utl log check [--wal-dir=LOG] DIR
      Prints what the log of the data directory DIR holds, what of it is damaged and what would be lost.
  kontiki utl log cut --accept-data-loss [--wal-dir=LOG] DIR
      Copies the log to DIR/log.bak, then drops everything from the first damage on, so that the server starts again.

LOG is the log's directory if the server has one by --wal-dir.
";

/// Runs the tool with the arguments behind `utl`.
pub fn run(arguments: &[String]) -> ExitCode {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let outcome = match arguments[..] {
        ["snapshot", "restore", ref arguments @ ..] => Some(restore::run(arguments)),
        _ => log(&arguments),
    };
    match outcome {
        Some(Ok(report)) => {
            print!("{report}");
            ExitCode::SUCCESS
        }
        Some(Err(error)) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
        None => {
            eprint!("{USAGE}\n{}", restore::USAGE);
            ExitCode::from(2)
        }
    }
}

/// What can be done to a log; none if nothing is called so.
fn log(arguments: &[&str]) -> Option<Result<String, String>> {
    let (wal_dirs, rest): (Vec<&str>, Vec<&str>) =
        arguments.iter().copied().partition(|argument| argument.starts_with(WAL_DIR));
    let wal_dir = wal_dirs.last().map(|argument| Path::new(&argument[WAL_DIR.len()..]));
    Some(match rest[..] {
        ["log", "check", dir] => check(Path::new(dir), wal_dir),
        ["log", "cut", "--accept-data-loss", dir] => cut(Path::new(dir), wal_dir),
        ["log", "cut", _] => Err("log cut loses data: say --accept-data-loss to do it anyway".into()),
        _ => return None,
    })
}

const WAL_DIR: &str = "--wal-dir=";

/// Holds the directory, so that no server starts meanwhile.
struct Opened {
    dir: DataDir,
    disk: FileDisk,
    applied: EntryId,
}

/// Changes nothing there.
fn open(path: &Path, wal_dir: Option<&Path>) -> Result<Opened, String> {
    let dir = DataDir::open(path, wal_dir, LOCK_WAIT).map_err(|error| error.to_string())?;
    let mut disk = FileDisk::existing(path, dir.log_dir());
    let payload = pager::peek(&mut disk).map_err(|error| error.to_string())?;
    let payload = payload.map(|bytes| Payload::decode(&bytes)).transpose()?;
    let applied = payload.map_or(EntryId::default(), |payload| payload.applied);
    Ok(Opened { dir, disk, applied })
}

fn check(path: &Path, wal_dir: Option<&Path>) -> Result<String, String> {
    let Opened { mut disk, applied, .. } = open(path, wal_dir)?;
    let report = inspect::check(&mut disk, applied.index).map_err(|error| error.to_string())?;
    Ok(format!("{report}\n"))
}

fn cut(path: &Path, wal_dir: Option<&Path>) -> Result<String, String> {
    let Opened { dir, mut disk, applied } = open(path, wal_dir)?;
    let backup = path.join("log.bak");
    if backup.exists() {
        return Err(format!("{} exists: move it away, it may hold the only copy", backup.display()));
    }
    let &datadir::Identity { cluster_id, member_id, ref founders } = dir.identity();
    let nonce = u64::from_le_bytes(server::lifecycle::random());
    let mut member = replica::Config::new(cluster_id, member_id, nonce);
    member.founders = founders.clone();
    let voters = find_voters(&member, &mut disk).map_err(|error| error.to_string())?;
    let before = inspect::check(&mut disk, applied.index).map_err(|error| error.to_string())?;
    let mut copy = FileDisk::with_log(&backup, backup.join("log")).map_err(|error| error.to_string())?;
    let identity = Identity { cluster: cluster_id, member: member_id };
    inspect::cut(&mut disk, &mut copy, identity, applied, voters, member.wal, nonce)
        .map_err(|error| error.to_string())?;
    Ok(format!("{before}\nThe log was cut there. As it was, it is in {}.\n", backup.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;
    use std::time::Instant;

    use engine::replica::force_new_cluster::make_alone;

    use super::*;

    /// A member that has served, with its log in a directory of its own.
    fn member(parent: &Path) -> (PathBuf, PathBuf) {
        let (path, log) = (parent.join("data"), parent.join("wal"));
        let identity = datadir::Identity { cluster_id: 1, member_id: 2, founders: Vec::new() };
        let mut dir = DataDir::create(&path, Some(&log), identity).unwrap();
        let mut config = replica::Config::new(1, 2, 3);
        config.reserve_bytes = 0;
        make_alone(config, &mut FileDisk::existing(&path, &log), 1 << 40, Instant::now()).unwrap();
        dir.commit(None).unwrap();
        (path, log)
    }

    fn names(path: &Path) -> Vec<PathBuf> {
        let entries = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
        let mut names: Vec<_> =
            entries.flat_map(|path| if path.is_dir() { names(&path) } else { vec![path] }).collect();
        names.sort();
        names
    }

    #[test]
    fn a_log_elsewhere_is_checked_and_cut_and_checking_makes_nothing() {
        let parent = tempfile::tempdir().unwrap();
        let (path, log) = member(parent.path());
        let error = check(&path, None).unwrap_err();
        assert!(error.contains("--wal-dir"), "{error}");
        assert!(!path.join("log").exists());
        let index = fs::read(path.join("index.db")).unwrap();
        let before = names(parent.path());
        let report = check(&path, Some(&log)).unwrap();
        assert!(report.contains("WAL of member 2 of cluster 1") && report.ends_with("intact\n"), "{report}");
        assert_eq!(names(parent.path()), before);
        assert_eq!(fs::read(path.join("index.db")).unwrap(), index);
        cut(&path, Some(&log)).unwrap();
        assert!(check(&path, Some(&log)).is_ok());
        assert!(!path.join("log").exists() && path.join("log.bak").is_dir());
    }
}
