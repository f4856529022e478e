//! A simple reference implementation of etcd's semantics, which stores a full key map for every revision.

use std::collections::{BTreeMap, BTreeSet};

use super::resolved::{Kv, ResolvedResponse};
use crate::error::ApiError;
use crate::lease::record::Lease;
use crate::request::{
    Alarm, AlarmAction, AlarmKind, Compare, CompareResult, CompareTarget, DeleteRange, KeyRange,
    LeaseCheckpoint, LeaseGrant, Op, Put, Range, SortOrder, SortTarget, Txn, Write,
};
use crate::types::{LeaseId, MemberId};

/// The live keys at one revision.
pub(super) type Keys = BTreeMap<Vec<u8>, Kv>;

/// The state of the reference store.
pub(super) struct Model {
    /// The keys at each revision. Element 0 is revision 1, the empty store.
    revisions: Vec<Keys>,
    compacted: i64,
    alarms: BTreeSet<(MemberId, AlarmKind)>,
    leases: BTreeMap<LeaseId, Lease>,
}

/// A transaction in progress. A standalone operation is executed as a transaction too.
struct OpenTxn {
    /// The keys after the operations executed so far.
    keys: Keys,
    /// The revision before the transaction.
    revision: i64,
    changed: bool,
}

impl OpenTxn {
    /// Returns the revision for response headers, which advances at the transaction's first change.
    fn header_revision(&self) -> i64 {
        self.revision + i64::from(self.changed)
    }
}

impl Model {
    pub(super) fn new() -> Model {
        Model {
            revisions: vec![Keys::new()],
            compacted: -1,
            alarms: BTreeSet::new(),
            leases: BTreeMap::new(),
        }
    }

    pub(super) fn revision(&self) -> i64 {
        self.revisions.len() as i64
    }

    pub(super) fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Returns the live keys at `revision`.
    pub(super) fn keys_at(&self, revision: i64) -> &Keys {
        &self.revisions[revision as usize - 1]
    }

    pub(super) fn leases(&self) -> &BTreeMap<LeaseId, Lease> {
        &self.leases
    }

    pub(super) fn apply(&mut self, write: &Write<'_>) -> Result<ResolvedResponse, ApiError> {
        let is_raised = |kind| self.alarms.iter().any(|(_, raised)| *raised == kind);
        if is_raised(AlarmKind::Corrupt) && !matches!(write, Write::Alarm(_) | Write::LeaseCheckpoint(_)) {
            return Err(ApiError::Corrupt);
        }
        let grows = match write {
            Write::Put(_) | Write::LeaseGrant(_) => true,
            Write::Txn(txn) => has_puts(txn),
            _ => false,
        };
        if grows && is_raised(AlarmKind::NoSpace) {
            return Err(ApiError::NoSpace);
        }
        match write {
            Write::Put(put) if !self.has_lease(put.lease) => Err(ApiError::LeaseNotFound),
            Write::Put(put) => {
                self.check(&Op::Put(*put))?;
                Ok(self.transact(|_, open| open.put(put)))
            }
            Write::DeleteRange(delete) => Ok(self.transact(|_, open| open.delete(delete))),
            Write::Txn(txn) => {
                self.check_path(txn)?;
                let mut resolved = self.transact(|model, open| model.execute(open, txn));
                if let ResolvedResponse::Txn { revision, .. } = &mut resolved {
                    *revision = Some(self.revision());
                }
                Ok(resolved)
            }
            Write::Compact(compact) if compact.revision <= self.compacted => Err(ApiError::Compacted),
            Write::Compact(compact) if compact.revision > self.revision() => Err(ApiError::FutureRevision),
            Write::Compact(compact) => {
                self.compacted = compact.revision;
                Ok(ResolvedResponse::Compact { revision: self.revision() })
            }
            Write::Alarm(alarm) => Ok(self.alarm(alarm)),
            Write::LeaseGrant(grant) => self.grant(*grant),
            Write::LeaseRevoke(id) => {
                self.leases.remove(id).ok_or(ApiError::LeaseNotFound)?;
                self.transact(|_, open| open.revoke(*id));
                Ok(ResolvedResponse::LeaseRevoke { revision: self.revision() })
            }
            Write::LeaseCheckpoint(checkpoints) => {
                for LeaseCheckpoint { id, remaining } in checkpoints {
                    self.leases.entry(*id).and_modify(|lease| lease.remaining = *remaining);
                }
                Ok(ResolvedResponse::LeaseCheckpoint { revision: self.revision() })
            }
            Write::Auth(request) => unreachable!("the model does not support {request:?}"),
        }
    }

