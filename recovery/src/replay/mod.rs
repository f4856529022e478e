//! Applies the WAL of a damaged member, so that each entry has the result that it first had.
//!
//! Applying is deterministic, but only if the users, alarms and leases are intact and no entry is lost. Otherwise
//! the history after the checkpoint decides, as far as it reaches: a request that it does not show had no effect,
//! and a transaction whose entry is lost is copied from it. `docs/internals/recovery.md#salvage` describes the design.
//!
//! [`replay`] has four steps:
//!
//! 1. It applies the entries up to the first lost one. [`Replay::treatment`] has the rules for each request.
//! 2. If entries are lost, it copies their transactions from the history, and continues the WAL if it can.
//! 3. It writes the keys again that only an unchecked request has deleted.
//! 4. It decides whether authentication is enabled in the result.
//!
//! The history is evidence only while the store agrees with it. As soon as the store gets a revision that the history
//! does not show, the rest of the history is dropped.

#![warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

mod changes;
pub(crate) mod salvaged;
mod unchecked;

use std::collections::{BTreeMap, BTreeSet};

use engine::apply::AuthorizeTask;
use engine::auth::{Auth, Principal, ROOT};
use engine::command::Command;
use engine::mvcc::index::Table;
use engine::progress::{OnProgress, StageProgress};
use engine::replica::{Fatal, WritableStore};
use engine::request::{Put, Write};
use engine::salvage::{self, AuthRemains, Effects, LaterWrites, LogRemains, LossReport, Version};
use engine::types::{LeaseId, Revision};
use storage::sched::Budget;
use storage::wal::{Entry, EntryId};

use crate::store::OfflineStore;
use changes::KeyChanges;
use unchecked::UncheckedRequests;

/// The tables that decide whether a request is admitted, and that only the WAL can bring up to date.
const ADMISSION_TABLES: [Table; 3] = [Table::Auth, Table::Alarm, Table::Lease];

/// The result of [`replay`].
pub(crate) struct Replayed {
    /// The last entry that was applied.
    pub last: EntryId,
    /// The number of entries that were applied.
    pub count: u64,
    /// The highest revision that is known to be committed.
    pub confirmed: Revision,
    /// The users and roles to export.
    pub auth: Auth,
    /// The keys that exist although an unchecked request may have deleted them.
    pub kept_keys: Vec<Vec<u8>>,
}

/// Applies `log` and what it can of `later` to `member`, publishes the result, and adds to `loss`. `auth` is `None`
/// if the users and roles of the store are intact.
pub(crate) fn replay(
    member: &mut OfflineStore<'_>,
    log: LogRemains,
    mut later: LaterWrites,
    auth: Option<AuthRemains>,
    loss: &mut LossReport,
    on_progress: OnProgress<'_>,
) -> Result<Replayed, Fatal> {
    let last = log.last();
    let LogRemains { mut entries, boundary, commit, is_complete } = log;
    let (continuation, rest) = split_at_first_loss(std::mem::take(&mut later.entries), last);
    entries.extend(continuation);
    let unchecked = UncheckedRequests::new(entries.iter().chain(&rest));
    let confirmed = member.store.applied_revision();
    let mut replay = Replay {
        member,
        later,
        auth,
        unchecked,
        loss,
        last: boundary,
        count: 0,
        commit,
        confirmed,
        writer: None,
    };
    replay.apply_all(&entries, on_progress)?;
    if !is_complete {
        replay.continue_after_loss(&rest, on_progress)?;
    }
    let Replay { auth: remains, unchecked, last, count, confirmed, .. } = replay;
    let kept_keys = unchecked.keep_deleted_keys(member)?;
    member.retry(WritableStore::publish)?;
    loss.is_replay_uncertain |= !loss.unchecked_requests.is_empty();
    let mut auth = member.store.auth().clone();
    if let Some(remains) = remains {
        // Without the root user, the restored cluster could not be administered.
        let has_root = auth.users.get(ROOT).is_some_and(|root| root.has_role(ROOT));
        auth.enabled = has_root && !remains.is_disabled();
        loss.may_have_disabled_auth = !has_root && !remains.is_disabled();
    }
    Ok(Replayed { last, count, confirmed, auth, kept_keys })
}

/// The result of comparing the next request with the history after the checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HistoryEvidence {
    /// The history lacks the next revision, or the request would change no key.
    Silent,
    /// The request would make exactly the changes that the history has for the next revision.
    Matches,
    /// The request would make other changes.
    Differs,
}

/// The way in which a replay handles a request.
enum Treatment {
    /// The request is left out.
    Skip,
    /// The request is applied as on a running member, which checks its permissions.
    Apply,
    /// The request is applied without a check of its permissions.
    ApplyPermitted,
    /// Nothing shows whether the request was permitted, so [`UncheckedRequests`] keeps the data of both outcomes.
    Unchecked,
}

