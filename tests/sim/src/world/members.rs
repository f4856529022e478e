//! Membership in the simulated world: adding nodes, requesting changes, and checking that members agree.
//!
//! This module provides the operations. The cluster scenario in [`crate::cluster`] and the scripted tests
//! decide which changes to request.

use std::time::Duration;

use engine::apply::Answer;
use engine::membership::MemberChange;
use engine::replica::{CallId, Config, Replica};
use engine::types::Member;
use raft::MemberId;

use super::{Node, Stop, World};
use crate::call::MEMBER;
use crate::checker::says_nothing;
use crate::clock::Clock;
use crate::watching::Watching;

/// The first call ID of membership changes.
const FIRST_CALL: u64 = 1 << 61;

/// The membership settings of a run, and the changes requested so far.
#[derive(Clone, Debug, Default)]
pub struct Coming {
    /// Whether the run has membership changes. If not, members have only IDs, and no names or URLs.
    pub on: bool,
    /// Whether changes use etcd's strict reconfiguration check. See [`Config::strict_reconfig`].
    pub strict: bool,
    /// The node that has lost its disk but has not been removed from the cluster yet.
    pub lost: Option<usize>,
    asked: Vec<Asked>,
}

/// A requested membership change and its response, once there is one.
#[derive(Clone, Debug)]
struct Asked {
    change: MemberChange,
    answer: Option<Answer>,
}

impl Coming {
    /// Returns the number of changes that succeeded and the number that returned an error.
    pub fn counts(&self) -> (u64, u64) {
        let answers = || self.asked.iter().filter_map(|asked| asked.answer.as_ref());
        (
            answers().filter(|answer| answer.is_ok()).count() as u64,
            answers().filter(|a| a.is_err()).count() as u64,
        )
    }
}

/// Returns the member ID of a node.
fn id_of(node: usize) -> u64 {
    MEMBER + node as u64
}

/// Returns the member record with which `node` is added to the cluster.
pub fn member_of(node: usize, is_learner: bool) -> Member {
    let id = id_of(node);
    Member { id, peer_urls: vec![format!("http://peer:{id}")], is_learner, ..Member::default() }
}

impl World {
    /// Sets the selected node's ID, name, URLs and initial member list in `config`.
    pub(super) fn introduce(&self, config: &mut Config) {
        let node = &self.nodes[self.at];
        config.member = node.id;
        let founders = (0..self.nodes.len()).filter(|nth| node.founds && self.nodes[*nth].founds);
        if !self.coming.on {
            config.founders = founders.map(|nth| Member { id: id_of(nth), ..Member::default() }).collect();
            return;
        }
        let name = |nth| format!("m{}", id_of(nth));
        config.founders = founders.map(|nth| Member { name: name(nth), ..member_of(nth, false) }).collect();
        config.name = name(self.at);
        config.client_urls = vec![format!("http://client:{}", node.id)];
        config.strict_reconfig = self.coming.strict;
    }

    /// Creates a node with an empty disk and a random clock, and returns its index. The node is neither
    /// started nor added to the cluster.
    pub fn add_node(&mut self) -> usize {
        let nth = self.nodes.len();
        let (clock, seed) = (Clock::any(&mut self.pcg), self.pcg.next_u64());
        self.nodes.push(Node {
            founds: false,
            ..Node::new(id_of(nth), Default::default(), clock, Watching::new(seed))
        });
        nth
    }

    /// Selects `node`, kills its process and prevents it from being started again. This does not remove it
    /// from the cluster.
    pub fn take_away(&mut self, node: usize) {
        self.stand_at(node);
        if self.is_running() {
            self.kill();
        }
        self.nodes[node].gone = true;
    }

    /// Returns whether the selected node has been decommissioned.
    pub fn is_gone(&self) -> bool {
        self.nodes[self.at].gone
    }

    /// Requests a membership change on the selected node. Returns the number to pass to
    /// [`World::change_response`].
    ///
    /// # Errors
    ///
    /// Returns a violation or an unexpected replica error from the iteration that follows the request.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the node.
    pub fn ask(&mut self, change: MemberChange) -> Result<usize, Stop> {
        let number = self.coming.asked.len();
        self.trace.note(format_args!(
            "{} node {} change {number} {change:?}\n",
            self.now.as_micros(),
            self.at
        ));
        let now = self.now();
        let call = CallId(FIRST_CALL + number as u64);
        let refused = self.member().replica.change_member(now, call, change.clone()).err();
        self.coming.asked.push(Asked { change, answer: refused.map(Err) });
        self.pump().or_else(|stop| self.excuse(stop))?;
        Ok(number)
    }

    /// Returns the response to the membership change `number`, or `None` if there is none yet.
    pub fn answer(&self, number: usize) -> Option<&Answer> {
        self.coming.asked[number].answer.as_ref()
    }

