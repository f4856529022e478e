//! Decides whether a member can stop. This module does no I/O.
//!
//! The voters that remain must contain a quorum whose members are all up to date, neither stuck nor repairing, and connected
//! to each other. A count would not do. Two followers that reach only the leader are both healthy, but elect nobody once it
//! has stopped. Alarms are no reason to refuse, because their remedies need restarts.
//!
//! A member whose TLS files are unusable must not stop either, because the only working copy is in its memory.

use std::collections::{BTreeMap, BTreeSet};

use net::pb::etcdserverpb::Member;

use crate::cluster::RequestError;
use crate::output::{counted, printable};
use crate::status::survey::{MemberReport, Survey};

/// A sentence that says why the member can stop, or the reasons why it cannot.
pub(super) type Verdict = Result<String, Refusal>;

/// The reasons why a member must not stop.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    /// Printable paragraphs.
    pub reasons: Vec<String>,
    /// Whether waiting can lead to another answer.
    pub can_change: bool,
}

/// The outcome for each voter that has been asked to show that it is up to date, by member ID.
pub(super) type Confirmations = BTreeMap<u64, Result<(), Unconfirmed>>;

/// The reason why a voter has not shown that it is up to date. Its text is a clause about that voter.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unconfirmed {
    #[error("it has not served a linearizable request: {}", .0.summary())]
    Failed(RequestError),
    #[error("its endpoint has led to another member; give each member's own URL in --endpoints")]
    OtherMember,
    #[error("the list of members is changing")]
    OtherMembers,
    #[error("it has not applied the committed entries")]
    Behind,
    #[error("it has not written the committed entries to its disk")]
    NotStored,
}

impl From<RequestError> for Unconfirmed {
    fn from(failure: RequestError) -> Unconfirmed {
        Unconfirmed::Failed(failure)
    }
}

/// Returns the IDs of the voters among `members`.
pub(super) fn voter_ids(members: &[Member]) -> BTreeSet<u64> {
    members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect()
}

/// Returns the one member that has the name or the hexadecimal ID `name`.
pub(super) fn find<'a>(survey: &'a Survey, name: &str) -> Result<&'a MemberReport, Refusal> {
    let id = |report: &MemberReport| format!("{:x}", report.member.id);
    // An empty name usually comes from an unset variable, and must not select a member that has not started.
    let is_named =
        |report: &&MemberReport| !name.is_empty() && (report.member.name == name || id(report) == name);
    let shown = printable(name.as_bytes());
    let reason = match survey.members.iter().filter(is_named).collect::<Vec<_>>()[..] {
        [report] => return Ok(report),
        [] => {
            format!("No member has the name or ID \"{shown}\". The members are {}.", names(&survey.members))
        }
        ref several => {
            let ids: Vec<_> = several.iter().map(|report| id(report)).collect();
            format!("Several members have the name \"{shown}\". Give one of their IDs: {}.", ids.join(", "))
        }
    };
    Err(Refusal { reasons: vec![reason], can_change: false })
}

