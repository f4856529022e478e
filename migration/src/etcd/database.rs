//! Reads etcd's database: the state that it records, and the part of the log that it lacks.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use datadir::{DataDirError, links};
use engine::types::Member;
use raft::{ConfState, MemberId};
use recovery::snapshot_file::read::{self, Database};
use serde::Deserialize;
use storage::wal::{Entry, EntryId, HardState};

use super::ambiguity::{self, Ambiguity};
use super::entry::{ApplyLimits, Effect, MemberJson, effect_of};
use super::pinned::PinnedPages;
use super::wal::{EtcdEntry, EtcdLog, NUMBER_MAX};
use crate::error::ImportError;

/// The newest storage version of etcd whose files are understood.
const STORAGE_VERSION_MAX: [u64; 2] = [3, 7];

/// The first version of etcd that does not serve the v2 API.
const V2_REMOVED_VERSION: [u64; 2] = [3, 6];

/// Whether etcd may be using the files that are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EtcdState {
    /// etcd must have stopped, which is checked with locks.
    Stopped,
    /// etcd may be running. No lock is taken, and an error may be due to a concurrent write.
    Running,
}

/// An open bbolt file of etcd.
pub(crate) struct DatabaseFile {
    pub path: PathBuf,
    pub len: u64,
    file: File,
    /// The pages that a running etcd may overwrite. There are none if it has stopped.
    pinned: PinnedPages,
}

impl DatabaseFile {
    pub(crate) fn open(path: PathBuf, state: EtcdState) -> Result<DatabaseFile, ImportError> {
        let failed = |error| DataDirError::Io(path.clone(), "open", error);
        let file = links::open(&path).map_err(failed)?;
        let (pinned, len) = match state {
            EtcdState::Stopped => (PinnedPages::default(), file.metadata().map_err(failed)?.len()),
            EtcdState::Running => PinnedPages::capture(&file)
                .map_err(failed)?
                .ok_or_else(|| ImportError::Changing(path.clone()))?,
        };
        Ok(DatabaseFile { path, len, file, pinned })
    }