    /// Stores the response if `call` is a membership change, and returns whether it is. A node that has never
    /// started is decommissioned if the request to add it definitely failed.
    pub(super) fn on_change_answer(&mut self, call: CallId, answer: &Answer) -> bool {
        let Some(number) = call.0.checked_sub(FIRST_CALL).filter(|n| *n < self.coming.asked.len() as u64)
        else {
            return false;
        };
        self.trace.note(format_args!("{} change {number} {answer:?}\n", self.now.as_micros()));
        let asked = &mut self.coming.asked[number as usize];
        assert!(asked.answer.is_none(), "received a second response to {:?}", asked.change);
        asked.answer = Some(answer.clone());
        let not_to_be = answer.as_ref().is_err_and(|error| !says_nothing(*error));
        if let MemberChange::Add(member) = &asked.change
            && let Some(node) = self.nodes.iter_mut().find(|node| node.id == member.id && node.lives == 0)
            && not_to_be
        {
            node.gone = true;
        }
        true
    }

    /// Returns whether `node` is running and considers itself a member of the cluster.
    fn is_member(&self, node: usize) -> bool {
        self.nodes[node].member.as_ref().is_some_and(|member| {
            let replica = &member.replica;
            !replica.is_removed() && (!self.coming.on || replica.roster().get(replica.member()).is_some())
        })
    }

    /// Returns the nodes that are running and consider themselves members of the cluster.
    pub fn members_running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.is_member(*node)).collect()
    }

    /// Returns the index of the selected node.
    pub fn standing_at(&self) -> usize {
        self.at
    }

    /// Returns the replica of the current leader.
    ///
    /// # Panics
    ///
    /// Panics if there is no leader.
    pub fn leading(&self) -> &Replica {
        let leader = self.leader().expect("the cluster has a leader");
        &self.nodes[leader].member.as_ref().expect("the leader is running").replica
    }

    /// Processes events until at least `time` of simulated time has passed.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::run_until`].
    pub fn wait(&mut self, time: Duration) -> Result<(), Stop> {
        let until = self.now + time;
        self.run_until(|world| world.now >= until)
    }

    /// Returns the nodes in the leader's membership, except for one that has lost its disk. The result is
    /// empty if there is no leader. In a run without membership changes it is always all nodes.
    pub fn belonging(&self) -> Vec<usize> {
        if !self.coming.on {
            return (0..self.nodes.len()).collect();
        }
        let leader = self.leader().and_then(|leader| self.nodes[leader].member.as_ref());
        let Some(roster) = leader.map(|leader| leader.replica.roster()) else { return Vec::new() };
        (0..self.nodes.len())
            .filter(|n| roster.get(id_of(*n)).is_some() && Some(*n) != self.coming.lost)
            .collect()
    }

    /// Describes the first disagreement about the membership, or returns `None` if there is none.
    ///
    /// All members must have the same membership and Raft configuration, and each must have published its
    /// name and client URLs. A removed node must know of its removal if it can reach a current member.
    pub(super) fn quarrel(&self) -> Option<String> {
        if !self.coming.on {
            return None;
        }
        let leader = self.leader().and_then(|leader| self.nodes[leader].member.as_ref());
        let Some(leader) = leader else { return Some("there is no leader".into()) };
        let (roster, conf) = (leader.replica.roster(), leader.replica.raft().conf_state());
        if !roster.voters().map(|voter| voter.id).eq(conf.voters.iter().map(|id| id.0)) {
            return Some(format!("the voters in {roster:?} differ from those in {conf:?}"));
        }
        let belonging = self.belonging();
        for node in &belonging {
            let id = id_of(*node);
            let known = roster.get(id).expect("the node is in the leader's membership");
            if known.name != format!("m{id}") || known.client_urls.is_empty() {
                return Some(format!("{known:?} has not published its name and client URLs"));
            }
            let replica = self.nodes[*node].member.as_ref().map(|member| &member.replica);
            if replica.is_none_or(|own| own.roster() != roster || own.raft().conf_state() != conf) {
                return Some(format!(
                    "node {node} has membership {:?}, but the leader has {roster:?}",
                    replica.map(Replica::roster)
                ));
            }
        }
        let unknowing = |node: &&Node| {
            node.member.as_ref().is_some_and(|member| {
                let reaches = |other: &usize| {
                    let other = MemberId(id_of(*other));
                    member.replica.raft().conf_state().members().any(|known| known == other)
                };
                let knows = member.replica.is_removed();
                knows != roster.is_removed(node.id) && (knows || belonging.iter().any(reaches))
            })
        };
        self.nodes.iter().find(unknowing).map(|node| {
            format!("member {} is wrong about whether it was removed; the leader has {roster:?}", node.id)
        })
    }
}
