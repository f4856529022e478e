//! Decides from a survey of the members whether a cluster is healthy.

use std::collections::BTreeSet;

use net::tls::expiry::ExpiryState;

use super::survey::{Impairment, MemberReport, NoStatus, Survey};
use crate::cluster::NoClientUrl;
use crate::output::printable;

/// The entry in the `errors` of a status with which a member says that it has no leader.
const NO_LEADER: &str = "etcdserver: no leader";

/// An active alarm.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Alarm {
    /// The member that raised it, which may have been removed since, or 0.
    pub(crate) member_id: u64,
    /// The type, such as `NOSPACE`.
    pub(crate) kind: String,
}

impl Alarm {
    /// Parses an entry in the `errors` of a status, such as `memberID:5 alarm:NOSPACE`. The spacing varies between
    /// releases of etcd. The `Alarm` method is not used instead, because it needs a quorum.
    fn parse(text: &str) -> Option<Alarm> {
        let field = |name: &str| text.split_whitespace().find_map(|word| word.strip_prefix(name));
        let member_id = field("memberID:").and_then(|id| id.parse().ok()).unwrap_or(0);
        Some(Alarm { member_id, kind: printable(field("alarm:")?.as_bytes()) })
    }

    fn advice(&self) -> &'static str {
        match self.kind.as_str() {
            "NOSPACE" => {
                "\nThe cluster rejects writes. If a disk is full, free space on it. If the quota is reached, delete keys \
                 or compact the history (`etcdctl compaction`, then `etcdctl defrag`), or raise \
                 --quota-backend-bytes. Then run `etcdctl alarm disarm`."
            }
            "CORRUPT" => "\nReplace that member, and then run `etcdctl alarm disarm`.",
            _ => "",
        }
    }
}

impl Impairment {
    fn describe(self, name: &str) -> String {
        let state = match self {
            Impairment::Recovering => "has lost log entries, and is fetching them from the leader",
            Impairment::FullDisk => "has a full disk, and is waiting for free space",
        };
        format!("Member {name} {state}.\nDo not count on it for a quorum in the meantime.")
    }
}

impl MemberReport {
    /// Returns the name of the member, or its ID if it has no name yet.
    pub(crate) fn name(&self) -> String {
        match self.member.name.as_str() {
            "" => format!("{:x}", self.member.id),
            name => printable(name.as_bytes()),
        }
    }

    pub(super) fn role(&self) -> &'static str {
        match &self.status {
            Ok(status) if status.leader == self.member.id => "leader",
            Ok(status) if status.is_learner => "learner",
            Ok(_) => "follower",
            Err(NoStatus::NoUrl(NoClientUrl::NotStarted)) => "unstarted",
            Err(_) => "unreachable",
        }
    }
}

impl Survey {
    /// Returns the alarms that any member knows of.
    pub(crate) fn alarms(&self) -> BTreeSet<Alarm> {
        let statuses = self.members.iter().filter_map(|report| report.status.as_ref().ok());
        statuses.flat_map(|status| &status.errors).filter_map(|text| Alarm::parse(text)).collect()
    }

    /// Returns the number of committed Raft entries that the member of `report` has yet to apply. The members
    /// respond at slightly different times, so a small number means nothing on a busy cluster.
    pub(super) fn lag(&self, report: &MemberReport) -> Option<u64> {
        let statuses = self.members.iter().filter_map(|report| report.status.as_ref().ok());
        let committed = statuses.map(|status| status.raft_index).max()?;
        Some(committed.saturating_sub(report.status.as_ref().ok()?.raft_applied_index))
    }

    /// Returns the reasons why the cluster is unhealthy. Further lines of a reason give advice.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let voters = self.members.iter().filter(|report| !report.member.is_learner);
        let (total, responding) =
            (voters.clone().count(), voters.filter(|report| report.status.is_ok()).count());
        if responding <= total / 2 {
            let quorum = total / 2 + 1;
            problems.push(format!(
                "A quorum needs {quorum} of the {total} voting members, but {responding} responded."
            ));
        }
        for report in &self.members {
            let name = report.name();
            let impairments = self.impairments.iter().filter(|(id, _)| *id == report.member.id);
            problems.extend(impairments.map(|(_, impairment)| impairment.describe(&name)));
            match &report.status {
                Err(_) if self.snapshots.get(&report.member.id).is_some_and(|sent| !sent.is_stalled) => {
                    problems.push(format!(
                        "Member {name} is catching up, and does not serve clients yet. Do not restart it."
                    ));
                }
                Err(reason) => problems.push(format!("Member {name} is {}: {reason}", report.role())),
                Ok(status) => {
                    if status.leader == 0 {
                        problems.push(format!("Member {name} has no leader."));
                    }
                    if (1..status.db_size).contains(&status.db_size_quota) && self.alarms().is_empty() {
                        let advice = Alarm { member_id: 0, kind: "NOSPACE".into() }.advice();
                        problems.push(format!("Member {name} is above its quota.{advice}"));
                    }
                    let others = status
                        .errors
                        .iter()
                        .filter(|text| *text != NO_LEADER && Alarm::parse(text).is_none());
                    problems.extend(
                        others.map(|text| format!("Member {name} reports: {}", printable(text.as_bytes()))),
                    );
                }
            }
        }
        for alarm in self.alarms() {
            let owner = self.members.iter().find(|report| report.member.id == alarm.member_id);
            let name = owner.map_or_else(|| format!("{:x}", alarm.member_id), MemberReport::name);
            problems.push(format!("Member {name} has raised the {} alarm.{}", alarm.kind, alarm.advice()));
        }
        // Open connections outlive a certificate, so the cluster may work until one of them breaks.
        let expired =
            self.certificates.iter().filter(|file| file.expiry.is_leaf && file.state == ExpiryState::Expired);
        problems
            .extend(expired.map(|file| format!("{}\nNew connections that use it fail.", file.description)));
        let foreign = self.foreign_endpoints.iter();
        problems.extend(
            foreign.map(|endpoint| format!("The endpoint {endpoint} belongs to a different cluster.")),
        );
        problems
    }
}