    pub(crate) fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.pinned.read_at(&self.file, buffer, offset)
    }

    /// Returns the inode of the open file, which a defragmentation or a Raft snapshot replaces at its path.
    pub(crate) fn inode(&self) -> Option<u64> {
        Some(self.file.metadata().ok()?.ino())
    }

    /// Returns whether etcd has committed nothing to the file since it was opened.
    pub(crate) fn is_newest(&self) -> bool {
        self.pinned.is_newest(&self.file)
    }

    /// Returns whether all pages of the transaction that was opened are still intact. Only a compaction frees pages that
    /// are not pinned.
    pub(crate) fn is_unchanged(&self) -> bool {
        let is_last = |before| {
            let now = DatabaseFile::open(self.path.clone(), EtcdState::Running);
            now.and_then(|now| now.finished_compaction()).is_ok_and(|now| now == Some(before))
        };
        self.is_newest() || self.finished_compaction().is_ok_and(|before| before.is_some_and(is_last))
    }

    /// Returns the encoded revision of the last compaction, which is empty if there has been none. Returns `None`
    /// while a compaction is in progress.
    pub(crate) fn finished_compaction(&self) -> Result<Option<Vec<u8>>, ImportError> {
        let read_at = |buffer: &mut [u8], offset: u64| self.read_at(buffer, offset);
        let meta = Database::open(&read_at, self.len, true).and_then(|database| database.rows("meta"));
        let mut meta = meta.map_err(|error| self.error(error))?;
        let [scheduled, finished] = ["scheduledCompactRev", "finishedCompactRev"]
            .map(|name| meta.remove(name.as_bytes()).unwrap_or_default());
        Ok((scheduled <= finished).then_some(finished))
    }

    /// Returns whether the versions of keys take at least `bytes_min`. It reads no further than that.
    pub(crate) fn has_version_bytes(&self, bytes_min: u64) -> Result<bool, ImportError> {
        /// The bytes that a version takes in Kontiki's store besides its row, roughly.
        const OVERHEAD_BYTES: u64 = 128;
        let read_at = |buffer: &mut [u8], offset: u64| self.read_at(buffer, offset);
        let database = Database::open(&read_at, self.len, true).map_err(|error| self.error(error))?;
        let mut bytes = 0;
        // An error of `None` only ends the reading.
        let end = database.for_each_row::<Option<read::Error>>("key", |_, value| {
            bytes += OVERHEAD_BYTES + value.len() as u64;
            if bytes < bytes_min { Ok(()) } else { Err(None) }
        });
        end.err().flatten().map_or(Ok(bytes >= bytes_min), |error| Err(self.error(error)))
    }

    /// Converts and checks the part of `log` that continues this database, whose state is `stored`. `wal` is the directory of
    /// the log.
    pub(crate) fn continuation(
        &self,
        stored: &StoredState,
        log: &EtcdLog,
        wal: &Path,
        limits: ApplyLimits,
        state: EtcdState,
    ) -> Result<Continuation, ImportError> {
        let applied = stored.applied;
        let tail =
            tail(log, applied).map_err(|error| ImportError::Damaged(wal.to_owned(), error.to_string()))?;
        let mut is_downgrading = stored.is_downgrading;
        let mut entries = Vec::with_capacity(tail.len());
        for entry in tail {
            let effect = effect_of(entry, wal, limits)?;
            if let Effect::Downgrade(is_enabled) = effect {
                is_downgrading = is_enabled;
            }
            entries.push(effect.into_entry(entry, limits));
        }
        if is_downgrading {
            return Err(ImportError::Downgrade(self.path.clone()));
        }
        let mut warnings = Vec::new();
        match self.find_ambiguity(&entries, &stored.version())? {
            Some((index, reason)) if state == EtcdState::Stopped => {
                return Err(ImportError::Entry(wal.to_owned(), index, reason.to_string()));
            }
            // A running etcd is about to store the outcome, but its clients may repeat the request.
            Some((index, reason)) => warnings.push(format!(
                "entry {index} of etcd's WAL may have had another outcome in etcd: {reason}. etcd leaves no such \
                 entry if it is stopped with SIGTERM"
            )),
            None => {}
        }
        if log.is_torn && state == EtcdState::Stopped {
            warnings.push("etcd's WAL ends with an incomplete write, which is left out".into());
        }
        let term = log.hard_state.term.max(entries.last().map_or(applied.term, |last| last.term));
        let vote = log.hard_state.vote.filter(|_| term == log.hard_state.term);
        let hard_state = HardState { term, vote, commit: log.hard_state.commit.max(applied.index) };
        Ok(Continuation { hard_state, entries, warnings })
    }

    /// Converts an error of the bbolt reader, whose own messages refer to a snapshot file.
    pub(crate) fn error(&self, error: read::Error) -> ImportError {
        let problem = match error {
            read::Error::Corrupt(problem) | read::Error::Inconsistent(problem) => problem,
            read::Error::LostVersion { problem, revision } => {
                return ImportError::LostVersion { path: self.path.clone(), problem, revision };
            }
            error => error.to_string(),
        };
        ImportError::Damaged(self.path.clone(), problem)
    }

    /// Returns the major and the minor cluster version, if the file is readable and has one.
    pub(crate) fn cluster_version(&self) -> Option<[u64; 2]> {
        minor_version(&self.read_state().ok()?.cluster_version).try_into().ok()
    }

    /// Returns the first of `entries` whose outcome in this `version` of etcd is unknown, and the reason.
    fn find_ambiguity(
        &self,
        entries: &[Entry],
        version: &[u64],
    ) -> Result<Option<(u64, Ambiguity)>, ImportError> {
        let read_at = |buffer: &mut [u8], offset: u64| self.read_at(buffer, offset);
        Database::open(&read_at, self.len, true)
            .and_then(|database| ambiguity::find(&database, entries, version))
            .map_err(|error| self.error(error))
    }

    pub(crate) fn read_state(&self) -> Result<StoredState, ImportError> {
        let read_at = |buffer: &mut [u8], offset: u64| self.read_at(buffer, offset);
        let state =
            Database::open(&read_at, self.len, true).and_then(|database| StoredState::read(&database));
        let state = state.map_err(|error| self.error(error))?;
        if minor_version(&state.storage_version)[..] > STORAGE_VERSION_MAX[..] {
            return Err(ImportError::Version(self.path.clone(), state.storage_version));
        } else if state.applied.index > 0 && state.applied.term == 0 {
            return Err(ImportError::Version(self.path.clone(), "3.4 or older".into()));
        }
        Ok(state)
    }
}

/// Returns the first two numbers of a version such as `3.6.0`, or none if the text is empty.
fn minor_version(version: &str) -> Vec<u64> {
    version.split('.').take(2).flat_map(str::parse).collect()
}

/// The size of a database, and the rows that describe its place in the cluster.
pub(crate) struct StoredState {
    pub size_bytes: u64,
    pub applied: EntryId,
    storage_version: String,
    /// The lowest version of etcd among the members, or an empty string if it has not been recorded.
    pub cluster_version: String,
    pub conf_state: Option<ConfState>,
    pub members: Vec<Member>,
    pub removed: Vec<MemberId>,
    pub is_downgrading: bool,
}

#[derive(Deserialize)]
struct ConfStateJson {
    voters: Option<Vec<u64>>,
    learners: Option<Vec<u64>>,
}

#[derive(Deserialize)]
struct DowngradeJson {
    enabled: bool,
}

