//! Reads and checks the files of an etcd member, and decides what to import. Nothing here writes.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use datadir::{DataDirError, ETCD_DATABASE, ETCD_WAL, GUARD, etcd_segments, list};
use engine::checkpoint_meta::IndexedConfState;
use engine::membership::{ClusterAttributes, Founding, MemberChange, MemberRow};
use engine::types::Member;
use net::pb;
use raft::{ConfState, MemberId};
use recovery::snapshot_file::read::{self, Database};
use recovery::snapshot_file::restore::{RestorePlan, import_founding};
use rustix::fs::{FlockOperation, SeekFrom, fcntl_lock, seek};
use rustix::io::Errno;
use serde::Deserialize;
use serde_json::Value;
use storage::wal::{Entry, EntryId, HardState, Identity};

use super::ambiguity::{self, Ambiguity};
use super::entry::{
    ApplyLimits, Effect, MEMBERSHIP_CHANGE, MemberJson, effect_of, membership_change, v2_request,
};
use super::messages::{ConfChange, RaftSnapshot, SnapFile};
use super::pinned::PinnedPages;
use super::wal::{EtcdEntry, EtcdLog, NUMBER_MAX, ResumePoint, SnapshotRecord, WalPosition, segment_number};
use crate::error::ImportError;
use crate::handover::Paths;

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
        let file = File::open(&path).map_err(failed)?;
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
    cluster_version: String,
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
    fn may_serve_v2(&self) -> bool {
        let version =
            if self.cluster_version.is_empty() { &self.storage_version } else { &self.cluster_version };
        minor_version(version)[..] < V2_REMOVED_VERSION[..]
    }

    fn has_listed(&self, id: MemberId) -> bool {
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

/// The contents of the WAL that an import writes.
pub(crate) struct ImportedLog {
    pub identity: Identity,
    /// The entry before the first one. It is not after the store's checkpoint.
    pub boundary: EntryId,
    /// Raft's configuration, as of the checkpoint or a later entry.
    pub members: IndexedConfState,
    pub hard_state: HardState,
    pub entries: Vec<Entry>,
}

/// The state of an etcd member, in Kontiki's terms.
pub(crate) struct EtcdMember {
    pub identity: Identity,
    /// The bbolt file that holds the state as of `applied`.
    pub database: DatabaseFile,
    pub applied: EntryId,
    /// etcd's cluster version, or an empty string if the database has none.
    pub cluster_version: String,
    /// The voters and learners as of `applied`.
    pub conf_state: ConfState,
    /// The current and the removed members as of `applied`.
    pub member_rows: Vec<MemberRow>,
    pub hard_state: HardState,
    /// The converted entries after `applied`.
    pub entries: Vec<Entry>,
    /// The point from which a store that is built from `database` can follow the WAL, unless that lacks `applied`.
    pub resume: Option<ResumePoint>,
    /// A message for each part of etcd's data that is corrected or left out.
    pub warnings: Vec<String>,
}

impl EtcdMember {
    /// Reads and checks the member's WAL and the metadata in its database.
    pub(crate) fn read(
        paths: &Paths,
        limits: ApplyLimits,
        state: EtcdState,
    ) -> Result<EtcdMember, ImportError> {
        let (snap, wal, default_wal) =
            (&paths.member.join(GUARD), &paths.etcd_wal, paths.member.join(ETCD_WAL));
        if default_wal.canonicalize().ok() != wal.canonicalize().ok()
            && !etcd_segments(&default_wal)?.is_empty()
            && !etcd_segments(wal)?.is_empty()
        {
            return Err(ImportError::TwoWals(wal.clone(), default_wal));
        }
        let segments = open_segments(wal, state)?;
        let mut database = DatabaseFile::open(snap.join(ETCD_DATABASE), state)?;
        let mut stored = database.read_state()?;
        let log = read_log(segments, EtcdLog::default(), None, stored.applied.index)?;
        let damaged = |problem: String| ImportError::Damaged(wal.to_owned(), problem);
        let identity = log.identity.ok_or_else(|| damaged("it does not name its member".into()))?;

        // etcd records a snapshot from the leader in its WAL before it renames the received file to `db`.
        let recorded = newest_snapshot(&log, log.hard_state.commit).id.index;
        let received = snap.join(format!("{recorded:016x}.snap.db"));
        if recorded > stored.applied.index && received.exists() {
            database = DatabaseFile::open(received, state)?;
            stored = database.read_state()?;
        }
        let applied = stored.applied;
        let mut warnings = Vec::new();
        match check_v2_store(snap, wal, &log, limits) {
            Err(ImportError::V2Data(path)) if !stored.may_serve_v2() => warnings.push(format!(
                "left out the data of the v2 API in {}, which etcd no longer served",
                path.display()
            )),
            // A `.snap` file holds nothing else that the import needs.
            Err(ImportError::Damaged(..)) if !stored.may_serve_v2() => {}
            outcome => outcome?,
        }
        let Continuation { hard_state, entries, warnings: more } =
            database.continuation(&stored, &log, wal, limits, state)?;
        warnings.extend(more);
        let conf_state = check_membership(&stored, &log, &database.path)?;
        warnings.extend(correct_learner_flags(&mut stored.members, &conf_state));

        let members = stored.members.into_iter().map(MemberRow::Member);
        let member_rows = members.chain(stored.removed.into_iter().map(MemberRow::Removed)).collect();
        Ok(EtcdMember {
            identity,
            database,
            applied,
            cluster_version: stored.cluster_version,
            conf_state,
            member_rows,
            hard_state,
            entries,
            resume: log.resume_point(applied, applied),
            warnings,
        })
    }

    /// Returns the size of the converted entries in bytes, which is about what they add to the store.
    pub(crate) fn entry_bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.data.len() as u64).sum()
    }

    /// Returns whether the database has an entry of a leader. Those with which a cluster is founded or restored have term 1.
    pub(crate) fn has_had_leader(&self) -> bool {
        self.applied.term > 1
    }

    /// Returns Raft's configuration as of `applied`.
    pub(crate) fn members(&self) -> IndexedConfState {
        IndexedConfState { conf_state: self.conf_state.clone(), index: self.applied.index }
    }

    /// Returns the rows of the table of members, for the store in `plan`.
    pub(crate) fn membership_rows(&self, plan: &RestorePlan<'_>) -> Result<Vec<MemberRow>, ImportError> {
        let attributes =
            ClusterAttributes { founding: Some(self.founding(plan)?), ..ClusterAttributes::default() };
        Ok([&[MemberRow::Cluster(attributes)], self.member_rows.as_slice()].concat())
    }

    /// Returns the log that continues a store which is built from the database.
    pub(crate) fn log(&self) -> ImportedLog {
        let EtcdMember { identity, applied, hard_state, .. } = *self;
        ImportedLog {
            identity,
            boundary: applied,
            members: self.members(),
            hard_state,
            entries: self.entries.clone(),
        }
    }

    /// Returns the founding that the member gets when it is imported with the store in `plan`.
    pub(crate) fn founding(&self, plan: &RestorePlan<'_>) -> Result<Founding, ImportError> {
        let last = self.entries.last().map_or(self.applied, Entry::id);
        import_founding(plan, self.identity.cluster, last).map_err(|error| self.database.error(error))
    }
}

