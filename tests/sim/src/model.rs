//! A reference model of etcd's key-value API, against which the engine is checked.
//!
//! The model keeps every version of every key in a map and executes requests as etcd's documentation
//! describes. It is deliberately simple and slow, and shares no logic with the engine. It does not track
//! leases, alarms or the compaction revision; the caller supplies them in a [`RequestContext`].

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use engine::error::ApiError;
use engine::request::{AlarmAction, AlarmKind, CompareResult, SortOrder, SortTarget};

use crate::call::{Compare, CompareTarget, FIRST_MEMBER_ID, Keys, Kv, Op, Range, Reply, Request, Txn};

/// A put or delete of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key that was changed.
    pub key: Bytes,
    /// The new version, or `None` if the key was deleted.
    pub kv: Option<Kv>,
}

/// The complete history of the store. An empty store is at revision 1.
#[derive(Clone, Debug, Default)]
pub struct Model {
    /// The versions of each key in ascending order of revision. `None` is a deletion.
    keys: BTreeMap<Bytes, Vec<(i64, Option<Kv>)>>,
    /// The changes of each revision, starting with revision 2.
    changes: Vec<Vec<Change>>,
}

/// The state of the store in which a request is executed.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// The revision of the store before the request.
    pub revision: i64,
    /// The compaction revision, or -1 if there has been no compaction.
    pub compacted: i64,
    /// Whether the NOSPACE alarm is active.
    pub no_space: bool,
    /// Whether the lease that the request refers to exists.
    pub lease_exists: bool,
}

impl Model {
    /// Returns the latest revision.
    pub fn revision(&self) -> i64 {
        1 + self.changes.len() as i64
    }

    /// Returns the changes that `revision` made, or an empty slice if there is no such revision.
    pub fn changes(&self, revision: i64) -> &[Change] {
        let index = usize::try_from(revision - 2).ok();
        index.and_then(|index| self.changes.get(index)).map_or(&[], Vec::as_slice)
    }

    /// Appends the next revision.
    pub fn push(&mut self, changes: Vec<Change>) {
        let revision = self.revision() + 1;
        for Change { key, kv } in &changes {
            self.keys.entry(key.clone()).or_default().push((revision, kv.clone()));
        }
        self.changes.push(changes);
    }

    /// Returns the version of `key` that is visible at `revision`, if the key exists then.
    pub fn get(&self, key: &[u8], revision: i64) -> Option<&Kv> {
        let versions = self.keys.get(key)?;
        let (_, kv) = versions.iter().rev().find(|(modified, _)| *modified <= revision)?;
        kv.as_ref()
    }

    /// Returns the changes that revoking `lease` would make at `revision`: it deletes the attached keys in
    /// key order.
    pub fn revocation_changes(&self, lease: i64, revision: i64) -> Vec<Change> {
        let attached =
            self.keys.keys().filter(|key| self.get(key, revision).is_some_and(|kv| kv.lease == lease));
        attached.map(|key| Change { key: key.clone(), kv: None }).collect()
    }

    /// Returns whether `change`, made at `revision`, is invisible to all readers at `watermark` or later and
    /// may therefore be reclaimed. A deletion exactly at `watermark` is not obsolete, because watchers must
    /// still receive it.
    pub fn is_obsolete(&self, change: &Change, revision: i64, watermark: i64) -> bool {
        let Some(versions) = self.keys.get(&change.key) else { return false };
        // Match the contents too, because one transaction may put a key and then delete it.
        let at = versions.iter().position(|(at, kv)| *at == revision && *kv == change.kv);
        let later = &versions[at.map_or(versions.len(), |at| at + 1)..];
        match &change.kv {
            Some(_) => later.first().is_some_and(|(later, _)| *later <= watermark),
            None => revision < watermark,
        }
    }

    /// Returns the reply to `request` and the changes that it would make. The model is not modified.
    ///
    /// # Panics
    ///
    /// Panics if `request` is a lease renewal, which has no position in the order of revisions.
    pub fn execute(&self, request: &Request, context: &RequestContext) -> (Reply, Vec<Change>) {
        let mut execution = Execution { model: self, context, overlay: BTreeMap::new(), changes: Vec::new() };
        let reply = match request {
            Request::Op(op) => execution.request(op),
            Request::Compact(revision) => match *revision {
                revision if revision <= context.compacted => Err(ApiError::Compacted),
                revision if revision > context.revision => Err(ApiError::FutureRevision),
                _ => Ok(Reply::Compact { revision: context.revision }),
            },
            Request::Alarm(action, kind) => Ok(alarm(context, *action, *kind)),
            Request::Grant { .. } if context.no_space => Err(ApiError::NoSpace),
            Request::Grant { .. } if context.lease_exists => Err(ApiError::LeaseExists),
            Request::Grant { .. } => Ok(Reply::Granted { revision: context.revision }),
            Request::Revoke(_) if !context.lease_exists => Err(ApiError::LeaseNotFound),
            Request::Revoke(id) => Ok(execution.revoke(*id)),
            Request::Renew(_) => unreachable!("the model does not execute lease renewals"),
        };
        (reply.unwrap_or_else(Reply::Error), execution.changes)
    }
}