#[cfg(test)]
mod tests {
    use client::Endpoint;
    use net::pb::etcdserverpb::{Member, StatusResponse};
    use net::status::SnapshotReport;

    use super::*;

    /// Returns three healthy members, `m1` to `m3`, of which `m1` is the leader.
    fn healthy() -> Survey {
        let report = |id: u64| MemberReport {
            member: Member { id, name: format!("m{id}"), ..Default::default() },
            endpoint: None,
            status: Ok(StatusResponse {
                leader: 1,
                raft_index: 9,
                raft_applied_index: 9,
                ..Default::default()
            }),
            kontiki_version: None,
        };
        Survey { members: (1..=3).map(report).collect(), ..Survey::default() }
    }

    fn first_lines(survey: &Survey) -> Vec<String> {
        survey.problems().iter().map(|problem| problem.lines().next().unwrap().to_owned()).collect()
    }

    #[test]
    fn lag_is_shown_but_is_not_a_problem() {
        let mut survey = healthy();
        let status = survey.members[2].status.as_mut().unwrap();
        (status.raft_index, status.raft_applied_index) = (5, 4);
        let rows: Vec<_> = survey.members.iter().map(|report| (report.role(), survey.lag(report))).collect();
        assert_eq!(rows, [("leader", Some(0)), ("follower", Some(0)), ("follower", Some(5))]);
        assert!(survey.problems().is_empty());
    }

    #[test]
    fn an_unstarted_member_may_also_be_one_that_its_peers_reject() {
        let mut survey = healthy();
        survey.members[2].status = Err(NoStatus::NoUrl(NoClientUrl::NotStarted));
        assert!(survey.problems()[0].ends_with("has not started yet or cannot join; read its log"));
    }

    #[test]
    fn a_member_that_receives_a_snapshot_is_catching_up_unless_the_transfer_has_stalled() {
        let mut survey = healthy();
        survey.members[2].status = Err(NoStatus::NoUrl(NoClientUrl::NotSecure));
        for (is_stalled, start) in [(false, "Member m3 is catching up"), (true, "Member m3 is unreachable")] {
            survey.snapshots.insert(3, SnapshotReport { is_stalled, ..SnapshotReport::default() });
            assert!(survey.problems()[0].starts_with(start), "{:?}", survey.problems());
        }
    }

    #[test]
    fn a_member_that_responds_but_cannot_commit_is_a_problem() {
        let impairments = vec![(2, Impairment::Recovering), (3, Impairment::FullDisk)];
        assert_eq!(
            first_lines(&Survey { impairments, ..healthy() }),
            [
                "Member m2 has lost log entries, and is fetching them from the leader.",
                "Member m3 has a full disk, and is waiting for free space."
            ]
        );
    }

    #[test]
    fn a_learner_does_not_count_towards_the_quorum() {
        let mut survey = healthy();
        survey.members[0].status = Err(NoStatus::NoUrl(NoClientUrl::NotSecure));
        assert_eq!(survey.problems().len(), 1);
        survey.members[2].member.is_learner = true;
        assert_eq!(survey.problems()[0], "A quorum needs 2 of the 2 voting members, but 1 responded.");
    }

    #[test]
    fn a_member_above_its_quota_is_a_problem_before_it_raises_the_alarm() {
        for (db_size, db_size_quota, expected) in [(101, 100, 1), (100, 100, 0), (101, 0, 0), (101, -1, 0)] {
            let mut survey = healthy();
            let status = survey.members[1].status.as_mut().unwrap();
            (status.db_size, status.db_size_quota) = (db_size, db_size_quota);
            assert_eq!(first_lines(&survey), vec!["Member m2 is above its quota."; expected]);
        }
    }

    #[test]
    fn each_alarm_is_reported_once_whatever_its_spacing() {
        let mut survey = healthy();
        let texts = ["memberID:2 alarm:NOSPACE ", "memberID:2  alarm:NOSPACE", "memberID:255 alarm:CORRUPT"];
        for (report, text) in survey.members.iter_mut().zip(texts) {
            report.status.as_mut().unwrap().errors = vec![text.into()];
        }
        assert_eq!(
            first_lines(&survey),
            ["Member m2 has raised the NOSPACE alarm.", "Member ff has raised the CORRUPT alarm."]
        );
    }

    #[test]
    fn a_missing_leader_an_unknown_error_and_a_second_cluster_are_problems() {
        let mut survey = healthy();
        let status = survey.members[1].status.as_mut().unwrap();
        (status.leader, status.errors) = (0, vec![NO_LEADER.into(), "new\nerror".into()]);
        survey.foreign_endpoints.push(Endpoint::parse("a:1", false));
        assert_eq!(
            first_lines(&survey),
            [
                "Member m2 has no leader.",
                "Member m2 reports: new\\nerror",
                "The endpoint http://a:1 belongs to a different cluster."
            ]
        );
    }
}
