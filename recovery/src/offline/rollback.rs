//! Reads what etcd needs in order to take the place of a stopped member: the last checkpoint as etcd's database,
//! the term and the vote, and every later entry. `docs/internals/migration.md#the-rollback` has the design.
//!
//! No entry is applied to the store, so an entry that stops the server cannot stop a rollback. etcd applies them
//! when it starts. However, it does not repeat all of Kontiki's checks. The users and the members are therefore
//! followed through the log, and an entry that one of those checks rejects loses its content.

#![warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use std::collections::BTreeSet;
use std::io;
use std::time::Instant;

use bytes::Bytes;
use engine::apply::AuthorizeTask;
use engine::auth::{Access, Auth, AuthRequest, Principal};
use engine::checkpoint_meta::{CONF_CHANGE, IndexedConfState};
use engine::command::{self, Command, RequestId};
use engine::membership::{ClusterMembers, MemberChange, MemberProposal};
use engine::mvcc::range::Progress;
use engine::progress::{OnProgress, StageProgress};
use engine::replica::{Config, Fatal, WritableStore, open};
use engine::request::{AlarmKind, DeleteRange, KeyRange, Op, Put, RangeEnd, Txn, Write};
use engine::snapshot::bbolt::{Image, SnapshotMetadata, read_all_leases};
use engine::types::{Member, MemberId, Revision};
use raft::{ConfChange, ConfState};
use storage::disk::overlay::OverlayDisk;
use storage::disk::{Disk, FileName};
use storage::sched::Budget;
use storage::wal::recover::Voters;
use storage::wal::{self, Entry, EntryId, HardState};

use super::export::{ExportError, HISTORY_CACHE_BYTES, write_pages};
use crate::store::OfflineStore;
use crate::store::pages::PageCache;

/// The marker files of a member whose data must not become etcd's, each with the state that it records.
const UNFIT_MARKERS: [(FileName, UnfitMember); 4] = [
    (FileName::Quarantine, UnfitMember::Quarantined),
    (FileName::UnverifiedRepair, UnfitMember::Unverified),
    (FileName::UnverifiedImport, UnfitMember::Unverified),
    (FileName::Refounded, UnfitMember::Refounded),
];

/// A state in which etcd could not safely continue as the member, because it has no such state itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnfitMember {
    /// The index or the history is damaged.
    #[error("its data is quarantined")]
    Quarantined,
    /// The member has not compared its imported or repaired data with a peer's.
    #[error("its imported or repaired data has not been verified")]
    Unverified,
    /// The member has lost entries or a vote, and must not count towards a quorum.
    #[error("it is recovering entries that it has lost")]
    Recovering,
    /// The member has founded a second cluster by accident.
    #[error("it has lost its data and founded a second cluster")]
    Refounded,
    /// The member has joined a cluster, and has no entry yet.
    #[error("it has not received any data")]
    Empty,
    /// The member's ID can never be used again.
    #[error("it has been removed from its cluster")]
    Removed,
}

/// The reason why a member cannot be read for a rollback.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The files are readable, but the member is in a state that etcd cannot continue.
    #[error(transparent)]
    Unfit(#[from] UnfitMember),
    /// The files cannot be read.
    #[error(transparent)]
    Read(#[from] ExportError),
}

/// The effect that an entry must have when etcd applies it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Nothing. The entry is empty, has been rejected, or concerns only Kontiki.
    None,
    /// Apply this encoded [command]. A change of keys is still to be authorized, and any other has been.
    Command(Bytes),
    /// Make this valid change. The second field is the member afterwards, and holds only the ID after a removal.
    Membership(MemberChange, Member),
}

