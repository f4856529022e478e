//! Checks two rules that keep leadership stable.
//!
//! - Leader stickiness: a member that is in contact with its leader grants no votes or pre-votes (Raft thesis
//!   §4.2.3 and §9.6).
//! - Check quorum: a leader that receives no messages from a majority steps down (§6.2).
//!
//! Neither rule is needed for safety, but without them one bad link can make a cluster unavailable.
//!
//! All times are readings of the member's own clock. The limits include some slack because members measure
//! time in ticks.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::replica::message::{HealthBody, Message};
use raft::{Evidence, MemberId, Payload, Raft, Term};

/// The tick interval. This and `ELECTION_TICKS` must match the configuration of the simulated members.
const TICK: Duration = Duration::from_millis(100);
const ELECTION_TICKS: u32 = 10;

/// A follower must ignore vote requests for this long after a message from its leader.
const STICKY_TIME: Duration = TICK.saturating_mul(ELECTION_TICKS - 2);

/// The longest time that a leader may go without messages from a majority. It checks for a quorum once per
/// election timeout, so it may need two timeouts to notice.
const NO_QUORUM_TIME_MAX: Duration = TICK.saturating_mul(2 * ELECTION_TICKS + 3);

/// The messages that one node has received since its process started.
#[derive(Clone, Debug, Default)]
struct Contacts {
    /// The term of the last append or heartbeat from the leader, and the time until which it rules out votes.
    leader: Option<(Term, Duration)>,
    /// Whether the node has had evidence against its leader since the last heartbeat. Entries do not refute that.
    has_evidence: bool,
    /// The arrival time of the last message from each other member.
    members: BTreeMap<MemberId, Duration>,
    /// If the node is the leader: its term, the voters, and the time at which either last changed.
    leadership: Option<(Term, Vec<MemberId>, Duration)>,
    /// The end of the node's last pause, plus one tick. Earlier times are ignored, because a paused node does
    /// not count ticks.
    paused_until: Duration,
    /// Vote requests by candidate, term, and whether they are real votes (not pre-votes). The value is the time
    /// before which the node must not grant any copy of the request. It may hold a pre-vote until then.
    vote_requests: BTreeMap<(MemberId, Term, bool), Duration>,
}

/// Tracks the messages that all nodes receive, and checks leader stickiness and check quorum.
#[derive(Clone, Debug, Default)]
pub struct StickinessChecker {
    nodes: BTreeMap<usize, Contacts>,
}

impl StickinessChecker {
    /// Records that a new process has started on `node`. A pause of the node also holds the new process.
    pub fn on_start(&mut self, node: usize) {
        let contacts = self.nodes.entry(node).or_default();
        *contacts = Contacts { paused_until: contacts.paused_until, ..Contacts::default() };
    }

    /// Records that `node` is paused until its clock reads `until`. A shorter pause does not end an earlier one, whose
    /// timer event has already been postponed.
    pub fn on_pause(&mut self, node: usize, until: Duration) {
        let contacts = self.nodes.entry(node).or_default();
        contacts.paused_until = contacts.paused_until.max(until + TICK);
    }

    /// Records that `node` gets `evidence` against `peer` at `now`. If `raft` follows that peer, its contact with a
    /// leader ends, after half an election timeout if the evidence is weak.
    pub fn on_leader_gone(
        &mut self,
        node: usize,
        now: Duration,
        (peer, evidence): (MemberId, Evidence),
        raft: &Raft,
    ) {
        if raft.leader() != Some(peer) {
            return;
        }
        let contacts = self.nodes.entry(node).or_default();
        contacts.has_evidence = true;
        let until = if evidence == Evidence::Disconnected { now + TICK * ELECTION_TICKS / 2 } else { now };
        contacts.leader.iter_mut().for_each(|(_, sticky_until)| *sticky_until = until.min(*sticky_until));
        let pre_votes = contacts.vote_requests.iter_mut().filter(|((.., is_real_vote), _)| !is_real_vote);
        pre_votes.for_each(|(_, held_until)| *held_until = until.min(*held_until));
    }