    fn grant(&mut self, grant: LeaseGrant) -> Result<ResolvedResponse, ApiError> {
        let LeaseGrant { id, ttl } = grant;
        if id == LeaseId::NONE {
            return Err(ApiError::LeaseNotFound);
        }
        if ttl > 9_000_000_000 {
            return Err(ApiError::LeaseTtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(ApiError::LeaseExists);
        }
        self.leases.insert(id, Lease { ttl, remaining: 0 });
        Ok(ResolvedResponse::LeaseGrant { revision: self.revision(), id, ttl })
    }

    fn has_lease(&self, id: LeaseId) -> bool {
        id == LeaseId::NONE || self.leases.contains_key(&id)
    }

    fn transact(
        &mut self,
        execute: impl FnOnce(&Model, &mut OpenTxn) -> ResolvedResponse,
    ) -> ResolvedResponse {
        let revision = self.revision();
        let mut open = OpenTxn { keys: self.keys_at(revision).clone(), revision, changed: false };
        let resolved = execute(self, &mut open);
        if open.changed {
            self.revisions.push(open.keys);
        }
        resolved
    }

    /// Executes a range outside a transaction.
    pub(super) fn range(&self, range: &Range<'_>) -> Result<ResolvedResponse, ApiError> {
        let current = self.revision();
        match range.revision {
            ..=0 => Ok(range_response(self.keys_at(current), range, current)),
            requested if requested > current => Err(ApiError::FutureRevision),
            requested if requested < self.compacted => Err(ApiError::Compacted),
            requested => Ok(range_response(self.keys_at(requested), range, current)),
        }
    }

    /// Executes a read-only transaction.
    pub(super) fn read(&self, txn: &Txn<'_>) -> Result<ResolvedResponse, ApiError> {
        self.check_path(txn)?;
        let revision = self.revision();
        let mut open = OpenTxn { keys: self.keys_at(revision).clone(), revision, changed: false };
        let mut resolved = self.execute(&mut open, txn);
        if let ResolvedResponse::Txn { revision, .. } = &mut resolved {
            *revision = Some(self.revision());
        }
        Ok(resolved)
    }

    fn succeeds(&self, txn: &Txn<'_>) -> bool {
        txn.compare.iter().all(|compare| holds(self.keys_at(self.revision()), compare))
    }

    fn branch<'t, 'a>(&self, txn: &'t Txn<'a>) -> &'t [Op<'a>] {
        if self.succeeds(txn) { &txn.success } else { &txn.failure }
    }

    fn check_path(&self, txn: &Txn<'_>) -> Result<(), ApiError> {
        self.check_ops(self.branch(txn), &mut self.keys_at(self.revision()).clone())
    }

    /// Checks the operations of a branch in execution order. `remaining` tracks the keys that still exist.
    fn check_ops(&self, ops: &[Op<'_>], remaining: &mut Keys) -> Result<(), ApiError> {
        ops.iter().try_for_each(|op| match op {
            Op::Txn(nested) => self.check_ops(self.branch(nested), remaining),
            Op::DeleteRange(delete) => {
                remaining.retain(|key, _| !delete.keys.contains(key));
                Ok(())
            }
            Op::Put(put) if (put.ignore_value || put.ignore_lease) && !remaining.contains_key(put.key) => {
                Err(ApiError::KeyNotFound)
            }
            op => self.check(op),
        })
    }

    fn check(&self, op: &Op<'_>) -> Result<(), ApiError> {
        match op {
            Op::Range(range) if range.revision > self.revision() => Err(ApiError::FutureRevision),
            Op::Range(range) if range.revision != 0 && range.revision < self.compacted => {
                Err(ApiError::Compacted)
            }
            Op::Put(put) => {
                let keys = self.keys_at(self.revision());
                if (put.ignore_value || put.ignore_lease) && !keys.contains_key(put.key) {
                    Err(ApiError::KeyNotFound)
                } else if !self.has_lease(put.lease) {
                    Err(ApiError::LeaseNotFound)
                } else {
                    Ok(())
                }
            }
            _ => Ok(()),
        }
    }

    fn execute(&self, open: &mut OpenTxn, txn: &Txn<'_>) -> ResolvedResponse {
        let succeeded = self.succeeds(txn);
        let ops = self.branch(txn).iter().map(|op| match op {
            Op::Range(range) if range.revision > 0 && range.revision <= open.revision => {
                range_response(self.keys_at(range.revision), range, open.header_revision())
            }
            Op::Range(range) => range_response(&open.keys, range, open.header_revision()),
            Op::Put(put) => open.put(put),
            Op::DeleteRange(delete) => open.delete(delete),
            Op::Txn(nested) => self.execute(open, nested),
            Op::Unset => unreachable!("an unset operation is rejected before execution"),
        });
        ResolvedResponse::Txn { revision: None, succeeded, ops: ops.collect() }
    }

    fn alarm(&mut self, alarm: &Alarm) -> ResolvedResponse {
        let Alarm { action, member, kind } = *alarm;
        let alarms = match action {
            AlarmAction::Get => {
                let is_selected = |raised: &AlarmKind| kind == AlarmKind::None || *raised == kind;
                self.alarms.iter().copied().filter(|(_, raised)| is_selected(raised)).collect()
            }
            _ if kind == AlarmKind::None => Vec::new(),
            AlarmAction::Activate => {
                self.alarms.insert((member, kind));
                vec![(member, kind)]
            }
            AlarmAction::Deactivate => self.alarms.take(&(member, kind)).into_iter().collect(),
        };
        ResolvedResponse::Alarm { revision: self.revision(), alarms }
    }
}

impl OpenTxn {
    fn put(&mut self, put: &Put<'_>) -> ResolvedResponse {
        let Put { key, value, lease, prev_kv, ignore_value, ignore_lease } = *put;
        let main = self.revision + 1;
        let prev = self.keys.get(key).cloned();
        let (created, version) = prev.as_ref().map_or((main, 1), |kv| (kv.created, kv.version + 1));
        let value = match &prev {
            Some(kv) if ignore_value => kv.value.clone(),
            _ => value.to_vec(),
        };
        let lease = match &prev {
            Some(kv) if ignore_lease => kv.lease,
            _ => lease,
        };
        let kv = Kv { key: key.to_vec(), value, created, modified: main, version, lease };
        self.keys.insert(key.to_vec(), kv);
        self.changed = true;
        ResolvedResponse::Put { revision: main, prev: prev.filter(|_| prev_kv) }
    }