/// The state of a replay between two entries.
struct Replay<'a, 'd> {
    member: &'a mut OfflineStore<'d>,
    /// The history that the store has not contradicted so far.
    later: LaterWrites,
    /// The known part of the users and roles, or `None` while those of the store can be trusted.
    auth: Option<AuthRemains>,
    unchecked: UncheckedRequests,
    loss: &'a mut LossReport,
    /// The last entry that has been handled, and the number of such entries.
    last: EntryId,
    count: u64,
    /// The highest index that the member knew to be committed.
    commit: u64,
    /// The highest revision that is known to be committed.
    confirmed: Revision,
    /// The latest result of [`Replay::has_later_writer`]: a revision, and the entry that may have written it.
    writer: Option<(Revision, Option<u64>)>,
}

impl Replay<'_, '_> {
    /// Applies `entries`, which must be consecutive and continue the store.
    fn apply_all(&mut self, entries: &[Entry], on_progress: OnProgress<'_>) -> Result<(), Fatal> {
        for (done, entry) in entries.iter().enumerate() {
            on_progress(StageProgress {
                stage: "applying the WAL",
                done: done as u64,
                total: entries.len() as u64,
            });
            match salvage::command_of(entry) {
                Some(command) => self.apply(entry, &command, &entries[done + 1..])?,
                // This ignores a membership change or an empty entry, and fails if the command is malformed.
                None => self.member.apply(entry.clone())?,
            }
            if entry.index <= self.commit {
                self.confirmed = self.member.store.applied_revision();
            }
            self.last = entry.id();
            self.count += 1;
        }
        Ok(())
    }

    /// Applies `command`, which is in `entry`, unless it had no effect. `following` are the entries after it.
    fn apply(&mut self, entry: &Entry, command: &Command<'_>, following: &[Entry]) -> Result<(), Fatal> {
        let next = self.member.store.next_revision();
        let is_permitted = self.is_permitted(command)?;
        let recorded = self.later.transactions.get(&next);
        // Only the comparison with the history and an unchecked request need the changes.
        let changes = if recorded.is_some() || is_permitted.is_none() {
            KeyChanges::of(&command.write, self.member)?
        } else {
            KeyChanges::default()
        };
        let evidence = match recorded.filter(|_| !changes.is_empty()) {
            None => HistoryEvidence::Silent,
            Some(transaction) if changes.are(transaction) => HistoryEvidence::Matches,
            Some(_) => HistoryEvidence::Differs,
        };
        match self.treatment(&command.write, is_permitted, evidence, following) {
            Treatment::Skip => {}
            Treatment::Apply => self.member.apply(entry.clone())?,
            Treatment::ApplyPermitted => self.member.apply_permitted(entry, command)?,
            Treatment::Unchecked => {
                self.unchecked.handle((entry, command), changes, self.member, self.loss)?
            }
        }
        if self.member.store.next_revision() > next && evidence != HistoryEvidence::Matches {
            // The history ends here, or it was written before the WAL was once cut.
            self.later.transactions.clear();
        }
        if let Some(auth) = &mut self.auth {
            auth.advance(command, is_permitted, self.member.store.auth());
        }
        Ok(())
    }

    /// Decides what to do with `write`, which `following` follow. The first rule that applies counts.
    fn treatment(
        &mut self,
        write: &Write<'_>,
        is_permitted: Option<bool>,
        evidence: HistoryEvidence,
        following: &[Entry],
    ) -> Treatment {
        // The surviving users and roles prove a denial. A match with the history is then that of a later request.
        if is_permitted == Some(false) {
            return Treatment::Skip;
        }
        // The request has failed for a reason that is lost, because a later one has created the next revision.
        let may_have_failed = ADMISSION_TABLES.iter().any(|table| self.loss.damaged_tables.contains(table));
        if evidence == HistoryEvidence::Differs
            && may_have_failed
            && self.has_later_writer(self.member.store.next_revision(), following)
        {
            return Treatment::Skip;
        }
        // Neither the users and roles nor the history show that the request was permitted.
        if is_permitted.is_none() && evidence != HistoryEvidence::Matches {
            return Treatment::Unchecked;
        }
        // A compaction would discard the values that unchecked requests have replaced.
        if matches!(write, Write::Compact(_)) && self.unchecked.needs_history() {
            return Treatment::Skip;
        }
        if self.auth.is_none() { Treatment::Apply } else { Treatment::ApplyPermitted }
    }

