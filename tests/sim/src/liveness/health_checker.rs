//! Checks that each member tells the truth about its health, and acts on it only when that helps.
//!
//! The checker knows the injected faults, and compares them with what the members report. It shares no logic
//! with the replica's health part.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::replica::{Condition, Replica, StuckCause};
use raft::{Role, Term};

use super::faults::{Fault, Faults, is_of_disk};
use super::lanes::Lanes;
use super::service_checker::{ELECTION_TIMEOUT, RECOVERY_TIME, ServiceChecker};
use crate::directed::script::id;
use crate::world::World;

/// The time within which a member must notice that its disk is blocked. It is the stuck timeout and some ticks.
const DETECTION_TIME: Duration = ELECTION_TIMEOUT.saturating_mul(3);

/// The time within which the peers must know the condition of a member.
const REPORT_TIME: Duration = ELECTION_TIMEOUT;

/// The time within which a member must have recovered from faults that are repaired. It covers the back-off of a
/// snapshot transfer that has been stalled for a whole run.
const RETURN_TIME: Duration = ELECTION_TIMEOUT.saturating_mul(30);

/// The time after it has lost its leader within which every healthy member has campaigned.
const CAMPAIGN_DELAY_MIN: Duration = ELECTION_TIMEOUT;

/// The reports and actions that a run allows its members, besides those that its faults explain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expectation {
    /// A minority has faults. The others must be healthy once the cluster has recovered.
    HealthyMajority,
    /// A majority has faults, so any member may be waiting for the others.
    FaultyMajority,
    /// No member has a fault, and every step takes less than the stuck timeout or reports its progress.
    Slow,
    /// No member has a fault, but a write to any disk may take longer than the stuck timeout.
    EquallyStuck,
}

/// The observations of one member.
#[derive(Debug, Default)]
struct Member {
    /// The member's published index, and since when that has stayed behind the cluster's without advancing.
    stalled: (u64, Duration),
    /// The member's condition and whether it sheds clients, and since when that condition has lasted.
    reported: Option<(Condition, bool, Duration)>,
    /// When it was last not stuck, or all peers that hear it knew the cause.
    known_at: Duration,
    /// When it was last in contact with a leader, and whether it has had to delay its campaigns ever since.
    followed: (Duration, bool),
}

/// The state of the run against which the members' reports are checked.
#[derive(Clone, Copy)]
pub(super) struct Truth<'a> {
    pub world: &'a World,
    pub lanes: &'a Lanes,
    pub faults: &'a Faults,
    pub service: &'a ServiceChecker,
}

impl Truth<'_> {
    /// Returns whether `node` hears from any voter that has no fault.
    pub(super) fn hears_healthy_voter(&self, node: usize) -> bool {
        let is_voter = |peer| {
            self.world.replica_of(peer).is_some_and(|replica| replica.raft().conf_state().is_voter(id(peer)))
        };
        let is_heard = |peer| peer != node && !self.lanes.link(peer, node).is_cut;
        (0..self.world.nodes()).any(|peer| is_heard(peer) && is_voter(peer) && !self.faults.is_faulty(peer))
    }

    /// Returns whether the running voters other than `node` for which `counts` is true are a majority of all.
    fn has_majority(&self, node: usize, counts: impl Fn(usize) -> bool) -> bool {
        let Some(conf) = self.world.replica_of(node).map(|replica| replica.raft().conf_state()) else {
            return false;
        };
        let peers = (0..self.world.nodes()).filter(|peer| *peer != node && conf.is_voter(id(*peer)));
        peers.filter(|peer| self.world.replica_of(*peer).is_some() && counts(*peer)).count()
            > conf.voters.len() / 2
    }

    /// Returns whether work has been waiting for the disk of `node` for longer than `time`.
    fn is_disk_blocked(&self, node: usize, time: Duration) -> bool {
        self.faults.disk_blocked_since(node).is_some_and(|since| self.world.elapsed() > since + time)
    }

    /// Returns whether the leader on `from` has done right to hand over to `to`, because its disk is blocked and a
    /// majority can write without it.
    ///
    /// A member with a full disk may free enough space by itself at any time, and thereby complete such a majority.
    fn justifies_handover(&self, from: usize, to: usize) -> bool {
        let can_write = |node| !self.is_disk_blocked(node, REPORT_TIME);
        self.is_disk_blocked(from, Duration::ZERO) && can_write(to) && self.has_majority(from, can_write)
    }

    fn is_recovering(&self) -> bool {
        self.world.elapsed() < self.service.recovered_at()
    }
}

/// Follows the reports of all members, and the leadership.
#[derive(Debug)]
pub(super) struct HealthChecker {
    pub expectation: Expectation,
    members: BTreeMap<usize, Member>,
    /// The highest term that has had a leader.
    term: Term,
    /// The node that has led in `term`.
    leader: Option<usize>,
    /// The faults that have been repaired, and when. They still explain reports for [`RETURN_TIME`].
    repaired: (Vec<(usize, Fault)>, Duration),
}

