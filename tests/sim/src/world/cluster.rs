//! The parts of [`World`] that only clusters need: message delivery, pauses, and the recovery phase.
//!
//! In the recovery phase all faults are repaired. The members must then converge on the same log within a
//! time limit, after which each store is verified.

use std::time::Duration;

use engine::error::ApiError;
use engine::lease::Renewal;
use engine::membership::VersionSupport;
use engine::replica::CallId;
use engine::replica::message::{HashBody, Message};
use engine::types::LeaseId;
use raft::{ConfState, MemberId};
use storage::disk::FileName;

use super::{Event, RunError, World};
use crate::consensus::has_committed_entry;
use crate::network::NetworkProfile;

/// The simulated time within which a healthy cluster must converge. It allows for several elections and for
/// every request deadline.
const CONVERGENCE_TIME_MAX: Duration = Duration::from_secs(60);

impl World {
    /// Checks the selected node's outgoing `messages` and sends them over the network.
    pub(super) fn send_messages(&mut self, messages: Vec<Message>) -> Result<(), RunError> {
        for message in messages {
            // The periodic corruption check takes one step at a time.
            if !matches!(message, Message::Hash { body: HashBody::Request(_), .. }) {
                self.on_output(format_args!("{message:?}"));
            }
            self.consensus.on_send(self.selected, &message).map_err(RunError::Violation)?;
            let local_time = self.local_time();
            self.stickiness.on_send(self.selected, local_time, &message).map_err(RunError::Violation)?;
            self.trace.record(format_args!(
                "{} node {} sends {message:?}\n",
                self.now.as_micros(),
                self.selected
            ));
            let Some(to) = self.nodes.iter().position(|node| node.id == message.to().0) else { continue };
            if let Some(diverted) = &mut self.diverted {
                diverted.push_back((self.selected, to, message));
                continue;
            }
            let arrivals = self.network.send(&mut self.rng, self.now, self.selected, to, message.clone());
            self.probe_send(&message, arrivals.is_empty());
            for (number, after) in arrivals {
                if !self.holds.keep(&message, number) {
                    self.schedule(after, Event::Message(number));
                }
            }
        }
        Ok(())
    }

    /// Delivers a message to the selected node. Returns `false` if it is dropped there.
    pub(super) fn deliver(&mut self, number: u64) -> bool {
        self.network.deliver(number).is_some_and(|message| self.step_message(message))
    }

    /// Passes `message` to the replica of the selected node. Returns `false` if it is dropped there.
    pub(super) fn step_message(&mut self, message: Message) -> bool {
        if !self.is_running() || self.process().is_closed() || !self.admits_after_rollback(&message) {
            return false;
        }
        self.probe_receive(&message);
        let (now, local_time) = (self.now(), self.local_time());
        let World { stickiness, nodes, selected, .. } = self;
        let raft = nodes[*selected].process.as_ref().expect("the process runs").replica.raft();
        stickiness.on_receive(*selected, local_time, &message, raft);
        // In a server, a handshake with the sender's version precedes its messages.
        self.process().replica.peers_mut().on_peer_version(message.from(), VersionSupport::CURRENT.latest);
        // The replica may reject a message that the network has delayed or duplicated. That is not a failure.
        let _ = self.process().replica.step(now, message);
        true
    }

    /// Pauses the selected node for `time`, as `SIGSTOP` would. Its clock keeps running.
    pub fn pause(&mut self, time: Duration) {
        let until = self.now + time;
        self.trace.record(format_args!("node {} is paused until {}\n", self.selected, until.as_micros()));
        self.stickiness.on_pause(self.selected, self.nodes[self.selected].clock.local_time(until));
        self.nodes[self.selected].paused_until = until;
    }

    /// Returns the reading of the selected node's clock.
    fn local_time(&self) -> Duration {
        self.nodes[self.selected].clock.local_time(self.now)
    }

