//! Opens a data directory and builds the [`Replica`].
//!
//! Opening installs a received Raft snapshot if there is one. It then reads the newest checkpoint of the
//! index, the history that the checkpoint refers to, and the WAL. It blocks on the disk, but needs no keys:
//! only the metadata tables, the one unfinished chunk of the history, and the WAL. The replica's first
//! iterations apply the WAL entries after the checkpoint, and the index is preloaded for them while the WAL is
//! read.

mod repair;

use std::collections::BTreeSet;
use std::fs::File;
use std::time::Instant;

use raft::{
    ConfState, Entry, HardState, LogIndex, MemberId, Raft, RecoveryTarget, RestoreError, Restored, Term,
};
use storage::deletion::{self, Evidence};
use storage::disk::{Disk, DiskError, FileName};
use storage::pager::{self, PagerError};
use storage::seeded;
use storage::wal::recover::{RecoverError, RecoveryStatus, Voters};
use storage::wal::{self, EntryId, Recovered};

use super::cache_miss::CacheLoader;
use super::catch_up::WalReader;
use super::health::Health;
use super::log::{self, RaftLog};
use super::markers::{self, Markers};
use super::peers::Peers;
use super::retention::Retention;
use super::shared::SharedState;
use super::snapshot::repair::Repair;
use super::snapshot::send::SnapshotSender;
use super::{Config, Integrity, Leases, Membership, NoOtherVoter, Replica, Space, WritableStore, Writes};
use crate::auth::tokens::Tokens;
use crate::auth::{self, Auth};
use crate::checkpoint_meta::{CheckpointMeta, IndexedConfState};
use crate::lease::record::{self, Lease};
use crate::membership::record::{CLUSTER_KEY, MemberRow};
use crate::membership::version::TooOld;
use crate::membership::{ClusterMembers, change};
use crate::mvcc::growth::{self, GrowthTable};
use crate::mvcc::history::directory::ChunkInfo;
use crate::mvcc::history::{self, History};
use crate::mvcc::index::table::Table;
use crate::mvcc::index::{self, Index, Root};
use crate::mvcc::reclaim::{self, Reclaim, ReclaimCheckpoint};
use crate::mvcc::store::{self, Store, StoreState};
use crate::quarantine;
use crate::request::AlarmKind;
use crate::snapshot::builder::BuildError;
use crate::snapshot::transfer::install;
use crate::types::{LeaseId, Seq};

pub use repair::open_or_repair;
pub use repair::{check_formats, read_members, recover_without_index};

/// The reason why a data directory cannot be opened. Each message is meant for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The WAL cannot be read or written, or is corrupt.
    #[error("{0}")]
    Wal(RecoverError),
    /// The index file cannot be opened, or is corrupt.
    #[error("{0}")]
    Index(PagerError),
    /// The history files cannot be opened, or are corrupt.
    #[error("{0}")]
    History(history::HistoryError),
    /// The index or the history has lost data. The text names the file.
    #[error("{0}")]
    Corrupt(String),
    /// The WAL, the index and the history do not belong together, or contain data that this version cannot
    /// decode.
    #[error("{0}")]
    Mismatch(String),
    /// The Raft state in the WAL is inconsistent.
    #[error("cannot restore the Raft state from the WAL: {0}")]
    Raft(RestoreError),
    /// A Raft snapshot received from the leader cannot be installed.
    #[error("{0}")]
    Snapshot(BuildError),
    /// The files that record a repair cannot be read or written.
    #[error("cannot quarantine the damaged index and history: {0}")]
    Quarantine(DiskError),
    /// A marker cannot be read or removed.
    #[error("{0}")]
    Marker(DiskError),
    /// The member has founded a second cluster by accident, and must stay stopped.
    #[error(
        "this member lost its data and founded a new cluster, but its old cluster still exists. Move the data \
         directory away to rejoin the old cluster, or start with --force-new-cluster to keep the new one"
    )]
    Refounded,
    /// An earlier process has ended with a [divergence](super::Fatal::is_divergence).
    #[error("the log or the data of this member conflicts with the leader's")]
    Diverged,
    /// The data is damaged again after [`Config::repairs_max`] repairs.
    #[error(
        "{reason}. This member has been repaired {repairs} times without running for an hour in between, so \
         its disk or its memory is probably failing. Move the member to other hardware with `etcdctl member \
         remove` and `etcdctl member add`, or delete the files `member/repaired.*` to allow another repair"
    )]
    TooManyRepairs {
        /// The error that revealed the latest damage.
        reason: String,
        /// The number of recent repairs.
        repairs: usize,
    },
    /// [`Config::has_lost_data`] is set for the only voter of a cluster.
    #[error("{0}")]
    NoOtherVoter(NoOtherVoter),
    /// The data directory has a cluster version that this release does not support.
    #[error("{0}")]
    TooOld(TooOld),
    /// The member has run before, but has neither a checkpoint nor an entry, and cannot start as a new one.
    #[error(
        "the WAL has lost all its entries and index.db has no checkpoint, so there is nothing to start from"
    )]
    LogLost,
}

