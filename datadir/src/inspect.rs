//! Decides what a data directory holds, without modifying it.

use std::fs;
use std::path::{self, Path};

use super::{
    DataDirError, ETCD_DATABASE, ETCD_SNAP, ETCD_WAL, GUARD, IDENTITY, IDENTITY_NEW, INDEX, Identity,
    KNOWN_NAMES, MEMBER, RESTORING, etcd_segments, has_wal, is_changing_servers, is_kept_by_rollback,
    is_wal_file, list, member_dir, stamp, wal_path,
};

/// The directory beside `member` in which automatic TLS stores its certificates.
const FIXTURES: &str = "fixtures";

/// The server whose data a directory holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// The directory holds Kontiki's data, or none.
    Kontiki,
    /// The directory holds etcd's data, which has not been imported, or the files of an interrupted
    /// import or rollback.
    Etcd,
}

/// The result of [`inspect`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// The state of the directory.
    pub state: DirState,
    /// The names beside `member` that Kontiki does not use. As in etcd, the server logs
    /// `found invalid file under data directory` for each of them.
    pub unknown_files: Vec<String>,
}

/// The state of a usable data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirState {
    /// The directory does not exist or holds no data.
    Fresh,
    /// An earlier first start was interrupted before the member served any request.
    Unfinished,
    /// The directory holds the data of an etcd member, which must be imported.
    Etcd,
    /// The directory holds the data of the given member.
    Initialized(Identity),
}