    fn revoke(&mut self, id: LeaseId) -> ResolvedResponse {
        let before = self.keys.len();
        self.keys.retain(|_, kv| kv.lease != id);
        self.changed = self.keys.len() < before;
        ResolvedResponse::LeaseRevoke { revision: self.header_revision() }
    }

    fn delete(&mut self, delete: &DeleteRange<'_>) -> ResolvedResponse {
        let removed: Vec<Kv> = keys_in_range(&self.keys, delete.keys).cloned().collect();
        for kv in &removed {
            self.keys.remove(&kv.key);
        }
        self.changed |= !removed.is_empty();
        let deleted = removed.len() as i64;
        ResolvedResponse::Delete {
            revision: self.header_revision(),
            deleted,
            prev: if delete.prev_kv { removed } else { Vec::new() },
        }
    }
}

fn has_puts(txn: &Txn<'_>) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Txn(nested) => has_puts(nested),
        op => matches!(op, Op::Put(_)),
    })
}

fn keys_in_range<'k>(keys: &'k Keys, range: KeyRange<'_>) -> impl Iterator<Item = &'k Kv> {
    keys.values().filter(move |kv| range.contains(&kv.key))
}

fn holds(keys: &Keys, compare: &Compare<'_>) -> bool {
    let found: Vec<&Kv> = keys_in_range(keys, compare.keys).collect();
    let holds = |kv: Option<&Kv>| {
        let number = |of: fn(&Kv) -> i64| kv.map_or(0, of);
        let order = match compare.target {
            CompareTarget::Version(given) => number(|kv| kv.version).cmp(&given),
            CompareTarget::Create(given) => number(|kv| kv.created).cmp(&given),
            CompareTarget::Mod(given) => number(|kv| kv.modified).cmp(&given),
            CompareTarget::Lease(given) => number(|kv| kv.lease.0).cmp(&given),
            CompareTarget::Value(given) => match kv {
                Some(kv) => kv.value.as_slice().cmp(given),
                None => return false,
            },
            CompareTarget::Unknown(_) => 0.cmp(&0),
        };
        match compare.result {
            CompareResult::Equal => order.is_eq(),
            CompareResult::NotEqual => order.is_ne(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
            CompareResult::Unknown(_) => true,
        }
    };
    if found.is_empty() { holds(None) } else { found.into_iter().all(|kv| holds(Some(kv))) }
}

/// Computes a range response with etcd's steps in etcd's order: fetch, filter, sort, and apply the limit.
fn range_response(keys: &Keys, range: &Range<'_>, revision: i64) -> ResolvedResponse {
    let mut kvs: Vec<Kv> = keys_in_range(keys, range.keys).cloned().collect();
    let count = kvs.len() as i64;
    let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0);
    let filter = range.filter;
    if let Some(limit) = limit
        && range.order == SortOrder::None
        && filter.is_disabled()
    {
        kvs.truncate(limit.saturating_add(1));
    }
    kvs.retain(|kv| filter.max_mod == 0 || kv.modified <= filter.max_mod);
    kvs.retain(|kv| filter.min_mod == 0 || kv.modified >= filter.min_mod);
    kvs.retain(|kv| filter.max_create == 0 || kv.created <= filter.max_create);
    kvs.retain(|kv| filter.min_create == 0 || kv.created >= filter.min_create);
    // For up to twelve pairs, etcd's sort keeps the order of ties in both directions.
    let descending = range.order == SortOrder::Descend;
    kvs.sort_by(|a, b| {
        let (a, b) = if descending { (b, a) } else { (a, b) };
        match range.target {
            SortTarget::Key | SortTarget::Unknown(_) => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.created.cmp(&b.created),
            SortTarget::Mod => a.modified.cmp(&b.modified),
            SortTarget::Value => a.value.cmp(&b.value),
        }
    });
    if range.count_only {
        kvs.clear();
    }
    let more = limit.is_some_and(|limit| kvs.len() > limit);
    kvs.truncate(limit.unwrap_or(usize::MAX));
    if range.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    ResolvedResponse::Range { revision, kvs, more, count }
}