impl Error {
    /// Returns whether the index or the history is corrupt, unreadable, truncated or missing. A Raft snapshot
    /// from another member repairs such *damage*.
    pub fn is_damage(&self) -> bool {
        match self {
            Error::Index(error) | Error::Snapshot(BuildError::Index(error)) => error.is_damage(),
            Error::History(error) => error.is_damage(),
            // A gap means that the index has lost the checkpoint from which the WAL continues.
            Error::Corrupt(_) | Error::Wal(RecoverError::Gap { .. } | RecoverError::IndexBehind { .. }) => {
                true
            }
            Error::Quarantine(_) | Error::Marker(_) | Error::Refounded | Error::TooManyRepairs { .. } => {
                false
            }
            Error::Wal(_) | Error::Mismatch(_) | Error::Raft(_) | Error::Snapshot(_) => false,
            Error::NoOtherVoter(_) | Error::TooOld(_) | Error::LogLost | Error::Diverged => false,
        }
    }

    /// Returns whether some file of the member has lost data. That includes [damage](Error::is_damage).
    pub fn is_data_loss(&self) -> bool {
        match self {
            Error::Wal(error) => error.is_damage(),
            error => error.is_damage() || matches!(error, Error::Raft(_) | Error::LogLost),
        }
    }

    /// Returns whether the cause is a full disk. Nothing is lost in that case, and opening can be retried
    /// once there is free space.
    pub fn is_full(&self) -> bool {
        match self {
            Error::Snapshot(BuildError::DiskFull) => true,
            Error::Wal(RecoverError::Disk(error))
            | Error::Quarantine(error)
            | Error::Marker(error)
            | Error::Index(PagerError::Disk(error))
            | Error::History(history::HistoryError::Disk(error))
            | Error::Snapshot(BuildError::Disk(error)) => error.is_full(),
            _ => false,
        }
    }
}

/// An opened replica, and the findings to report to the operator.
pub struct OpenedReplica {
    /// The replica. If it is the only voter, it becomes the leader as soon as its first WAL blocks are
    /// durable.
    pub replica: Replica,
    /// Messages to log as warnings.
    pub warnings: Vec<String>,
    /// Whether the data directory had no WAL, so that the member is new.
    pub is_new: bool,
    /// The reason why a received Raft snapshot was discarded, if one was.
    pub discarded: Option<BuildError>,
    /// The number of WAL entries after the checkpoint, which are applied again.
    pub replayed: u64,
    /// The error that revealed the damage, if the member's data is quarantined.
    pub damage: Option<String>,
    /// Whether a Raft snapshot or a rebuilt store has just replaced quarantined data.
    pub was_repaired: bool,
}

impl OpenedReplica {
    /// Returns the store at the checkpoint, for a tool that does not run the replica.
    pub fn into_store(self) -> WritableStore {
        self.replica.shared.store
    }
}

