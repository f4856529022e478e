//! Checks Raft's safety invariants after every event.
//!
//! The checks use only what is visible from outside a member: terms, indexes, configurations and the messages
//! that it sends. They do not compare the contents or effects of entries; [`crate::checker`] does that with
//! dumps of each member's store.

use std::collections::{BTreeMap, BTreeSet};

use engine::replica::message::Message;
use raft::{AppendOutcome, ConfState, LogIndex, MemberId, Payload, Raft, Role, Term};

use crate::call::FIRST_MEMBER_ID;

/// The term of the entries that found a cluster. It has no election.
const BOOTSTRAP_TERM: Term = Term(1);

/// The last observed state of one node. It is kept across restarts.
#[derive(Clone, Debug, Default)]
struct NodeState {
    term: Term,
    commit: LogIndex,
    applied: LogIndex,
    is_leader: bool,
    /// Whether the node's process started with data missing.
    may_recover: bool,
    /// Whether a fault has ever damaged or replaced the node's files. A crash or a power cut does not.
    was_damaged: bool,
    /// The configuration after the node's last event.
    conf: ConfState,
    /// The index of the entry that created `conf`.
    conf_index: u64,
    /// The candidate that the node voted for in each term, according to the messages that it sent.
    votes: BTreeMap<Term, MemberId>,
}

/// Accumulates observations of all nodes and checks each new observation against them.
#[derive(Clone, Debug, Default)]
pub struct ConsensusChecker {
    nodes: BTreeMap<usize, NodeState>,
    leaders: BTreeMap<Term, usize>,
    /// The terms in which some node has been a candidate or a leader.
    campaign_terms: BTreeSet<Term>,
    /// The term of each committed entry, from index 1 on. The term is 0 if the entry had already been
    /// compacted when its commit was observed.
    committed: Vec<Term>,
    /// For each term, the highest commit index that a node has had while it was in that term.
    commit_in_term: BTreeMap<Term, LogIndex>,
    /// The number of initial members. The log entries up to this index add them to the cluster.
    pub initial_member_count: u64,
    /// For each node, the latest term in which it acknowledged entries, and the highest index that it
    /// acknowledged in that term.
    acked: BTreeMap<usize, (Term, LogIndex)>,
    /// For each node and term, the highest acknowledged index that counts towards a quorum. Acknowledgements
    /// from a member that is recovering from WAL corruption do not count.
    counted: BTreeMap<(usize, Term), LogIndex>,
    /// For each member that has lost entries, the entries of `counted` at that moment.
    counted_before_loss: BTreeMap<(MemberId, Term), LogIndex>,
    /// The nodes that were rolled back and have not replied to a leader since. They may not know of their
    /// loss.
    hidden_losses: BTreeSet<usize>,
    /// For each term, the last entry that was durable on its leader while it led.
    durable_on_leader: BTreeMap<Term, LogIndex>,
    /// Each observed configuration, by the index of the entry that created it.
    configurations: BTreeMap<u64, ConfState>,
}

impl ConsensusChecker {
    /// Returns the number of terms in which a leader was elected.
    pub fn leaders(&self) -> u64 {
        self.leaders.len() as u64
    }

    /// Records that a fault has damaged a file of `node`.
    pub fn on_damage(&mut self, node: usize) {
        self.nodes.entry(node).or_default().was_damaged = true;
    }

    /// Records that `node` may have lost entries. Its acknowledgements of them may still be in the network,
    /// and the leader is right to count those.
    pub fn on_entries_lost(&mut self, node: usize) {
        self.on_damage(node);
        let counted = self.counted.range((node, Term(0))..(node + 1, Term(0)));
        self.counted_before_loss.extend(counted.map(|((_, term), index)| ((id_of(node), *term), *index)));
    }

    /// Records that `node` may have lost entries and votes, because its disk was wiped or rolled back, or a
    /// WAL file was lost.
    pub fn on_data_loss(&mut self, node: usize) {
        self.on_entries_lost(node);
        // No other member need know of an election that the node started and did not win. The node may vote
        // again in that term, because its candidacy has ended with its data.
        let votes = &mut self.nodes.entry(node).or_default().votes;
        votes.retain(|term, vote| *vote != id_of(node) || self.leaders.get(term) == Some(&node));
    }

    /// Records that `node` cannot know of its data loss. Until its next reply to a leader, it need not be
    /// recovering.
    pub fn on_hidden_loss(&mut self, node: usize) {
        self.hidden_losses.insert(node);
    }

    /// Returns whether `node` was rolled back and has not replied to a leader since.
    pub fn has_hidden_loss(&self, node: usize) -> bool {
        self.hidden_losses.contains(&node)
    }

