//! Membership in the simulated world: adding nodes, requesting changes, and checking that members agree.
//!
//! This module provides the operations. The cluster scenario in [`crate::cluster`] and the scripted tests
//! decide which changes to request.

use std::time::Duration;

use engine::apply::ApplyResult;
use engine::membership::MemberChange;
use engine::replica::{CallId, Config, Replica};
use engine::types::Member;
use raft::MemberId;

use super::{Node, RunError, World};
use crate::call::FIRST_MEMBER_ID;
use crate::checker::is_outcome_unknown;
use crate::clock::Clock;
use crate::watch_clients::WatchClients;

/// The first call ID of membership changes.
const FIRST_CALL: u64 = 1 << 61;

/// The membership settings of a run, and the changes requested so far.
#[derive(Clone, Debug, Default)]
pub struct MembershipPlan {
    /// Whether the run has membership changes. If not, members have only IDs, and no names or URLs.
    pub enabled: bool,
    /// Whether changes use etcd's strict reconfiguration check. See [`Config::strict_reconfig`].
    pub strict: bool,
    /// The node that has lost its disk but has not been removed from the cluster yet.
    pub lost: Option<usize>,
    requests: Vec<ChangeRequest>,
}

/// A requested membership change and its response, once there is one.
#[derive(Clone, Debug)]
struct ChangeRequest {
    change: MemberChange,
    response: Option<ApplyResult>,
}

impl MembershipPlan {
    /// Returns the number of changes that succeeded and the number that returned an error.
    pub fn counts(&self) -> (u64, u64) {
        let responses = || self.requests.iter().filter_map(|request| request.response.as_ref());
        (
            responses().filter(|response| response.is_ok()).count() as u64,
            responses().filter(|a| a.is_err()).count() as u64,
        )
    }
}

/// Returns the member ID of a node.
fn id_of(node: usize) -> u64 {
    FIRST_MEMBER_ID + node as u64
}

/// Returns the member record with which `node` is added to the cluster.
pub fn member_of(node: usize, is_learner: bool) -> Member {
    let id = id_of(node);
    Member { id: MemberId(id), peer_urls: vec![format!("http://peer:{id}")], is_learner, ..Member::default() }
}

impl World {
    /// Sets the selected node's ID, name, URLs and initial member list in `config`.
    pub(super) fn configure_member(&self, config: &mut Config) {
        let node = &self.nodes[self.selected];
        config.member = MemberId(node.id);
        let initial_members = (0..self.nodes.len())
            .filter(|index| node.is_initial_member && self.nodes[*index].is_initial_member);
        if !self.membership.enabled {
            config.initial_members = initial_members
                .map(|index| Member { id: MemberId(id_of(index)), ..Member::default() })
                .collect();
            return;
        }
        let name = |index| format!("m{}", id_of(index));
        config.initial_members =
            initial_members.map(|index| Member { name: name(index), ..member_of(index, false) }).collect();
        config.name = name(self.selected);
        config.client_urls = vec![format!("http://client:{}", node.id)];
        config.strict_reconfig = self.membership.strict;
    }

    /// Creates a node with an empty disk and a random clock, and returns its index. The node is neither
    /// started nor added to the cluster.
    pub fn add_node(&mut self) -> usize {
        let index = self.nodes.len();
        let (clock, seed) = (Clock::random(&mut self.rng), self.rng.next_u64());
        self.nodes.push(Node {
            is_initial_member: false,
            ..Node::new(id_of(index), Default::default(), clock, WatchClients::new(seed))
        });
        index
    }

    /// Selects `node`, kills its process and prevents it from being started again. This does not remove it
    /// from the cluster.
    pub fn decommission(&mut self, node: usize) {
        self.select_node(node);
        if self.is_running() {
            self.kill();
        }
        self.nodes[node].decommissioned = true;
    }