/// Decides whether the member with the ID `target` can stop.
pub(super) fn decide(survey: &Survey, confirmations: &Confirmations, target: u64) -> Verdict {
    let refuse = |reasons| Err(Refusal { reasons, can_change: true });
    let stopping = survey.members.iter().find(|report| report.member.id == target);
    if let Some(report) = stopping.filter(|report| report.is_tls_reload_failing()) {
        return refuse(vec![report.describe_tls_reload()]);
    }
    if survey.is_split() {
        return refuse(vec![
            "The members do not form one cluster. Run `kontiki status` for the details.".into(),
        ]);
    }
    if let Some(dispute) = survey.dispute() {
        return refuse(vec![dispute]);
    }
    // A joining learner can get its vote between this answer and its stop. One that replaces a voter adds none.
    let joiner = survey.members.iter().find(|report| {
        report.member.id == target && report.is_joining() && survey.namesake(report).is_none()
    });
    let mut voters = survey.voters();
    voters.total += u64::from(joiner.is_some());
    let (quorum, total) = (voters.quorum() as usize, counted(voters.total, "voter"));
    let others =
        survey.members.iter().filter(|report| !report.member.is_learner && report.member.id != target);
    let (mut working, mut faults) = (Vec::new(), Vec::new());
    for report in others {
        match fault(survey, confirmations, report) {
            None => working.push(report),
            Some(fault) => faults.push(fault),
        }
    }
    let leaders: BTreeSet<u64> =
        working.iter().flat_map(|report| &report.status).map(|status| status.leader).collect();
    // A leader that stays may keep its followers from electing another, so it must be part of the quorum.
    let (leading, following): (Vec<_>, Vec<_>) =
        working.iter().partition(|report| leaders.contains(&report.member.id));
    let headline = if working.len() < quorum {
        format!("Without it, {} of {total} can store and apply, and a quorum needs {quorum}.", working.len())
    } else if leaders.len() > 1 {
        "The members have different leaders.".to_owned()
    } else if leading.is_empty() && !leaders.contains(&target) {
        "The cluster cannot count on its leader.".to_owned()
    } else if has_connected_group(&leading, &following, quorum) {
        let unchecked = working.iter().any(|report| report.health.is_empty());
        let caveat = if unchecked {
            "\netcd does not report whether its followers are stuck or reach each other."
        } else {
            ""
        };
        return Ok(format!(
            "A quorum needs {quorum} of {total}, and these remain: {}.{caveat}",
            names(working)
        ));
    } else {
        faults.extend(missing_links(&working));
        format!("Without it, no {quorum} working voters are connected to each other, as a quorum must be.")
    };
    faults
        .extend(joiner.map(|report| format!("Member {} is joining, and counts as a voter.", report.name())));
    let learners = survey.unpromoted_learners().filter(|report| report.member.id != target);
    faults.extend(learners.map(|learner| survey.describe_learner(learner)));
    refuse([vec![headline], faults].concat())
}

/// Returns why a quorum cannot count on the voter of `report`, or `None` if it can.
fn fault(survey: &Survey, confirmations: &Confirmations, report: &MemberReport) -> Option<String> {
    let name = report.name();
    if let Some(impairment) = survey.impairment(report) {
        return Some(impairment.describe(&name));
    }
    match (&report.status, confirmations.get(&report.member.id)) {
        (Err(reason), _) => Some(format!("Member {name} is {}: {reason}", report.role())),
        (Ok(_), Some(Err(reason))) => Some(format!("Member {name} is not known to be up to date: {reason}.")),
        (Ok(_), Some(Ok(()))) if report.has_leader() => None,
        (Ok(_), _) => Some(format!("Member {name} has no leader.")),
    }
}

/// Returns whether `a` and `b` have recently heard each other. etcd does not tell, and is given the benefit of the doubt.
fn are_connected(a: &MemberReport, b: &MemberReport) -> bool {
    let hears = |listener: &MemberReport, speaker: &MemberReport| {
        listener.health.is_empty()
            || listener.health.iter().any(|health| health.member_id == speaker.member.id)
    };
    hears(a, b) && hears(b, a)
}

/// Returns whether some of the `candidates` extend `group` to `size` members that are all connected to each other.
fn has_connected_group(group: &[&MemberReport], candidates: &[&MemberReport], size: usize) -> bool {
    if group.len() >= size {
        return true;
    }
    let Some((first, rest)) = candidates.split_first().filter(|_| group.len() + candidates.len() >= size)
    else {
        return false;
    };
    let fits = group.iter().all(|member| are_connected(member, first));
    (fits && has_connected_group(&[group, &[*first]].concat(), rest, size))
        || has_connected_group(group, rest, size)
}

/// Returns a sentence for each pair of `members` that is not connected.
fn missing_links(members: &[&MemberReport]) -> Vec<String> {
    let pairs = members.iter().enumerate().flat_map(|(at, a)| members[at + 1..].iter().map(move |b| (a, b)));
    let missing = pairs.filter(|(a, b)| !are_connected(a, b));
    missing.map(|(a, b)| format!("Members {} and {} do not hear each other.", a.name(), b.name())).collect()
}

fn names<'a>(members: impl IntoIterator<Item = &'a MemberReport>) -> String {
    members.into_iter().map(MemberReport::name).collect::<Vec<_>>().join(", ")
}
