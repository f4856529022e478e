//! The parts of [`World`] that only clusters need: message delivery, pauses, and the recovery phase.
//!
//! In the recovery phase all faults are repaired. The members must then converge on the same log within a
//! time limit, after which each store is verified.

use std::time::Duration;

use engine::lease::lessor::Renewal;
use engine::types::LeaseId;
use raft::{ConfState, MemberId};

use super::{Event, Stop, World};
use crate::consensus::holds;
use crate::network::Weather;

/// The simulated time within which a healthy cluster must converge. It allows for several elections and for
/// every request deadline.
const PEACE_MAX: Duration = Duration::from_secs(60);

impl World {
    /// Checks the selected node's outgoing messages and sends them over the network.
    pub(super) fn post(&mut self) -> Result<(), Stop> {
        while let Some(message) = self.member().replica.poll_message() {
            self.consensus.sent(self.at, &message).map_err(Stop::Violation)?;
            self.loyalty.sent(self.at, &message).map_err(Stop::Violation)?;
            self.trace.note(format_args!("{} node {} sends {message:?}\n", self.now.as_micros(), self.at));
            let Some(to) = self.nodes.iter().position(|node| node.id == message.to()) else { continue };
            let arrivals = self.network.post(&mut self.pcg, self.now, self.at, to, message.clone());
            self.look_at_sent(&message, arrivals.is_empty());
            for (number, after) in arrivals {
                self.schedule(after, Event::Mail(number));
            }
        }
        Ok(())
    }

    /// Delivers a message to the selected node. Returns `false` if no process is running there.
    pub(super) fn deliver(&mut self, number: u64) -> bool {
        let Some(message) = self.network.arrive(number) else { return false };
        if !self.is_running() {
            return false;
        }
        self.look_at_heard(&message);
        let (now, shown) = (self.now(), self.shown());
        let World { loyalty, nodes, at, .. } = self;
        let raft = nodes[*at].member.as_ref().expect("the process runs").replica.raft();
        loyalty.heard(*at, shown, &message, raft);
        // The replica may reject a message that the network has delayed or duplicated. That is not a failure.
        let _ = self.member().replica.step(now, message);
        true
    }

    /// Pauses the selected node for `time`, as `SIGSTOP` would. Its clock keeps running.
    pub fn pause(&mut self, time: Duration) {
        let until = self.now + time;
        self.trace.note(format_args!("node {} is paused until {}\n", self.at, until.as_micros()));
        self.loyalty.paused(self.at, self.nodes[self.at].clock.show(until));
        self.nodes[self.at].paused_until = until;
    }

    /// Returns the reading of the selected node's clock.
    fn shown(&self) -> Duration {
        self.nodes[self.at].clock.show(self.now)
    }

    /// Checks that a majority stores the entry that the selected node, which is the leader, has just
    /// committed. The majority may be of the configuration `before` the event or of the current one.
    pub(super) fn check_majority(&self, before: &ConfState) -> Result<(), String> {
        let leader = self.replica().raft();
        // A stopped node cannot be examined, so it is assumed to have the entry.
        let has = |node: &&super::Node| {
            node.member.as_ref().is_none_or(|member| holds(member.replica.raft(), leader))
        };
        let is_majority = |conf: &ConfState| {
            let nodes = self.nodes.iter().filter(|node| conf.is_voter(MemberId(node.id)));
            nodes.filter(has).count() > conf.voters.len() / 2
        };
        if is_majority(before) || is_majority(leader.conf_state()) {
            return Ok(());
        }
        Err(format!(
            "node {} committed index {} in term {}, which no majority of {:?} has on disk",
            self.at,
            leader.commit_index(),
            leader.term(),
            leader.conf_state()
        ))
    }

    pub(super) fn check_loyalty(&mut self) -> Result<(), String> {
        let shown = self.shown();
        let World { loyalty, nodes, at, .. } = self;
        loyalty.check(*at, shown, nodes[*at].member.as_ref().expect("the process runs").replica.raft())
    }