    /// Checks that a majority stores the entry that the selected node, which is the leader, has just
    /// committed. The majority may be of the configuration `before` the event or of the current one.
    pub(super) fn check_majority(&self, before: &ConfState) -> Result<(), String> {
        let leader = self.replica().raft();
        // A stopped node cannot be examined, so it is assumed to have the entry. The leader also cannot know
        // that a member has lost the entry after acknowledging it.
        let has_entry = |node: &&super::Node| {
            node.process.as_ref().is_none_or(|process| has_committed_entry(process.replica.raft(), leader))
                || self.consensus.acknowledged_before_loss(MemberId(node.id), leader)
        };
        let is_majority = |conf: &ConfState| {
            let nodes = self.nodes.iter().filter(|node| conf.is_voter(MemberId(node.id)));
            nodes.filter(has_entry).count() > conf.voters.len() / 2
        };
        if is_majority(before) || is_majority(leader.conf_state()) {
            return Ok(());
        }
        Err(format!(
            "node {} committed index {} in term {}, which no majority of {:?} has on disk",
            self.selected,
            leader.commit_index(),
            leader.term(),
            leader.conf_state()
        ))
    }

    pub(super) fn check_stickiness(&mut self) -> Result<(), String> {
        let local_time = self.local_time();
        let World { stickiness, nodes, selected, .. } = self;
        stickiness.check(
            *selected,
            local_time,
            nodes[*selected].process.as_ref().expect("the process runs").replica.raft(),
        )
    }

    /// Renews a lease directly on the selected node, without processing any pending event first.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the node.
    pub fn renew(&mut self, id: LeaseId) -> Renewal {
        let now = self.now();
        self.process().replica.leases_mut().renew(now, id)
    }

    /// Asks the selected node to transfer its leadership to the node `to`, and returns its response.
    ///
    /// # Errors
    ///
    /// Returns a violation or a replica error from the iteration that follows the request.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the selected node.
    pub fn move_leader(&mut self, to: usize) -> Result<Result<(), ApiError>, RunError> {
        let (now, to) = (self.now(), self.nodes[to].id);
        let response =
            self.process().replica.membership_mut().move_leader(now, CallId::DETACHED, MemberId(to));
        self.run_once().map(|()| response)
    }

    /// Returns the node with the highest term among those that consider themselves the leader.
    pub fn leader(&self) -> Option<usize> {
        let leads = |n: &usize| self.nodes[*n].process.as_ref().is_some_and(|m| m.replica.raft().is_leader());
        let term = |n: &usize| self.nodes[*n].process.as_ref().map(|process| process.replica.raft().term());
        (0..self.nodes.len()).filter(leads).max_by_key(term)
    }

    /// Begins a recovery phase: makes the network reliable, releases held messages, repairs the disks, ends
    /// pauses and starts all stopped nodes. This is also how a new cluster is started.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::start`].
    pub fn heal_all(&mut self) -> Result<(), RunError> {
        self.network.heal();
        self.network.profile = NetworkProfile::reliable();
        self.release_all();
        self.repair_disks();
        for node in 0..self.nodes.len() {
            self.select_node(node);
            self.nodes[node].paused_until = Duration::ZERO;
            self.start()?;
        }
        Ok(())
    }

    /// Starts a process on the selected node, unless one is running or the node is decommissioned.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::open`], except those that an injected disk fault explains.
    pub fn start(&mut self) -> Result<(), RunError> {
        if self.is_running() || self.is_decommissioned() {
            return Ok(());
        }
        self.open().or_else(|error| self.accept_if_injected(error))
    }

