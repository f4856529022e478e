//! Finds the members that lack space in a survey, and the next step for the operator.

use std::collections::BTreeSet;

use engine::replica::{BEFORE_COMPACTION_ADVICE, StuckCause};
use service::http::status::StoreReport;
use service::http::status::space::{MemberSpace, next_step};
use service::rpc::health_report::stuck_report;

use super::health::Impairment;
use super::survey::{MemberReport, Survey};
use crate::output::{printable, size};

impl Survey {
    /// Returns the space of each member that has given its status, or is known to have a full disk.
    fn spaces(&self) -> Vec<MemberSpace> {
        let disk_full = stuck_report(StuckCause::DiskFull);
        let space = |report: &MemberReport| {
            let is_disk_full = self.impairment(report) == Some(Impairment::Stuck(&disk_full));
            let store = match &report.status {
                Ok(status) => StoreReport {
                    revision: status.header.map_or(0, |header| header.revision),
                    size_bytes: status.db_size.max(0) as u64,
                    in_use_bytes: status.db_size_in_use.max(0) as u64,
                    // Kontiki reports a disabled quota as 0, which from etcd 3.5 means that it is unknown.
                    quota_bytes: Some(status.db_size_quota)
                        .filter(|bytes| *bytes != 0 || report.kontiki_version.is_none()),
                    ..report.store.clone()
                },
                Err(_) if is_disk_full => StoreReport { quota_bytes: Some(0), ..StoreReport::default() },
                Err(_) => return None,
            };
            Some(MemberSpace { name: report.name(), store, is_disk_full })
        };
        self.members.iter().filter_map(space).collect()
    }

    /// Returns the space of the members that report their quota. etcd 3.5 does not.
    fn known_spaces(&self) -> Vec<MemberSpace> {
        self.spaces().into_iter().filter(|space| space.quota_bytes() > 0).collect()
    }

    fn has_no_space_alarm(&self) -> bool {
        self.alarms().iter().any(|alarm| alarm.kind == "NOSPACE")
    }

    /// Returns the lines that follow the report of the NOSPACE alarm, each with a line break before it.
    pub(super) fn no_space_advice(&self) -> String {
        let spaces = self.spaces();
        let cause = match refused_writes(&spaces) {
            Some(writes) => format!(" The store has grown most through {writes}."),
            None => String::new(),
        };
        format!("\nThe cluster rejects writes.{cause}\n{}", next_step(&spaces, true).unwrap_or_default())
    }

    /// Returns the problem of the members that have reached their quota without an alarm.
    ///
    /// A member stops just short of its quota. That alone is no problem, unless the others show that the operator has
    /// meant to raise it.
    pub(super) fn quota_problem(&self) -> Option<String> {
        let spaces = self.known_spaces();
        let largest = spaces.iter().map(MemberSpace::quota_bytes).max()?;
        let is_full = |space: &&MemberSpace| {
            !space.store.fillers.is_empty()
                || space.store.size_bytes > space.quota_bytes()
                || (space.lacks_room() && space.quota_bytes() < largest)
        };
        let names: Vec<_> = spaces.iter().filter(is_full).map(|space| space.name.as_str()).collect();
        let headline = match names[..] {
            _ if self.has_no_space_alarm() => return None,
            [] => return None,
            [name] => format!("Member {name} has reached its quota."),
            _ => format!("Members {} have reached their quota.", names.join(", ")),
        };
        let refusal = match refused_writes(&spaces) {
            Some(writes) => {
                format!("\nThe writes that have filled it are refused: {writes}. Others continue.")
            }
            None => String::new(),
        };
        Some(format!("{headline}{refusal}\n{}", next_step(&spaces, false)?))
    }

    /// Returns the warnings about space. They do not make the cluster unhealthy.
    pub(super) fn space_warnings(&self) -> Vec<String> {
        self.quota_warning().into_iter().chain(self.compaction_warning()).collect()
    }

    /// Returns the warning that the members have different quotas.
    fn quota_warning(&self) -> Option<String> {
        let spaces = self.known_spaces();
        let describe = |space: &MemberSpace| match space.quota_bytes() {
            u64::MAX => format!("{} has none", space.name),
            bytes => format!("{} has {}", space.name, size(bytes)),
        };
        spaces.iter().any(|space| space.quota_bytes() != spaces[0].quota_bytes()).then(|| {
            format!(
                "Warning: The quotas differ: {}. The smallest one limits the cluster, so give every member the same \
                 --quota-backend-bytes.",
                spaces.iter().map(describe).collect::<Vec<_>>().join(", ")
            )
        })
    }

