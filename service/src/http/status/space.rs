//! Chooses the one next step for a cluster that lacks space.
//!
//! The log and the status page ask about one member, and `kontiki status` about all that it has reached. Steps that keep
//! all data come first. No command in the advice contains a key or a prefix: a prefix that has filled the store usually
//! holds keys that are needed too, so a deletion of all of it must not be ready to paste.

use engine::replica::BEFORE_COMPACTION_ADVICE;
use net::status::{SpaceRemedy, StoreReport};

/// A database has room below this percentage of its quota.
const ROOM_PERCENT: u64 = 90;

const DISARM: &str = "`etcdctl alarm disarm`";

/// The space of one member.
#[derive(Clone, Debug, Default)]
pub struct MemberSpace {
    /// The name of the member, which must be printable.
    pub name: String,
    /// The member's store. A quota of 0 means that the member does not report its quota.
    pub store: StoreReport,
    /// Whether the member is waiting for space on its disk.
    pub is_disk_full: bool,
}

impl MemberSpace {
    /// Returns the quota in bytes, which is `u64::MAX` if it is disabled and 0 if it is unknown.
    pub fn quota_bytes(&self) -> u64 {
        self.store.quota_bytes.and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or(u64::MAX)
    }

    /// Returns whether the member refuses writes for lack of quota, or is about to.
    pub fn lacks_room(&self) -> bool {
        !self.store.fillers.is_empty() || !has_room(self.store.size_bytes, self.quota_bytes())
    }
}

/// Returns whether a database of `size_bytes` leaves enough of `quota_bytes` for clients to go on writing.
pub fn has_room(size_bytes: u64, quota_bytes: u64) -> bool {
    u128::from(size_bytes) * 100 < u128::from(quota_bytes) * u128::from(ROOM_PERCENT)
}

/// Returns the next step for the cluster of `members`, or `None` if all have room and no NOSPACE alarm is active.
pub fn next_step(members: &[MemberSpace], has_alarm: bool) -> Option<String> {
    let step = match members.iter().find(|member| member.is_disk_full).filter(|_| has_alarm) {
        Some(member) => format!(
            "Next, enlarge the disk of member {}, or delete files outside its data directory.",
            member.name
        ),
        None => match fullest(members) {
            Some(full) => raise_quota(full, members).unwrap_or_else(|| free_space(&full.store)),
            None => {
                return has_alarm.then(|| {
                    format!("The quota has room, and no disk is reported as full. Next, run {DISARM}.")
                });
            }
        },
    };
    Some(if has_alarm { format!("{step} When there is room, run {DISARM}.") } else { step })
}

/// Returns the member with the smallest quota among those that lack room. One that refuses writes knows the cause best.
fn fullest(members: &[MemberSpace]) -> Option<&MemberSpace> {
    let full = members.iter().filter(|member| member.lacks_room());
    full.min_by_key(|member| (member.quota_bytes(), member.store.fillers.is_empty()))
}

/// Returns the step for a `full` member that would have room with the quota that another of the `members` has.
fn raise_quota(full: &MemberSpace, members: &[MemberSpace]) -> Option<String> {
    let largest = members.iter().max_by_key(|member| member.quota_bytes())?;
    let is_smaller = (1..largest.quota_bytes()).contains(&full.quota_bytes());
    (is_smaller && has_room(full.store.size_bytes, largest.quota_bytes())).then(|| {
        format!(
            "Next, restart member {} with `--quota-backend-bytes={}`, which member {} has.",
            full.name,
            largest.store.quota_bytes.unwrap_or(-1),
            largest.name
        )
    })
}

