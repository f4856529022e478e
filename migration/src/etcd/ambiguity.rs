//! Finds the entries that the stopped etcd may have applied differently from Kontiki, which follows etcd 3.7.
//!
//! The outcome of such an entry depends on something that etcd does not store, such as its patch release. It may be an
//! acknowledged write or a rejected one, so applying it in either way could be wrong. Nothing is applied here. The
//! search follows the users, the roles and the alarms through the log. It reads keys only for the leases that
//! transactions name.

#![warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use std::collections::{BTreeMap, BTreeSet};

use engine::apply::alarm_error;
use engine::auth::{Access, Auth, AuthRequest, Principal};
use engine::checkpoint_meta::NORMAL;
use engine::command::{self, Command};
use engine::replica::Replica;
use engine::request::{Alarm, AlarmAction, AlarmKind, DeleteRange, KeyRange, Op, Put, RangeEnd, Txn, Write};
use engine::types::{LeaseId, MemberId};
use engine::wire::KeyValue;
use recovery::snapshot_file::read::{Database, Error};
use recovery::snapshot_file::restore::{read_alarms, read_auth};
use storage::wal::Entry;

/// The first version of etcd in which every release authorizes a transaction as Kontiki does.
const SAME_AUTHORIZATION_VERSION: [u64; 2] = [3, 7];

/// The first version of etcd in which every release validates permissions and enforces alarms as Kontiki does. An
/// earlier one follows only the type of alarm that was raised or cleared last, which its database does not record.
const SAME_VALIDATION_VERSION: [u64; 2] = [3, 6];

/// The reason why the outcome of an entry is unknown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Ambiguity {
    #[error("it is a transaction of the user {0:?}, which the releases of etcd may decide differently")]
    Transaction(String),
    #[error("it is a write during an alarm, which the releases of etcd 3.5 decide in different ways")]
    WriteDuringAlarm,
    #[error("it grants an invalid key range, which some releases of etcd 3.5 accept")]
    InvalidGrant,
    #[error("it adds to the role \"{}\", whose permissions etcd keeps in an unspecified order", .0.escape_ascii())]
    PermissionOrder(Vec<u8>),
}

/// Returns the index of the first ambiguous entry among the `entries` that follow `database`, and the reason.
/// `version` holds the first two numbers of etcd's cluster version.
pub(crate) fn find(
    database: &Database<'_>,
    entries: &[Entry],
    version: &[u64],
) -> Result<Option<(u64, Ambiguity)>, Error> {
    let alarms = read_alarms(database, &mut Vec::new())?;
    let mut search = Search::new(read_auth(database, &mut Vec::new())?, alarms, version);
    if search.authorizes_differently {
        search.read_lease_keys(database, commands(entries).map(|(_, command)| command))?;
    }
    Ok(search.find(entries))
}

/// Works like [`find`] for the `entries` that follow the store of `replica`. It reads no keys, and so takes every
/// transaction of a user for ambiguous if it names a lease.
pub(crate) fn find_in_store(
    replica: &Replica,
    entries: &[Entry],
    version: &[u64],
) -> Option<(u64, Ambiguity)> {
    Search::new(replica.auth().clone(), replica.store().alarms().collect(), version).find(entries)
}

/// Returns the commands among `entries`, each with its index.
fn commands(entries: &[Entry]) -> impl Iterator<Item = (u64, Command<'_>)> {
    let entries = entries.iter().filter(|entry| entry.kind == NORMAL);
    entries.filter_map(|entry| Some((entry.index, command::decode(&entry.data).ok()?)))
}

/// The state before the next entry.
struct Search {
    auth: Auth,
    alarms: Vec<(MemberId, AlarmKind)>,
    /// Whether this version of etcd is older than [`SAME_AUTHORIZATION_VERSION`].
    authorizes_differently: bool,
    /// Whether it is older than [`SAME_VALIDATION_VERSION`].
    validates_differently: bool,
    /// Whether it may have accepted a write that the current alarms forbid.
    are_alarms_uncertain: bool,
    /// Every key that may have been attached to a lease, for the leases that a user's transaction names.
    lease_keys: BTreeMap<LeaseId, BTreeSet<Vec<u8>>>,
}