    /// Processes events until all calls have ended, no forwarded write is in flight, and all members have
    /// applied the same log and agree on the membership.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::step`], or a violation if this takes more than 60 simulated seconds.
    pub fn converge(&mut self) -> Result<(), RunError> {
        let until = self.now + CONVERGENCE_TIME_MAX;
        loop {
            let is_idle = self.is_idle() && !self.network.has_writes_in_flight();
            if is_idle && self.is_converged() && self.membership_disagreement().is_none() {
                self.data_loss.has_unverified_repair = false;
                return Ok(());
            }
            if self.now > until {
                let state = |node: &super::Node| {
                    node.process.as_ref().map(|process| {
                        let raft = process.replica.raft();
                        (
                            raft.role(),
                            raft.term(),
                            raft.commit_index(),
                            raft.applied_index(),
                            raft.last_index(),
                            (raft.is_recovering(), process.replica.has_more_work()),
                        )
                    })
                };
                let states: Vec<_> = self.nodes.iter().map(state).collect();
                let (disagreement, open) = (self.membership_disagreement(), self.open_calls());
                return Err(RunError::Violation(format!(
                    "the cluster did not converge within {CONVERGENCE_TIME_MAX:?}: {disagreement:?} \
                     {states:?}, open calls: {open:?}"
                )));
            }
            if !self.step()? {
                return Err(RunError::Violation(
                    "the cluster did not converge, and the event queue is empty".into(),
                ));
            }
        }
    }

    /// Returns whether every member has published the leader's whole log, has verified any repair, and has no
    /// work left.
    fn is_converged(&self) -> bool {
        let Some(leader) = self.leader().filter(|leader| !self.is_quarantined(*leader)) else { return false };
        let leader = self.nodes[leader].process.as_ref().expect("the leader is running").replica.raft();
        let agrees = |node: &super::Node| {
            node.process.as_ref().is_some_and(|process| {
                let raft = process.replica.raft();
                raft.term() == leader.term()
                    && raft.last_index() == leader.last_index()
                    && process.replica.published().index == leader.last_index().0
                    && !raft.is_recovering()
                    && process.disk_postponed_until <= self.now
                    && process.replica.health().condition().stuck().is_none()
                    && process.threads.iter().all(|thread| !thread.refuses_calls(&process.replica))
                    && !process.replica.mode().is_quarantined()
                    && !process.replica.integrity().is_verifying_repair()
                    && node.disk.content(FileName::UnverifiedRepair).is_none()
                    && process.threads.iter().all(|thread| !thread.dispatcher.is_suspended())
                    && !process.replica.has_more_work()
                    // A write whose call has ended with an unknown outcome can still be proposed again.
                    && process.replica.writes().pending_count() == 0
            })
        };
        // A member that was rolled back may have the whole log, and still repairs itself once it learns of that.
        let members = self.cluster_nodes();
        members.iter().all(|node| agrees(&self.nodes[*node]) && !self.consensus.has_hidden_loss(*node))
    }

    /// Waits for the cluster to converge and then verifies the store of every member. Call this in a recovery
    /// phase.
    ///
    /// # Errors
    ///
    /// Returns a violation if the cluster does not converge or a check fails, or an unexpected replica error.
    pub fn inspect_all(&mut self) -> Result<(), RunError> {
        self.converge()?;
        self.clear_disk_full_alarms()?;
        for node in self.cluster_nodes() {
            while !self.inspect_unless_damaged(node)? {
                self.converge()?;
            }
        }
        self.converge()
    }

    /// Inspects `node`. Returns `false` if it has found damage, so that it must be inspected after its repair,
    /// or if it has installed a snapshot meanwhile. A leader without a WAL budget sends one for any entry.
    fn inspect_unless_damaged(&mut self, node: usize) -> Result<bool, RunError> {
        self.select_node(node);
        if self.is_decommissioned() {
            return Ok(true);
        }
        // The member may have found damage and received a new store while the others were inspected.
        if self.is_running() && self.replica().integrity().is_verifying_repair() {
            return Ok(false);
        }
        if !self.is_quarantined(node)
            && let Err(error) = self.inspect_node()
            && !self.is_quarantined(node)
        {
            if std::mem::take(&mut self.is_inspection_interrupted) {
                return Ok(false);
            }
            self.accept_if_injected(error)?;
        }
        Ok(!self.is_quarantined(node))
    }
}