impl HealthChecker {
    /// Creates the checker for a cluster whose leader has `term`.
    pub(super) fn new(expectation: Expectation, term: Term) -> HealthChecker {
        HealthChecker {
            expectation,
            members: BTreeMap::new(),
            term,
            leader: None,
            repaired: Default::default(),
        }
    }

    pub(super) fn on_repaired(&mut self, now: Duration, faults: Vec<(usize, Fault)>) {
        self.repaired = (faults, now);
        self.members.values_mut().for_each(|member| member.stalled.1 = now);
    }

    /// Returns whether `node` has been reporting that it is stuck for so long that its peers must know it.
    pub(super) fn is_known_stuck(&self, now: Duration, node: usize) -> bool {
        let reported = self.members.get(&node).and_then(|member| member.reported);
        reported.is_some_and(|(condition, _, since)| condition.stuck().is_some() && now > since + REPORT_TIME)
    }

    /// Checks all running members. Call it at least once per tick. The changes in what they report are added to
    /// `changes`, as lines for the trace.
    ///
    /// # Errors
    ///
    /// Returns the first violation.
    pub(super) fn check(&mut self, truth: Truth<'_>, changes: &mut Vec<String>) -> Result<(), String> {
        let world = truth.world;
        let replicas = || (0..world.nodes()).filter_map(|node| Some((node, world.replica_of(node)?)));
        let newest_index = replicas().map(|(_, replica)| replica.published().index).max().unwrap_or(0);
        self.members.retain(|node, _| world.replica_of(*node).is_some());
        for (node, replica) in replicas().filter(|(_, replica)| !replica.is_removed()) {
            changes.extend(self.observe(world.elapsed(), node, replica, newest_index));
            self.check_condition(truth, node, replica)?;
            self.check_shedding(truth, node, replica)?;
            self.check_peers_know(truth, node, replica)?;
            self.check_campaign(truth, node, replica)?;
        }
        self.check_leadership(truth, changes)
    }

    /// Updates the observations of `node`, and describes the change in what it reports, if there is one.
    fn observe(
        &mut self,
        now: Duration,
        node: usize,
        replica: &Replica,
        newest_index: u64,
    ) -> Option<String> {
        let member =
            self.members.entry(node).or_insert_with(|| Member { known_at: now, ..Member::default() });
        let index = replica.published().index;
        if index != member.stalled.0 || index == newest_index {
            member.stalled = (index, now);
        }
        let (condition, sheds) = (replica.health().condition(), replica.health().shedding().is_some());
        let since =
            member.reported.filter(|(before, ..)| *before == condition).map_or(now, |(.., since)| since);
        let before = member.reported.replace((condition, sheds, since));
        (before != member.reported).then(|| format!("node {node} is {condition:?}, sheds: {sheds}"))
    }

    /// Returns the faults that explain reports of `node`, including those that were repaired a moment ago.
    fn faults_of(&self, truth: Truth<'_>, node: usize) -> Vec<Fault> {
        let (repaired, repaired_at) = &self.repaired;
        let is_recent = truth.world.elapsed() < *repaired_at + RETURN_TIME;
        let recent = repaired.iter().filter(|(faulty, _)| is_recent && *faulty == node);
        recent.map(|(_, fault)| *fault).chain(truth.faults.of(node)).collect()
    }

    /// Returns whether `node` may be unable to serve because of the faults of other members.
    fn is_affected_by_peers(&self, truth: Truth<'_>, node: usize) -> bool {
        match self.expectation {
            Expectation::HealthyMajority => {
                let is_cut_off = |leader| truth.lanes.is_faulty(leader, node);
                truth.is_recovering() || truth.world.leader().is_some_and(is_cut_off)
            }
            Expectation::FaultyMajority | Expectation::EquallyStuck => true,
            Expectation::Slow => false,
        }
    }

    fn check_condition(&self, truth: Truth<'_>, node: usize, replica: &Replica) -> Result<(), String> {
        let (condition, faults) = (replica.health().condition(), self.faults_of(truth, node));
        // A repaired member waits until the leader sends entries again, and may then need a whole snapshot.
        let is_catching_up = !faults.is_empty() && !truth.faults.is_faulty(node);
        // A member that installs a snapshot has dropped the work that waited for its disk, and measures only whether the
        // installation advances. Its clients see no difference as long as it sheds them.
        let is_installing = replica.mode().is_installing() && replica.health().shedding().is_some();
        if is_installing && truth.is_disk_blocked(node, Duration::ZERO) {
            return Ok(());
        }
        let Some(cause) = condition.stuck() else {
            // A new leader may have a working link to the member, which then needs time to catch up.
            let is_reconnected = truth.is_recovering()
                && truth.world.leader().is_some_and(|leader| truth.lanes.can_replicate(leader, node));
            let is_left_behind = self.expectation == Expectation::HealthyMajority
                && truth.world.elapsed() > self.members[&node].stalled.1 + RECOVERY_TIME
                && truth.hears_healthy_voter(node)
                && !is_catching_up
                && !is_reconnected;
            if is_left_behind || truth.is_disk_blocked(node, DETECTION_TIME) {
                return Err(format!(
                    "node {node} hides that it is stuck: it is {condition:?} with {faults:?}"
                ));
            }
            return Ok(());
        };
        let is_explained = faults.iter().any(|fault| fault.explains(cause))
            || (cause == StuckCause::DiskWrites && self.expectation == Expectation::EquallyStuck)
            || (!is_of_disk(cause) && (is_catching_up || self.is_affected_by_peers(truth, node)));
        if !is_explained {
            return Err(format!(
                "node {node} is stuck without a reason: it reports {cause:?} with {faults:?}"
            ));
        }
        Ok(())
    }