/// Determines the state of `data_dir` without modifying it. `wal_dir` is the value of `--wal-dir`.
///
/// # Errors
///
/// Fails if a directory cannot be read, or holds something that must not be replaced by a new cluster: part of
/// etcd's data, an unsupported layout, an incomplete restore, an invalid identity file, or a WAL or other
/// files of a member without an identity.
pub fn inspect(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Inspection, DataDirError> {
    let state = match check_layout(data_dir, wal_dir)? {
        Layout::Etcd => DirState::Etcd,
        Layout::Kontiki => member_state(&member_dir(data_dir), wal_dir)?,
    };
    let mut unknown_files = list_except_wal(data_dir, wal_dir)?;
    unknown_files.retain(|name| name != MEMBER && name != FIXTURES);
    Ok(Inspection { state, unknown_files })
}

/// Checks that `data_dir` is not a mistaken form of the data directory of an etcd or Kontiki member. A new cluster
/// must not be founded otherwise. Two mistakes are recognized:
///
/// - `data_dir` is one level too high. Debian's etcd, for example, keeps its data in `/var/lib/etcd/default`. A
///   directory `member` that was renamed does not count, because that is how operators discard a member.
/// - `data_dir` is the member's path followed by other text of an environment file, such as a comment.
///
/// # Errors
///
/// Returns [`DataDirError::MemberBelow`] or [`DataDirError::LengthenedPath`] if there is such a member, and
/// [`DataDirError::Io`] if `data_dir` cannot be read.
pub fn check_no_member_nearby(data_dir: &Path) -> Result<(), DataDirError> {
    if let Some(below) = list(data_dir)?.iter().map(|name| data_dir.join(name)).find(|dir| has_member(dir)) {
        return Err(DataDirError::MemberBelow(data_dir.to_owned(), below));
    }
    // A tail may contain slashes, so it can begin in any component.
    let path = data_dir.to_string_lossy();
    let mut splits = (1..path.len()).rev().filter_map(|at| path.split_at_checked(at));
    match splits.find(|(head, tail)| is_foreign_tail(tail) && has_member(Path::new(head))) {
        Some((head, _)) => Err(DataDirError::LengthenedPath(data_dir.to_owned(), head.into())),
        None => Ok(()),
    }
}

/// Returns whether `data_dir` holds the data of an etcd or Kontiki member.
pub fn has_member(data_dir: &Path) -> bool {
    let member = member_dir(data_dir);
    member.join(IDENTITY).exists()
        || is_changing_servers(&member)
        || member.join(GUARD).join(ETCD_DATABASE).exists()
        || etcd_segments(&member.join(ETCD_WAL)).is_ok_and(|segments| !segments.is_empty())
}

/// Returns whether `tail` begins as the text does that an environment file can add to a value by mistake: a comment, a
/// carriage return, or an assignment that was appended to a last line without a newline. systemd drops the spaces
/// between a closing quote and a `#`.
fn is_foreign_tail(tail: &str) -> bool {
    let is_variable = |name: &str| {
        name.starts_with(|first: char| !first.is_ascii_digit())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    tail.starts_with(|first: char| first.is_whitespace() || first.is_control() || first == '#')
        || tail.split_once('=').is_some_and(|(name, _)| is_variable(name))
}

/// Rejects a directory that holds data in any other arrangement than Kontiki's or etcd's.
pub(super) fn check_layout(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Layout, DataDirError> {
    let member = member_dir(data_dir);
    if !member.join(IDENTITY).exists() {
        let has_state = data_dir.join(IDENTITY).exists() && data_dir.join(INDEX).exists();
        if has_state || data_dir.join(GUARD).join(ETCD_DATABASE).exists() {
            return Err(DataDirError::IsMemberDir(data_dir.to_owned()));
        }
    }
    if member.symlink_metadata().is_ok() && !member.is_dir() {
        return Err(DataDirError::NotADirectory(member));
    }
    let snap = member.join(GUARD);
    if let (Some(Ok(wal)), Ok(guard)) = (wal_dir.map(path::absolute), path::absolute(&snap))
        && wal.starts_with(guard)
    {
        return Err(DataDirError::WalInGuard(snap));
    }
    find_layout(&member, wal_dir)
}

/// Decides whose data `member` holds. If both servers may have written to it, neither is chosen.
fn find_layout(member: &Path, wal_dir: Option<&Path>) -> Result<Layout, DataDirError> {
    let (snap, has) = (member.join(GUARD), |name: &str| member.join(name).exists());
    let (has_kept_files, is_changing) = (member.join(ETCD_SNAP).is_dir(), is_changing_servers(member));
    let has_own_files =
        has(IDENTITY) || has_kept_files || (!is_changing && (has(INDEX) || has(IDENTITY_NEW)));
    let error = if has_own_files { DataDirError::EtcdBesideKontiki } else { DataDirError::PartOfEtcd };
    if snap.is_dir() && !list(&snap)?.is_empty() {
        let is_usable = !has_own_files && snap.join(ETCD_DATABASE).exists();
        return if is_usable { Ok(Layout::Etcd) } else { Err(error(snap)) };
    }
    if is_changing && !has(IDENTITY) {
        return if has_kept_files && !snap.is_dir() {
            Ok(Layout::Etcd)
        } else {
            Err(error(member.to_owned()))
        };
    }
    for dir in [member.join(ETCD_WAL).as_path()].into_iter().chain(wal_dir) {
        if !has_kept_files && !etcd_segments(dir)?.is_empty() {
            return Err(error(dir.to_owned()));
        }
    }
    Ok(Layout::Kontiki)
}

/// Returns true for a name of the form `SEQUENCE-INDEX.wal`.
pub fn is_etcd_segment(name: &str) -> bool {
    let numbers = name.strip_suffix(".wal").and_then(|stem| stem.split_once('-'));
    numbers.is_some_and(|(sequence, index)| sequence.len() == 16 && index.len() == 16)
}

/// Returns true for a name that etcd uses in its WAL directory.
pub fn is_etcd_wal_file(name: &str) -> bool {
    is_etcd_segment(name.strip_suffix(".broken").unwrap_or(name)) || ["0.tmp", "1.tmp"].contains(&name)
}

fn member_state(member: &Path, wal_dir: Option<&Path>) -> Result<DirState, DataDirError> {
    let mut names = list_except_wal(member, wal_dir)?;
    let has = |name: &str| member.join(name).symlink_metadata().is_ok();
    if is_kept_by_rollback(member) {
        return Err(DataDirError::KeptByRollback(member.to_owned()));
    } else if has(IDENTITY) {
        let file = member.join(IDENTITY);
        let bytes = fs::read(&file).map_err(|error| DataDirError::IdentityUnreadable(file.clone(), error))?;
        let identity = Identity::decode(&bytes).map_err(|error| DataDirError::Identity(file, error))?;
        return Ok(DirState::Initialized(identity));
    } else if has(RESTORING) {
        return Err(DataDirError::IncompleteRestore(member.to_owned()));
    }
    let is_unfinished = has(IDENTITY_NEW);
    names.retain(|name| !holds_no_data(member, name));
    if !is_unfinished && names.iter().any(|name| KNOWN_NAMES.contains(&name.as_str())) {
        return Err(DataDirError::IdentityMissing(member.to_owned(), names));
    } else if !is_unfinished && !names.is_empty() {
        return Err(DataDirError::UnknownFiles(member.to_owned(), names));
    }
    check_wal_is_unused(member, &wal_path(member, wal_dir))?;
    Ok(if is_unfinished { DirState::Unfinished } else { DirState::Fresh })
}

/// Returns true if the entry `name` may be in the directory of a new member. File systems and provisioning
/// tools create such entries, and `rm member/*` leaves the hidden ones.
fn holds_no_data(member: &Path, name: &str) -> bool {
    let is_empty_dir = || fs::read_dir(member.join(name)).is_ok_and(|mut entries| entries.next().is_none());
    name == GUARD || name == "lost+found" || name.starts_with('.') || stamp::is_stamp(name) || is_empty_dir()
}

/// Checks that a new member may use the directory `wal`: it holds no segment, or only those of an
/// interrupted first start, import or rollback in `member`.
pub fn check_wal_is_unused(member: &Path, wal: &Path) -> Result<(), DataDirError> {
    let is_own = wal == wal_path(member, None) || !stamp::read(member)?.is_disjoint(&stamp::read(wal)?);
    let is_interrupted = member.join(IDENTITY_NEW).exists() || is_changing_servers(member);
    if has_wal(wal)? && !(is_own && is_interrupted) {
        return Err(DataDirError::LeftoverWal(member.to_owned(), wal.to_owned()));
    }
    Ok(())
}

/// Lists `dir` without the entries that are there because of `--wal-dir`: a directory on the way to it, or
/// the WAL's own files if it is `dir` itself. Paths are compared after resolving symbolic links.
fn list_except_wal(dir: &Path, wal_dir: Option<&Path>) -> Result<Vec<String>, DataDirError> {
    let mut names = list(dir)?;
    let resolve = |path: &Path| path.canonicalize().ok();
    let Some(wal) = wal_dir.and_then(|wal_dir| wal_dir.ancestors().find_map(resolve)) else {
        return Ok(names);
    };
    if resolve(dir).is_some_and(|dir| dir == wal) {
        names.retain(|name| !is_wal_file(name) && !stamp::is_stamp(name));
    }
    names.retain(|name| !resolve(&dir.join(name)).is_some_and(|entry| wal.starts_with(entry)));
    Ok(names)
}