impl StoredState {
    fn read(database: &Database<'_>) -> Result<StoredState, read::Error> {
        let malformed = |what: &str| read::Error::Corrupt(format!("{what} is malformed"));
        let meta = database.rows("meta")?;
        let number = |name: &str| match meta.get(name.as_bytes()) {
            None => Ok(0),
            Some(value) => {
                let number = value[..].try_into().ok().map(u64::from_be_bytes);
                number.filter(|number| *number <= NUMBER_MAX).ok_or_else(|| malformed(name))
            }
        };
        let conf_state =
            meta.get(&b"confState"[..]).map(|json| serde_json::from_slice::<ConfStateJson>(json));
        let ids = |ids: Option<Vec<u64>>| ids.into_iter().flatten().map(MemberId);
        let conf_state = conf_state.transpose().map_err(|_| malformed("confState"))?;
        let cluster = database.rows("cluster")?;
        let downgrade = cluster.get(&b"downgrade"[..]);
        let downgrade = downgrade.map(|json| serde_json::from_slice::<DowngradeJson>(json)).transpose();
        let parse_id =
            |key: &[u8]| u64::from_str_radix(str::from_utf8(key).ok()?, 16).ok().filter(|id| *id != 0);
        let member = |(key, json): (Vec<u8>, Vec<u8>)| {
            let member = Member::from(serde_json::from_slice::<MemberJson>(&json).ok()?);
            (parse_id(&key) == Some(member.id.0)).then_some(member)
        };
        let members: Option<Vec<Member>> = database.rows("members")?.into_iter().map(member).collect();
        let removed: Option<Vec<MemberId>> =
            database.rows("members_removed")?.keys().map(|key| parse_id(key).map(MemberId)).collect();
        let text =
            |row: Option<&Vec<u8>>| row.map_or_else(String::new, |text| String::from_utf8_lossy(text).into());
        Ok(StoredState {
            size_bytes: database.size_bytes(),
            applied: EntryId { index: number("consistent_index")?, term: number("term")? },
            storage_version: text(meta.get(&b"storageVersion"[..])),
            cluster_version: text(cluster.get(&b"clusterVersion"[..])),
            conf_state: conf_state.map(|json| ConfState::new(ids(json.voters), ids(json.learners))),
            members: members.ok_or_else(|| malformed("the bucket members"))?,
            removed: removed.ok_or_else(|| malformed("the bucket members_removed"))?,
            is_downgrading: downgrade.map_err(|_| malformed("downgrade"))?.is_some_and(|json| json.enabled),
        })
    }

    /// Returns the first two numbers of the cluster version, or none if it has not been recorded.
    pub(crate) fn version(&self) -> Vec<u64> {
        minor_version(&self.cluster_version)
    }

    /// Returns whether a member of the cluster may still serve the v2 API.
    ///
    /// The cluster version comes first. etcd 3.5 maintains it, but ignores the storage version, which can
    /// therefore be left from a snapshot of a newer release.
    pub(super) fn may_serve_v2(&self) -> bool {
        let version =
            if self.cluster_version.is_empty() { &self.storage_version } else { &self.cluster_version };
        minor_version(version)[..] < V2_REMOVED_VERSION[..]
    }

    pub(super) fn has_listed(&self, id: MemberId) -> bool {
        self.removed.contains(&id) || self.members.iter().any(|member| member.id == id)
    }
}

/// The part of etcd's log that its database lacks.
pub(crate) struct Continuation {
    pub hard_state: HardState,
    /// The converted entries.
    pub entries: Vec<Entry>,
    pub warnings: Vec<String>,
}

/// The reason why etcd's WAL does not continue its database.
#[derive(Debug, thiserror::Error)]
enum TailError {
    #[error("it disagrees with the database about the committed entry {0}")]
    Disagrees(u64),
    #[error("entry {index} does not continue entry {after}")]
    Gap { index: u64, after: u64 },
    #[error("entries up to {commit} are committed, but the data ends at entry {last}")]
    EndsEarly { commit: u64, last: u64 },
}

/// Returns the entries that continue the database, which is at `applied`, or describes why some are missing.
fn tail(log: &EtcdLog, applied: EntryId) -> Result<&[EtcdEntry], TailError> {
    let commit = log.hard_state.commit;
    let mut tail = &log.entries[log.entries.partition_point(|entry| entry.id.index <= applied.index)..];
    if log.term_at(applied.index).is_some_and(|term| term != applied.term) {
        if commit >= applied.index {
            return Err(TailError::Disagrees(applied.index));
        }
        // The database is ahead of the WAL, and these entries are from a leader that was replaced.
        tail = &[];
    }
    let mut last = applied;
    for entry in tail {
        if entry.id.index != last.index + 1 || entry.id.term < last.term {
            return Err(TailError::Gap { index: entry.id.index, after: last.index });
        }
        last = entry.id;
    }
    if commit > last.index {
        return Err(TailError::EndsEarly { commit, last: last.index });
    }
    Ok(tail)
}
