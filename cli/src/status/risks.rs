//! Finds in a survey what does no harm yet, but will at the next restart or failure: a learner that nobody promotes, TLS
//! files and client certificates that only open connections survive, and a backup that has stopped.

use std::time::Duration;

use net::pb::etcdserverpb::Member;
use net::status::LAG_WARNING_ENTRIES;
use net::tls::connected::FaultyClient;
use net::tls::expiry::ExpiryState;

use super::survey::{MemberReport, Survey};
use crate::output::{counted, printable};

/// The age from which a backup counts as stopped. The status page has the same limit.
const BACKUP_WARNING_AGE: Duration = Duration::from_secs(60);

impl Survey {
    /// Returns the learners that have caught up, and could therefore be promoted.
    pub(super) fn unpromoted_learners(&self) -> impl Iterator<Item = &MemberReport> {
        self.members.iter().filter(|report| {
            report.member.is_learner
                && report.has_leader()
                && self.impairment(report).is_none()
                && self.lag(report).is_some_and(|lag| lag < LAG_WARNING_ENTRIES)
        })
    }

    /// Returns the member that `learner` replaces if it is joining, which is the only other one of its name.
    pub(super) fn namesake(&self, learner: &MemberReport) -> Option<&MemberReport> {
        let Member { id, name, .. } = &learner.member;
        let mut namesakes =
            self.members.iter().filter(|other| other.member.name == *name && other.member.id != *id);
        namesakes.next().filter(|_| namesakes.next().is_none() && !["default", ""].contains(&name.as_str()))
    }

    /// Describes a `learner` that [is joining](MemberReport::is_joining). Its promotion is not left to the operator.
    pub(super) fn describe_join(&self, learner: &MemberReport) -> String {
        let state = match (&learner.status, self.namesake(learner)) {
            (Err(reason), _) if self.impairment(learner).is_none() => {
                format!("It does not respond: {reason}\nStart it if it has stopped.")
            }
            (_, Some(old)) if old.has_leader() => format!(
                "It cannot replace the member {:x} of the same name, which is running. Its log says what to do.",
                old.member.id
            ),
            (_, Some(old)) => format!(
                "It is to replace the member {:x} of the same name. Its log shows the progress.",
                old.member.id
            ),
            (_, None) => "Its log shows the progress.".to_owned(),
        };
        format!(
            "Member {} is joining, and has no vote yet.\n{state}\n\
             To give up, run `etcdctl member remove {:x}`, and only then stop it.",
            learner.name(),
            learner.member.id
        )
    }

    pub(super) fn describe_learner(&self, learner: &MemberReport) -> String {
        let advice = if self.namesake(learner).is_some() {
            "Another member has the same name. Read the learner's log, which says whether it waits to replace that one.".into()
        } else {
            format!(
                "Unless it is still joining, promote it with `etcdctl member promote {:x}`.",
                learner.member.id
            )
        };
        format!("Member {} has caught up, but is a learner and has no vote.\n{advice}", learner.name())
    }

    /// Returns whether a learner that has caught up makes the cluster unhealthy. Beside voters that can lose a member, it
    /// may be a standby, and gets only a warning.
    fn needs_learners(&self) -> bool {
        self.voters().failure_tolerance() == 0
    }

    /// Returns the problems with learners.
    pub(super) fn learner_problems(&self) -> Vec<String> {
        let learners = self.unpromoted_learners().filter(|_| self.needs_learners());
        learners.map(|learner| self.describe_learner(learner)).collect()
    }

    /// Returns the reasons why the member of `report`, or some of its clients, would not work after its restart.
    pub(super) fn tls_problems(&self, report: &MemberReport) -> Vec<String> {
        let mut problems =
            Vec::from_iter(report.is_tls_reload_failing().then(|| report.describe_tls_reload()));
        // Open connections outlive a certificate, so the cluster may work until one of them breaks.
        let expired = self.certificates.iter().filter(|file| {
            file.member_id == report.member.id && file.expiry.is_leaf && file.state == ExpiryState::Expired
        });
        problems
            .extend(expired.map(|file| format!("{}\nNew connections that use it fail.", file.description)));
        problems.extend(describe_clients(report, true));
        problems
    }

