//! Finds the entries that etcd 3.5 or 3.6 may have applied differently from etcd 3.7, whose rules Kontiki follows.
//!
//! The outcome of such an entry depends on state that etcd does not store. It may be an acknowledged write or a
//! rejected one, so applying it in either way could be wrong. Nothing is applied here. The search follows the users,
//! the roles and the alarms through the log, which do not depend on any key.

use engine::apply::alarm_error;
use engine::auth::permission::Access;
use engine::auth::{Auth, Principal};
use engine::checkpoint_meta::NORMAL;
use engine::command::{self, Command};
use engine::request::{Alarm, AlarmAction, AlarmKind, KeyRange, Op, RangeEnd, Txn, Write};
use engine::snapshot::bbolt::read::{Database, Error};
use engine::snapshot::bbolt::restore::{read_alarms, read_auth};
use engine::types::MemberId;
use storage::wal::Entry;

/// The first version of etcd that orders permissions with the same first key as Kontiki does.
const SAME_ORDER_VERSION: [u64; 2] = [3, 7];

/// The first version of etcd that enforces every active alarm. An earlier one follows only the type that was raised
/// or cleared last, which its database does not record.
const ALL_ALARMS_VERSION: [u64; 2] = [3, 6];

/// The reason why the outcome of an entry is unknown.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ambiguity {
    #[error(
        "it is a transaction of the user {0:?} with an inverted key range, which etcd may have denied or not"
    )]
    InvertedRange(String),
    #[error("it is a write during an alarm, which etcd 3.5 does not always enforce")]
    UnenforcedAlarm,
}

/// Returns the index of the first ambiguous entry among the `entries` that follow `database`, and the reason.
/// `version` holds the first two numbers of etcd's cluster version.
pub(super) fn find(
    database: &Database<'_>,
    entries: &[Entry],
    version: &[u64],
) -> Result<Option<(u64, Ambiguity)>, Error> {
    if version >= &SAME_ORDER_VERSION[..] {
        return Ok(None);
    }
    let alarms = read_alarms(database, &mut Vec::new())?;
    let may_ignore_alarms = version < &ALL_ALARMS_VERSION[..];
    let mut search = Search {
        auth: read_auth(database, &mut Vec::new())?,
        may_ignore_alarms,
        are_alarms_uncertain: may_ignore_alarms && !alarms.is_empty(),
        alarms,
    };
    let mut commands = entries.iter().filter(|entry| entry.kind == NORMAL);
    Ok(commands.find_map(|entry| Some((entry.index, search.visit(&command::decode(&entry.data).ok()?)?))))
}

/// The state before the next entry.
struct Search {
    auth: Auth,
    alarms: Vec<(MemberId, AlarmKind)>,
    /// Whether this version of etcd can accept a write during an alarm.
    may_ignore_alarms: bool,
    /// Whether it may have done so during the current alarms.
    are_alarms_uncertain: bool,
}

impl Search {
    fn visit(&mut self, command: &Command<'_>) -> Option<Ambiguity> {
        if alarm_error(&command.write, |kind| self.has_alarm(kind)).is_some() {
            return self.are_alarms_uncertain.then_some(Ambiguity::UnenforcedAlarm);
        }
        match (&command.write, command.principal) {
            (Write::Auth(request), principal) => {
                if let Ok((_, Some(changed), _)) = self.auth.execute(principal, request) {
                    self.auth = changed;
                }
            }
            (Write::Alarm(alarm), _) if alarm.kind != AlarmKind::None => self.on_alarm(alarm),
            (Write::Txn(txn), user @ Principal::User(name, _))
                if self.auth.enabled && !self.auth.is_root(user) && self.has_undecided_range(user, txn) =>
            {
                return Some(Ambiguity::InvertedRange(name.to_owned()));
            }
            _ => {}
        }
        None
    }

    fn on_alarm(&mut self, alarm: &Alarm) {
        self.alarms.retain(|active| *active != (alarm.member, alarm.kind));
        if alarm.action == AlarmAction::Activate {
            self.alarms.push((alarm.member, alarm.kind));
        }
        let has_both = self.has_alarm(AlarmKind::NoSpace) && self.has_alarm(AlarmKind::Corrupt);
        self.are_alarms_uncertain |= self.may_ignore_alarms && has_both;
        self.are_alarms_uncertain &= !self.alarms.is_empty();
    }

    fn has_alarm(&self, kind: AlarmKind) -> bool {
        self.alarms.iter().any(|(_, active)| *active == kind)
    }

    /// Returns whether the decision on a range of `txn` depends on the order of permissions with the same first key.
    /// That order matters only for an inverted range, which has no keys but can cancel its transaction.
    fn has_undecided_range(&self, user: Principal<'_>, txn: &Txn<'_>) -> bool {
        let is_undecided = |access, keys: KeyRange<'_>| {
            matches!(keys.end, RangeEnd::Before(bound) if bound < keys.key)
                && self.auth.check(user, access, KeyRange::new(keys.key, &[])).is_ok()
                && self.auth.has_tied_permissions(user, access)
        };
        txn.compare.iter().any(|compare| is_undecided(Access::Read, compare.keys))
            || txn.success.iter().chain(&txn.failure).any(|op| match op {
                Op::Range(range) => is_undecided(Access::Read, range.keys),
                Op::DeleteRange(delete) => {
                    is_undecided(Access::Write, delete.keys)
                        || (delete.prev_kv && is_undecided(Access::Read, delete.keys))
                }
                Op::Txn(nested) => self.has_undecided_range(user, nested),
                Op::Put(_) | Op::Unset => false,
            })
    }
}
