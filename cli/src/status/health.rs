//! Decides from a survey of the members whether a cluster is healthy.

use std::collections::BTreeSet;

use engine::error::ApiError;
use net::pb::member_health::StuckReport;
use net::tls::expiry::ExpiryState;

use super::survey::{MemberReport, NoStatus, Survey};
use crate::cluster::NoClientUrl;
use crate::output::{counted, printable};

/// The entries in the `errors` of a status that are reported in other words.
const KNOWN_ERRORS: [ApiError; 3] = [ApiError::NoLeader, ApiError::Switching, ApiError::Repairing];

/// The advice for a cluster that has a quorum and a bad member.
const REPAIR: &str = "Start a member that is only stopped. If it is running, read its log, because it may be catching up.\n\
                      If its data is lost or damaged, follow \"Repair a member\" in the disaster recovery guide.";

/// The advice for a cluster without a quorum.
pub(super) const RESTORE: &str = "First start the members that are only stopped.\n\
                       If no majority can run with its data, follow \"Restore the cluster\" in the disaster recovery guide.";

/// The advice for endpoints that do not form one cluster.
const REUNITE: &str = "Check --endpoints. If these members should be one cluster, stop their clients, whose writes diverge.\n\
                       If a majority agrees and has your newest data, follow \"Repair a member\" in the disaster recovery guide.\n\
                       Otherwise follow \"Restore the cluster\". Members that have started empty also agree with each other.";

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
            "CORRUPT" => {
                "\nFollow \"Repair a member\" in the recovery guide, then run `etcdctl alarm disarm`."
            }
            _ => "",
        }
    }
}

/// A state in which a member runs, but a quorum cannot count on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Impairment<'a> {
    Stuck(&'a StuckReport),
    /// The member has started or was stuck, and refuses calls until it has caught up.
    CatchingUp,
    Repairing,
    /// The member has been imported from etcd, and waits for a majority of imported members.
    Trial,
}

impl Impairment<'_> {
    fn describe(self, name: &str) -> String {
        match self {
            Impairment::Stuck(StuckReport { description, remedy, .. }) => {
                let [description, remedy] = [description, remedy].map(|text| printable(text.as_bytes()));
                format!("Member {name} is stuck: {description}.\n{remedy}")
            }
            Impairment::CatchingUp => format!("Member {name} refuses calls until it has caught up."),
            Impairment::Trial => format!(
                "Member {name} waits in its trial until a majority has been switched from etcd.\n\
                 Switch the other members, or roll this one back."
            ),
            Impairment::Repairing => format!(
                "Member {name} is repairing or verifying its data.\n\
                 Do not count on it for a quorum in the meantime."
            ),
        }
    }
}

/// The numbers of voters that decide how many more members the cluster can lose.
#[derive(Clone, Copy, Debug)]
pub(super) struct Voters {
    total: u64,
    responding: u64,
    /// The voters that respond, have a leader, and are neither stuck nor repairing.
    working: u64,
}

impl Voters {
    fn quorum(self) -> u64 {
        self.total / 2 + 1
    }

    /// Returns how many of the working voters can fail without costing the quorum.
    pub(super) fn failure_tolerance(self) -> u64 {
        self.working.saturating_sub(self.quorum())
    }