/// The part of the Raft state that follows the checkpoint.
#[derive(Debug, Default)]
pub struct LogTail {
    /// The term, the vote and the highest index that is known to be committed.
    pub hard_state: HardState,
    /// The entries after the checkpoint, with consecutive indexes.
    pub entries: Vec<(EntryId, Action)>,
    /// The total size of those entries in Kontiki's encoding, in bytes.
    pub size_bytes: u64,
    /// Whether an entry is a transaction of a user without the `root` role, which etcd authorizes again.
    pub has_restricted_txn: bool,
    /// The roles whose permissions etcd may put into another order than Kontiki when it applies the entries.
    pub reordered_roles: BTreeSet<Vec<u8>>,
}

/// The state of a member, from which a rollback writes etcd's files.
pub struct RollbackSource<'a> {
    /// The last entry whose effect the database includes.
    pub applied: EntryId,
    /// The revision of the database.
    pub revision: Revision,
    /// The members as of `applied`.
    pub members: ClusterMembers,
    /// The later entries.
    pub tail: LogTail,
    /// The highest number of learners that the cluster has from `applied` on.
    pub learners_max: usize,
    /// The name of a user or role that is not valid UTF-8, if there is one from `applied` on.
    pub non_utf8_name: Option<Vec<u8>>,
    /// The kinds of alarms that are active as of `applied`.
    pub alarms: BTreeSet<AlarmKind>,
    /// Messages about problems that the server's startup tolerates.
    pub warnings: Vec<String>,
    store: OfflineStore<'a>,
    image: Image,
    cache: PageCache,
}

impl<'a> RollbackSource<'a> {
    /// Opens the stopped member on `disk`, which is only read. `storage_version` is the version that the database
    /// declares, such as `3.6.0`. `nonce` is a random number, as for [`open::open`].
    ///
    /// # Errors
    ///
    /// Returns a [`SourceError`] if the member is unfit, or if the server could not open it either.
    pub fn open(
        config: Config,
        disk: &'a mut dyn Disk,
        storage_version: &str,
        nonce: u64,
        now: Instant,
        on_progress: OnProgress<'_>,
    ) -> Result<RollbackSource<'a>, SourceError> {
        let (config, mut disk) = prepare(config, disk)?;
        let identity = wal::Identity { cluster: config.cluster, member: config.member };
        on_progress(StageProgress { stage: "reading the WAL", done: 0, total: 0 });
        let opened = open::open(config, &mut disk, None, nonce, now).map_err(ExportError::from)?;
        if opened.replica.raft().is_recovering() || opened.replica.raft().has_lost_state() {
            return Err(UnfitMember::Recovering.into());
        }
        let (applied, warnings) = (opened.replica.published(), opened.warnings.clone());
        let log = wal::recover(&mut disk, identity, applied, Voters::Multiple).map_err(ExportError::from)?;
        let last = log.last();
        if last.index == 0 {
            return Err(UnfitMember::Empty.into());
        } else if opened.replica.members().is_removed(identity.member) {
            return Err(UnfitMember::Removed.into());
        }
        // etcd begins with the configuration of the checkpoint, and does not campaign until it has applied the
        // committed changes. It must reach the configuration in which this member has already counted votes.
        let configured = log.conf_state.as_deref().and_then(IndexedConfState::decode);
        let commit = log.hard_state.commit.max(configured.map_or(0, |conf| conf.index));
        let term = log.hard_state.term.max(last.term);
        let vote = log.hard_state.vote.filter(|_| term == log.hard_state.term);
        let hard_state = HardState { term, vote, commit: commit.clamp(applied.index, last.index) };