/// Opens the segments in order, and checks that an etcd that must have stopped holds no lock on them.
///
/// The lock on the database is not enough, because a running etcd replaces that file when it defragments.
pub(crate) fn open_segments(wal: &Path, state: EtcdState) -> Result<Vec<(PathBuf, File)>, ImportError> {
    let mut segments = Vec::new();
    for path in etcd_segments(wal)? {
        let file = File::open(&path).map_err(|error| DataDirError::Io(path.clone(), "open", error))?;
        let locked = match state {
            EtcdState::Stopped => fcntl_lock(&file, FlockOperation::NonBlockingLockShared),
            EtcdState::Running => Ok(()),
        };
        match locked {
            Ok(()) => segments.push((path, file)),
            Err(Errno::AGAIN | Errno::ACCESS) => {
                return Err(DataDirError::Locked(wal.to_owned(), None).into());
            }
            Err(error) => return Err(DataDirError::Io(path, "lock", error.into()).into()),
        }
    }
    if segments.is_empty() { Err(ImportError::WalMissing(wal.to_owned())) } else { Ok(segments) }
}

/// Adds the WAL to `log`, from `start` on if that is given. Of the entries up to `applied`, only membership changes and v2
/// requests keep their payload.
pub(crate) fn read_log(
    mut segments: Vec<(PathBuf, File)>,
    mut log: EtcdLog,
    start: Option<WalPosition>,
    applied: u64,
) -> Result<EtcdLog, ImportError> {
    let keeps_data =
        |index, kind, data: &[u8]| index > applied || kind == MEMBERSHIP_CHANGE || v2_request(data).is_some();
    segments.retain(|(path, _)| start.is_none_or(|start| segment_number(path) >= start.segment));
    let (mut contents, count) = (Vec::new(), segments.len());
    for (position, (path, file)) in segments.into_iter().enumerate() {
        let number = segment_number(&path);
        let offset = start.filter(|start| start.segment == number).map_or(0, |start| start.offset as usize);
        let failed = |error| DataDirError::Io(path.clone(), "read", error);
        let segment = read_written(&file, offset, &mut contents).map_err(failed)?;
        log.read_segment((number, offset), segment, position + 1 == count, keeps_data)
            .map_err(|damage| ImportError::Damaged(path, damage.to_string()))?;
    }
    Ok(log)
}

