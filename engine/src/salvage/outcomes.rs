//! Lists the results that an applied WAL entry can have had, if the store had a given revision before it.
//!
//! The WAL holds requests and not their results. A request may have been denied, may have failed, or may have
//! taken either branch. This module follows the rules of [`crate::apply`], and keeps every result that the
//! remains of the store do not rule out.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use storage::wal::Entry;

use super::index::IndexRemains;
use super::timeline::{KnownVersion, Timeline};
use crate::auth::permission::Access;
use crate::auth::{self, Auth, Principal};
use crate::checkpoint_meta;
use crate::command::{self, Command};
use crate::lease::record::{self as lease, TTL_MAX};
use crate::mvcc::index::table::Table;
use crate::request::{
    AlarmAction, Compare, CompareResult, CompareTarget, KeyRange, LeaseGrant, Op, Put, RangeEnd, Txn, Write,
};
use crate::types::{LeaseId, Revision};

/// The maximum number of results that are listed for one entry. With more, its result counts as unknown.
const OUTCOMES_MAX: usize = 16;

/// The change of one key, which takes one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeyChange<'a> {
    Put(Put<'a>),
    Delete(Rc<[u8]>),
}

impl KeyChange<'_> {
    pub(super) fn key(&self) -> &[u8] {
        match self {
            KeyChange::Put(put) => put.key,
            KeyChange::Delete(key) => key,
        }
    }
}

/// The changes that an entry has made, in order. If there are none, the entry has not created a revision.
pub(super) type Outcome<'a> = Vec<KeyChange<'a>>;

/// An entry that can change keys.
pub(super) struct KeyWrite<'a> {
    pub entry: &'a Entry,
    write: Write<'a>,
    principal: Principal<'a>,
}

/// The entries up to a checkpoint that can change keys.
///
/// The checkpoint's users, alarms and leases also hold for each entry after the last one that may have changed
/// them.
pub(super) struct KeyWrites<'a> {
    pub writes: Vec<KeyWrite<'a>>,
    index: &'a IndexRemains,
    auth: Auth,
    /// The entry index after which `auth` holds.
    auth_known_after: u64,
    /// The entry index after which there is known to be no alarm.
    no_alarm_after: u64,
    /// The entries that grant or revoke a lease, by the lease and their index.
    grants: BTreeMap<(LeaseId, u64), (LeaseGrant, Principal<'a>)>,
    revocations: BTreeSet<(LeaseId, u64)>,
}