    fn check_shedding(&self, truth: Truth<'_>, node: usize, replica: &Replica) -> Result<(), String> {
        let Some(cause) = replica.health().shedding() else { return Ok(()) };
        let may_serve = |peer| !truth.is_disk_blocked(peer, DETECTION_TIME + REPORT_TIME);
        let problem = match self.expectation {
            Expectation::Slow | Expectation::EquallyStuck => "the cluster is only slow",
            _ if self.faults_of(truth, node).is_empty() && !self.is_affected_by_peers(truth, node) => {
                "it has no fault"
            }
            _ if truth.world.nodes() == 1 => "it is alone",
            _ if !truth.has_majority(node, may_serve) && !truth.is_recovering() => {
                "no majority makes progress"
            }
            _ => return Ok(()),
        };
        Err(format!("node {node} sheds its clients for {cause:?} although {problem}"))
    }

    fn check_peers_know(&mut self, truth: Truth<'_>, node: usize, replica: &Replica) -> Result<(), String> {
        let (now, condition) = (truth.world.elapsed(), replica.health().condition());
        let is_unaware = |peer: &usize| {
            let other = truth.world.replica_of(*peer).filter(|other| !other.is_removed());
            other.is_some_and(|other| {
                other.members().get(id(node)).is_some()
                    && !other.health().peers().any(|known| known == (id(node), condition))
            })
        };
        let mut peers =
            (0..truth.world.nodes()).filter(|peer| *peer != node && !truth.lanes.link(node, *peer).is_cut);
        let member = self.members.get_mut(&node).expect("the member has been observed");
        match condition.stuck().and_then(|_| peers.find(is_unaware)) {
            None => member.known_at = now,
            Some(peer) if now > member.known_at + REPORT_TIME => {
                return Err(format!("node {peer} does not know that node {node} is {condition:?}"));
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Checks that a stuck member lets the healthy ones campaign first, so that it does not win the leadership.
    fn check_campaign(&mut self, truth: Truth<'_>, node: usize, replica: &Replica) -> Result<(), String> {
        let (now, raft) = (truth.world.elapsed(), replica.raft());
        let is_healthy =
            |peer| (0..truth.world.nodes()).any(|one| id(one) == peer && !truth.faults.is_faulty(one));
        let is_rival = |(peer, condition)| {
            raft.conf_state().is_voter(peer)
                && condition == Condition::Prompt
                && is_healthy(peer)
                && !(0..truth.world.nodes()).any(|one| truth.lanes.link(node, one).is_cut)
        };
        let must_wait = self.is_known_stuck(now, node) && replica.health().peers().any(is_rival);
        let member = self.members.get_mut(&node).expect("the member has been observed");
        let (followed_at, had_to_wait) = member.followed;
        if raft.has_active_leader() {
            member.followed = (now, must_wait);
        } else if !must_wait {
            member.followed.1 = false;
        } else if had_to_wait && raft.role() == Role::PreCandidate && now < followed_at + CAMPAIGN_DELAY_MIN {
            return Err(format!(
                "the stuck node {node} has campaigned before the healthy members had their turn"
            ));
        }
        Ok(())
    }

    fn check_leadership(&mut self, truth: Truth<'_>, changes: &mut Vec<String>) -> Result<(), String> {
        let Some(leader) = truth.world.leader() else { return Ok(()) };
        let term = truth.world.leader_replica().raft().term();
        if term == self.term {
            self.leader = Some(leader);
        }
        if term <= self.term {
            return Ok(());
        }
        self.term = term;
        let is_justified =
            self.leader.replace(leader).is_some_and(|from| truth.justifies_handover(from, leader));
        changes.push(format!("node {leader} leads in term {term}"));
        match self.expectation {
            Expectation::HealthyMajority | Expectation::FaultyMajority if truth.is_recovering() => Ok(()),
            Expectation::FaultyMajority if is_justified => Ok(()),
            _ => Err(format!("leadership has moved without a reason, to node {leader} in term {term}")),
        }
    }
}