    /// Returns the warning that the history is not being compacted. Once the quota is reached, that problem takes its
    /// place.
    pub(super) fn compaction_warning(&self) -> Option<String> {
        let needs_compaction = self.members.iter().any(|report| report.store.needs_compaction);
        (needs_compaction && !self.has_no_space_alarm() && self.quota_problem().is_none()).then(|| {
            format!(
                "Warning: The history is not being compacted, and at least half of the quota is used. The writes that \
                 fill it will be refused. {BEFORE_COMPACTION_ADVICE}. Then set or shorten \
                 --auto-compaction-retention on every member, for example to 1h. If most of the data is current, \
                 raise --quota-backend-bytes or delete keys."
            )
        })
    }
}

/// Lists the writes that any of the members refuses, if there are some.
fn refused_writes(spaces: &[MemberSpace]) -> Option<String> {
    let fillers = spaces.iter().flat_map(|space| &space.store.fillers);
    let writes: BTreeSet<_> = fillers.map(|filler| printable(filler.writes.as_bytes())).collect();
    (!writes.is_empty()).then(|| Vec::from_iter(writes).join(", "))
}

#[cfg(test)]
mod tests {
    use net::pb::etcdserverpb::{Member, StatusResponse};
    use net::status::{FillerReport, SpaceRemedy};

    use super::*;

    /// Returns the members `m1`, `m2` and so on, whose databases have `db_size` and these `quotas`.
    fn cluster(db_size: i64, quotas: &[i64]) -> Survey {
        let report = |(id, &db_size_quota): (u64, &i64)| {
            let member = Member { id, name: format!("m{id}"), ..Default::default() };
            let status = StatusResponse {
                leader: 1,
                db_size,
                db_size_in_use: db_size,
                db_size_quota,
                ..Default::default()
            };
            MemberReport::new(member, None, Ok(status))
        };
        Survey { members: (1..).zip(quotas).map(report).collect(), ..Survey::default() }
    }

    #[test]
    fn member_above_its_quota_is_a_problem_without_an_alarm() {
        for (db_size, quota, expected) in [(101, 100, 1), (100, 100, 0), (101, 0, 0), (101, -1, 0)] {
            assert_eq!(cluster(db_size, &[quota]).problems().len(), expected, "{db_size} {quota}");
        }
    }

    #[test]
    fn smaller_quota_is_a_warning_and_becomes_a_problem_when_it_is_full() {
        let survey = cluster(50, &[800, 100, -1, 0]);
        assert!(survey.problems().is_empty());
        assert!(survey.space_warnings()[0].contains("m1 has 800 B, m2 has 100 B, m3 has none."));
        assert!(cluster(50, &[100, 100, 0]).space_warnings().is_empty());
        assert_eq!(
            cluster(99, &[800, 100, 800]).problems(),
            ["Member m2 has reached its quota.\n\
              Next, restart member m2 with `--quota-backend-bytes=800`, which member m3 has."]
        );
    }

    #[test]
    fn only_the_disarming_is_advised_once_every_member_has_room() {
        let mut survey = cluster(99, &[800; 3]);
        survey.members[0].status.as_mut().unwrap().errors = vec!["memberID:1 alarm:NOSPACE".into()];
        let problems = survey.problems().concat();
        assert!(problems.ends_with("Next, run `etcdctl alarm disarm`.") && !problems.contains("compact"));
    }

    #[test]
    fn refused_writes_are_named_once_and_stay_text() {
        let mut survey = cluster(99, &[100; 3]);
        for report in &mut survey.members[1..] {
            report.store.fillers =
                vec![FillerReport { writes: "new keys under \x1b".into(), growth_bytes: 20 }];
            report.store.remedy = Some(SpaceRemedy::DeleteKeys);
        }
        let problems = survey.problems().concat();
        assert!(problems.starts_with("Members m2, m3 have reached their quota."), "{problems}");
        assert_eq!(problems.matches(r"new keys under \u{1b}").count(), 1, "{problems}");
        assert!(problems.contains("Next, delete keys"), "{problems}");
    }
}