/// Returns the step that shrinks `store`.
pub fn free_space(store: &StoreReport) -> String {
    // Reclaim may leave an eighth of a chunk unused, so less than that is no reason to wait for it.
    if store.size_bytes.saturating_sub(store.in_use_bytes) > store.size_bytes / 8 {
        return "Next, run `etcdctl defrag --cluster`, which frees the space of compacted data.".into();
    }
    let compact = format!("{BEFORE_COMPACTION_ADVICE}. Then run `etcdctl compaction {}`.", store.revision);
    let step = match store.remedy {
        Some(SpaceRemedy::Compact) => {
            format!("Next, compact the history, unless an automatic compaction is due. {compact}")
        }
        Some(SpaceRemedy::DeleteKeys) => "Next, delete keys, because a compaction alone would free little. Find them \
             with `kontiki du`, and delete them with `kontiki del KEY`, or with kubectl under Kubernetes. The \
             compaction after that frees their space."
            .into(),
        Some(SpaceRemedy::RevokeLeases) => "Next, stop the client that grants the leases. Let them expire, or find them \
             with `etcdctl lease list` and run `etcdctl lease revoke ID`, which also deletes their keys."
            .into(),
        None => format!(
            "Next, run `kontiki du`. If current keys take the space, delete some. If old versions do, compact the \
             history. {compact}"
        ),
    };
    format!("{step} To keep everything instead, raise --quota-backend-bytes on every member.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, size_bytes: u64, quota_bytes: i64) -> MemberSpace {
        let store = StoreReport {
            revision: 7,
            size_bytes,
            in_use_bytes: size_bytes,
            quota_bytes: Some(quota_bytes),
            remedy: Some(SpaceRemedy::Compact),
            ..StoreReport::default()
        };
        MemberSpace { name: name.into(), store, is_disk_full: false }
    }

    /// Returns the commands that the advice quotes.
    fn commands(members: &[MemberSpace], has_alarm: bool) -> Vec<String> {
        let advice = next_step(members, has_alarm).unwrap_or_default();
        advice.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    }

    #[test]
    fn quota_that_is_raised_member_by_member_never_leads_to_a_compaction() {
        for larger in [800, -1] {
            let mut members = ["a", "b", "c"].map(|name| member(name, 99, 100));
            for (raised, next) in [(2, "a"), (0, "b")] {
                members[raised].store.quota_bytes = Some(larger);
                assert_eq!(commands(&members, false), [format!("--quota-backend-bytes={larger}")]);
                assert!(next_step(&members, true).unwrap().contains(&format!("restart member {next} ")));
            }
            members[1].store.quota_bytes = Some(larger);
            assert_eq!(commands(&members, true), ["etcdctl alarm disarm"]);
            assert_eq!(next_step(&members, false), None);
        }
    }

    #[test]
    fn larger_quota_is_not_advised_if_it_is_full_too() {
        let members = [member("a", 99, 100), member("b", 99, 105)];
        assert_eq!(commands(&members, false), ["etcdctl snapshot save NEW_FILE", "etcdctl compaction 7"]);
    }

    #[test]
    fn step_follows_what_takes_the_space() {
        for (remedy, in_use_bytes, first) in [
            (Some(SpaceRemedy::Compact), 100, "etcdctl snapshot save NEW_FILE"),
            (Some(SpaceRemedy::Compact), 50, "etcdctl defrag --cluster"),
            (Some(SpaceRemedy::DeleteKeys), 100, "kontiki du"),
            (Some(SpaceRemedy::RevokeLeases), 100, "etcdctl lease list"),
            (None, 100, "kontiki du"),
        ] {
            let mut full = member("a", 100, 100);
            full.store.remedy = remedy;
            full.store.in_use_bytes = in_use_bytes;
            let commands = commands(&[full], true);
            assert_eq!((&*commands[0], &*commands[commands.len() - 1]), (first, "etcdctl alarm disarm"));
        }
    }

    #[test]
    fn full_disk_comes_before_the_quota() {
        let members = [member("a", 100, 100), MemberSpace { is_disk_full: true, ..member("b", 1, 100) }];
        assert!(next_step(&members, true).unwrap().starts_with("Next, enlarge the disk of member b,"));
    }

    #[test]
    fn member_that_does_not_report_its_quota_is_not_said_to_have_room() {
        let advice = next_step(&[member("a", 5, 0), member("b", 5, 100)], true).unwrap();
        assert!(!advice.contains("has room") && !advice.contains("restart"), "{advice}");
    }
}
