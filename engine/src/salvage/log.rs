//! Reads the WAL entries that follow the salvaged store, and describes what they do.

#![warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use std::collections::BTreeSet;
use std::ops::Bound;

use storage::disk::overlay::OverlayDisk;
use storage::disk::{Disk, DiskError};
use storage::wal::recover::{RecoverError, Recovered, Voters};
use storage::wal::{self, Entry, EntryId, Identity, inspect};

use super::history::{Version, content_checksum};
use crate::auth::{Auth, AuthRequest, Principal};
use crate::checkpoint_meta;
use crate::command::{self, Command};
use crate::request::{AlarmAction, AlarmKind, Compare, DeleteRange, KeyRange, Op, Put, Txn, Write};
use crate::types::{LeaseId, Revision};

/// The number of entries that are compared with the history to confirm one position in the WAL.
const ALIGNMENT_ENTRIES_MAX: usize = 1024;

/// The number of matching transactions above which a position is confirmed, however many requests have failed.
const ALIGNMENT_MATCHES_ENOUGH: usize = 16;

/// The consecutive entries that can be read from the WAL.
#[derive(Default)]
pub struct LogRemains {
    /// The entry that precedes `entries`.
    pub boundary: EntryId,
    /// The entries, in ascending order.
    pub entries: Vec<Entry>,
    /// The highest index that the member knew to be committed.
    pub commit: u64,
    /// Whether no acknowledged entry after `entries` is lost.
    pub is_complete: bool,
}

impl From<Recovered> for LogRemains {
    fn from(log: Recovered) -> LogRemains {
        LogRemains {
            boundary: log.boundary,
            commit: log.hard_state.commit,
            is_complete: log.loss.wal.is_none() && !log.fresh,
            entries: log.entries,
        }
    }
}

/// Works like [`inspect::readable_entries`], but returns no entries if the WAL is unusable as a whole.
pub(super) fn readable_entries(disk: &mut dyn Disk, identity: Identity) -> Result<Vec<Entry>, DiskError> {
    match inspect::readable_entries(disk, identity) {
        Err(RecoverError::Disk(error)) => Err(error),
        entries => Ok(entries.unwrap_or_default()),
    }
}

/// Returns the request in `entry`, if it holds one that can be decoded.
pub fn command_of(entry: &Entry) -> Option<Command<'_>> {
    command::decode(&entry.data).ok().filter(|_| entry.kind == checkpoint_meta::NORMAL)
}

impl LogRemains {
    /// Reads the entries after `applied`, or from the oldest readable one if it is `None`. Returns `None` if
    /// the WAL has moved on and no longer holds the entries that follow `applied`.
    pub(crate) fn read(
        disk: &mut dyn Disk,
        identity: Identity,
        applied: Option<EntryId>,
    ) -> Result<Option<LogRemains>, DiskError> {
        let disk = &mut OverlayDisk::new(disk)?;
        let boundary = applied.map_or_else(|| wal::oldest_boundary(disk, identity), Ok);
        match boundary.and_then(|boundary| wal::recover(disk, identity, boundary, Voters::Multiple)) {
            Ok(log) if log.loss.is_index_behind => Ok(None),
            Ok(log) => Ok(Some(log.into())),
            Err(RecoverError::Gap { .. } | RecoverError::IndexBehind { .. }) => Ok(None),
            Err(RecoverError::Disk(error)) => Err(error),
            Err(_) => Ok(Some(LogRemains { boundary: applied.unwrap_or_default(), ..LogRemains::default() })),
        }
    }

    /// Returns the last entry.
    pub fn last(&self) -> EntryId {
        self.entries.last().map_or(self.boundary, Entry::id)
    }

    /// Returns the entries up to `last`, or `None` if that is neither one of them nor their boundary.
    pub(super) fn entries_through(&self, last: EntryId) -> Option<&[Entry]> {
        let entries =
            self.entries.get(..usize::try_from(last.index.checked_sub(self.boundary.index)?).ok()?)?;
        (entries.last().map_or(self.boundary, Entry::id) == last).then_some(entries)
    }