    /// Returns whether the cluster has permitted `command`, if that is known. Intact users and roles give `true`,
    /// because applying checks them.
    fn is_permitted(&mut self, command: &Command<'_>) -> Result<Option<bool>, Fatal> {
        let Some(auth) = &self.auth else { return Ok(Some(true)) };
        let Command { id: _, principal, write } = command;
        let mut task = AuthorizeTask::default();
        let decision = match write {
            Write::Auth(_) => auth.rows().check_admin(*principal),
            Write::Put(_)
            | Write::DeleteRange(_)
            | Write::Txn(_)
            | Write::Compact(_)
            | Write::Alarm(_)
            | Write::LeaseGrant(_)
            | Write::LeaseRevoke(_)
            | Write::LeaseCheckpoint(_) => self.member.run(|store| {
                task.advance(auth.rows(), &store.building(), *principal, write, &mut { Budget::SLICE })
            })?,
        };
        let is_permitted = auth.decide(command, decision.is_ok());
        // A revocation needs the permission for every key of its lease, and the check above has not seen those that are
        // deleted for the time being. It is certain only for a principal that may do everything.
        if is_permitted == Some(true) && self.unchecked.revokes_deleted_keys(write) {
            let is_admin = auth.rows().check_admin(*principal).is_ok();
            return Ok(auth.decide(command, is_admin).filter(|is_permitted| *is_permitted));
        }
        Ok(is_permitted)
    }

    /// Returns whether one of `following` may have written the transaction of `revision` in the history.
    ///
    /// The history must have that revision. The result is kept until the replay reaches that entry or another revision,
    /// so that a long run of denied requests takes only one search.
    fn has_later_writer(&mut self, revision: Revision, following: &[Entry]) -> bool {
        let Some(first) = following.first() else { return false };
        if let Some((searched, writer)) = self.writer
            && searched == revision
            && writer.is_none_or(|index| index >= first.index)
        {
            return writer.is_some();
        }
        let transaction = &self.later.transactions[&revision];
        let writer = following.iter().find(|entry| {
            let effects = Effects::of(entry);
            transaction.iter().all(|(version, _)| effects.may_have_written(version))
        });
        self.writer = Some((revision, writer.map(|entry| entry.index)));
        writer.is_some()
    }

    /// Copies the transactions of lost entries from the history. If it reaches into `rest`, which are the entries
    /// after the loss, the WAL continues from there. The other entries are only listed, because they may depend on
    /// writes that are lost.
    fn continue_after_loss(&mut self, mut rest: &[Entry], on_progress: OnProgress<'_>) -> Result<(), Fatal> {
        let copied = self.copy_history()?;
        if let Some((first, last)) = copied.first().zip(copied.last()) {
            self.loss.revisions_from_history = Some(first.main..=last.main);
            self.loss.is_replay_uncertain = true;
            // Only committed entries are applied, so the history holds no others.
            self.confirmed = last.main;
            let (covered, following) = split_at_history_end(rest, &copied);
            rest = &rest[covered.len() + following.len()..];
            // A lost entry may have changed users or roles. They stay trusted unless a later request suggests that.
            if self.auth.is_none()
                && !is_auth_unchanged(self.member.store.auth(), covered.iter().chain(following))
            {
                self.auth = Some(AuthRemains::new(Vec::new(), true, covered, following));
            }
            // A lost entry may have changed any of these tables, and the history does not show that.
            let damaged =
                ADMISSION_TABLES.into_iter().filter(|table| !self.loss.damaged_tables.contains(table));
            self.loss.damaged_tables.extend(damaged.collect::<Vec<_>>());
            self.apply_other_than_keys(covered)?;
            self.recreate_leases(&copied, following)?;
            self.apply_all(following, on_progress)?;
        }
        for entry in rest {
            let lines = salvage::describe_request(entry).into_iter();
            self.loss.missing_requests.extend(lines.map(|line| format!("in entry {}, {line}", entry.index)));
        }
        Ok(())
    }

    /// Writes the transactions of the history that continue the store, and returns their changes.
    fn copy_history(&mut self) -> Result<Vec<Version>, Fatal> {
        let mut copied = Vec::new();
        while let Some(transaction) = self.later.transactions.remove(&self.member.store.next_revision()) {
            // A transaction may change a key several times. Version 0 means that the key does not exist.
            let mut versions = BTreeMap::new();
            for (change, _) in &transaction {
                let stored = self.member.live_entry(&change.key)?.map_or(0, |live| live.version);
                let after = if change.is_tombstone { 0 } else { change.version };
                let before = versions.insert(&*change.key, after).unwrap_or(stored);
                let continues_key = if change.is_tombstone { before > 0 } else { after == before + 1 };
                if !continues_key {
                    return Ok(copied);
                }
            }
            for (change, value) in transaction {
                let live = self.member.live_entry(&change.key)?;
                let put = Put {
                    key: &change.key,
                    value: &value,
                    lease: change.lease,
                    prev_kv: false,
                    ignore_value: false,
                    ignore_lease: false,
                };
                self.member.retry(|store| match live.filter(|_| change.is_tombstone) {
                    Some(live) => store.delete(put.key, &live),
                    None => store.put(&put).map(drop),
                })?;
                copied.push(change);
            }
            self.member.end_transaction()?;
        }
        Ok(copied)
    }