    pub(super) fn describe(self) -> String {
        let (spare, quorum) = (counted(self.failure_tolerance(), "more member"), self.quorum());
        let (working, total) = (self.working, counted(self.total, "voter"));
        let verdict = if working < quorum {
            "No quorum was found".into()
        } else {
            format!("The cluster can lose {spare}")
        };
        format!("{verdict}: {working} of {total} can store and apply, and a quorum needs {quorum}.")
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

    fn has_leader(&self) -> bool {
        self.status.as_ref().is_ok_and(|status| status.leader != 0)
    }

    /// Returns why the member refuses calls, if it has said so in its status or when it refused that call.
    fn refusal(&self) -> Option<Impairment<'_>> {
        let says = |error: ApiError| match &self.status {
            Ok(status) => status.errors.iter().any(|text| text == error.text()),
            Err(NoStatus::Failed(failure)) => failure.error.server_message() == Some(error.text()),
            Err(_) => false,
        };
        match &self.status {
            _ if says(ApiError::Switching) => Some(Impairment::Trial),
            _ if says(ApiError::Repairing) => Some(Impairment::Repairing),
            Err(NoStatus::Failed(failure)) if failure.is_refusal_by(self.member.id) => Some(
                failure.refusal.as_ref()?.stuck.as_ref().map_or(Impairment::CatchingUp, Impairment::Stuck),
            ),
            _ => None,
        }
    }