    /// Iterates over the descriptions of the entries.
    pub(super) fn effects(&self) -> impl Iterator<Item = Effects<'_>> {
        self.entries.iter().map(Effects::of)
    }

    /// Drops the entries whose results are among `versions`, which must be the complete transactions at the
    /// end of the history. Returns whether exactly one position fits. If none does, all entries are kept.
    ///
    /// Only a checkpoint relates revisions to entries. Without one, the two are compared by content.
    pub fn align(&mut self, versions: &[Version]) -> bool {
        let effects: Vec<Effects<'_>> = self.effects().collect();
        let fit = |end: usize| Some((matching_transactions(&effects[..end], versions)?, end));
        let fits: Vec<(usize, usize)> = (1..=effects.len()).filter_map(fit).collect();
        // Among equally good positions the first is safest, because it skips no write.
        let Some(&(_, best)) = fits.iter().rev().max_by_key(|(matched, _)| *matched) else { return false };
        let is_unique = effects[fits[0].1..fits[fits.len() - 1].1].iter().all(|entry| entry.puts.is_empty());
        self.boundary = self.entries[best - 1].id();
        self.entries.drain(..best);
        is_unique
    }

    /// Returns the highest revision at which an entry compacts the store, which has `revision`, `auth` and
    /// `alarms` before the first entry. The search ends at an entry that could make an earlier compaction matter or a
    /// later one fail. Only the entries that certainly create a revision are counted, because the WAL also holds
    /// compactions that were refused for a future revision.
    pub(super) fn compaction(
        &self,
        mut revision: Revision,
        auth: &Auth,
        alarms: &[AlarmKind],
    ) -> Option<Revision> {
        // This alarm rejects the compactions themselves.
        if alarms.contains(&AlarmKind::Corrupt) {
            return None;
        }
        let accepts_every_put = alarms.is_empty() && !auth.enabled;
        let mut highest = None;
        for entry in self.effects().take_while(|entry| !entry.affects_compaction) {
            revision.0 += i64::from(entry.is_unconditional_put && accepts_every_put);
            let succeeds = |(at, principal): &(Revision, Principal<'_>)| {
                *at <= revision && auth.check_admin(*principal).is_ok()
            };
            highest = highest.max(entry.compaction.filter(succeeds).map(|(at, _)| at));
        }
        highest
    }
}