impl Search {
    fn new(auth: Auth, alarms: Vec<(MemberId, AlarmKind)>, version: &[u64]) -> Search {
        let validates_differently = version < &SAME_VALIDATION_VERSION[..];
        Search {
            auth,
            authorizes_differently: version < &SAME_AUTHORIZATION_VERSION[..],
            validates_differently,
            are_alarms_uncertain: validates_differently && !alarms.is_empty(),
            alarms,
            lease_keys: BTreeMap::new(),
        }
    }

    fn find(mut self, entries: &[Entry]) -> Option<(u64, Ambiguity)> {
        commands(entries).find_map(|(index, command)| Some((index, self.visit(&command)?)))
    }

    /// Finds the leases that the transactions of users among `commands` name, and reads their keys from `database`.
    fn read_lease_keys<'a>(
        &mut self,
        database: &Database<'_>,
        commands: impl Iterator<Item = Command<'a>>,
    ) -> Result<(), Error> {
        for command in commands {
            if let (Write::Txn(txn), Principal::User(..)) = (&command.write, command.principal) {
                let leases = puts(txn).into_iter().map(|put| put.lease).filter(|id| *id != LeaseId::NONE);
                self.lease_keys.extend(leases.map(|id| (id, BTreeSet::new())));
            }
        }
        if self.lease_keys.is_empty() {
            return Ok(());
        }
        database.for_each_row("key", |_, value| {
            // A malformed row fails the import later.
            if let Some(version) = KeyValue::parse(value) {
                self.attach(LeaseId(version.lease), version.key);
            }
            Ok(())
        })
    }

    fn attach(&mut self, id: LeaseId, key: &[u8]) {
        if let Some(keys) = self.lease_keys.get_mut(&id) {
            keys.insert(key.to_vec());
        }
    }

    fn visit(&mut self, command: &Command<'_>) -> Option<Ambiguity> {
        let Command { id: _, write, principal } = command;
        if alarm_error(write, |kind| self.has_alarm(kind)).is_some() {
            return self.are_alarms_uncertain.then_some(Ambiguity::WriteDuringAlarm);
        }
        let is_root = *principal == Principal::Member || self.auth.is_root(*principal);
        if self.validates_differently && !self.alarms.is_empty() && !is_root {
            return Some(Ambiguity::WriteDuringAlarm);
        }
        match write {
            Write::Auth(request) => return self.on_auth(*principal, request),
            Write::Alarm(alarm) if alarm.kind != AlarmKind::None => self.on_alarm(alarm),
            Write::Put(put) => self.attach(put.lease, put.key),
            Write::Txn(txn) if !self.is_certainly_denied(*principal, txn) => {
                if self.authorizes_differently && !self.is_certainly_permitted(*principal, txn) {
                    let name = if let Principal::User(name, _) = principal { name } else { "" };
                    return Some(Ambiguity::Transaction(name.to_owned()));
                }
                puts(txn).into_iter().for_each(|put| self.attach(put.lease, put.key));
            }
            Write::Alarm(_) | Write::Txn(_) | Write::DeleteRange(_) | Write::Compact(_) => {}
            Write::LeaseGrant(_) | Write::LeaseRevoke(_) | Write::LeaseCheckpoint(_) => {}
        }
        None
    }

    fn on_auth(&mut self, principal: Principal<'_>, request: &AuthRequest<'_>) -> Option<Ambiguity> {
        let changed = self.auth.execute(principal, request).ok().and_then(|(_, changed, _)| changed);
        let is_changed = changed.map(|changed| self.auth = changed).is_some();
        let AuthRequest::RoleGrant(role, Some(permission)) = request else { return None };
        if self.validates_differently && !permission.is_valid() && self.auth.is_root(principal) {
            return Some(Ambiguity::InvalidGrant);
        }
        (is_changed && self.auth.has_unspecified_order(role))
            .then(|| Ambiguity::PermissionOrder(role.to_vec()))
    }

    fn on_alarm(&mut self, alarm: &Alarm) {
        self.alarms.retain(|active| *active != (alarm.member, alarm.kind));
        if alarm.action == AlarmAction::Activate {
            self.alarms.push((alarm.member, alarm.kind));
        }
        let has_both = self.has_alarm(AlarmKind::NoSpace) && self.has_alarm(AlarmKind::Corrupt);
        self.are_alarms_uncertain |= self.validates_differently && has_both;
        self.are_alarms_uncertain &= !self.alarms.is_empty();
    }

    fn has_alarm(&self, kind: AlarmKind) -> bool {
        self.alarms.iter().any(|(_, active)| *active == kind)
    }

    /// Returns whether every release of etcd denies `txn`. Only its compares and its first operation are examined, which
    /// decide the usual denials.
    fn is_certainly_denied(&self, user: Principal<'_>, txn: &Txn<'_>) -> bool {
        let first = match txn.success.first() {
            Some(Op::Range(range)) => Some((Access::Read, range.keys)),
            Some(Op::Put(put)) => Some((Access::Write, KeyRange::new(put.key, &[]))),
            Some(Op::DeleteRange(delete)) => Some((Access::Write, delete.keys)),
            Some(Op::Txn(_) | Op::Unset) | None => None,
        };
        let mut checks = txn.compare.iter().map(|compare| (Access::Read, compare.keys)).chain(first);
        checks.any(|(access, keys)| self.decide(user, access, keys) == Some(false))
    }

    /// Returns whether `user` has `access` to `keys`, unless that depends on the order of permissions with the same
    /// first key. The order matters only for an inverted range, which has no keys but can cancel its transaction.
    fn decide(&self, user: Principal<'_>, access: Access, keys: KeyRange<'_>) -> Option<bool> {
        let is_undecided = matches!(keys.end, RangeEnd::Before(bound) if bound < keys.key)
            && !self.auth.is_root(user)
            && self.auth.check(user, access, KeyRange::new(keys.key, &[])).is_ok()
            && self.auth.has_tied_permissions(user, access);
        (!is_undecided).then(|| self.auth.check(user, access, keys).is_ok())
    }

    /// Returns whether every release of etcd permits `txn`.
    fn is_certainly_permitted(&self, user: Principal<'_>, txn: &Txn<'_>) -> bool {
        let permits = |access, keys: KeyRange<'_>| self.decide(user, access, keys) == Some(true);
        let permits_write = |keys, is_returned: bool| {
            permits(Access::Write, keys) && (!is_returned || permits(Access::Read, keys))
        };
        txn.compare.iter().all(|compare| permits(Access::Read, compare.keys))
            && txn.success.iter().chain(&txn.failure).all(|op| match op {
                Op::Range(range) => permits(Access::Read, range.keys),
                Op::DeleteRange(DeleteRange { keys, prev_kv }) => permits_write(*keys, *prev_kv),
                Op::Put(Put { key, value: _, lease, prev_kv, ignore_value: _, ignore_lease: _ }) => {
                    let permits_attached = match self.lease_keys.get(lease) {
                        Some(keys) => keys.iter().all(|key| permits(Access::Write, KeyRange::new(key, &[]))),
                        // The keys of a user's lease have not been read.
                        None => {
                            *lease == LeaseId::NONE
                                || !matches!(user, Principal::User(..))
                                || self.auth.is_root(user)
                        }
                    };
                    permits_write(KeyRange::new(key, &[]), *prev_kv) && permits_attached
                }
                Op::Txn(nested) => self.is_certainly_permitted(user, nested),
                Op::Unset => true,
            })
    }
}

/// Returns the puts in all branches of `txn`.
fn puts<'t, 'a>(txn: &'t Txn<'a>) -> Vec<&'t Put<'a>> {
    let in_op = |op: &'t Op<'a>| match op {
        Op::Put(put) => vec![put],
        Op::Txn(nested) => puts(nested),
        Op::Range(_) | Op::DeleteRange(_) | Op::Unset => Vec::new(),
    };
    txn.success.iter().chain(&txn.failure).flat_map(in_op).collect()
}