/// Reads `file` from `offset` on into the same place of `buffer`, and returns the buffer up to the end of the file's data.
/// The space that etcd has only preallocated is left out, if the file system reports it as a hole.
fn read_written<'b>(file: &File, offset: usize, buffer: &'b mut Vec<u8>) -> io::Result<&'b [u8]> {
    let mut end = 0;
    loop {
        match seek(file, SeekFrom::Data(end)).and_then(|data| seek(file, SeekFrom::Hole(data))) {
            Ok(hole) if hole > end => end = hole,
            Err(Errno::NXIO) => break,
            _ => {
                end = file.metadata()?.len();
                break;
            }
        }
    }
    let end = end as usize;
    if buffer.len() < end {
        // The pages of a new buffer are not touched before `offset`.
        *buffer = vec![0; end];
    }
    file.read_exact_at(&mut buffer[offset.min(end)..end], offset as u64)?;
    Ok(&buffer[..end])
}

/// Returns the newest snapshot record at or below `index`, or the position before the first entry.
fn newest_snapshot(log: &EtcdLog, index: u64) -> SnapshotRecord {
    let records = log.snapshots.iter().filter(|record| record.id.index <= index);
    records.max_by_key(|record| record.id.index).cloned().unwrap_or_default()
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

/// Returns Raft's configuration, after checking that the `members` bucket has the same IDs. The bucket's
/// learner flags do not count, because etcd 3.5 can fail to record a promotion there.
///
/// Raft's configuration is the row `confState`. However, `etcdutl snapshot restore` leaves the old cluster's
/// row in place until the next change. If there has been none, the newest snapshot record counts as well. If
/// both have the bucket's IDs, the one with fewer learners is the newer, because etcd never demotes a voter.
fn check_membership(stored: &StoredState, log: &EtcdLog, path: &Path) -> Result<ConfState, ImportError> {
    let ids = |is_learner| {
        let members = stored.members.iter().filter(move |member| member.is_learner == is_learner);
        members.map(|member| member.id)
    };
    let listed = ConfState::new(ids(false), ids(true));
    let snapshot = newest_snapshot(log, stored.applied.index);
    let changes = || {
        let indexes = snapshot.id.index + 1..=stored.applied.index;
        log.entries
            .iter()
            .filter(move |entry| entry.kind == MEMBERSHIP_CHANGE && indexes.contains(&entry.id.index))
    };
    // A change that names a member of which the database has no trace was rejected.
    let has_changed = changes().any(|entry| {
        pb::decode(&entry.data).is_ok_and(|change: ConfChange| stored.has_listed(MemberId(change.member)))
    });
    // etcd 3.5 rewrites the row while it replays its log. If it is killed then, the row can lack a promotion
    // that the bucket has.
    let lacks_promotion = |conf_state: &ConfState| {
        changes().any(|entry| {
            matches!(membership_change(&entry.data), Ok(MemberChange::Promote(id))
                if listed.is_voter(id) && conf_state.is_learner(id))
        })
    };
    let all_ids = |conf_state: &ConfState| {
        let mut ids = [&conf_state.voters[..], &conf_state.learners[..]].concat();
        ids.sort();
        ids
    };
    let configured = stored.conf_state.as_ref().unwrap_or(&snapshot.conf_state);
    let newest = [Some(configured), (!has_changed).then_some(&snapshot.conf_state)]
        .into_iter()
        .flatten()
        .filter(|conf_state| all_ids(conf_state) == all_ids(&listed) && !lacks_promotion(conf_state))
        .min_by_key(|conf_state| conf_state.learners.len());
    if let Some(conf_state) = newest {
        return Ok(conf_state.clone());
    }
    let describe = |conf_state: &ConfState| {
        let hex = |ids: &[MemberId]| ids.iter().map(|id| format!("{:x}", id.0)).collect::<Vec<_>>().join(" ");
        format!("voters [{}], learners [{}]", hex(&conf_state.voters), hex(&conf_state.learners))
    };
    Err(ImportError::Membership {
        path: path.to_owned(),
        listed: describe(&listed),
        configured: describe(configured),
    })
}

/// Gives `members` the roles that they have in `conf_state`, and returns a message for each one that changes.
fn correct_learner_flags(members: &mut [Member], conf_state: &ConfState) -> Vec<String> {
    let role = |is_learner| if is_learner { "learner" } else { "voter" };
    let mut warnings = Vec::new();
    for member in members {
        let is_learner = conf_state.is_learner(member.id);
        if member.is_learner != is_learner {
            warnings.push(format!(
                "etcd's database lists member {:x} as a {}, but the import makes it a {}, as in Raft's \
                 configuration",
                member.id,
                role(member.is_learner),
                role(is_learner)
            ));
            member.is_learner = is_learner;
        }
    }
    warnings
}

/// Checks that the v2 store holds only etcd's own metadata. That store is not in the database, but in the
/// newest `.snap` file and in the later entries of the log.
fn check_v2_store(snap: &Path, wal: &Path, log: &EtcdLog, limits: ApplyLimits) -> Result<(), ImportError> {
    let v2_index = check_v2_snapshot(snap, log)?;
    let is_v2_write = |entry| matches!(Effect::of(entry, limits), Ok(Effect::V2Write));
    let v2_entries = log.entries.iter().filter(|entry| v2_request(&entry.data).is_some());
    if v2_entries.filter(|entry| entry.id.index > v2_index).any(is_v2_write) {
        return Err(ImportError::V2Data(wal.to_owned()));
    }
    Ok(())
}

/// Checks that the v2 store in the newest `.snap` file holds only etcd's own metadata. Returns the index of
/// that snapshot, or zero if there is none.
///
/// etcd writes the file before it records the snapshot in its WAL. An unreadable file that `log` does not
/// mention is therefore an incomplete write, and is skipped.
fn check_v2_snapshot(snap: &Path, log: &EtcdLog) -> Result<u64, ImportError> {
    let index_of = |name: &str| u64::from_str_radix(name.strip_suffix(".snap")?.split_once('-')?.1, 16).ok();
    let mut files: Vec<_> =
        list(snap)?.into_iter().filter_map(|name| Some((index_of(&name)?, name))).collect();
    files.sort();
    for (index, name) in files.into_iter().rev() {
        let path = snap.join(name);
        let file = fs::read(&path).map_err(|error| DataDirError::Io(path.clone(), "read", error))?;
        return match decode_v2_store(&file) {
            None if !log.snapshots.iter().any(|snapshot| snapshot.id.index == index) => continue,
            None => Err(ImportError::Damaged(path, "it is malformed or has a wrong checksum".into())),
            Some(store) if has_v2_data(&store) => Err(ImportError::V2Data(path)),
            Some(_) => Ok(index),
        };
    }
    Ok(0)
}

fn decode_v2_store(file: &[u8]) -> Option<Value> {
    let SnapFile { checksum, snapshot } = pb::decode(file).ok()?;
    if checksum != crc32c::crc32c(&snapshot) {
        return None;
    }
    let RaftSnapshot { v2_store, position: _ } = prost::Message::decode(snapshot).ok()?;
    match &v2_store[..] {
        [] => Some(Value::Null),
        json => serde_json::from_slice(json).ok(),
    }
}

/// The directory `/0` holds the membership. `/2` holds v2 auth, and keeps its subdirectories when it is empty.
fn has_v2_data(store: &Value) -> bool {
    fn children(node: &Value) -> impl Iterator<Item = (&String, &Value)> {
        node["Children"].as_object().into_iter().flatten()
    }
    children(&store["Root"]).any(|(name, node)| match name.as_str() {
        "0" => false,
        "2" => children(node).any(|(_, child)| children(child).next().is_some()),
        _ => children(node).next().is_some(),
    })
}