    /// Returns the paragraphs about what needs attention, but does not make the cluster unhealthy.
    pub(super) fn warnings(&self) -> Vec<String> {
        let learners = self.unpromoted_learners().filter(|_| !self.needs_learners());
        let clients = self.members.iter().filter_map(|report| describe_clients(report, false));
        let risks = learners
            .map(|learner| self.describe_learner(learner))
            .chain(clients)
            .chain(self.backup_warning());
        self.space_warnings().into_iter().chain(risks.map(|risk| format!("Warning: {risk}"))).collect()
    }

    /// Returns the warning that the backup has stopped. The newest report counts, because a backup process may have only
    /// some of the members among its endpoints.
    fn backup_warning(&self) -> Option<String> {
        let age = self
            .members
            .iter()
            .filter_map(|report| report.backup_age)
            .min()
            .filter(|age| *age >= BACKUP_WARNING_AGE)?;
        let age = humantime::format_duration(Duration::from_secs(age.as_secs()));
        Some(format!(
            "The backup has not advanced for {age}. Check the process of `kontiki backup run` and its log."
        ))
    }
}

/// Describes the clients of the member of `report` whose certificates a new connection would, or would not yet, fail with.
fn describe_clients(report: &MemberReport, are_rejected: bool) -> Option<String> {
    let describe = |FaultyClient { fault, subject, address, connections }: &FaultyClient| {
        let place = address.map_or("a Unix socket".to_owned(), |address| address.to_string());
        let (subject, connections) = (printable(subject.as_bytes()), counted(*connections, "connection"));
        format!("\n{subject} at {place}: {}, {connections}.", fault.name())
    };
    let named = report.faulty_clients.iter().filter(|client| client.fault.is_rejected() == are_rejected);
    let mut clients: String = named.map(describe).collect();
    if clients.is_empty() {
        report.summary.as_ref()?.client_fault.filter(|fault| fault.is_rejected() == are_rejected)?;
        clients = "\nThe root role can see which.".into();
    }
    let name = report.name();
    Some(if are_rejected {
        format!(
            "Member {name} has clients whose certificates it no longer accepts.{clients}\nThey may be unable to connect \
             again. Before you restart a member, give them a valid certificate and the current CA, and restart them."
        )
    } else {
        format!(
            "Member {name} has clients whose certificates expire soon.{clients}\nRenew those, and restart the clients."
        )
    })
}

#[cfg(test)]
mod tests {
    use engine::membership::id;
    use net::pb::etcdserverpb::StatusResponse;
    use net::status::{BackupReport, ReceivedBackup, StatusReport};
    use net::tls::connected::CertificateFault;

    use super::*;
    use crate::cluster::NoClientUrl;
    use crate::status::survey::NoStatus;

    /// Returns `voters` healthy voters, followed by `learners` learners that have caught up.
    fn cluster(voters: u64, learners: u64) -> Survey {
        let report = |id: u64| {
            let member = Member { id, name: format!("m{id}"), is_learner: id > voters, ..Default::default() };
            let status = StatusResponse {
                leader: 1,
                raft_index: 50_000,
                raft_applied_index: 50_000,
                ..Default::default()
            };
            MemberReport::new(member, None, Ok(status))
        };
        Survey { members: (1..=voters + learners).map(report).collect(), ..Survey::default() }
    }

    #[test]
    fn learner_that_has_caught_up_is_a_problem_unless_the_voters_can_lose_a_member() {
        for (voters, problems, warnings) in [(1, 1, 0), (2, 1, 0), (3, 0, 1), (4, 0, 1)] {
            let mut survey = cluster(voters, 1);
            assert_eq!((survey.problems().len(), survey.warnings().len()), (problems, warnings), "{voters}");
            let text = [survey.problems(), survey.warnings()].concat().concat();
            assert!(text.contains(&format!("`etcdctl member promote {}`", voters + 1)), "{text}");
            survey.members[voters as usize].status.as_mut().unwrap().raft_applied_index = 40_000;
            assert_eq!((survey.problems().len(), survey.warnings().len()), (0, 0), "{voters}");
        }
    }