impl<'a> KeyWrites<'a> {
    /// Decodes `entries`, which end with the checkpoint of `index`. Returns `None` if one is undecodable.
    pub(super) fn new(entries: &'a [Entry], index: &'a IndexRemains) -> Option<KeyWrites<'a>> {
        let rows = index.rows(Table::Auth).map(|(key, value)| auth::record::parse_row(key, value));
        let has_no_alarm = index.is_complete(Table::Alarm) && index.rows(Table::Alarm).next().is_none();
        let mut log = KeyWrites {
            writes: Vec::new(),
            index,
            auth: Auth::from_rows(rows.collect::<Option<_>>()?),
            auth_known_after: if index.is_complete(Table::Auth) { 0 } else { u64::MAX },
            no_alarm_after: if has_no_alarm { 0 } else { u64::MAX },
            grants: BTreeMap::new(),
            revocations: BTreeSet::new(),
        };
        let is_command = |entry: &&Entry| entry.kind == checkpoint_meta::NORMAL && !entry.data.is_empty();
        for entry in entries.iter().filter(is_command) {
            let Command { principal, write, .. } = command::decode(&entry.data).ok()?;
            match write {
                Write::Auth(request) if request.is_change() => {
                    log.auth_known_after = log.auth_known_after.max(entry.index);
                }
                Write::Alarm(alarm) if alarm.action != AlarmAction::Get => {
                    log.no_alarm_after = log.no_alarm_after.max(entry.index);
                }
                Write::LeaseGrant(grant) => {
                    _ = log.grants.insert((grant.id, entry.index), (grant, principal))
                }
                Write::Auth(_) | Write::Alarm(_) | Write::Compact(_) | Write::LeaseCheckpoint(_) => {}
                Write::LeaseRevoke(id) => {
                    log.revocations.insert((id, entry.index));
                    log.writes.push(KeyWrite { entry, write, principal });
                }
                Write::Put(_) | Write::DeleteRange(_) | Write::Txn(_) => {
                    log.writes.push(KeyWrite { entry, write, principal });
                }
            }
        }
        Some(log)
    }

    /// Returns whether `write` has passed the checks of permissions and alarms, if that is known.
    fn is_admitted(&self, write: &KeyWrite<'_>, timeline: &Timeline<'_>, at: Revision) -> Option<bool> {
        let KeyWrite { entry, ref write, principal } = *write;
        let permissions = Permissions { auth: &self.auth, principal, timeline, at };
        let is_permitted = match write {
            _ if principal == Principal::Member => Some(true),
            _ if entry.index <= self.auth_known_after => None,
            Write::Put(put) => permissions.permit(&Op::Put(*put)),
            Write::DeleteRange(delete) => permissions.permit(&Op::DeleteRange(*delete)),
            Write::Txn(txn) => permissions.permit_txn(txn),
            Write::LeaseRevoke(id) => permissions.permit_lease_keys(*id),
            _ => None,
        };
        all([is_permitted, (entry.index > self.no_alarm_after).then_some(true)].into_iter())
    }

    /// Returns the distinct results that `write` can have had on the store at revision `at`, or `None` if they
    /// cannot be listed.
    pub(super) fn outcomes(
        &self,
        write: &KeyWrite<'a>,
        timeline: &Timeline<'_>,
        at: Revision,
    ) -> Option<Vec<Outcome<'a>>> {
        let is_admitted = self.is_admitted(write, timeline, at);
        let mut outcomes = if is_admitted == Some(true) { Vec::new() } else { vec![Outcome::new()] };
        let paths = match &write.write {
            _ if is_admitted == Some(false) => Vec::new(),
            Write::Put(put) => vec![vec![Op::Put(*put)]],
            Write::DeleteRange(delete) => vec![vec![Op::DeleteRange(*delete)]],
            Write::Txn(txn) => paths(txn, timeline, at)?,
            Write::LeaseRevoke(id) => {
                outcomes.push(timeline.attached_to(*id, at)?.into_iter().map(deletion).collect());
                Vec::new()
            }
            _ => return None,
        };
        for ops in paths {
            let passes = all(ops.iter().map(|op| self.passes(op, write.entry.index, timeline, at)));
            outcomes.extend((passes != Some(true)).then(Outcome::new));
            if passes != Some(false) {
                outcomes.extend(execute(&ops, timeline, at)?);
            }
        }
        let mut distinct = Vec::new();
        for outcome in outcomes {
            if !distinct.contains(&outcome) {
                distinct.push(outcome);
            }
        }
        Some(distinct)
    }

    /// Returns whether `op` of the entry at `position` has passed the checks that precede its execution.
    fn passes(&self, op: &Op<'_>, position: u64, timeline: &Timeline<'_>, at: Revision) -> Option<bool> {
        match op {
            Op::Range(range) => (range.revision == 0).then_some(true),
            Op::Put(put) => {
                let has_key = match put.ignore_value || put.ignore_lease {
                    true => timeline.live_in(KeyRange::new(put.key, b""), at).map(|live| !live.is_empty()),
                    false => Some(true),
                };
                all([has_key, self.has_lease(put.lease, position)].into_iter())
            }
            Op::DeleteRange(_) | Op::Txn(_) => Some(true),
            Op::Unset => Some(false),
        }
    }

    /// Returns whether the lease existed for the entry at `position`.
    fn has_lease(&self, id: LeaseId, position: u64) -> Option<bool> {
        let is_revoked_in = |first, last| self.revocations.range((id, first)..=(id, last)).next().is_some();
        // A valid grant that is admitted leaves a lease, even if it fails because that exists already.
        let is_granted =
            self.grants.range((id, 0)..(id, position)).next_back().is_some_and(|((_, at), request)| {
                let (grant, principal) = *request;
                let is_permitted = principal == Principal::Member
                    || (*at > self.auth_known_after && self.auth.check_authenticated(principal).is_ok());
                is_permitted
                    && *at > self.no_alarm_after
                    && grant.ttl <= TTL_MAX
                    && !is_revoked_in(*at, position)
            });
        match self.index.row(Table::Lease, &lease::row(id)) {
            _ if id == LeaseId::NONE || is_granted => Some(true),
            Some(_) => self.grants.range((id, position)..=(id, u64::MAX)).next().is_none().then_some(true),
            None => {
                (self.index.is_complete(Table::Lease) && !is_revoked_in(position, u64::MAX)).then_some(false)
            }
        }
    }
}