    /// Returns whether `member` acknowledged the entry at the commit index of `leader` before a data loss.
    pub fn acknowledged_before_loss(&self, member: MemberId, leader: &Raft) -> bool {
        self.counted_before_loss.get(&(member, leader.term())) >= Some(&leader.commit_index())
    }

    /// Records that `node` has started with the state in `raft`, whose configuration the entry at
    /// `conf_index` created.
    ///
    /// # Errors
    ///
    /// Returns a violation if the node lost a vote or an acknowledged entry without being in the recovering
    /// state, or if it is in that state although its files are intact.
    pub fn on_start(&mut self, node: usize, conf_index: u64, raft: &Raft) -> Result<(), String> {
        let known = self.nodes.entry(node).or_default();
        if !known.was_damaged {
            if raft.is_recovering() {
                return Err(format!("node {node} starts to recover although it has lost no data"));
            }
            let (sent, stored) = (known.votes.get(&raft.term()), raft.hard_state().vote);
            if let Some(sent) = sent.filter(|sent| Some(**sent) != stored) {
                return Err(format!(
                    "node {node} forgot its vote for {sent} in term {}: it restarted with {stored:?}",
                    raft.term()
                ));
            }
        }
        let may_lack_data = raft.is_recovering() || self.hidden_losses.contains(&node);
        if raft.term() < known.term && !may_lack_data {
            // A node may lose a term, unless it has sent a vote in that term.
            let voted_term = known.votes.last_key_value().map_or(Term(0), |(term, _)| *term);
            if raft.term() < voted_term {
                return Err(format!(
                    "node {node} forgot its vote in term {voted_term}: it restarted in term {}",
                    raft.term()
                ));
            }
        }
        if let Some((term, index)) = self.acked.get(&node)
            && !may_lack_data
            && raft.term() == *term
            && raft.last_index() < *index
        {
            return Err(format!(
                "node {node} acknowledged index {index} in term {term}, but its log ends at \
                 {} after a restart",
                raft.last_index()
            ));
        }
        // The commit index on disk is only a hint, so it may be lower after a restart.
        known.term = raft.term();
        known.commit = raft.commit_index();
        known.applied = raft.applied_index();
        known.is_leader = false;
        known.may_recover = may_lack_data;
        known.conf = raft.conf_state().clone();
        known.conf_index = conf_index;
        Ok(())
    }