fn alarm(context: &RequestContext, action: AlarmAction, kind: AlarmKind) -> Reply {
    let raised = context.no_space && matches!(kind, AlarmKind::None | AlarmKind::NoSpace);
    let listed = match action {
        AlarmAction::Get => raised,
        AlarmAction::Activate => true,
        AlarmAction::Deactivate => raised,
    };
    let alarms = if listed { vec![(FIRST_MEMBER_ID, AlarmKind::NoSpace)] } else { Vec::new() };
    Reply::Alarm { revision: context.revision, alarms }
}

/// A request being executed. Its changes are kept in an overlay on top of the model.
struct Execution<'a> {
    model: &'a Model,
    context: &'a RequestContext,
    overlay: BTreeMap<Bytes, Option<Kv>>,
    changes: Vec<Change>,
}

impl Execution<'_> {
    fn request(&mut self, op: &Op) -> Result<Reply, ApiError> {
        if let Op::Range(range) = op {
            self.check_range(range)?;
            return Ok(self.range(range));
        }
        if self.context.no_space && has_puts(op) {
            return Err(ApiError::NoSpace);
        }
        if let Op::Put { lease, .. } = op {
            // etcd checks the lease first for a single put, but the key first for a put in a transaction.
            self.check_lease(*lease)?;
        }
        self.validate(op, &mut Vec::new())?;
        let path = self.choose_branches(op);
        let mut reply = self.op(op, &mut path.into_iter());
        self.set_txn_revisions(&mut reply);
        Ok(reply)
    }

    fn check_lease(&self, lease: i64) -> Result<(), ApiError> {
        if lease == 0 || self.context.lease_exists { Ok(()) } else { Err(ApiError::LeaseNotFound) }
    }

    fn revoke(&mut self, lease: i64) -> Reply {
        self.changes = self.model.revocation_changes(lease, self.context.revision);
        Reply::Revoked { revision: self.header_revision() }
    }

    /// Returns the revision for a response header, which includes the changes made so far.
    fn header_revision(&self) -> i64 {
        self.context.revision + i64::from(!self.changes.is_empty())
    }

    /// Sets the header of every transaction reply, at any depth, to the revision after the whole request.
    fn set_txn_revisions(&self, reply: &mut Reply) {
        if let Reply::Txn { revision, ops, .. } = reply {
            *revision = self.header_revision();
            ops.iter_mut().for_each(|op| self.set_txn_revisions(op));
        }
    }

    /// Returns which branch each executed transaction takes, in execution order. All conditions, including
    /// nested ones, are evaluated against the state before the request.
    fn choose_branches(&self, op: &Op) -> Vec<bool> {
        let Op::Txn(txn) = op else { return Vec::new() };
        let mut path = vec![self.conditions_hold(txn)];
        for op in self.branch(txn) {
            path.extend(self.choose_branches(op));
        }
        path
    }

    fn branch<'t>(&self, txn: &'t Txn) -> &'t [Op] {
        if self.conditions_hold(txn) { &txn.success } else { &txn.failure }
    }

    fn conditions_hold(&self, txn: &Txn) -> bool {
        txn.compare.iter().all(|compare| self.compare(compare))
    }

    fn compare(&self, compare: &Compare) -> bool {
        let found = self.versions_at(&compare.keys, self.context.revision);
        if found.is_empty() {
            return compare_holds(compare, None);
        }
        found.iter().all(|kv| compare_holds(compare, Some(kv)))
    }

    /// Validates all operations on the chosen branches before any of them is executed. Revisions must be
    /// readable, and the keys and leases that operations depend on must exist.
    fn validate<'t>(&self, op: &'t Op, deleted: &mut Vec<&'t Keys>) -> Result<(), ApiError> {
        match op {
            Op::Range(range) => self.check_range(range),
            Op::Put { key, ignore_value, lease, .. } => {
                let exists = self.model.get(key, self.context.revision).is_some();
                let stays = !deleted.iter().any(|keys| keys.contains(key));
                let kept = !ignore_value || exists && stays;
                if kept { self.check_lease(*lease) } else { Err(ApiError::KeyNotFound) }
            }
            Op::Delete { keys, .. } => {
                deleted.push(keys);
                Ok(())
            }
            Op::Txn(txn) => self.branch(txn).iter().try_for_each(|op| self.validate(op, deleted)),
        }
    }

    fn check_range(&self, range: &Range) -> Result<(), ApiError> {
        match range.revision {
            0 => Ok(()),
            requested if requested > self.context.revision => Err(ApiError::FutureRevision),
            requested if requested < self.context.compacted => Err(ApiError::Compacted),
            _ => Ok(()),
        }
    }

    fn op(&mut self, op: &Op, path: &mut impl Iterator<Item = bool>) -> Reply {
        match op {
            Op::Range(range) => self.range(range),
            Op::Put { key, value, prev_kv, ignore_value, lease } => {
                let before = self.get(key);
                let modified = self.context.revision + 1;
                let kept = before.as_ref().filter(|_| *ignore_value).map(|kv| kv.value.clone());
                let kv = Kv {
                    key: key.clone(),
                    value: kept.unwrap_or_else(|| value.clone()),
                    created: before.as_ref().map_or(modified, |kv| kv.created),
                    modified,
                    version: before.as_ref().map_or(1, |kv| kv.version + 1),
                    lease: *lease,
                };
                self.change(key.clone(), Some(kv));
                Reply::Put { revision: self.header_revision(), prev: before.filter(|_| *prev_kv) }
            }
            Op::Delete { keys, prev_kv } => {
                let found = self.current_versions(keys);
                found.iter().for_each(|kv| self.change(kv.key.clone(), None));
                let deleted = found.len() as i64;
                Reply::Delete {
                    revision: self.header_revision(),
                    deleted,
                    prev: if *prev_kv { found } else { Vec::new() },
                }
            }
            Op::Txn(txn) => {
                let succeeded = path.next().expect("the path has a branch for each transaction");
                let branch = if succeeded { &txn.success } else { &txn.failure };
                let ops = branch.iter().map(|op| self.op(op, path)).collect();
                Reply::Txn { revision: 0, succeeded, ops }
            }
        }
    }

    fn change(&mut self, key: Bytes, kv: Option<Kv>) {
        self.overlay.insert(key.clone(), kv.clone());
        self.changes.push(Change { key, kv });
    }

    /// Returns the version of `key` that the request sees, including its own changes.
    fn get(&self, key: &Bytes) -> Option<Kv> {
        match self.overlay.get(key) {
            Some(kv) => kv.clone(),
            None => self.model.get(key, self.context.revision).cloned(),
        }
    }

    /// Returns the versions of `keys` that the request sees, including its own changes, in key order.
    fn current_versions(&self, keys: &Keys) -> Vec<Kv> {
        let keys_in_range = self.model.keys.keys().chain(self.overlay.keys());
        let mut keys_in_range: Vec<&Bytes> = keys_in_range.filter(|key| keys.contains(key)).collect();
        keys_in_range.sort();
        keys_in_range.dedup();
        keys_in_range.into_iter().filter_map(|key| self.get(key)).collect()
    }

    /// Returns the versions of `keys` at `revision`, in key order.
    fn versions_at(&self, keys: &Keys, revision: i64) -> Vec<Kv> {
        let keys_in_range = self.model.keys.keys().filter(|key| keys.contains(key));
        keys_in_range.filter_map(|key| self.model.get(key, revision).cloned()).collect()
    }

    /// Executes a range request in the same steps as etcd: fetch, filter, sort and truncate.
    fn range(&self, range: &Range) -> Reply {
        let mut kvs = match range.revision {
            0 => self.current_versions(&range.keys),
            revision => self.versions_at(&range.keys, revision),
        };
        let count = kvs.len() as i64;
        let limit = usize::try_from(range.limit).unwrap_or(0);
        if limit > 0 && range.order == SortOrder::None && range.min_mod == 0 {
            kvs.truncate(limit + 1);
        }
        if range.min_mod != 0 {
            kvs.retain(|kv| kv.modified >= range.min_mod);
        }
        sort(&mut kvs, range.order, range.target);
        let more = limit > 0 && kvs.len() > limit && !range.count_only;
        if limit > 0 {
            kvs.truncate(limit);
        }
        if range.count_only {
            kvs.clear();
        }
        if range.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        Reply::Range { revision: self.header_revision(), kvs, more, count }
    }
}

