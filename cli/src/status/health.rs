//! Decides from a survey of the members whether a cluster is healthy.

use std::collections::BTreeSet;

use engine::error::ApiError;
use engine::membership::id::is_of_joiner;
use engine::types::MemberId;
use net::pb::member_health::StuckReport;
use net::status::{DataLoss, HealthSummary};

use super::advice::Advice;
use super::survey::{MemberReport, NoStatus, RevisionFall, Survey};
use crate::cluster::NoClientUrl;
use crate::output::{counted, printable};

/// The entries in the `errors` of a status that are reported in other words.
const KNOWN_ERRORS: [ApiError; 3] = [ApiError::NoLeader, ApiError::Switching, ApiError::Repairing];

/// Describes an entry in the `errors` of a status, if it says that the founding is disputed. All members have that entry.
fn describe_dispute(text: &str) -> Option<String> {
    let advice = text.strip_prefix(ApiError::Disputed.text())?.strip_prefix(" (")?.strip_suffix(')')?;
    let advice = printable(advice.as_bytes()).replace(". ", ".\n");
    Some(format!("The cluster serves no keys, because it may have started without its data.\n{advice}."))
}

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

    fn advice(&self, survey: &Survey) -> String {
        match self.kind.as_str() {
            "NOSPACE" => survey.no_space_advice(),
            "CORRUPT" => {
                "\nFollow \"Repair a member\" in the recovery guide, then run `etcdctl alarm disarm`.".into()
            }
            _ => String::new(),
        }
    }
}

/// A state in which a member runs, but a quorum cannot count on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Impairment<'a> {
    Stuck(&'a StuckReport),
    /// The member has started or was stuck, and refuses calls until it has caught up.
    CatchingUp,
    /// The member has lost data, which no other member has supplied yet.
    Lost(DataLoss),
    /// The member is in a later stage of a repair, or has not said in which.
    Repairing,
    /// The member has been imported from etcd, and waits for a majority of imported members.
    Trial,
}