    #[test]
    fn learner_that_may_be_replacing_a_voter_is_not_to_be_promoted_by_hand() {
        let mut survey = cluster(3, 1);
        survey.members[3].member.name = "m2".into();
        assert!(!survey.warnings()[0].contains("promote"), "{:?}", survey.warnings());
    }

    #[test]
    fn joining_learner_is_neither_to_be_promoted_nor_repaired() {
        let id = id::of_joiner(&[], 0).0;
        for (name, is_running, old_is_running, expected) in [
            ("m4", true, true, "Its log shows the progress."),
            ("m3", true, false, "It is to replace the member 3 of the same name."),
            ("m3", true, true, "It cannot replace the member 3 of the same name, which is running."),
            ("m3", false, true, "It does not respond"),
            ("", false, true, "It does not respond"),
        ] {
            let mut survey = cluster(3, 0);
            if !old_is_running {
                survey.members[2].status = Err(NoStatus::Withheld);
            }
            let member = Member { id, name: name.into(), is_learner: true, ..Member::default() };
            let reason =
                if is_running { NoStatus::Withheld } else { NoStatus::NoUrl(NoClientUrl::NotStarted) };
            let summary = is_running.then(|| StatusReport { is_starting: true, ..Default::default() }.into());
            survey.members.push(MemberReport { summary, ..MemberReport::new(member, None, Err(reason)) });
            let problems = survey.problems();
            assert_eq!(problems.len(), 1 + usize::from(!old_is_running), "{problems:?}");
            let text = problems.last().unwrap();
            assert!(text.contains(expected) && text.contains(&format!("remove {id:x}`")), "{text}");
            assert_eq!(survey.members[3].role() == "joining", is_running);
            assert_eq!((survey.advice().is_none(), survey.warnings().len()), (old_is_running, 0));
        }
    }

    #[test]
    fn rejected_client_is_a_problem_and_an_expiring_one_a_warning_also_without_the_root_role() {
        for fault in CertificateFault::ALL {
            let client = FaultyClient {
                fault,
                subject: "CN=a\x1b".into(),
                address: Some([10, 0, 0, 9].into()),
                connections: 2,
            };
            let (mut survey, page) =
                (cluster(3, 0), StatusReport { faulty_clients: vec![client], ..StatusReport::default() });
            let reported = |survey: &Survey| {
                let (problems, warnings) = (survey.problems(), survey.warnings());
                assert_eq!(
                    (problems.len(), warnings.len()),
                    if fault.is_rejected() { (1, 0) } else { (0, 1) }
                );
                [problems, warnings].concat().concat()
            };
            survey.members[1].summary = Some(page.clone().into());
            assert!(reported(&survey).contains("The root role can see which"));
            survey.add_page(1, page);
            let expected = format!("CN=a\\u{{1b}} at 10.0.0.9: {}, 2 connections.", fault.name());
            assert!(reported(&survey).contains(&expected), "{}", reported(&survey));
        }
    }

    #[test]
    fn backup_has_stopped_if_no_member_has_a_recent_report_of_progress() {
        let page = |complete_until_unix_ms, received_unix_ms| {
            let report = BackupReport { complete_until_unix_ms, ..BackupReport::default() };
            StatusReport {
                time_unix_ms: 100_000,
                backup: Some(ReceivedBackup { report, received_unix_ms }),
                ..StatusReport::default()
            }
        };
        // The process is stalled, or it has ended and its clock was ahead.
        for stopped in [page(40_000, 100_000), page(900_000, 40_000)] {
            let mut survey = cluster(3, 0);
            survey.add_page(0, StatusReport::default());
            assert_eq!(survey.warnings(), [""; 0]);
            survey.add_page(1, stopped);
            assert!(
                survey.warnings()[0].contains("has not advanced for 1m.") && survey.problems().is_empty()
            );
            survey.add_page(2, page(40_001, 100_000));
            assert_eq!(survey.warnings(), [""; 0]);
        }
    }
}