/// Opens the data directory on `disk`, or initializes it if it is empty. Quarantined data is opened like any
/// other, so this is the function for offline tools. A server calls [`open_or_repair`].
///
/// `mapping` opens the index file for memory mapping. Pass it only on file systems where writes are visible
/// through a mapping. `nonce` is a random number that identifies this process run.
///
/// # Errors
///
/// Returns an error if a file cannot be read or written, is corrupt, or does not match the other files. See
/// [`Error::is_full`] for the case that can be retried.
pub fn open(
    mut config: Config,
    disk: &mut dyn Disk,
    mapping: Option<&dyn Fn() -> std::io::Result<File>>,
    nonce: u64,
    now: Instant,
) -> Result<OpenedReplica, Error> {
    let mut warnings = Vec::new();
    let mut discarded = None;
    config.raft.nonce = nonce;
    let installed = match install::install(disk, config.index_limits) {
        Err(error) if error.is_unusable_snapshot() => {
            install::discard(disk).map_err(Error::Snapshot)?;
            discarded = Some(error);
            None
        }
        installed => installed.map_err(Error::Snapshot)?,
    };
    warnings.extend(
        installed.map(|index| format!("installed a Raft snapshot from the leader, up to entry {index}")),
    );
    warnings.extend(
        discarded.as_ref().map(|error| {
            format!("{error}; discarded the received snapshot, and the leader will send it again")
        }),
    );
    if config.has_served && pager::is_blank(disk).map_err(Error::Index)? {
        check_wal_replaces_store(&config, disk)?;
        warnings.push("index.db is missing, empty or zeroed, and is rebuilt from the Raft log".into());
    }
    let mut opened = pager::open(disk, mapping, config.index_limits).map_err(Error::Index)?;
    if config.locks_index {
        opened.writer.lock_frames();
    }
    warnings.extend(
        opened
            .fallback_reason
            .as_ref()
            .map(|error| format!("the newest checkpoint is unusable, so the previous one is used: {error}")),
    );
    let checkpoint =
        CheckpointMeta::from_index(&opened).map_err(|error| Error::Mismatch(error.to_string()))?;
    let OpenedStore { mut store, loader, leases, members } =
        open_store(&config, disk, opened.writer, checkpoint)?;
    let applied = checkpoint.map_or(EntryId::default(), |meta| meta.applied);
    // The first entry of a log adds a member, and a snapshot includes the members.
    if applied.index > 0 && store.members().is_empty() {
        return Err(Error::Mismatch(
            "cannot open index.db: it lists no members, so another version of kontiki wrote it. Use that \
             version, or restore a snapshot"
                .into(),
        ));
    }
    let mut recovered = store.pages_mut().preload_during(|begin_preload| {
        let recovered = recover(&config, disk, applied, members.as_ref(), begin_preload);
        let replayed = recovered.as_ref().map_or(0, |recovered| recovered.entries.len());
        (recovered, replayed)
    })?;
    if config.has_lost_data && !recovered.has_unknown_loss() {
        if newest_voters(&config, &recovered, members.clone())? == Voters::Single {
            return Err(Error::NoOtherVoter(NoOtherVoter));
        }
        recovered.mark_unknown_loss();
    }
    seeded!(RepairDropsEntries && quarantine::records(disk).is_ok_and(|all| !all.is_empty()), {
        recovered.entries.clear();
        recovered.hard_state.commit = applied.index;
    });
    warnings.extend(recovered.warnings.iter().cloned());
    let newest = newest_conf(&recovered, members)?;
    // The WAL alone must be enough to tell the configuration, in case the index is damaged later.
    recovered.conf_state = newest.as_ref().map(IndexedConfState::encode);
    // A peer may lack the last entries of the checkpoint. One more entry serves as the start of the log.
    let has_peers = newest.as_ref().is_some_and(|newest| newest.conf_state.members().count() > 1);
    let older_count = if has_peers { config.raft.kept_entries_max.saturating_add(1) } else { 0 };
    let older = recovered.read_older_entries(disk, older_count);
    let (raft, conf_index) = open_raft(&config, disk, (&older, &recovered), applied, newest)?;
    // The only voter writes history only for entries of its own log. If that is gone, the history is the last
    // copy.
    let starts_empty = recovered.last().index == 0 && raft.conf_state().voters == [config.member];
    if starts_empty && config.has_served && history_bytes(disk).map_err(Error::Index)? > Some(0) {
        return Err(Error::LogLost);
    }
    // The index, the history and the WAL are now known to belong together. No history or WAL file may be
    // deleted or created before this point.
    match recovered.status {
        RecoveryStatus::Intact => {
            store.history().remove_unreferenced_segments(disk).map_err(Error::History)?
        }
        RecoveryStatus::Recovering { .. } => {
            let kept = store.history_mut().keep_unreferenced_records(disk, recovered.loss.is_new());
            kept.map_err(|error| Error::History(history::HistoryError::Disk(error)))?;
        }
    }
    remove_short_reserve(disk, config.reserve_bytes)?;
    let state = RestoredState { recovered, applied, raft, conf_index, store, loader, leases };
    Ok(OpenedReplica { warnings, discarded, ..start(config, disk, state, nonce, now)? })
}