        let store = OfflineStore::new(opened.into_store(), disk);
        let mut source = RollbackSource::at_checkpoint(store, applied, storage_version, on_progress)?;
        source.follow(hard_state, log.entries).map_err(ExportError::Read)?;
        Ok(RollbackSource { warnings, ..source })
    }

    /// Reads only the last checkpoint, which is possible while the member is running. The result has no log and
    /// no position, and is good only for checks. The member may delete what is being read, so an error can be
    /// temporary.
    ///
    /// # Errors
    ///
    /// Returns a [`SourceError`] if the member is unfit, or if its checkpoint cannot be read.
    pub fn preview(
        config: Config,
        disk: &'a mut dyn Disk,
        storage_version: &str,
        on_progress: OnProgress<'_>,
    ) -> Result<RollbackSource<'a>, SourceError> {
        let (config, mut disk) = prepare(config, disk)?;
        let store = open::open_checkpoint(&config, &mut disk).map_err(ExportError::from)?;
        let store = OfflineStore::new(store, disk);
        Ok(RollbackSource::at_checkpoint(store, EntryId::default(), storage_version, on_progress)?)
    }

    fn at_checkpoint(
        mut store: OfflineStore<'a>,
        applied: EntryId,
        storage_version: &str,
        on_progress: OnProgress<'_>,
    ) -> Result<RollbackSource<'a>, ExportError> {
        let (state, members) = (store.store.published_state(), store.store.members().clone());
        let metadata = SnapshotMetadata {
            source: None,
            applied,
            conf_state: conf_state(&members),
            compacted: state.compacted,
            leases: store.retry(|store| read_all_leases(&store.view()))?,
            alarms: store.store.alarms().collect(),
            members: members.members().cloned().collect(),
            removed: members.removed().collect(),
            auth: store.store.auth().clone(),
            storage_version: storage_version.to_owned(),
        };
        let mut names = metadata.auth.users.keys().chain(metadata.auth.roles.keys());
        let non_utf8_name = names.find(|name| str::from_utf8(name).is_err()).cloned();
        let (mut image, mut cache) = (Image::new(metadata, state.revision), PageCache::default());
        store.count_pages(&mut image, &mut cache, on_progress)?;
        Ok(RollbackSource {
            applied,
            revision: state.revision,
            learners_max: conf_state(&members).learners.len(),
            members,
            tail: LogTail::default(),
            non_utf8_name,
            alarms: store.store.alarms().map(|(_, kind)| kind).collect(),
            warnings: Vec::new(),
            store,
            image,
            cache,
        })
    }

    /// Decides the action of each entry after the checkpoint.
    fn follow(&mut self, hard_state: HardState, entries: Vec<Entry>) -> Result<(), Fatal> {
        let (mut auth, mut members) = (self.store.store.auth().clone(), self.members.clone());
        self.tail.hard_state = hard_state;
        for entry in entries {
            let undecodable = || Fatal::UndecodableEntry(entry.index);
            let action = if entry.kind == CONF_CHANGE {
                let change = ConfChange::decode(&entry.data).map_err(|_| undecodable())?;
                let action =
                    membership_action(&mut members, MemberProposal::decode(&change).ok_or_else(undecodable)?);
                self.learners_max = self.learners_max.max(conf_state(&members).learners.len());
                action
            } else if entry.data.is_empty() {
                Action::None
            } else {
                let command = command::decode(&entry.data).map_err(|_| undecodable())?;
                let is_rejected = is_rejected(&self.store.store, &mut auth, &command);
                if let Write::Auth(AuthRequest::UserAdd(name, ..) | AuthRequest::RoleAdd(name)) =
                    command.write
                    && !is_rejected
                    && str::from_utf8(name).is_err()
                {
                    self.non_utf8_name = Some(name.to_vec());
                }
                if let Write::Auth(AuthRequest::RoleGrant(role, _)) = command.write
                    && !is_rejected
                    && auth.has_unspecified_order(role)
                {
                    self.tail.reordered_roles.insert(role.to_vec());
                }
                self.tail.has_restricted_txn |= matches!(command.write, Write::Txn(_))
                    && command.principal != Principal::Member
                    && !auth.is_root(command.principal);
                match command.write {
                    _ if is_rejected => Action::None,
                    Write::Txn(txn) => txn_action(&auth, command.id, command.principal, txn),
                    Write::Put(_)
                    | Write::DeleteRange(_)
                    | Write::Compact(_)
                    | Write::Alarm(_)
                    | Write::LeaseGrant(_)
                    | Write::LeaseRevoke(_)
                    | Write::LeaseCheckpoint(_)
                    | Write::Auth(_) => Action::Command(entry.data.clone()),
                }
            };
            self.tail.size_bytes += entry.data.len() as u64;
            self.tail.entries.push((entry.id(), action));
        }
        Ok(())
    }

    /// Returns the voters and learners as of [`RollbackSource::applied`].
    pub fn conf_state(&self) -> ConfState {
        conf_state(&self.members)
    }

    /// Returns the size of etcd's database, in bytes.
    pub fn database_bytes(&self) -> u64 {
        self.image.encoded_len()
    }

    /// Writes etcd's database to `out`, without the hash that a snapshot file has. It can be called only once.
    ///
    /// # Errors
    ///
    /// Returns an [`ExportError`] if a record is damaged or if writing fails. `out` is then incomplete.
    pub fn write_database(
        &mut self,
        out: &mut dyn io::Write,
        on_progress: OnProgress<'_>,
    ) -> Result<(), ExportError> {
        self.image.omit_digest();
        write_pages(
            &mut self.store,
            &mut self.image,
            &mut self.cache,
            "writing etcd's database",
            out,
            on_progress,
        )
    }
}