fn has_puts(op: &Op) -> bool {
    match op {
        Op::Put { .. } => true,
        Op::Txn(txn) => txn.success.iter().chain(&txn.failure).any(has_puts),
        _ => false,
    }
}

fn sort(kvs: &mut [Kv], order: SortOrder, target: SortTarget) {
    let by = |a: &Kv, b: &Kv| match target {
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.created.cmp(&b.created),
        SortTarget::Mod => a.modified.cmp(&b.modified),
        SortTarget::Value => a.value.cmp(&b.value),
        _ => a.key.cmp(&b.key),
    };
    match order {
        SortOrder::Descend => kvs.sort_by(|a, b| by(b, a)),
        _ => kvs.sort_by(by),
    }
}

fn compare_holds(compare: &Compare, kv: Option<&Kv>) -> bool {
    let order = match &compare.target {
        CompareTarget::Version(operand) => kv.map_or(0, |kv| kv.version).cmp(operand),
        CompareTarget::Create(operand) => kv.map_or(0, |kv| kv.created).cmp(operand),
        CompareTarget::Mod(operand) => kv.map_or(0, |kv| kv.modified).cmp(operand),
        CompareTarget::Value(operand) => match kv {
            Some(kv) => kv.value.cmp(operand),
            None => return false,
        },
    };
    match compare.result {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
        CompareResult::NotEqual => order != Ordering::Equal,
        CompareResult::Unknown(_) => true,
    }
}