/// Returns whether the index is missing or blank although there is a history. Cutting the WAL would then
/// destroy the evidence that the history holds more than the WAL.
///
/// # Errors
///
/// Returns an error if the index cannot be read.
pub fn has_history_without_index(disk: &mut dyn Disk) -> Result<bool, PagerError> {
    Ok(history_bytes(disk)?.is_some() && pager::is_blank(disk)?)
}

/// Returns the total length of the history files, or `None` if there are none.
fn history_bytes(disk: &mut dyn Disk) -> Result<Option<u64>, PagerError> {
    let files = disk.list().map_err(PagerError::Disk)?;
    let lengths = files.iter().filter(|(file, _)| matches!(file, FileName::History(_))).map(|(_, len)| *len);
    Ok(lengths.reduce(u64::saturating_add))
}

/// Checks that the WAL holds every entry, because opening a blank index initializes it and deletes the
/// history.
fn check_wal_replaces_store(config: &Config, disk: &mut dyn Disk) -> Result<(), Error> {
    history::check_format(disk).map_err(Error::History)?;
    let mut is_last_copy = has_history_without_index(disk).map_err(Error::Index)?;
    seeded!(DiscardFilesWithoutIndex, is_last_copy = false);
    match recover(config, disk, EntryId::default(), None, &|| ()) {
        // An earlier start may already have recorded that the WAL lacks entries.
        Ok(wal) if !is_last_copy || (wal.status == RecoveryStatus::Intact && !wal.fresh) => {
            return Ok(());
        }
        Ok(_) => {}
        Err(error) if error.is_damage() => return Err(error),
        // The missing index is the greater loss, so it is the one to report.
        Err(Error::Wal(error)) if is_last_copy && error.is_damage() => {}
        Err(error) => return Err(error),
    }
    Err(Error::Corrupt(
        "index.db is missing, empty or zeroed, and the WAL does not hold all entries of the history".into(),
    ))
}

/// The parts of a replica that have been restored from the data directory.
struct RestoredState {
    recovered: Recovered,
    /// The last entry that counts as applied. The Raft log may begin before it.
    applied: EntryId,
    raft: Raft,
    /// The index of the newest change that Raft's configuration includes.
    conf_index: u64,
    store: WritableStore,
    loader: pager::Loader,
    leases: Vec<(LeaseId, Lease)>,
}