/// Checks the marker files, and returns the settings and the disk with which to open the member.
fn prepare(mut config: Config, disk: &mut dyn Disk) -> Result<(Config, OverlayDisk<'_>), SourceError> {
    let files = disk.list().map_err(ExportError::from)?;
    let has = |marker| files.iter().any(|(file, _)| *file == marker);
    if let Some((_, state)) = UNFIT_MARKERS.into_iter().find(|(marker, _)| has(*marker)) {
        return Err(state.into());
    }
    config.history.cache_bytes = HISTORY_CACHE_BYTES;
    config.history.mapped_bytes = 0;
    Ok((config, OverlayDisk::new(disk).map_err(ExportError::from)?))
}

/// Returns the configuration that corresponds to `members`. The one in a checkpoint can be newer than its members.
fn conf_state(members: &ClusterMembers) -> ConfState {
    let ids = |is_learner| -> Vec<MemberId> {
        members.members().filter(|member| member.is_learner == is_learner).map(|member| member.id).collect()
    };
    ConfState::new(ids(false), ids(true))
}

/// Makes the proposed change to `members` if it is valid, and returns what etcd must do about it.
fn membership_action(members: &mut ClusterMembers, proposal: MemberProposal) -> Action {
    let MemberProposal { change, request: _, learners_max } = proposal;
    if matches!(change, MemberChange::SetCluster { .. }) || members.check(&change, learners_max).is_err() {
        return Action::None;
    }
    *members = members.with_change(&change);
    let member = members.get(change.id()).cloned().unwrap_or(Member { id: change.id(), ..Member::default() });
    Action::Membership(change, member)
}

/// Returns what etcd must do about `txn`. Its versions differ in how they authorize a transaction, so
/// the permissions that depend only on `auth` are decided here.
fn txn_action(auth: &Auth, id: RequestId, principal: Principal<'_>, mut txn: Txn<'_>) -> Action {
    if !authorize_ranges(auth, principal, &mut txn) {
        return Action::None;
    }
    let mut encoded = Vec::new();
    command::encode(&mut encoded, id, principal, &Write::Txn(txn));
    Action::Command(encoded.into())
}