/// Returns whether all `conditions` hold, where `None` stands for one that is unknown.
fn all(conditions: impl Iterator<Item = Option<bool>>) -> Option<bool> {
    let mut result = Some(true);
    for condition in conditions {
        if condition == Some(false) {
            return condition;
        }
        result = result.and(condition);
    }
    result
}

/// The permissions of a principal on the store at revision `at`.
struct Permissions<'a, 't> {
    auth: &'a Auth,
    principal: Principal<'a>,
    timeline: &'a Timeline<'t>,
    at: Revision,
}

impl Permissions<'_, '_> {
    fn has(&self, access: Access, keys: KeyRange<'_>) -> bool {
        self.auth.check(self.principal, access, keys).is_ok()
    }

    fn permit_lease_keys(&self, id: LeaseId) -> Option<bool> {
        if self.auth.is_root(self.principal) {
            return Some(true);
        }
        let may_write = |attached: &&KnownVersion| self.has(Access::Write, KeyRange::new(&attached.key, b""));
        let is_authenticated = self.auth.check_authenticated(self.principal).is_ok();
        Some(is_authenticated && self.timeline.attached_to(id, self.at)?.iter().all(may_write))
    }

    fn permit_txn(&self, txn: &Txn<'_>) -> Option<bool> {
        let compares = txn.compare.iter().map(|compare| Some(self.has(Access::Read, compare.keys)));
        all(compares.chain(txn.success.iter().chain(&txn.failure).map(|op| self.permit(op))))
    }

    fn permit(&self, op: &Op<'_>) -> Option<bool> {
        let may_write =
            |keys, prev_kv: bool| self.has(Access::Write, keys) && (!prev_kv || self.has(Access::Read, keys));
        match op {
            Op::Range(range) => Some(self.has(Access::Read, range.keys)),
            Op::Put(put) if !may_write(KeyRange::new(put.key, b""), put.prev_kv) => Some(false),
            Op::Put(put) if put.lease != LeaseId::NONE => self.permit_lease_keys(put.lease),
            Op::DeleteRange(delete) => Some(may_write(delete.keys, delete.prev_kv)),
            Op::Txn(txn) => self.permit_txn(txn),
            Op::Put(_) | Op::Unset => Some(true),
        }
    }
}

/// Returns the operations on each path that `txn` may have taken, with nested transactions flattened.
fn paths<'a>(txn: &Txn<'a>, timeline: &Timeline<'_>, at: Revision) -> Option<Vec<Vec<Op<'a>>>> {
    let has_succeeded = all(txn.compare.iter().map(|compare| holds(compare, timeline, at)));
    let mut found = Vec::new();
    for (is_success, branch) in [(true, &txn.success), (false, &txn.failure)] {
        if has_succeeded == Some(!is_success) {
            continue;
        }
        let mut prefixes = vec![Vec::new()];
        for op in branch {
            let suffixes = match op {
                Op::Txn(nested) => paths(nested, timeline, at)?,
                op => vec![vec![op.clone()]],
            };
            prefixes = combine(prefixes, &suffixes)?;
        }
        found.extend(prefixes);
    }
    Some(found)
}