/// Opens the WAL for writing, and builds the replica.
fn start(
    config: Config,
    disk: &mut dyn Disk,
    state: RestoredState,
    nonce: u64,
    now: Instant,
) -> Result<OpenedReplica, Error> {
    let RestoredState { recovered, applied, mut raft, conf_index, store, loader, leases } = state;
    if raft.is_recovering() {
        wal::save_manifest(disk, &recovered).map_err(Error::Wal)?;
    }
    let files = disk.list().map_err(|error| Error::History(history::HistoryError::Disk(error)))?;
    let has_reserve = files.iter().any(|(file, _)| *file == FileName::Reserve);
    let markers = Markers::new(&files, now);
    let is_repaired =
        markers.has(FileName::UnverifiedRepair) || raft.has_lost_state() || raft.is_recovering();
    let wal = wal::open(disk, &recovered, config.wal, nonce).map_err(Error::Wal)?;
    if raft.conf_state().voters == [config.member] {
        // No other member can be the leader, so there is no need to wait for an election timeout.
        raft.campaign();
    }
    // Request IDs start at the nonce, so that an entry from an earlier process run cannot complete a new
    // request.
    let mut first_request_id = nonce;
    seeded!(ReuseRequestIds, first_request_id = 0);
    let log = RaftLog::new(wal, &recovered.hard_state);
    let last_index = recovered.last().index;
    let mut replica = Replica {
        writes: Writes::new(first_request_id).with_log(&recovered.entries),
        peers: Peers::new(&config, &recovered.entries),
        membership: Membership::new(&config, conf_index),
        leases: Leases::new(&config, leases, nonce, now),
        space: Space::new(&config, has_reserve, applied.index > 0),
        integrity: Integrity::new(&config, nonce, now),
        health: Health::new(&config),
        retention: Retention::new(&config, recovered.boundary, now),
        wal_reader: WalReader::default(),
        snapshot_sender: SnapshotSender::new(&config, nonce),
        repair: Repair::new(&config),
        tokens: Tokens::new(config.token_ttl, last_index),
        shared: SharedState::new(
            config,
            raft,
            log,
            store,
            CacheLoader::new(loader),
            markers,
            applied,
            last_index,
            now,
        ),
    };
    if replica.shared.markers.has(FileName::UnverifiedImport) {
        replica.integrity.verify_import();
        replica.integrity.scrub_import(now);
    }
    if is_repaired {
        replica.integrity.verify_repair();
    }
    if let Some(revision) = replica.shared.markers.purge() {
        replica.shared.store.purge_mut().request(revision);
    }
    replica.update_markers(now);
    // The rollback stays open until the replica runs, because the start may still fail. The replica also
    // retries the operations that fail here, so a full disk does not keep the member from starting.
    while let Some((_, op)) = replica.shared.markers.poll_disk(false) {
        replica.shared.markers.on_disk(disk.run(op)).expect("only closing the rollback is fatal");
    }
    // Handshakes can begin before the first iteration, and must see that there are entries to replay.
    replica.queue_committed();
    Ok(OpenedReplica {
        replica,
        warnings: Vec::new(),
        is_new: recovered.fresh,
        discarded: None,
        damage: None,
        was_repaired: false,
        replayed: recovered.entries.len() as u64,
    })
}

/// Deletes the reserve file if it has fewer than `expected` bytes, so that the replica creates it again.
/// This needs no warning, because any restart can interrupt the writing of that file.
fn remove_short_reserve(disk: &mut dyn Disk, expected: u64) -> Result<(), Error> {
    let disk_error = |error| Error::History(history::HistoryError::Disk(error));
    if disk.list().map_err(disk_error)?.iter().any(|&(file, len)| file == FileName::Reserve && len < expected)
    {
        disk.run(deletion::remove(FileName::Reserve, Evidence::NoUserData)).map_err(disk_error)?;
    }
    Ok(())
}

/// Reads the WAL of a member whose checkpoint has the configuration `members`. `on_unapplied` is called when
/// there are entries to replay.
///
/// A loss of acknowledged data is an error if the member is the only voter. The WAL may show that voters have
/// joined or left since the checkpoint, so that question is decided after reading it.
fn recover(
    config: &Config,
    disk: &mut dyn Disk,
    applied: EntryId,
    members: Option<&IndexedConfState>,
    on_unapplied: &dyn Fn(),
) -> Result<Recovered, Error> {
    let identity = wal::Identity { cluster: config.cluster, member: config.member };
    let read = |disk: &mut dyn Disk, voters| {
        wal::recover::recover_and_notify(disk, identity, applied, voters, on_unapplied).map_err(Error::Wal)
    };
    let mut recovered = read(disk, Voters::Multiple)?;
    let mut is_index_behind = recovered.loss.is_index_behind;
    seeded!(DiscardFilesWithoutIndex, is_index_behind = false);
    if is_index_behind {
        // The WAL and the history must be kept. It is the index that needs a repair.
        return Err(Error::Wal(RecoverError::IndexBehind { applied: applied.index }));
    }
    let is_missing = recovered.fresh && !config.has_lost_data && (applied.index > 0 || config.has_served);
    if newest_voters(config, &recovered, members.cloned())? == Voters::Single {
        return match recovered.loss.wal {
            _ if is_missing => Err(Error::Wal(RecoverError::Missing { applied: applied.index })),
            None => Ok(recovered),
            Some(_) => read(disk, Voters::Single),
        };
    }
    // The part of the log that is left may be from a time when this member was the only voter.
    let was_sole_voter =
        voters(config, newest_conf(&recovered, members.cloned())?.as_ref()) == Voters::Single;
    if is_missing {
        recovered.warnings.push("the WAL is missing, but this member has been started before".into());
    }
    if is_missing || (was_sole_voter && recovered.status != RecoveryStatus::Intact) {
        recovered.mark_unknown_loss();
    }
    Ok(recovered)
}