/// Returns whether `principal` may access every key range of `txn`, and replaces each inverted range with an empty
/// one. Neither has any keys, but etcd 3.6 can deny an inverted range that etcd 3.7 permits.
fn authorize_ranges(auth: &Auth, principal: Principal<'_>, txn: &mut Txn<'_>) -> bool {
    let permits = |access, keys: KeyRange<'_>| auth.check(principal, access, keys).is_ok();
    let authorize = |access, is_returned: bool, keys: &mut KeyRange<'_>| {
        let is_permitted = permits(access, *keys) && (!is_returned || permits(Access::Read, *keys));
        if matches!(keys.end, RangeEnd::Before(bound) if bound < keys.key) {
            keys.end = RangeEnd::Before(keys.key);
        }
        is_permitted
    };
    txn.compare.iter_mut().all(|compare| authorize(Access::Read, false, &mut compare.keys))
        && txn.success.iter_mut().chain(&mut txn.failure).all(|op| match op {
            Op::Range(range) => authorize(Access::Read, false, &mut range.keys),
            // The permissions for a lease depend on its keys, so etcd checks them.
            Op::Put(Put { key, value: _, lease: _, prev_kv, ignore_value: _, ignore_lease: _ }) => {
                authorize(Access::Write, *prev_kv, &mut KeyRange::new(key, &[]))
            }
            Op::DeleteRange(DeleteRange { keys, prev_kv }) => authorize(Access::Write, *prev_kv, keys),
            Op::Txn(nested) => authorize_ranges(auth, principal, nested),
            Op::Unset => true,
        })
}

/// Returns whether `command` has no effect for a reason that depends only on `auth`, and updates `auth`.
///
/// The permissions for keys can depend on the keys of a lease, so etcd must check them. It does so by the same rules.
fn is_rejected(store: &WritableStore, auth: &mut Auth, command: &Command<'_>) -> bool {
    match &command.write {
        Write::Put(_) | Write::DeleteRange(_) | Write::Txn(_) | Write::LeaseRevoke(_) => false,
        Write::Auth(request) => match auth.execute(command.principal, request) {
            Ok((_, changed, _)) => {
                *auth = changed.unwrap_or_else(|| auth.clone());
                !request.is_change()
            }
            Err(_) => true,
        },
        write @ (Write::Compact(_) | Write::Alarm(_) | Write::LeaseGrant(_) | Write::LeaseCheckpoint(_)) => {
            // These checks do not read the store.
            let (view, budget) = (store.building(), &mut Budget(u32::MAX));
            let decision = AuthorizeTask::default().advance(auth, &view, command.principal, write, budget);
            matches!(decision, Ok(Progress::Done(Err(_))))
        }
    }
}

#[cfg(test)]
mod tests {
    use engine::auth::{Permission, ROOT};
    use engine::request::Range;

    use super::*;

    /// Returns a state with authentication enabled, in which the user `ann` may use all keys from `x` on.
    fn enabled() -> Auth {
        let permission = Permission { access: Access::ReadWrite, key: "x".into(), range_end: "\0".into() };
        let requests = [
            AuthRequest::UserAdd(ROOT, b"hash", false),
            AuthRequest::UserGrantRole(ROOT, ROOT),
            AuthRequest::UserAdd(b"ann", b"", true),
            AuthRequest::RoleAdd(b"rest"),
            AuthRequest::RoleGrant(b"rest", Some(permission)),
            AuthRequest::UserGrantRole(b"ann", b"rest"),
            AuthRequest::Enable,
        ];
        let execute = |auth: Auth, request| auth.execute(Principal::Member, request).unwrap().1.unwrap();
        requests.iter().fold(Auth::default(), execute)
    }

    #[test]
    fn denied_transaction_is_dropped_and_a_permitted_one_keeps_no_inverted_range() {
        let auth = enabled();
        let ann = Principal::User("ann", auth.revision);
        let txn = |key: &'static [u8], end: &'static [u8]| {
            let read = Op::Range(Range::of(KeyRange::new(key, end)));
            Txn { failure: vec![Op::Txn(Txn { success: vec![read], ..Txn::default() })], ..Txn::default() }
        };
        assert_eq!(txn_action(&auth, RequestId(1), ann, txn(b"m", b"n")), Action::None);
        let Action::Command(encoded) = txn_action(&auth, RequestId(1), ann, txn(b"y", b"w")) else {
            panic!("the transaction was dropped");
        };
        let command = command::decode(&encoded).unwrap();
        assert_eq!((command.principal, command.write), (ann, Write::Txn(txn(b"y", b"y"))));
    }
}