impl Impairment<'_> {
    pub(super) fn describe(self, name: &str) -> String {
        match self {
            Impairment::Stuck(StuckReport { description, remedy, .. }) => {
                let [description, remedy] = [description, remedy].map(|text| printable(text.as_bytes()));
                format!("Member {name} is stuck: {description}.\n{remedy}")
            }
            Impairment::CatchingUp => format!("Member {name} refuses calls until it has caught up."),
            Impairment::Lost(DataLoss::Wal) => format!(
                "Member {name} has lost its WAL or all its data, and waits for a repair.\n\
                 It does not vote until a leader has repaired it."
            ),
            Impairment::Lost(DataLoss::Store) => format!(
                "Member {name} has a damaged index or history, and waits for a repair.\n\
                 It serves nothing until an intact member has sent it a snapshot."
            ),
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

impl RevisionFall {
    fn describe(&self) -> String {
        let RevisionFall { from, to, witness } = self;
        let evidence = match witness {
            Some(endpoint) => format!("The member at {endpoint} still has the higher one."),
            None => "The backup has seen the higher one.".to_owned(),
        };
        format!(
            "The revision has fallen from {from} to {to}, so watchers miss events.\n\
             The cluster was emptied or set back.\n{evidence}"
        )
    }
}

/// The numbers of voters that decide how many more members the cluster can lose.
#[derive(Clone, Copy, Debug)]
pub(super) struct Voters {
    pub total: u64,
    responding: u64,
    /// The voters that respond, have a leader, and are neither stuck nor repairing.
    working: u64,
}

impl Voters {
    pub(super) fn quorum(self) -> u64 {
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
        format!("{verdict}:\n{working} of {total} can store and apply, and a quorum needs {quorum}.")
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

    pub(super) fn has_leader(&self) -> bool {
        self.status.as_ref().is_ok_and(|status| status.leader != 0)
    }

    /// Returns whether the member is a learner that `--kontiki-join` has added, and that does not serve. It refuses calls
    /// until it is a voter, however far it has caught up. One that serves has been restarted without the flag.
    pub(super) fn is_joining(&self) -> bool {
        self.member.is_learner
            && is_of_joiner(MemberId(self.member.id))
            && !self.has_leader()
            && !self.is_of_other_founding
    }

    /// Returns what the member has said about itself over HTTP.
    fn own_summary(&self) -> Option<&HealthSummary> {
        match &self.status {
            Err(NoStatus::Failed(failure)) if failure.is_refusal_by(self.member.id) => {
                failure.refusal.as_deref()
            }
            _ => self.summary.as_ref(),
        }
    }

    pub(super) fn data_loss(&self) -> Option<DataLoss> {
        self.own_summary()?.data_loss
    }

    pub(super) fn is_tls_reload_failing(&self) -> bool {
        self.own_summary().is_some_and(|summary| summary.is_tls_reload_failing)
    }

    pub(super) fn describe_tls_reload(&self) -> String {
        let mut lines =
            vec![format!("Member {} cannot reload its TLS files, and uses the previous ones.", self.name())];
        lines.extend(self.tls_reload_errors.iter().map(|error| printable(error.as_bytes())));
        if self.tls_reload_errors.is_empty() {
            lines.push("Its log names the files.".into());
        }
        lines.push("Correct them before it restarts, or it fails to start or rejects connections.".into());
        lines.join("\n")
    }

    /// Returns why the member refuses calls, if it has said so in its status or when it refused that call.
    fn refusal(&self) -> Option<Impairment<'_>> {
        let says = |error: ApiError| match &self.status {
            Ok(status) => status.errors.iter().any(|text| text == error.text()),
            Err(NoStatus::Failed(failure)) => failure.error.server_message() == Some(error.text()),
            Err(_) => false,
        };
        let stuck = self.own_summary().and_then(|summary| summary.stuck.as_ref());
        let refuses = match &self.status {
            Err(NoStatus::Failed(failure)) => failure.is_refusal_by(self.member.id),
            Err(NoStatus::Withheld) => {
                stuck.is_some() || self.own_summary().is_some_and(|own| own.is_starting)
            }
            _ => false,
        };
        if says(ApiError::Switching) {
            Some(Impairment::Trial)
        } else if let Some(loss) = self.data_loss() {
            // A repair cannot complete while the member is stuck.
            Some(stuck.map_or(Impairment::Lost(loss), Impairment::Stuck))
        } else if says(ApiError::Repairing) {
            Some(Impairment::Repairing)
        } else {
            refuses.then(|| stuck.map_or(Impairment::CatchingUp, Impairment::Stuck))
        }
    }

    pub(super) fn role(&self) -> &'static str {
        match &self.status {
            _ if self.data_loss().is_some() => "damaged",
            _ if self.is_of_other_founding => "separate",
            _ if matches!(self.refusal(), Some(Impairment::Stuck(_))) => "shedding",
            _ if self.refusal().is_some() && self.is_joining() => "joining",
            _ if self.refusal().is_some() => "waiting",
            Ok(status) if status.leader == self.member.id => "leader",
            Ok(status) if status.is_learner => "learner",
            Ok(_) => "follower",
            Err(NoStatus::NoUrl(NoClientUrl::NotStarted)) => "unstarted",
            Err(NoStatus::Withheld) => "running",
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

    /// Returns whether a voter has a leader. A learner proves nothing: it never campaigns, so it goes on naming its last
    /// leader after the quorum is lost, as etcd's does.
    fn has_leader(&self) -> bool {
        self.members.iter().any(|report| !report.member.is_learner && report.has_leader())
    }

    /// Returns the number of committed Raft entries that the member of `report` has yet to apply. The members
    /// respond at slightly different times, so a small number means nothing on a busy cluster.
    pub(super) fn lag(&self, report: &MemberReport) -> Option<u64> {
        // The indexes of unrelated logs cannot be compared, and without a leader, the newest log may not be among them.
        if self.is_split() || !self.has_leader() {
            return None;
        }
        let statuses = self.members.iter().filter_map(|report| report.status.as_ref().ok());
        let committed = statuses.map(|status| status.raft_index).max()?;
        Some(committed.saturating_sub(report.status.as_ref().ok()?.raft_applied_index))
    }

    /// Returns why a quorum cannot count on the member of `report`, if it has said so. Its own response is newer
    /// than what its peers have heard.
    pub(super) fn impairment<'a>(&'a self, report: &'a MemberReport) -> Option<Impairment<'a>> {
        let heard = self.members.iter().flat_map(|peer| &peer.health);
        let health = report.health.iter().chain(heard).find(|health| health.member_id == report.member.id);
        let repairing = health.filter(|health| health.is_repairing).map(|_| Impairment::Repairing);
        match report.refusal() {
            // A member of another founding never catches up.
            Some(Impairment::CatchingUp) if report.is_of_other_founding => None,
            Some(refusal) => Some(refusal),
            None => health?.stuck.as_ref().map(Impairment::Stuck).or(repairing),
        }
    }

    pub(super) fn voters(&self) -> Voters {
        let count = |holds: &dyn Fn(&MemberReport) -> bool| {
            self.members.iter().filter(|report| !report.member.is_learner && holds(report)).count() as u64
        };
        Voters {
            total: count(&|_| true),
            responding: count(&|report| report.status.is_ok() || report.own_summary().is_some()),
            working: count(&|report| report.has_leader() && self.impairment(report).is_none()),
        }
    }

    /// Returns whether no repair can ever complete. A lost WAL needs a leader, which the voters that have theirs must
    /// elect. A damaged store needs one intact member, which may be a learner.
    fn is_beyond_repair(&self) -> bool {
        let voters = self.voters();
        let can_vote =
            |report: &&MemberReport| !report.member.is_learner && report.data_loss() != Some(DataLoss::Wal);
        let can_elect = self.members.iter().filter(can_vote).count() as u64 >= voters.quorum();
        let can_have_leader = can_elect || self.has_leader();
        let may_have_store = self.members.iter().any(|report| report.data_loss() != Some(DataLoss::Store));
        !(self.lacks_member_list || (can_have_leader && may_have_store))
    }

    /// Describes the dispute about the cluster's founding and both ways to end it, if there is one.
    pub(super) fn dispute(&self) -> Option<String> {
        let statuses = self.members.iter().flat_map(|report| &report.status);
        statuses.flat_map(|status| &status.errors).find_map(|text| describe_dispute(text))
    }

    /// Returns the problems that concern the cluster as a whole.
    fn cluster_problems(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(self.fall.as_ref().map(RevisionFall::describe));
        problems.extend(self.dispute());
        let voters @ Voters { total, responding, working } = self.voters();
        let needed = format!("A quorum needs {} of the {total} voting members", voters.quorum());
        if self.lacks_member_list {
            problems.push(
                "No member has given its full status.\n\
                 Without its data or a quorum, a member may give it only to a client\n\
                 certificate of the user root."
                    .into(),
            );
        } else if responding < voters.quorum() {
            problems.push(format!("{needed}, but {responding} responded."));
        } else if working < voters.quorum() {
            problems.push(format!("{needed}, but {working} can store and apply."));
        }
        if self.members.len() > 1 && self.members.iter().all(|report| report.data_loss().is_some()) {
            let which = if self.lacks_member_list { "members that respond" } else { "members" };
            problems.push(format!("All {which} wait for a repair, and none of them has intact data."));
        }
        problems
    }

    /// Returns a problem for each alarm. Members tend to raise the same one, so only the last of a kind has the advice.
    fn alarm_problems(&self) -> Vec<String> {
        let alarms = self.alarms();
        let describe = |alarm: &Alarm| {
            let owner = self.members.iter().find(|report| report.member.id == alarm.member_id);
            let name = owner.map_or_else(|| format!("{:x}", alarm.member_id), MemberReport::name);
            let is_last = alarms.iter().rfind(|other| other.kind == alarm.kind) == Some(alarm);
            let advice = if is_last { alarm.advice(self) } else { String::new() };
            format!("Member {name} has raised the {} alarm.{advice}", alarm.kind)
        };
        alarms.iter().map(describe).collect()
    }

    /// Returns the reasons why the cluster is unhealthy. Further lines of a reason give advice.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut problems = self.cluster_problems();
        for report in &self.members {
            let (name, impairment) = (report.name(), self.impairment(report));
            let is_joining = report.is_joining() && report.status.is_err();
            let described = impairment.filter(|state| !is_joining || *state != Impairment::CatchingUp);
            problems.extend(described.map(|impairment| impairment.describe(&name)));
            problems.extend(self.tls_problems(report));
            match &report.status {
                Err(_) if report.is_of_other_founding => problems.push(format!(
                    "Member {name} runs, but belongs to another founding than its peers.\n\
                     Their data is unrelated, and either side may have your keys."
                )),
                Err(_) if self.snapshots.get(&report.member.id).is_some_and(|sent| !sent.is_stalled) => {
                    problems.push(format!(
                        "Member {name} is catching up, and does not serve clients yet. Do not restart it."
                    ));
                }
                Err(_) if is_joining => problems.push(self.describe_join(report)),
                Err(_) if impairment.is_some() => {}
                // A cluster is founded without learners, so this one was added to the cluster as it is now.
                Err(reason @ NoStatus::NoUrl(NoClientUrl::NotStarted)) if report.member.is_learner => {
                    problems.push(format!(
                        "Member {name} is unstarted: {reason}\n\
                         Start this learner, or remove it with `etcdctl member remove {:x}`.",
                        report.member.id
                    ));
                }
                // Members that have started empty know nothing of the others either.
                Err(reason @ NoStatus::NoUrl(NoClientUrl::NotStarted)) => problems.push(format!(
                    "Member {name} is unstarted: {reason}\n\
                     If it has run before, the others may have started empty, and it may have the\n\
                     only copy of your keys. Keep its files, start it, and run this command again."
                )),
                Err(reason) => problems.push(format!("Member {name} is {}: {reason}", report.role())),
                Ok(status) => {
                    if status.leader == 0 {
                        problems.push(format!("Member {name} has no leader."));
                    }
                    let is_known = |text: &str| {
                        KNOWN_ERRORS.iter().any(|error| error.text() == text)
                            || describe_dispute(text).is_some()
                    };
                    let others =
                        status.errors.iter().filter(|text| !is_known(text) && Alarm::parse(text).is_none());
                    problems.extend(
                        others.map(|text| format!("Member {name} reports: {}", printable(text.as_bytes()))),
                    );
                }
            }
        }
        problems.extend(self.quota_problem());
        problems.extend(self.alarm_problems());
        problems.extend(self.learner_problems());
        problems
            .extend(self.mismatches.iter().map(|(endpoint, why)| format!("The endpoint {endpoint} {why}.")));
        problems
    }

    /// Returns the route of the disaster recovery guide that the problems lead to, if they may need one. A voter that has
    /// a leader shows that there is a quorum, even if this host cannot reach the others.
    pub(super) fn advice(&self) -> Option<Advice> {
        let is_bad = |report: &MemberReport| {
            let is_recovering =
                self.impairment(report).is_some() || self.snapshots.contains_key(&report.member.id);
            !report.has_leader() && !is_recovering && !report.is_joining() && report.role() != "unstarted"
        };
        if self.dispute().is_some() {
            // Its description has the remedies, and neither needs a restore.
            None
        } else if self.is_split() {
            Some(Advice::Reunite)
        } else if self.is_beyond_repair() {
            Some(Advice::Restore)
        } else if !self.has_leader() {
            Some(Advice::StartOrRestore)
        } else if self.fall.is_some() {
            // A repair would replace the data of a member that may be the last one to have the higher revision.
            Some(Advice::RaiseRevision)
        } else {
            self.members.iter().any(is_bad).then_some(Advice::Repair)
        }
    }
}

#[cfg(test)]
mod tests {
    use client::Endpoint;
    use engine::replica::{Condition, StuckCause};
    use net::pb::etcdserverpb::{Member, StatusResponse};
    use net::status::{SnapshotReport, StatusReport};
    use service::rpc::health_report::{member_health, stuck_report};

    use super::*;
    use crate::cluster::RequestError;
    use crate::status::survey::Mismatch;

    /// Returns three healthy members, `m1` to `m3`, of which `m1` is the leader.
    fn healthy() -> Survey {
        cluster_of(3)
    }

    fn cluster_of(size: u64) -> Survey {
        let report = |id: u64| {
            let member = Member { id, name: format!("m{id}"), ..Default::default() };
            let status =
                StatusResponse { leader: 1, raft_index: 9, raft_applied_index: 9, ..Default::default() };
            MemberReport::new(member, None, Ok(status))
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
        status.raft_index = 5;
        status.raft_applied_index = 4;
        let rows: Vec<_> = survey.members.iter().map(|report| (report.role(), survey.lag(report))).collect();
        assert_eq!(rows, [("leader", Some(0)), ("follower", Some(0)), ("follower", Some(5))]);
        assert!(survey.problems().is_empty());
    }

    #[test]
    fn an_unstarted_member_may_also_be_one_that_its_peers_reject() {
        let mut survey = healthy();
        survey.members[2].status = Err(NoStatus::NoUrl(NoClientUrl::NotStarted));
        assert!(first_lines(&survey)[0].ends_with("has not started yet or cannot join; read its log"));
        assert!(survey.problems()[0].contains("the others may have started empty"));
        survey.members[2].member.is_learner = true;
        assert!(survey.problems()[0].ends_with("remove it with `etcdctl member remove 3`."));
    }

    #[test]
    fn advice_leads_to_a_repair_with_a_quorum_and_otherwise_to_a_restore() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused).into();
        for error in [refused, client::Error::Timeout(std::time::Duration::ZERO)] {
            let (mut survey, endpoint) = (healthy(), Endpoint::parse("a:1", false));
            assert_eq!(survey.advice(), None);
            survey.members[2].status = Err(NoStatus::Failed(RequestError::new(&endpoint, error).into()));
            assert_eq!(survey.advice(), Some(Advice::Repair));
            // The leader reaches a member that this host does not.
            survey.members[1].status = closed(None);
            assert_eq!(survey.advice(), Some(Advice::Repair));
            survey.members[0].status.as_mut().unwrap().leader = 0;
            assert_eq!(survey.advice(), Some(Advice::StartOrRestore));
            assert!(survey.voters().describe().starts_with("No quorum was found:\n0 of 3 voters"));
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

    /// Returns a cluster without a leader, whose members have these `losses` and then refuse calls.
    fn after(losses: &[Option<DataLoss>]) -> Survey {
        let mut survey = cluster_of(losses.len() as u64);
        for (report, &data_loss) in survey.members.iter_mut().zip(losses) {
            let member_id = format!("{:x}", report.member.id);
            let summary =
                HealthSummary { member_id, is_starting: true, data_loss, ..HealthSummary::default() };
            report.status =
                if data_loss.is_some() { closed(Some(summary)) } else { Ok(StatusResponse::default()) };
        }
        survey
    }

    const WAL: Option<DataLoss> = Some(DataLoss::Wal);
    const STORE: Option<DataLoss> = Some(DataLoss::Store);

    #[test]
    fn members_that_have_lost_data_are_named() {
        assert_eq!(
            first_lines(&after(&[WAL, STORE, WAL])),
            [
                "A quorum needs 2 of the 3 voting members, but 0 can store and apply.",
                "All members wait for a repair, and none of them has intact data.",
                "Member m1 has lost its WAL or all its data, and waits for a repair.",
                "Member m2 has a damaged index or history, and waits for a repair.",
                "Member m3 has lost its WAL or all its data, and waits for a repair.",
            ]
        );
        let mut survey = healthy();
        survey.members[2] = after(&[None, None, WAL]).members.remove(2);
        assert_eq!(
            (survey.members[2].role(), survey.problems().len(), survey.advice()),
            ("damaged", 1, None)
        );
    }

    #[test]
    fn restore_is_unconditional_only_if_no_repair_can_complete() {
        for (losses, expected) in [
            (&[WAL, WAL, None][..], Advice::Restore),
            (&[WAL, WAL, WAL, None, None], Advice::Restore),
            (&[STORE, STORE, STORE], Advice::Restore),
            (&[WAL, None, None], Advice::StartOrRestore),
            (&[WAL, WAL, None, None, None], Advice::StartOrRestore),
            (&[STORE, STORE, None], Advice::StartOrRestore),
            (&[STORE, STORE, WAL], Advice::StartOrRestore),
        ] {
            assert_eq!(after(losses).advice(), Some(expected), "{losses:?}");
        }
        // A learner can supply a store, but it has no vote.
        for (loss, expected) in [(STORE, Advice::StartOrRestore), (WAL, Advice::Restore)] {
            let mut survey = after(&[loss, loss, STORE, None]);
            survey.members[3].member.is_learner = true;
            assert_eq!(survey.advice(), Some(expected));
        }
    }

    #[test]
    fn the_last_leader_of_a_learner_does_not_show_that_there_is_a_quorum() {
        for (loss, expected) in [(None, Advice::StartOrRestore), (WAL, Advice::Restore)] {
            let mut survey = after(&[None, loss, loss, None]);
            survey.members[3].member.is_learner = true;
            survey.members[3].status.as_mut().unwrap().leader = 2;
            assert_eq!(survey.advice(), Some(expected));
            assert_eq!(survey.lag(&survey.members[0]), None);
        }
    }

    #[test]
    fn without_a_member_list_nothing_is_concluded_about_the_quorum() {
        let survey = Survey { lacks_member_list: true, ..after(&[WAL, WAL]) };
        assert_eq!(survey.advice(), Some(Advice::StartOrRestore));
        assert_eq!(
            first_lines(&survey)[..2],
            [
                "No member has given its full status.",
                "All members that respond wait for a repair, and none of them has intact data."
            ]
        );
    }

    #[test]
    fn member_of_another_founding_is_neither_unstarted_nor_in_need_of_a_repair() {
        let starting = HealthSummary { member_id: "3".into(), is_starting: true, ..HealthSummary::default() };
        for status in [Err(NoStatus::NoUrl(NoClientUrl::NotStarted)), closed(Some(starting))] {
            let mut survey = healthy();
            survey.members[2].status = status;
            let peer = net::status::MemberReport {
                id: "3".into(),
                is_of_other_founding: true,
                ..Default::default()
            };
            survey.add_page(0, StatusReport { members: vec![peer], ..StatusReport::default() });
            assert_eq!(
                first_lines(&survey),
                ["Member m3 runs, but belongs to another founding than its peers."]
            );
            assert_eq!((survey.members[2].role(), survey.advice()), ("separate", Some(Advice::Reunite)));
        }
    }

    #[test]
    fn fallen_revision_is_a_problem_that_no_repair_solves() {
        let (mut survey, mut page) = (healthy(), StatusReport::default());
        page.store.revision = 1;
        page.store.fallen_from_revision = Some(50);
        survey.add_page(0, page);
        assert_eq!(first_lines(&survey), ["The revision has fallen from 50 to 1, so watchers miss events."]);
        survey.members[2].status = closed(None);
        assert_eq!(survey.advice(), Some(Advice::RaiseRevision));
    }

    #[test]
    fn failed_tls_reload_is_a_problem_also_if_the_files_are_withheld() {
        let mut survey = healthy();
        let page = StatusReport { tls_reload_errors: vec!["a.crt: \x1b".into()], ..StatusReport::default() };
        survey.members[1].summary = Some(page.clone().into());
        assert!(survey.problems()[0].contains("m2 cannot reload its TLS files"));
        assert!(survey.problems()[0].contains("Its log names the files"));
        survey.add_page(1, page);
        assert!(survey.problems()[0].contains("\na.crt: ") && !survey.problems()[0].contains('\x1b'));
        assert_eq!((survey.voters().failure_tolerance(), survey.advice()), (1, None));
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
            "The cluster can lose 1 more member:\n3 of 3 voters can store and apply, and a quorum needs 2."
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
    fn missing_compaction_is_a_warning_until_the_alarm_replaces_it() {
        let (mut survey, mut page) = (healthy(), StatusReport::default());
        assert_eq!(survey.compaction_warning(), None);
        page.store.needs_compaction = true;
        survey.add_page(0, page);
        survey.add_page(1, StatusReport::default());
        assert!(survey.compaction_warning().unwrap().contains("--auto-compaction-retention"));
        assert!(survey.problems().is_empty());
        survey.members[2].status.as_mut().unwrap().errors = vec!["memberID:2 alarm:NOSPACE".into()];
        assert_eq!(survey.compaction_warning(), None);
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
    fn the_advice_for_each_kind_of_alarm_is_given_once() {
        let mut survey = healthy();
        let texts = ["memberID:1 alarm:NOSPACE", "memberID:2 alarm:CORRUPT", "memberID:3 alarm:NOSPACE"];
        survey.members[0].status.as_mut().unwrap().errors = texts.map(String::from).to_vec();
        let has_advice: Vec<_> = survey.problems().iter().map(|problem| problem.contains('\n')).collect();
        assert_eq!(has_advice, [false, true, true]);
    }

    #[test]
    fn a_missing_leader_an_unknown_error_and_a_second_cluster_are_problems() {
        let mut survey = healthy();
        let status = survey.members[1].status.as_mut().unwrap();
        status.leader = 0;
        status.errors = vec![ApiError::NoLeader.text().into(), "new\nerror".into()];
        let [foreign, reference] = ["a:1", "b:1"].map(|address| Endpoint::parse(address, false));
        survey.mismatches.push((foreign, Mismatch::OtherLeader(reference)));
        assert_eq!(survey.advice(), Some(Advice::Reunite));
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