/// Returns whether other voters hold copies of the entries that this member has acknowledged. A single voter
/// must reject a corrupt WAL, whereas a member of a larger cluster can repair it from its peers.
fn voters(config: &Config, members: Option<&IndexedConfState>) -> Voters {
    let local_id = config.member;
    let is_sole_voter = match members {
        Some(members) => members.conf_state.voters == [local_id],
        None => config.initial_members.iter().map(|member| member.id).eq([config.member]),
    };
    if is_sole_voter { Voters::Single } else { Voters::Multiple }
}

/// Returns whether there are other voters in the newest of the WAL's configurations and the checkpoint's,
/// `indexed`.
fn newest_voters(
    config: &Config,
    recovered: &Recovered,
    indexed: Option<IndexedConfState>,
) -> Result<Voters, Error> {
    // A member that is rebuilding its log after an unknown loss passes through old configurations, in which
    // it may have been the only voter.
    if recovered.loss.was_unknown() {
        return Ok(Voters::Multiple);
    }
    let surviving = recovered.loss.surviving_conf_state().and_then(IndexedConfState::decode);
    let known = surviving.into_iter().chain(newest_conf(recovered, indexed)?);
    Ok(voters(config, known.max_by_key(|members| members.index).as_ref()))
}

/// Returns the newer of the WAL's configuration and the checkpoint's, `indexed`.
fn newest_conf(
    recovered: &Recovered,
    indexed: Option<IndexedConfState>,
) -> Result<Option<IndexedConfState>, Error> {
    let logged = match &recovered.conf_state {
        Some(bytes) => Some(IndexedConfState::decode(bytes).ok_or_else(|| {
            Error::Mismatch(
                "cannot decode the cluster configuration in the WAL: it is corrupt, or another version of \
                 kontiki wrote it. Use the version that wrote it, or restore a snapshot"
                    .into(),
            )
        })?),
        None => None,
    };
    Ok(logged.into_iter().chain(indexed).max_by_key(|members| members.index))
}

/// Restores or bootstraps Raft. Also returns the index of the newest change that its configuration includes.
///
/// `older` are consecutive entries that end with the boundary of `recovered`. The log starts after the first of them.
fn open_raft(
    config: &Config,
    disk: &mut dyn Disk,
    (older, recovered): (&[wal::Entry], &Recovered),
    applied: EntryId,
    newest: Option<IndexedConfState>,
) -> Result<(Raft, u64), Error> {
    let local_id = config.member;
    // A member that stopped before its bootstrap entries were durable is still new. A member that lost them
    // to corruption is not, because it may have voted.
    let is_intact = recovered.status == RecoveryStatus::Intact;
    let is_new = newest.is_none() && recovered.last().index == 0 && is_intact;
    if is_new && !config.initial_members.is_empty() {
        let initial_members =
            config.initial_members.iter().map(|member| (member.id, change::bootstrap_context(member)));
        let raft = Raft::bootstrap(config.raft.clone(), initial_members).map_err(Error::Raft)?;
        // A later term is written only after the bootstrap entries, so a cut has discarded them.
        if Term(recovered.hard_state.term) > raft.term() {
            return Err(Error::LogLost);
        }
        return Ok((raft, 0));
    }
    // A joining member has an empty configuration until the leader sends one. So does a member that has lost
    // everything, because the membership may have changed since the cluster was founded.
    let initial_members = config.initial_members.iter().filter(|_| !recovered.has_unknown_loss());
    let initial_members = ConfState::new(initial_members.map(|member| member.id), []);
    let IndexedConfState { conf_state, index } =
        newest.unwrap_or(IndexedConfState { conf_state: initial_members, index: 0 });
    let recovering = match recovered.status {
        RecoveryStatus::Intact => None,
        _ if recovered.has_unknown_loss() => Some(RecoveryTarget::UNKNOWN),
        RecoveryStatus::Recovering { recovery_target: acknowledged } if conf_state.voters == [local_id] => {
            return Err(Error::Wal(RecoverError::StillRecovering { acknowledged }));
        }
        RecoveryStatus::Recovering { recovery_target: acknowledged } => {
            Some(RecoveryTarget { index: LogIndex(acknowledged.index), term: Term(acknowledged.term) })
        }
    };
    let boundary = older.first().map_or(recovered.boundary, wal::Entry::id);
    let restored = Restored {
        hard_state: HardState {
            term: Term(recovered.hard_state.term),
            vote: recovered.hard_state.vote,
            commit: LogIndex(recovered.hard_state.commit),
        },
        conf_state,
        applied: LogIndex(applied.index),
        boundary_index: LogIndex(boundary.index),
        boundary_term: Term(boundary.term),
        entries: older.iter().skip(1).chain(&recovered.entries).map(raft_entry).collect::<Result<_, _>>()?,
        recovering,
    };
    // An imported member must not raise its term or vote for itself while it waits for a quorum.
    let is_unverified = markers::exists(disk, FileName::UnverifiedImport).map_err(Error::Marker)?;
    let settings = raft::Config { pre_vote: config.raft.pre_vote || is_unverified, ..config.raft.clone() };
    Ok((Raft::new(settings, restored).map_err(Error::Raft)?, index))
}