    /// Returns whether the selected node has been decommissioned.
    pub fn is_decommissioned(&self) -> bool {
        self.nodes[self.selected].decommissioned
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
    pub fn request_change(&mut self, change: MemberChange) -> Result<usize, RunError> {
        let number = self.membership.requests.len();
        self.trace.record(format_args!(
            "{} node {} change {number} {change:?}\n",
            self.now.as_micros(),
            self.selected
        ));
        let now = self.now();
        let call = CallId(FIRST_CALL + number as u64);
        let error = self.process().replica.membership_mut().submit(now, call, change.clone()).err();
        self.membership.requests.push(ChangeRequest { change, response: error.map(Err) });
        self.run_once().or_else(|error| self.accept_if_injected(error))?;
        Ok(number)
    }

    /// Returns the response to the membership change `number`, or `None` if there is none yet.
    pub fn change_response(&self, number: usize) -> Option<&ApplyResult> {
        self.membership.requests[number].response.as_ref()
    }

    /// Stores the response if `call` is a membership change, and returns whether it is. A node that has never
    /// started is decommissioned if the request to add it definitely failed.
    pub(super) fn on_change_response(&mut self, call: CallId, response: &ApplyResult) -> bool {
        let Some(number) =
            call.0.checked_sub(FIRST_CALL).filter(|n| *n < self.membership.requests.len() as u64)
        else {
            return false;
        };
        self.trace.record(format_args!("{} change {number} {response:?}\n", self.now.as_micros()));
        let request = &mut self.membership.requests[number as usize];
        assert!(request.response.is_none(), "received a second response to {:?}", request.change);
        request.response = Some(response.clone());
        let has_failed = response.as_ref().is_err_and(|error| !is_outcome_unknown(*error));
        if let MemberChange::Add(member) = &request.change
            && let Some(node) =
                self.nodes.iter_mut().find(|node| node.id == member.id.0 && node.incarnation == 0)
            && has_failed
        {
            node.decommissioned = true;
        }
        true
    }

    /// Returns whether `node` is running and considers itself a member of the cluster.
    fn is_member(&self, node: usize) -> bool {
        self.nodes[node].process.as_ref().is_some_and(|member| {
            let replica = &member.replica;
            !replica.is_removed()
                && !replica.mode().is_quarantined()
                && (!self.membership.enabled || replica.members().get(replica.member()).is_some())
        })
    }

    /// Returns whether `node` has been removed and may never learn of it, because it knows of no current member.
    /// It lets all calls time out, as etcd would.
    pub(super) fn is_stranded(&self, node: usize) -> bool {
        let members =
            |node: usize| self.nodes[node].process.as_ref().map(|process| process.replica.members());
        let (Some(known), Some(current)) = (members(node), self.leader().and_then(members)) else {
            return false;
        };
        let mut ids = (0..self.nodes.len()).map(|peer| MemberId(id_of(peer)));
        current.is_removed(MemberId(id_of(node)))
            && ids.all(|id| known.get(id).and(current.get(id)).is_none())
    }

    /// Returns the nodes that are running and consider themselves members of the cluster.
    pub fn running_members(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.is_member(*node)).collect()
    }

    /// Returns the index of the selected node.
    pub fn selected_node(&self) -> usize {
        self.selected
    }

    /// Returns the replica of the current leader.
    ///
    /// # Panics
    ///
    /// Panics if there is no leader.
    pub fn leader_replica(&self) -> &Replica {
        let leader = self.leader().expect("the cluster has a leader");
        &self.nodes[leader].process.as_ref().expect("the leader is running").replica
    }

    /// Processes events until at least `time` of simulated time has passed.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::run_until`].
    pub fn wait(&mut self, time: Duration) -> Result<(), RunError> {
        let until = self.now + time;
        self.run_until(|world| world.now >= until)
    }

    /// Returns the nodes in the leader's membership, except for one that has lost its disk. The result is
    /// empty if there is no leader. In a run without membership changes it is always all nodes.
    pub fn cluster_nodes(&self) -> Vec<usize> {
        if !self.membership.enabled {
            return (0..self.nodes.len()).collect();
        }
        let leader = self.leader().and_then(|leader| self.nodes[leader].process.as_ref());
        let Some(membership) = leader.map(|leader| leader.replica.members()) else { return Vec::new() };
        (0..self.nodes.len())
            .filter(|n| membership.get(MemberId(id_of(*n))).is_some() && Some(*n) != self.membership.lost)
            .collect()
    }

    /// Describes the first disagreement about the membership, or returns `None` if there is none.
    ///
    /// All members must have the same membership and Raft configuration, and each must have registered its
    /// name and client URLs. A removed node must know of its removal if it can reach a current member.
    pub(super) fn membership_disagreement(&self) -> Option<String> {
        if !self.membership.enabled {
            return None;
        }
        let leader = self.leader().and_then(|leader| self.nodes[leader].process.as_ref());
        let Some(leader) = leader else { return Some("there is no leader".into()) };
        let (membership, conf) = (leader.replica.members(), leader.replica.raft().conf_state());
        if !membership.voters().map(|voter| voter.id).eq(conf.voters.iter().copied()) {
            return Some(format!("the voters in {membership:?} differ from those in {conf:?}"));
        }
        let cluster_nodes = self.cluster_nodes();
        for node in &cluster_nodes {
            let id = id_of(*node);
            let known = membership.get(MemberId(id)).expect("the node is in the leader's membership");
            if known.name != format!("m{id}") || known.client_urls.is_empty() {
                return Some(format!("{known:?} has not registered its name and client URLs"));
            }
            let replica = self.nodes[*node].process.as_ref().map(|member| &member.replica);
            if replica.is_none_or(|own| own.members() != membership || own.raft().conf_state() != conf) {
                return Some(format!(
                    "node {node} has membership {:?}, but the leader has {membership:?}",
                    replica.map(Replica::members)
                ));
            }
        }
        let is_mistaken = |node: &&Node| {
            node.process.as_ref().is_some_and(|member| {
                let reaches = |other: &usize| {
                    let other = MemberId(id_of(*other));
                    member.replica.raft().conf_state().members().any(|known| known == other)
                };
                let believes_removed = member.replica.is_removed();
                believes_removed != membership.is_removed(MemberId(node.id))
                    && (believes_removed || cluster_nodes.iter().any(reaches))
            })
        };
        self.nodes.iter().find(is_mistaken).map(|node| {
            format!("member {} is wrong about whether it was removed; the leader has {membership:?}", node.id)
        })
    }
}