    /// Applies the changes of leases, users and alarms among `entries`, whose changes of keys the store has.
    /// A compaction is left out, which only keeps more history.
    fn apply_other_than_keys(&mut self, entries: &[Entry]) -> Result<(), Fatal> {
        for entry in entries {
            if let Some(command) = salvage::command_of(entry) {
                let is_applied = match command.write {
                    Write::Put(_) | Write::DeleteRange(_) | Write::Txn(_) | Write::Compact(_) => false,
                    // A lease that has keys at the end of the history was not revoked, or was granted again.
                    Write::LeaseRevoke(_) => KeyChanges::of(&command.write, self.member)?.is_empty(),
                    Write::LeaseGrant(_) | Write::LeaseCheckpoint(_) | Write::Alarm(_) | Write::Auth(_) => {
                        true
                    }
                };
                if is_applied {
                    self.apply(entry, &command, &[])?;
                }
            }
            self.last = entry.id();
            self.count += 1;
        }
        Ok(())
    }

    /// Creates the leases that a lost entry may have granted, and that `copied` changes or `following` entries use.
    ///
    /// That includes a lease that an earlier entry revokes, because the revocation may have been denied. A put that has
    /// really failed is then applied, which is better than dropping one that was acknowledged.
    fn recreate_leases(&mut self, copied: &[Version], following: &[Entry]) -> Result<(), Fatal> {
        let (mut used, mut granted) = (BTreeSet::<LeaseId>::new(), BTreeSet::new());
        for change in copied.iter().filter(|change| change.lease != LeaseId::NONE) {
            used.extend(self.member.live_entry(&change.key)?.map(|live| live.lease));
        }
        for effects in following.iter().map(Effects::of) {
            granted.extend(effects.granted);
            used.extend(effects.puts.iter().map(|(put, _)| put.lease).filter(|id| !granted.contains(id)));
        }
        for id in used {
            if !self.member.has_lease(id)? {
                self.member.retry(|store| store.put_lease(id, salvage::RECREATED_LEASE))?;
                self.loss.recreated_leases.insert(id);
            }
        }
        Ok(())
    }
}

/// Takes those of the readable `entries` that can follow `last`, the entry at which a start would end the WAL. Returns the
/// ones that continue it without a gap, and the rest.
fn split_at_first_loss(mut entries: Vec<Entry>, last: EntryId) -> (Vec<Entry>, Vec<Entry>) {
    entries.retain(|entry| entry.index > last.index && entry.term >= last.term);
    // If the same leader has appended both entries, the lost blocks between them have not changed the log.
    let continues = entries.first().is_some_and(|first| first.term == last.term);
    let consecutive =
        (1..).zip(&entries).take_while(|(n, entry)| continues && entry.index - last.index == *n);
    let rest = entries.split_off(consecutive.count());
    (entries, rest)
}

/// Returns the entries whose results are in the history that ends with `copied`, and the consecutive ones that follow
/// them. Both are empty unless exactly one of `entries` can have written the last transaction.
fn split_at_history_end<'a>(entries: &'a [Entry], copied: &[Version]) -> (&'a [Entry], &'a [Entry]) {
    let mut end = 0;
    for run in entries.chunk_by(|a, b| a.index + 1 == b.index) {
        end += run.len();
        let mut log = LogRemains { entries: run.to_vec(), ..LogRemains::default() };
        if log.align(copied) {
            return entries[..end].split_at(end - log.entries.len());
        }
    }
    (&[], &[])
}

/// Returns whether the principals of `entries` agree with `auth`, up to the first request that may change it.
fn is_auth_unchanged<'a>(auth: &Auth, entries: impl Iterator<Item = &'a Entry>) -> bool {
    for Command { id: _, principal, write } in entries.filter_map(salvage::command_of) {
        match principal {
            Principal::Anonymous if auth.enabled && !matches!(write, Write::Auth(_)) => return false,
            Principal::User(_, revision) if !auth.enabled || revision > auth.revision => return false,
            _ if matches!(write, Write::Auth(request) if request.is_change()) => break,
            Principal::Anonymous | Principal::User(..) | Principal::Member => {}
        }
    }
    true
}