/// Returns each of `prefixes` followed by each of `suffixes`, unless these are too many.
fn combine<T: Clone>(mut prefixes: Vec<Vec<T>>, suffixes: &[Vec<T>]) -> Option<Vec<Vec<T>>> {
    if let [suffix] = suffixes {
        prefixes.iter_mut().for_each(|prefix| prefix.extend_from_slice(suffix));
        return Some(prefixes);
    }
    let pairs =
        prefixes.iter().flat_map(|prefix| suffixes.iter().map(|suffix| [&prefix[..], suffix].concat()));
    (prefixes.len() * suffixes.len() <= OUTCOMES_MAX).then(|| pairs.collect())
}

fn holds(compare: &Compare<'_>, timeline: &Timeline<'_>, at: Revision) -> Option<bool> {
    let holds_for = |found: Option<&KnownVersion>| {
        let entry = found.map(|found| found.entry);
        let order = match compare.target {
            CompareTarget::Version(given) => entry.map_or(0, |entry| entry.version).cmp(&given),
            CompareTarget::Create(given) => entry.map_or(0, |entry| entry.created.0).cmp(&given),
            CompareTarget::Mod(given) => entry.map_or(0, |entry| entry.modified.0).cmp(&given),
            CompareTarget::Lease(given) => entry.map_or(0, |entry| entry.lease.0).cmp(&given),
            CompareTarget::Unknown(_) => Ordering::Equal,
            CompareTarget::Value(_) if found.is_none() => return Some(false),
            CompareTarget::Value(given) => timeline.value(found?)?.as_slice().cmp(given),
        };
        Some(match compare.result {
            CompareResult::Equal => order.is_eq(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
            CompareResult::NotEqual => order.is_ne(),
            CompareResult::Unknown(_) => true,
        })
    };
    let live = timeline.live_in(compare.keys, at)?;
    if live.is_empty() { holds_for(None) } else { all(live.into_iter().map(Some).map(holds_for)) }
}

/// Returns the results that `ops` can have had if they have passed their checks.
fn execute<'a>(ops: &[Op<'a>], timeline: &Timeline<'_>, at: Revision) -> Option<Vec<Outcome<'a>>> {
    let mut outcomes = vec![Outcome::new()];
    // An operation on a key that an earlier one has changed does not see the state at `at`.
    let mut changed = BTreeSet::<Vec<u8>>::new();
    for op in ops {
        let choices: Vec<Outcome<'a>> = match op {
            Op::Put(put) => vec![vec![KeyChange::Put(*put)]],
            Op::DeleteRange(delete) if super::log::keys_in(&changed, delete.keys).next().is_some() => {
                return None;
            }
            Op::DeleteRange(delete) => match timeline.live_in(delete.keys, at) {
                Some(live) => vec![live.into_iter().map(deletion).collect()],
                None if delete.keys.end == RangeEnd::Single => {
                    vec![Vec::new(), vec![KeyChange::Delete(delete.keys.key.into())]]
                }
                None => return None,
            },
            Op::Range(_) | Op::Txn(_) | Op::Unset => continue,
        };
        if !choices.iter().flatten().all(|change| changed.insert(change.key().to_vec())) {
            return None;
        }
        outcomes = combine(outcomes, &choices)?;
    }
    Some(outcomes)
}

fn deletion<'a>(version: &KnownVersion) -> KeyChange<'a> {
    KeyChange::Delete(Rc::clone(&version.key))
}