/// Returns the number of entries whose puts are found at the end of `versions`, if the last entry wrote the
/// last transaction and the history confirms many or most of the entries before it. Deletes alone confirm
/// nothing, because any lease revocation may explain them.
fn matching_transactions(entries: &[Effects<'_>], versions: &[Version]) -> Option<usize> {
    let mut transactions = versions.chunk_by(|a, b| a.main == b.main).rev().peekable();
    let (mut matched, mut failed) = (0, 0);
    for (distance, entry) in entries.iter().rev().take(ALIGNMENT_ENTRIES_MAX).enumerate() {
        let Some(transaction) = transactions.peek() else { break };
        if entry.may_have_written(&transaction[0])
            && entry.may_have_written(&transaction[transaction.len() - 1])
        {
            matched += usize::from(!transaction[0].is_tombstone);
            transactions.next();
        } else if distance == 0 || entry.is_unconditional_put {
            return None;
        } else {
            failed += usize::from(!entry.puts.is_empty());
        }
    }
    (matched > failed.min(ALIGNMENT_MATCHES_ENOUGH)).then_some(matched)
}

/// The keys and leases that an entry may read and write, in any branch of its transaction.
#[derive(Default)]
pub struct Effects<'a> {
    /// The puts, each with the checksum of its key and value.
    pub puts: Vec<(Put<'a>, u32)>,
    /// The ranges that the entry may delete.
    pub deletes: Vec<KeyRange<'a>>,
    /// The conditions of its transactions.
    pub compares: Vec<Compare<'a>>,
    /// The lease that the entry grants.
    pub granted: Option<LeaseId>,
    /// The lease that the entry revokes.
    pub revoked: Option<LeaseId>,
    compaction: Option<(Revision, Principal<'a>)>,
    /// Whether the entry is a put that does not depend on any key, lease or permission.
    is_unconditional_put: bool,
    /// Whether the entry reads at an explicit revision, raises an alarm or may withdraw the right to compact.
    affects_compaction: bool,
}

impl<'a> Effects<'a> {
    /// Collects the effects of `entry`. An entry without a decodable request has none.
    pub fn of(entry: &'a Entry) -> Effects<'a> {
        let mut effects = Effects::default();
        let Some(Command { id: _, principal, write }) = command_of(entry) else { return effects };
        match write {
            Write::Put(put) => {
                let Put { key: _, value: _, lease, prev_kv: _, ignore_value, ignore_lease } = put;
                effects.is_unconditional_put = lease == LeaseId::NONE
                    && !ignore_value
                    && !ignore_lease
                    && !matches!(principal, Principal::User(..));
                effects.add_op(&Op::Put(put));
            }
            Write::DeleteRange(delete) => effects.add_op(&Op::DeleteRange(delete)),
            Write::Txn(txn) => effects.add_txn(&txn),
            Write::Compact(compact) => effects.compaction = Some((Revision(compact.revision), principal)),
            Write::LeaseGrant(grant) => effects.granted = Some(grant.id),
            Write::LeaseRevoke(id) => effects.revoked = Some(id),
            Write::Alarm(alarm) => effects.affects_compaction = alarm.action == AlarmAction::Activate,
            Write::LeaseCheckpoint(_) | Write::Auth(AuthRequest::Authenticate(..)) => {}
            Write::Auth(_) => effects.affects_compaction = true,
        }
        effects
    }

    fn add_txn(&mut self, txn: &Txn<'a>) {
        let Txn { compare, success, failure } = txn;
        self.compares.extend(compare);
        success.iter().chain(failure).for_each(|op| self.add_op(op));
    }

    fn add_op(&mut self, op: &Op<'a>) {
        match op {
            Op::Put(put) => self.puts.push((*put, content_checksum(put.key, put.value))),
            Op::DeleteRange(DeleteRange { keys, prev_kv: _ }) => self.deletes.push(*keys),
            Op::Txn(txn) => self.add_txn(txn),
            Op::Range(range) => self.affects_compaction |= range.revision != 0,
            Op::Unset => {}
        }
    }

    /// Returns whether one of the entry's changes may have produced `version`.
    pub fn may_have_written(&self, version: &Version) -> bool {
        if version.is_tombstone {
            return self.revoked.is_some() || self.deletes.iter().any(|keys| keys.contains(&version.key));
        }
        self.puts.iter().any(|&(put, checksum)| {
            let Put { key, value: _, lease: _, prev_kv: _, ignore_value, ignore_lease: _ } = put;
            *key == *version.key && (ignore_value || checksum == version.checksum)
        })
    }

    /// Iterates over the ranges whose keys decide whether the entry creates a revision, and what it writes.
    pub(super) fn conditions(&self) -> impl Iterator<Item = KeyRange<'a>> {
        self.compares.iter().map(|compare| compare.keys).chain(self.deletes.iter().copied())
    }
}

/// Iterates over those of `keys` that lie in `range`.
pub(super) fn keys_in<'a>(
    keys: &'a BTreeSet<Vec<u8>>,
    range: KeyRange<'a>,
) -> impl Iterator<Item = &'a Vec<u8>> {
    let from = keys.range::<[u8], _>((Bound::Included(range.key), Bound::Unbounded));
    from.take_while(move |key| range.contains(key))
}