fn raft_entry(entry: &wal::Entry) -> Result<Entry, Error> {
    log::raft_entry(entry.clone()).ok_or_else(|| {
        Error::Mismatch(format!(
            "WAL entry {} has the unknown kind {}; a newer version of kontiki may have written it",
            entry.index, entry.kind
        ))
    })
}

/// The state read from the index file and the history.
struct OpenedStore {
    store: WritableStore,
    loader: pager::Loader,
    leases: Vec<(LeaseId, Lease)>,
    members: Option<IndexedConfState>,
}

/// Creates the empty store of a member that has no checkpoint.
pub(super) fn create_store(
    config: &Config,
    disk: &mut dyn Disk,
    writer: pager::Writer,
) -> Result<WritableStore, Error> {
    let mut index = Index::new(writer, Root::EMPTY);
    // This row ensures that the tree is never empty, so that every version has a root page.
    index.put_row(Table::Misc, b"format", &[1]).expect("a new tree has all its pages in memory");
    let root = index.root().page;
    index.pages_mut().publish(root, pager::Tag::default());
    let start =
        history::HistoryMark { last_main: StoreState::INITIAL.revision.0, ..history::HistoryMark::default() };
    let history =
        History::open(config.history, Vec::new(), start, Vec::new(), disk).map_err(Error::History)?;
    Ok(Store::new(index, history, StoreState::INITIAL, BTreeSet::new(), Reclaim::default()))
}

/// Opens the store at the newest checkpoint on `disk` without looking at the WAL, for an offline tool.
pub fn open_checkpoint(config: &Config, disk: &mut dyn Disk) -> Result<WritableStore, Error> {
    let opened = pager::open(disk, None, config.index_limits).map_err(Error::Index)?;
    let checkpoint =
        CheckpointMeta::from_index(&opened).map_err(|error| Error::Mismatch(error.to_string()))?;
    Ok(open_store(config, disk, opened.writer, checkpoint)?.store)
}