    /// Records the vote or acknowledgement in a message that `node` sent.
    ///
    /// # Errors
    ///
    /// Returns a violation if the node voted for two different candidates in one term.
    pub fn on_send(&mut self, node: usize, message: &Message) -> Result<(), String> {
        let Message::Raft(message) = message else { return Ok(()) };
        if matches!(message.payload, Payload::AppendReply { .. } | Payload::HeartbeatReply { .. }) {
            self.hidden_losses.remove(&node);
        }
        match message.payload {
            Payload::VoteReply { granted: true, .. } => self.record_vote(node, message.term, message.to),
            Payload::Vote { .. } => self.record_vote(node, message.term, message.from),
            Payload::AppendReply { outcome: AppendOutcome::Matched { index }, counts_for_quorum, .. } => {
                if counts_for_quorum {
                    let counted = self.counted.entry((node, message.term)).or_default();
                    *counted = index.max(*counted);
                }
                let acked = self.acked.entry(node).or_default();
                *acked = if acked.0 < message.term {
                    (message.term, index)
                } else {
                    (acked.0, acked.1.max(index))
                };
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn record_vote(&mut self, node: usize, term: Term, to: MemberId) -> Result<(), String> {
        let votes = &mut self.nodes.entry(node).or_default().votes;
        match *votes.entry(term).or_insert(to) {
            before if before == to => Ok(()),
            before => Err(format!("node {node} voted for both {before} and {to} in term {term}")),
        }
    }

    /// Checks the state of `node` after one of its events.
    ///
    /// If the node is the leader and has advanced its commit index, this returns its configuration from
    /// before the event. The caller should then use [`has_committed_entry`] to check that a majority stores
    /// the entry.
    ///
    /// # Errors
    ///
    /// Returns a description of the violated invariant.
    pub fn check(&mut self, node: usize, raft: &Raft) -> Result<Option<ConfState>, String> {
        let known = self.nodes.entry(node).or_default();
        let now = (raft.term(), raft.commit_index(), raft.applied_index());
        if now.0 < known.term || now.1 < known.commit || now.2 < known.applied {
            return Err(format!("the term or an index of node {node} went back from {known:?} to {now:?}"));
        }
        if now.2 > now.1 || now.1 > raft.last_index() {
            return Err(format!(
                "node {node} has applied index {}, commit index {} and last index {}, which \
                 are out of order",
                now.2,
                now.1,
                raft.last_index()
            ));
        }
        if raft.is_recovering() && !known.may_recover {
            return Err(format!("node {node} is recovering although it has lost no data"));
        }
        let became_leader = raft.is_leader() && !known.is_leader;
        let before = known.conf.clone();
        known.conf.clone_from(raft.conf_state());
        let advanced_commit =
            raft.is_leader() && known.is_leader && now.0 == known.term && now.1 > known.commit;
        if advanced_commit && raft.term_at(now.1) != Some(now.0) {
            return Err(format!(
                "node {node}, the leader in term {}, committed entry {}, which is not of its own term",
                now.0, now.1
            ));
        }
        if matches!(raft.role(), Role::Candidate | Role::Leader) {
            self.campaign_terms.insert(now.0);
        } else if now.0 > known.term.max(BOOTSTRAP_TERM) && !self.campaign_terms.contains(&now.0) {
            return Err(format!(
                "node {node} moved to term {}, in which no node has been a candidate",
                now.0
            ));
        }
        if let Some((term, index)) = self.acked.get(&node)
            && *term == now.0
            && raft.last_index() < *index
            && !raft.is_recovering()
            && !self.hidden_losses.contains(&node)
        {
            return Err(format!(
                "node {node} acknowledged index {index} in term {term}, but its log ends at {}",
                raft.last_index()
            ));
        }
        if raft.is_leader() {
            self.durable_on_leader.insert(now.0, raft.durable_index());
        } else if now.1.0 > self.initial_member_count.max(self.committed.len() as u64)
            && now.1 > known.commit
            && !known.is_leader
        {
            check_follower_commit(node, raft, &before, self.durable_on_leader.get(&now.0).copied())?;
        }
        let unchanged = (known.term, known.commit) == (now.0, now.1) && !became_leader;
        known.term = now.0;
        known.commit = now.1;
        known.applied = now.2;
        known.is_leader = raft.is_leader();
        if unchanged {
            return Ok(None);
        }
        if became_leader {
            self.check_new_leader(node, raft)?;
            let voted = |voter: usize| {
                let votes = self.nodes.get(&voter).map(|known| &known.votes);
                votes.and_then(|votes| votes.get(&raft.term())) == Some(&id_of(node))
            };
            check_quorum("was elected", node, &[&before, raft.conf_state()], |voter| {
                voter == node || voted(voter)
            })?;
        }
        if advanced_commit {
            let stable = raft.status().stable_index;
            check_quorum("committed an entry", node, &[&before, raft.conf_state()], |voter| {
                let counted = self.counted.get(&(voter, raft.term()));
                if voter == node { stable >= now.1 } else { counted.is_some_and(|index| *index >= now.1) }
            })?;
        }
        self.record_commit(node, raft)?;
        Ok(advanced_commit.then_some(before))
    }

    /// Checks the configuration in effect at `node`, which the entry at `index` created.
    ///
    /// # Errors
    ///
    /// Returns a violation if another node derived a different configuration from the same entry. Also
    /// returns one if the configuration differs from the previous or next one by more than one voter, because
    /// their majorities might then not overlap. For the same reason, a running process must never return to
    /// an older configuration.
    pub fn check_configuration(&mut self, node: usize, index: u64, raft: &Raft) -> Result<(), String> {
        let conf = raft.conf_state();
        let previous = std::mem::replace(&mut self.nodes.entry(node).or_default().conf_index, index);
        if index < previous {
            return Err(format!(
                "node {node} returned to an older configuration: {conf:?} at entry {index}, after that of \
                 entry {previous}"
            ));
        }
        // A joining member applies the entries that add the initial members one at a time.
        if index <= self.initial_member_count {
            return Ok(());
        }
        match self.configurations.get(&index) {
            Some(known) if known == conf => return Ok(()),
            Some(known) => {
                return Err(format!(
                    "node {node} has configuration {conf:?} at entry {index}, but others have {known:?}"
                ));
            }
            None => {}
        }
        let before = self.configurations.range(..index).next_back();
        let after = self.configurations.range(index..).next();
        for (other, adjacent) in before.into_iter().chain(after) {
            let voters_only_in_first = |one: &ConfState, two: &ConfState| {
                one.voters.iter().filter(|voter| !two.is_voter(**voter)).count()
            };
            if voters_only_in_first(conf, adjacent) + voters_only_in_first(adjacent, conf) > 1 {
                return Err(format!(
                    "configurations differ by more than one voter: {conf:?} at entry {index} and \
                     {adjacent:?} at entry {other}"
                ));
            }
        }
        self.configurations.insert(index, conf.clone());
        Ok(())
    }

    /// Checks a new leader for election safety (one leader per term) and leader completeness (it has every
    /// entry that was committed in an earlier term).
    fn check_new_leader(&mut self, node: usize, raft: &Raft) -> Result<(), String> {
        let term = raft.term();
        match *self.leaders.entry(term).or_insert(node) {
            before if before != node => {
                return Err(format!("nodes {before} and {node} were both leader in term {term}"));
            }
            _ => {}
        }
        // A node that was paused may win an election after the leader of a later term has committed entries. It
        // need not have those, even if they were created in a term before its own (Raft thesis, section 3.6.2).
        let before = self.commit_in_term.range(..=term).map(|(_, commit)| commit.0).max().unwrap_or(0);
        if raft.last_index().0 < before {
            return Err(format!(
                "node {node} became leader in term {term} with last index {}, but {before} \
                 entries are committed",
                raft.last_index()
            ));
        }
        for index in raft.first_index().0..=before {
            self.check_entry_term(node, raft, LogIndex(index))?;
        }
        Ok(())
    }

    /// Records newly committed entries, and checks that the node's entry at its commit index is the same as
    /// on other nodes.
    fn record_commit(&mut self, node: usize, raft: &Raft) -> Result<(), String> {
        let highest = self.commit_in_term.entry(raft.term()).or_default();
        *highest = raft.commit_index().max(*highest);
        let commit = raft.commit_index().0;
        for index in self.committed.len() as u64 + 1..=commit {
            self.committed.push(raft.term_at(LogIndex(index)).unwrap_or_default());
        }
        self.check_entry_term(node, raft, LogIndex(commit))
    }

    /// Checks that the node's entry at `index` has the same term as the committed entry, if both are known.
    fn check_entry_term(&self, node: usize, raft: &Raft, index: LogIndex) -> Result<(), String> {
        let Some(&committed) = (index.0 as usize).checked_sub(1).and_then(|nth| self.committed.get(nth))
        else {
            return Ok(());
        };
        match raft.term_at(index) {
            Some(term) if committed != Term(0) && term != committed => Err(format!(
                "node {node} has entry {index} of term {term}, but an entry of term \
                 {committed} is committed there"
            )),
            _ => Ok(()),
        }
    }
}

fn id_of(node: usize) -> MemberId {
    MemberId(FIRST_MEMBER_ID + node as u64)
}

/// Checks that `is_for` holds for a majority of the voters in at least one of `configurations`. Callers pass
/// the configurations from before and after the event.
fn check_quorum(
    action: &str,
    node: usize,
    configurations: &[&ConfState],
    is_for: impl Fn(usize) -> bool,
) -> Result<(), String> {
    let has_majority = |conf: &&&ConfState| {
        let count = conf.voters.iter().filter(|voter| is_for((voter.0 - FIRST_MEMBER_ID) as usize)).count();
        count > conf.voters.len() / 2
    };
    match configurations.iter().find(has_majority) {
        Some(_) => Ok(()),
        None => Err(format!("node {node} {action} without a majority of {configurations:?}")),
    }
}

/// Checks a follower with the configuration `conf` that has committed an entry before any other member. The
/// entry must be of the current term, and the follower and the leader must be a majority that stores it.
fn check_follower_commit(
    node: usize,
    raft: &Raft,
    conf: &ConfState,
    durable_on_leader: Option<LogIndex>,
) -> Result<(), String> {
    let index = raft.commit_index();
    let is_majority = conf.voters.len() <= 3 && conf.is_voter(id_of(node)) && !raft.is_recovering();
    let is_stored = raft.durable_index() >= index && durable_on_leader >= Some(index);
    if is_majority && is_stored && raft.term_at(index) == Some(raft.term()) {
        return Ok(());
    }
    Err(format!(
        "node {node} committed entry {index} as a follower without a majority of {conf:?}: it stores the \
         entries up to {}, and the leader those up to {durable_on_leader:?}",
        raft.durable_index()
    ))
}

/// Returns whether `member` durably stores the entry at the commit index of `leader`.
///
/// This must be true for a majority, because members keep the entries that they have acknowledged. A member
/// is assumed to have the entry if it has compacted its log beyond it or is about to install a snapshot.
pub fn has_committed_entry(member: &Raft, leader: &Raft) -> bool {
    let index = leader.commit_index();
    if member.first_index() > index || member.first_index().prev() > member.applied_index() {
        return true;
    }
    member.term_at(index) == leader.term_at(index) && member.status().stable_index >= index
}