    /// Renews a lease directly on the selected node, without processing any pending event first.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the node.
    pub fn renew(&mut self, id: LeaseId) -> Renewal {
        let now = self.now();
        self.member().replica.lease_renew(now, id)
    }

    /// Returns the node with the highest term among those that consider themselves the leader.
    pub fn leader(&self) -> Option<usize> {
        let leads = |n: &usize| self.nodes[*n].member.as_ref().is_some_and(|m| m.replica.raft().is_leader());
        let term = |n: &usize| self.nodes[*n].member.as_ref().map(|member| member.replica.raft().term());
        (0..self.nodes.len()).filter(leads).max_by_key(term)
    }

    /// Begins a recovery phase: makes the network reliable, repairs the disks, ends pauses and starts all
    /// stopped nodes. This is also how a new cluster is started.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::start`].
    pub fn make_peace(&mut self) -> Result<(), Stop> {
        self.network.mend();
        self.network.weather = Weather::fair();
        self.mend_disks();
        for node in 0..self.nodes.len() {
            self.stand_at(node);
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
    pub fn start(&mut self) -> Result<(), Stop> {
        if self.is_running() || self.is_gone() {
            return Ok(());
        }
        self.open().or_else(|stop| self.excuse(stop))
    }

    /// Processes events until all calls have ended, no forwarded write is in flight, and all members have
    /// applied the same log and agree on the membership.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::step`], or a violation if this takes more than 60 simulated seconds.
    pub fn agree(&mut self) -> Result<(), Stop> {
        let until = self.now + PEACE_MAX;
        loop {
            let is_quiet = self.is_quiet() && !self.network.brings_writes();
            if is_quiet && self.is_agreed() && self.quarrel().is_none() {
                return Ok(());
            }
            if self.now > until {
                let state = |node: &super::Node| {
                    node.member.as_ref().map(|member| {
                        let raft = member.replica.raft();
                        (
                            raft.role(),
                            raft.term(),
                            raft.commit_index(),
                            raft.applied_index(),
                            raft.last_index(),
                            (raft.is_recovering(), member.replica.has_more()),
                        )
                    })
                };
                let states: Vec<_> = self.nodes.iter().map(state).collect();
                let (quarrel, open) = (self.quarrel(), self.open_calls());
                return Err(Stop::Violation(format!(
                    "the cluster did not converge within {PEACE_MAX:?}: {quarrel:?} \
                     {states:?}, open calls: {open:?}"
                )));
            }
            if !self.step()? {
                return Err(Stop::Violation(
                    "the cluster did not converge, and the event queue is empty".into(),
                ));
            }
        }
    }

    /// Returns whether every member has published the leader's whole log and has no work left.
    fn is_agreed(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let leader = self.nodes[leader].member.as_ref().expect("the leader is running").replica.raft();
        let agrees = |node: &super::Node| {
            node.member.as_ref().is_some_and(|member| {
                let raft = member.replica.raft();
                raft.term() == leader.term()
                    && raft.last_index() == leader.last_index()
                    && member.replica.published().index == leader.last_index().0
                    && !raft.is_recovering()
                    && !member.replica.has_more()
            })
        };
        let members = self.belonging();
        members.iter().all(|node| agrees(&self.nodes[*node]))
    }

    /// Waits for the cluster to converge and then verifies the store of every member. Call this in a recovery
    /// phase.
    ///
    /// # Errors
    ///
    /// Returns a violation if the cluster does not converge or a check fails, or an unexpected replica error.
    pub fn inspect_all(&mut self) -> Result<(), Stop> {
        self.agree()?;
        self.lower_alarms()?;
        for node in self.belonging() {
            self.stand_at(node);
            // The node may have detected its corruption while other nodes were being inspected.
            if self.is_gone() {
                continue;
            }
            match self.inspect_node() {
                // The node detected its corruption and exited during its own inspection.
                Err(_) if self.nodes[node].gone => {}
                Err(stop) => self.excuse(stop)?,
                Ok(()) => {}
            }
        }
        self.agree()
    }
}
