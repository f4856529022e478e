//! Finds Raft's configuration in the files of an etcd member, which record it in several places that can disagree.

use std::path::Path;

use engine::membership::MemberChange;
use engine::types::Member;
use net::pb;
use raft::{ConfState, MemberId};

use super::database::StoredState;
use super::entry::{MEMBERSHIP_CHANGE, membership_change};
use super::messages::ConfChange;
use super::wal::{EtcdLog, SnapshotRecord};
use crate::error::ImportError;

/// Returns the newest snapshot record at or below `index`, or the position before the first entry.
pub(super) fn newest_snapshot(log: &EtcdLog, index: u64) -> SnapshotRecord {
    let records = log.snapshots.iter().filter(|record| record.id.index <= index);
    records.max_by_key(|record| record.id.index).cloned().unwrap_or_default()
}

/// Returns whether the database has a trace of `member`, or one of the entries that it lacks adds that member.
///
/// etcd's database does not name its cluster, so nothing else ties it to a WAL. The applied entries do not count, because
/// the WAL of another cluster has added its own members in them.
pub(super) fn is_known(member: MemberId, stored: &StoredState, log: &EtcdLog) -> bool {
    stored.has_listed(member) || log.entries_between(stored.applied.index, u64::MAX).iter().any(|entry| {
        entry.kind == MEMBERSHIP_CHANGE
            && matches!(membership_change(&entry.data), Ok(MemberChange::Add(added)) if added.id == member)
    })
}

/// Returns Raft's configuration, after checking that the `members` bucket has the same IDs. The bucket's
/// learner flags do not count, because etcd 3.5 can fail to record a promotion there.
///
/// Raft's configuration is the row `confState`. However, `etcdutl snapshot restore` leaves the old cluster's
/// row in place until the next change. If there has been none, the newest snapshot record counts as well. If
/// both have the bucket's IDs, the one with fewer learners is the newer, because etcd never demotes a voter.
pub(super) fn check_membership(
    stored: &StoredState,
    log: &EtcdLog,
    path: &Path,
) -> Result<ConfState, ImportError> {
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
pub(super) fn correct_learner_flags(members: &mut [Member], conf_state: &ConfState) -> Vec<String> {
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
