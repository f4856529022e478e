//! A test cluster whose members exchange peer messages in order and, by default, without loss.

use std::time::Duration;

use engine::replica::Config;
use engine::replica::message::{LeaseBody, Message as PeerMessage};
use engine::types::{LeaseId, Member, MemberId};
use prost::Message;

use super::WINDOW;
use super::node::{CallError, Node};

/// Several members and the network between them.
pub(crate) struct TestCluster {
    pub nodes: Vec<Node>,
    /// The ID of a member whose incoming messages are dropped.
    pub unreachable_member: Option<MemberId>,
    /// The ID of a member whose incoming entries are held back in `held_messages`.
    pub starved_member: Option<MemberId>,
    /// The ID of a member whose outgoing entries and other bulk messages are dropped.
    pub muted_member: Option<MemberId>,
    /// The IDs of two members between which all messages are dropped.
    pub broken_link: Option<[MemberId; 2]>,
    /// The lease whose forwarded renewals are held back in `held_messages`.
    pub delayed_lease: Option<LeaseId>,
    /// The number of Raft snapshots that members have installed.
    pub installed_snapshots: usize,
    held_messages: Vec<PeerMessage>,
}

impl TestCluster {
    pub(crate) fn new(nodes: Vec<Node>) -> TestCluster {
        TestCluster {
            nodes,
            unreachable_member: None,
            starved_member: None,
            muted_member: None,
            broken_link: None,
            delayed_lease: None,
            installed_snapshots: 0,
            held_messages: Vec::new(),
        }
    }

    /// Starts members with the IDs 1 to `count`, and runs them until the first has become the leader.
    pub(crate) fn led_by_first(count: u64) -> TestCluster {
        let member = |id| {
            Node::with(move |config| {
                *config = Config::new(7, MemberId(id), id);
                config.initial_members =
                    (1..=count).map(|id| Member { id: MemberId(id), ..Member::default() }).collect();
                // A shorter election timeout makes the first member the leader.
                config.raft.election_ticks /= if id == 1 { 2 } else { 1 };
            })
        };
        let mut cluster = TestCluster::new((1..=count).map(member).collect());
        cluster.run_for(Duration::from_secs(2));
        cluster
    }

    /// Drops the messages that have been held back.
    pub(crate) fn drop_held_messages(&mut self) {
        self.held_messages.clear();
    }

    /// Connects a client to the member at index `node`.
    pub(crate) fn connect(&mut self, node: usize) -> usize {
        self.nodes[node].connect(WINDOW)
    }

    /// Runs all members and delivers their messages until there is no more progress.
    pub(crate) fn run_until_idle(&mut self) {
        while self.run_round() {}
    }

    /// Runs each member until it is idle, and then delivers the messages. Returns `false` if there were none.
    pub(crate) fn run_round(&mut self) -> bool {
        self.nodes.iter_mut().for_each(Node::run_until_idle);
        for node in self.nodes.iter_mut().filter(|node| node.replica.needs_reopen()) {
            node.install_snapshot();
            self.installed_snapshots += 1;
        }
        self.held_messages.extend(self.nodes.iter_mut().flat_map(|node| node.sent_messages.drain(..)));
        self.held_messages.retain(|message| message.is_urgent() || Some(message.from()) != self.muted_member);
        let passing = self.held_messages.extract_if(.., |message| match message {
            PeerMessage::Lease { body: LeaseBody::Request { id, .. }, .. } => Some(*id) != self.delayed_lease,
            _ => message.is_urgent() || Some(message.to()) != self.starved_member,
        });
        let messages: Vec<_> = passing.collect();
        if messages.is_empty() {
            return false;
        }
        for message in messages.into_iter().filter(|message| Some(message.to()) != self.unreachable_member) {
            let to = message.to();
            if self.broken_link.is_some_and(|ends| ends.contains(&to) && ends.contains(&message.from())) {
                continue;
            }
            if let Some(node) = self.nodes.iter_mut().find(|node| node.replica.member() == to) {
                // A message is rejected only if it is out of date, so the error can be ignored.
                let _ = node.replica.step(node.now, message);
            }
        }
        true
    }

    /// Makes a unary call to the member at index `node` and returns its result.
    pub(crate) fn call<M: Message + Default>(
        &mut self,
        node: usize,
        client: usize,
        path: &str,
        request: &impl Message,
    ) -> Result<M, CallError> {
        let stream = self.nodes[node].send(client, path, request);
        self.run_until_idle();
        self.nodes[node].take_response(client, stream)
    }

    /// Advances the simulated clock by `time` in steps of 100 ms, running the cluster after each step.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let step = Duration::from_millis(100);
        for _ in 0..time.as_millis() / step.as_millis() {
            self.nodes.iter_mut().for_each(|node| node.advance_time(step));
            self.run_until_idle();
        }
    }
}