/// Opens the store at `checkpoint` and reads its metadata tables.
fn open_store(
    config: &Config,
    disk: &mut dyn Disk,
    writer: pager::Writer,
    checkpoint: Option<CheckpointMeta>,
) -> Result<OpenedStore, Error> {
    let mut loader = pager::Loader::new();
    let Some(meta) = checkpoint else {
        let store = create_store(config, disk, writer)?;
        return Ok(OpenedStore { store, loader, leases: Vec::new(), members: None });
    };
    let mut index = Index::new(writer, meta.root);
    // The version is checked first, because a newer release may have written rows that this one cannot read.
    let cluster_row = |key: &[u8], row: &[u8]| {
        if key == CLUSTER_KEY { MemberRow::parse(key, row).map(Some) } else { Some(None) }
    };
    for row in read_table(&mut index, &mut loader, disk, Table::Member, cluster_row)? {
        if let Some(MemberRow::Cluster(attributes)) = row {
            config.versions.check(attributes.version).map_err(Error::TooOld)?;
        }
    }
    let members_rows = read_table(&mut index, &mut loader, disk, Table::Member, MemberRow::parse)?;
    let chunks = read_table(&mut index, &mut loader, disk, Table::HistoryChunk, ChunkInfo::decode)?;
    let alarms: BTreeSet<(MemberId, AlarmKind)> =
        read_table(&mut index, &mut loader, disk, Table::Alarm, |key, _| store::parse_alarm_row(key))?
            .into_iter()
            .collect();
    let leases = read_table(&mut index, &mut loader, disk, Table::Lease, record::parse_row)?;
    let auth_rows = read_table(&mut index, &mut loader, disk, Table::Auth, auth::record::parse_row)?;
    let misc = read_table(&mut index, &mut loader, disk, Table::Misc, decode_misc_row)?;
    let (mut saved, mut members, mut parts_last) = (None, None, Seq(0));
    let mut growth = GrowthTable::default();
    for row in misc {
        match row {
            MiscRow::Reclaim(state) => saved = Some(state),
            MiscRow::Conf(conf) => members = Some(conf),
            MiscRow::HashParts(last) => parts_last = last,
            MiscRow::Growth(table) => growth = table,
            MiscRow::Other => {}
        }
    }
    let (reclaim, released, obsolete) = match saved {
        None => (Reclaim::default(), Vec::new(), 0),
        Some(saved) => (Reclaim::new(saved.clone()), saved.released_segments, saved.active_obsolete),
    };
    let history = History::open(config.history, chunks, meta.mark, released, disk);
    let mut history = history.map_err(Error::History)?;
    history.set_active_obsolete(obsolete);
    let mut store = Store::new(index, history, meta.state, alarms, reclaim.with_parts_through(parts_last));
    store.set_members(ClusterMembers::from_rows(members_rows));
    store.set_auth(Auth::from_rows(auth_rows));
    *store.growth_mut() = growth;
    Ok(OpenedStore { store, loader, leases, members })
}

/// A row of [`Table::Misc`], which holds individual values.
enum MiscRow {
    Reclaim(ReclaimCheckpoint),
    Conf(IndexedConfState),
    HashParts(Seq),
    Growth(GrowthTable),
    Other,
}

fn decode_misc_row(key: &[u8], row: &[u8]) -> Option<MiscRow> {
    match key {
        reclaim::ROW => ReclaimCheckpoint::decode(row).map(MiscRow::Reclaim),
        reclaim::PARTS_ROW => Some(MiscRow::HashParts(Seq(u64::from_le_bytes(row.try_into().ok()?)))),
        store::MEMBERS_ROW => IndexedConfState::decode(row).map(MiscRow::Conf),
        growth::ROW => Some(GrowthTable::decode(row).map_or(MiscRow::Other, MiscRow::Growth)),
        _ => Some(MiscRow::Other),
    }
}

/// Reads and decodes all rows of a metadata table, blocking on the disk for missing pages.
fn read_table<T>(
    index: &mut Index<pager::Writer>,
    loader: &mut pager::Loader,
    disk: &mut dyn Disk,
    table: Table,
    decode: impl Fn(&[u8], &[u8]) -> Option<T>,
) -> Result<Vec<T>, Error> {
    let mut decoded = Vec::new();
    let mut last: Option<Vec<u8>> = None;
    loop {
        let missing = {
            let view = index.view();
            let mut rows = match &last {
                None => view.rows(table, &[]),
                Some(last) => view.rows_after(table, &[], last),
            };
            loop {
                match rows.next() {
                    Ok(None) => return Ok(decoded),
                    Ok(Some((key, value))) => {
                        let row = decode(key, &value);
                        decoded.push(row.ok_or_else(|| undecodable_row(table, key))?);
                        last = Some(key.to_vec());
                    }
                    Err(index::Error::Miss(page)) => break page,
                    Err(error) => return Err(Error::Corrupt(error.to_string())),
                }
            }
        };
        match loader.load(index.pages_mut(), disk, missing).map_err(Error::Index)? {
            pager::LoadStatus::Ready => {}
            state => {
                return Err(Error::Corrupt(format!(
                    "cannot load index page {}: its state is {state:?}",
                    missing.0
                )));
            }
        }
    }
}

fn undecodable_row(table: Table, key: &[u8]) -> Error {
    Error::Mismatch(format!(
        "cannot decode row {key:?} of table {table:?} in the index: it is corrupt, or another version of \
         kontiki wrote it. Use the version that wrote it, or restore a snapshot"
    ))
}

#[cfg(test)]
mod tests;