    pub(super) fn role(&self) -> &'static str {
        match &self.status {
            _ if matches!(self.refusal(), Some(Impairment::Stuck(_))) => "shedding",
            _ if self.refusal().is_some() => "waiting",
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

    /// Returns why a quorum cannot count on the member of `report`, if it has said so. Its own response is newer
    /// than what its peers have heard.
    pub(super) fn impairment<'a>(&'a self, report: &'a MemberReport) -> Option<Impairment<'a>> {
        if let Some(refusal) = report.refusal() {
            return Some(refusal);
        }
        let heard = self.members.iter().flat_map(|peer| &peer.health);
        let health = report.health.iter().chain(heard).find(|health| health.member_id == report.member.id)?;
        health.stuck.as_ref().map(Impairment::Stuck).or(health.is_repairing.then_some(Impairment::Repairing))
    }

    pub(super) fn voters(&self) -> Voters {
        let count = |holds: &dyn Fn(&MemberReport) -> bool| {
            self.members.iter().filter(|report| !report.member.is_learner && holds(report)).count() as u64
        };
        Voters {
            total: count(&|_| true),
            responding: count(&|report| report.status.is_ok()),
            working: count(&|report| report.has_leader() && self.impairment(report).is_none()),
        }
    }

    /// Returns the reasons why the cluster is unhealthy. Further lines of a reason give advice.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let voters @ Voters { total, responding, working } = self.voters();
        let needed = format!("A quorum needs {} of the {total} voting members", voters.quorum());
        if responding < voters.quorum() {
            problems.push(format!("{needed}, but {responding} responded."));
        } else if working < voters.quorum() {
            problems.push(format!("{needed}, but {working} can store and apply."));
        }
        for report in &self.members {
            let (name, impairment) = (report.name(), self.impairment(report));
            problems.extend(impairment.map(|impairment| impairment.describe(&name)));
            match &report.status {
                Err(_) if self.snapshots.get(&report.member.id).is_some_and(|sent| !sent.is_stalled) => {
                    problems.push(format!(
                        "Member {name} is catching up, and does not serve clients yet. Do not restart it."
                    ));
                }
                Err(_) if impairment.is_some() => {}
                Err(reason) => problems.push(format!("Member {name} is {}: {reason}", report.role())),
                Ok(status) => {
                    if status.leader == 0 {
                        problems.push(format!("Member {name} has no leader."));
                    }
                    if (1..status.db_size).contains(&status.db_size_quota) && self.alarms().is_empty() {
                        let advice = Alarm { member_id: 0, kind: "NOSPACE".into() }.advice();
                        problems.push(format!("Member {name} is above its quota.{advice}"));
                    }
                    let is_known = |text: &str| KNOWN_ERRORS.iter().any(|error| error.text() == text);
                    let others =
                        status.errors.iter().filter(|text| !is_known(text) && Alarm::parse(text).is_none());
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
        problems
            .extend(self.mismatches.iter().map(|(endpoint, why)| format!("The endpoint {endpoint} {why}.")));
        problems
    }

    /// Returns the route of the disaster recovery guide that the problems lead to, if they may need one. A member that has
    /// a leader shows that there is a quorum, even if this host cannot reach the others.
    pub(super) fn advice(&self) -> Option<&'static str> {
        let is_bad = |report: &MemberReport| {
            let is_recovering =
                self.impairment(report).is_some() || self.snapshots.contains_key(&report.member.id);
            !report.has_leader() && !is_recovering && report.role() != "unstarted"
        };
        let route = if self.members.iter().any(MemberReport::has_leader) { REPAIR } else { RESTORE };
        let needs_route = route == RESTORE || self.members.iter().any(is_bad);
        if self.is_split() { Some(REUNITE) } else { needs_route.then_some(route) }
    }
}

#[cfg(test)]
mod tests {
    use client::Endpoint;
    use engine::replica::{Condition, StuckCause};
    use engine::types::MemberId;
    use net::pb::etcdserverpb::{Member, StatusResponse};
    use net::status::{HealthSummary, SnapshotReport};
    use service::rpc::health_report::{member_health, stuck_report};

    use super::*;
    use crate::cluster::RequestError;
    use crate::status::survey::Mismatch;

    /// Returns three healthy members, `m1` to `m3`, of which `m1` is the leader.
    fn healthy() -> Survey {
        cluster_of(3)
    }

    fn cluster_of(size: u64) -> Survey {
        let report = |id: u64| MemberReport {
            member: Member { id, name: format!("m{id}"), ..Default::default() },
            endpoint: None,
            status: Ok(StatusResponse {
                leader: 1,
                raft_index: 9,
                raft_applied_index: 9,
                ..Default::default()
            }),
            health: Vec::new(),
            kontiki_version: None,
        };
        Survey { members: (1..=size).map(report).collect(), ..Survey::default() }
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
    fn advice_leads_to_a_repair_with_a_quorum_and_otherwise_to_a_restore() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused).into();
        for error in [refused, client::Error::Timeout(std::time::Duration::ZERO)] {
            let (mut survey, endpoint) = (healthy(), Endpoint::parse("a:1", false));
            assert_eq!(survey.advice(), None);
            survey.members[2].status = Err(NoStatus::Failed(RequestError::new(&endpoint, error).into()));
            assert_eq!(survey.advice(), Some(REPAIR));
            // The leader reaches a member that this host does not.
            survey.members[1].status = closed(None);
            assert_eq!(survey.advice(), Some(REPAIR));
            survey.members[0].status.as_mut().unwrap().leader = 0;
            assert_eq!(survey.advice(), Some(RESTORE));
            assert!(survey.voters().describe().starts_with("No quorum was found: 0 of 3 voters"));
        }
    }

    #[test]
    fn a_member_that_waits_is_neither_unreachable_nor_in_need_of_a_repair() {
        let reported = |error: ApiError| {
            let errors = [ApiError::NoLeader, error].map(|error| error.text().to_owned()).to_vec();
            Ok(StatusResponse { errors, ..StatusResponse::default() })
        };
        let starting = HealthSummary { member_id: "3".into(), is_starting: true, ..HealthSummary::default() };
        for (status, start) in [
            (reported(ApiError::Switching), "Member m3 waits in its trial"),
            (reported(ApiError::Repairing), "Member m3 is repairing"),
            (closed(Some(starting)), "Member m3 refuses calls until it has caught up"),
        ] {
            let mut survey = healthy();
            survey.members[2].status = status;
            let problems = survey.problems();
            assert!(
                problems[0].starts_with(start) && !problems.concat().contains("reports:"),
                "{problems:?}"
            );
            assert_eq!((survey.members[2].role(), survey.advice()), ("waiting", None));
        }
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

    /// Makes the member at `index` report that the member `id` is in `condition`.
    fn tell(survey: &mut Survey, index: usize, id: u64, condition: Condition) {
        survey.members[index].health.push(member_health((MemberId(id), condition)));
    }

    fn closed(refusal: Option<HealthSummary>) -> Result<StatusResponse, NoStatus> {
        let failure = RequestError::new(&Endpoint::parse("a:1", false), client::Error::Http("closed".into()));
        Err(NoStatus::Failed(RequestError { refusal: refusal.map(Box::new), ..failure }.into()))
    }

    #[test]
    fn a_stuck_member_is_named_with_its_cause_whoever_reports_it() {
        for cause in StuckCause::ALL {
            let [mut by_itself, mut by_peer, mut over_http] = [healthy(), healthy(), healthy()];
            tell(&mut by_itself, 0, 1, Condition::Stuck(cause));
            tell(&mut by_peer, 2, 1, Condition::Stuck(cause));
            by_peer.members[0].status = closed(None);
            let stuck = Some(stuck_report(cause));
            over_http.members[0].status =
                closed(Some(HealthSummary { member_id: "1".into(), stuck, ..HealthSummary::default() }));
            for survey in [by_itself, by_peer, over_http] {
                let remedy = stuck_report(cause).remedy;
                assert_eq!(survey.problems(), [format!("Member m1 is stuck: {cause}.\n{remedy}")]);
                assert_eq!(survey.voters().failure_tolerance(), 0);
            }
        }
    }

    #[test]
    fn the_report_of_a_member_overrides_what_its_peers_have_heard() {
        let mut survey = healthy();
        tell(&mut survey, 0, 2, Condition::Stuck(StuckCause::DiskFull));
        tell(&mut survey, 1, 2, Condition::Slow);
        assert!(survey.problems().is_empty());
        survey.members[1].status =
            closed(Some(HealthSummary { member_id: "2".into(), ..HealthSummary::default() }));
        assert_eq!(survey.problems(), ["Member m2 refuses calls until it has caught up."]);
    }

    #[test]
    fn members_that_respond_but_cannot_store_do_not_make_a_quorum() {
        let mut survey = healthy();
        tell(&mut survey, 1, 2, Condition::Repairing);
        tell(&mut survey, 2, 3, Condition::Stuck(StuckCause::DiskFull));
        assert_eq!(
            first_lines(&survey),
            [
                "A quorum needs 2 of the 3 voting members, but 1 can store and apply.",
                "Member m2 is repairing or verifying its data.",
                "Member m3 is stuck: the disk is full."
            ]
        );
    }

    #[test]
    fn only_working_voters_count_towards_the_failure_tolerance() {
        let faults: [fn(&mut Survey, usize); 4] = [
            |survey, at| survey.members[at].status = closed(None),
            |survey, at| survey.members[at].status.as_mut().unwrap().leader = 0,
            |survey, at| tell(survey, at, at as u64 + 1, Condition::Repairing),
            |survey, at| tell(survey, at, at as u64 + 1, Condition::Stuck(StuckCause::DiskWrites)),
        ];
        for fault in faults {
            let mut survey = cluster_of(7);
            survey.members[5..].iter_mut().for_each(|learner| learner.member.is_learner = true);
            fault(&mut survey, 6);
            for (at, expected) in [2, 1, 0, 0].into_iter().enumerate() {
                assert_eq!(survey.voters().failure_tolerance(), expected);
                fault(&mut survey, at);
            }
        }
        assert_eq!(
            healthy().voters().describe(),
            "The cluster can lose 1 more member: 3 of 3 voters can store and apply, and a quorum needs 2."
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
        (status.leader, status.errors) = (0, vec![ApiError::NoLeader.text().into(), "new\nerror".into()]);
        let [foreign, reference] = ["a:1", "b:1"].map(|address| Endpoint::parse(address, false));
        survey.mismatches.push((foreign, Mismatch::OtherLeader(reference)));
        assert_eq!(survey.advice(), Some(REUNITE));
        assert_eq!(
            first_lines(&survey),
            [
                "Member m2 has no leader.",
                "Member m2 reports: new\\nerror",
                "The endpoint http://a:1 has a different leader than http://b:1."
            ]
        );
    }
}