    /// Records that `node` is about to receive `message`. `raft` is its state before it handles the message.
    pub fn on_receive(&mut self, node: usize, now: Duration, message: &Message, raft: &Raft) {
        if let Message::Health { from, body: HealthBody::Resigned, .. } = message {
            return self.on_leader_gone(node, now, (*from, Evidence::Resigned), raft);
        }
        let contacts = self.nodes.entry(node).or_default();
        let Message::Raft(message) = message else { return };
        // Members ignore messages from senders that are not in their configuration.
        if !raft.conf_state().members().any(|member| member == message.from) {
            return;
        }
        contacts.members.insert(message.from, now);
        // Granting a delayed request that the current leader sent before its election is harmless.
        let sticky_until = contacts.sticky_until(now, raft).filter(|_| raft.leader() != Some(message.from));
        let mut record_request = |is_real_vote: bool, until: Option<Duration>| {
            let earliest = contacts
                .vote_requests
                .entry((message.from, message.term, is_real_vote))
                .or_insert(Duration::MAX);
            *earliest = until.unwrap_or_default().min(*earliest);
        };
        match message.payload {
            Payload::PreVote { .. } => record_request(false, sticky_until),
            Payload::Vote { transfer, .. } => {
                record_request(true, sticky_until.filter(|_| !transfer).map(|_| Duration::MAX))
            }
            Payload::Append { .. } if contacts.has_evidence => {}
            Payload::Append { .. } | Payload::Heartbeat { .. }
                if (raft.leader(), raft.term()) == (Some(message.from), message.term) =>
            {
                contacts.leader = Some((message.term, now + STICKY_TIME));
                contacts.has_evidence = false;
            }
            _ => {}
        }
    }

    /// Checks a message that `node` sent.
    ///
    /// # Errors
    ///
    /// Returns a violation if the message grants a vote or pre-vote that the node should have ignored.
    pub fn on_send(&mut self, node: usize, now: Duration, message: &Message) -> Result<(), String> {
        let contacts = self.nodes.entry(node).or_default();
        let Message::Raft(raft::Message { to, term, payload, .. }) = message else { return Ok(()) };
        let is_real_vote = match payload {
            Payload::PreVoteReply { granted: true, .. } => false,
            Payload::VoteReply { granted: true, .. } => true,
            _ => return Ok(()),
        };
        match contacts.vote_requests.get(&(*to, *term, is_real_vote)) {
            Some(until) if now < *until => Err(format!(
                "node {node} granted a vote or pre-vote to {to} for term {term} while in contact with its \
                 leader: {:?}",
                contacts.leader
            )),
            _ => Ok(()),
        }
    }

    /// Checks the state of `node` after one of its events.
    ///
    /// # Errors
    ///
    /// Returns a violation if the node is still the leader after too long without messages from a majority.
    pub fn check(&mut self, node: usize, now: Duration, raft: &Raft) -> Result<(), String> {
        let contacts = self.nodes.entry(node).or_default();
        if !raft.is_leader() {
            contacts.leadership = None;
            return Ok(());
        }
        let voters = &raft.conf_state().voters;
        let since = match &contacts.leadership {
            Some((term, led, since)) if *term == raft.term() && led == voters => *since,
            _ => contacts.leadership.insert((raft.term(), voters.clone(), now)).2,
        };
        let others = voters.iter().filter(|voter| raft.leader() != Some(**voter));
        let mut last_contact: Vec<Duration> =
            others.filter_map(|voter| contacts.members.get(voter).copied()).collect();
        last_contact.sort_unstable_by(|a, b| b.cmp(a));
        // The leader is part of its own majority of n/2 + 1, so it needs n/2 other voters.
        let last = match (voters.len() / 2).checked_sub(1) {
            None => now,
            Some(index) => last_contact.get(index).copied().unwrap_or_default(),
        };
        if now > last.max(since).max(contacts.paused_until) + NO_QUORUM_TIME_MAX {
            return Err(format!(
                "node {node} is still leader in term {} with no messages from a majority since {last:?}",
                raft.term()
            ));
        }
        Ok(())
    }
}

impl Contacts {
    /// Returns when the node's contact with its leader ends, if it is in contact at `now`.
    fn sticky_until(&self, now: Duration, raft: &Raft) -> Option<Duration> {
        let (term, until) = self.leader.filter(|_| !raft.is_leader() && raft.leader().is_some())?;
        (term == raft.term() && until >= self.paused_until + STICKY_TIME && now < until).then_some(until)
    }
}
