//! The peer connections of a [`Site`], with the handshake that the server's transport performs.
//!
//! In this model, a connection carries messages only from the *dialer* to the *listener*. Each stage of its
//! handshake takes at least one step, so either end may change between the moment at which it describes
//! itself and the moment at which the other end checks that description.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use engine::replica::handshake::{Listing, PeerState, Refusal};
use engine::replica::message::Message;
use engine::types::MemberId;
use raft::Payload;

use super::host::{id_of, member_of};
use super::site::Site;

/// The time after a rejected handshake until the dialer tries again.
const REDIAL_INTERVAL: Duration = Duration::from_millis(300);

/// The connection from one host to another.
#[derive(Debug, Default)]
pub(super) struct Link {
    stage: Stage,
    messages: VecDeque<Message>,
    /// The latest pre-vote request that waits for the connection.
    queued_pre_vote: Option<Message>,
    redial_at: Option<Instant>,
    /// Whether the network prevents this connection.
    pub is_cut: bool,
}

#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    #[default]
    Closed,
    /// The dialer has sent its state.
    Dialled(PeerState),
    /// The listener has accepted the dialer, and has answered with its own state.
    Answered {
        dialer: PeerState,
        listener: PeerState,
    },
    Open {
        dialer: PeerState,
        listener: PeerState,
    },
}

impl Link {
    pub(super) fn has_messages(&self) -> bool {
        !self.messages.is_empty()
    }

    /// Returns whether a handshake or a message is in flight.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self.stage, Stage::Dialled(_) | Stage::Answered { .. }) || self.has_messages()
    }
}

impl Site {
    /// Closes the connection from `from` to `to`, and drops its messages.
    pub(super) fn close(&mut self, from: usize, to: usize) {
        let link = &mut self.links[from][to];
        link.messages.clear();
        if let Stage::Answered { .. } | Stage::Open { .. } = std::mem::take(&mut link.stage)
            && let Some(listener) = self.hosts[to].replica_mut()
        {
            listener.peers_mut().on_disconnected(MemberId(id_of(from)));
        }
    }

    /// Closes the connections of the running host `from` to peers that have turned out to be of another
    /// founding.
    pub(super) fn close_outdated(&mut self, from: usize) {
        for to in 0..self.hosts.len() {
            if let Stage::Open { listener, .. } = &self.links[from][to].stage
                && self.hosts[from].replica().expect("it runs").peers().is_of_other_founding(listener)
            {
                self.close(from, to);
            }
        }
    }

    /// Sends `message` from the running host `from`, if its connection is open and the network does not lose
    /// it.
    pub(super) fn send(&mut self, from: usize, message: Message) {
        let Some(to) = (0..self.hosts.len()).find(|to| id_of(*to) == message.to().0) else { return };
        if !matches!(self.links[from][to].stage, Stage::Open { .. }) {
            let is_pre_vote =
                matches!(message, Message::Raft(raft::Message { payload: Payload::PreVote { .. }, .. }));
            if is_pre_vote && self.queues_pre_votes {
                self.links[from][to].queued_pre_vote = Some(message);
            } else if !message.is_urgent() {
                self.hosts[from].process.as_mut().expect("it runs").replica.on_unreachable(message.to());
            }
        } else if self.lost_one_in == 0 || !self.rng.one_in(self.lost_one_in) {
            self.links[from][to].messages.push_back(message);
        }
    }

    /// Takes the next step of the handshake from `from` to `to`, or delivers that connection's messages.
    pub(super) fn advance_link(&mut self, from: usize, to: usize) -> Result<(), String> {
        let (link, now) = (&self.links[from][to], self.now);
        let (Some(dialer), Some(listener)) = (self.hosts[from].replica(), self.hosts[to].replica()) else {
            return Ok(());
        };
        if link.is_cut || link.is_busy() && self.rng.one_in(4) {
            return Ok(());
        }
        match link.stage {
            Stage::Closed if link.redial_at.is_some_and(|at| now < at) => {}
            Stage::Closed => {
                // A member also dials the peers that have announced their URLs to it.
                let is_known = dialer.members().get(MemberId(id_of(to))).is_some()
                    || dialer.raft().conf_state().members().any(|member| member.0 == id_of(to))
                    || matches!(self.links[to][from].stage, Stage::Open { .. });
                if is_known && let Some(state) = dialer.peers().handshake_state(MemberId(id_of(to))) {
                    self.links[from][to].stage = Stage::Dialled(state);
                }
            }
            Stage::Dialled(dialer) => {
                let Some(listener) = listener.peers().handshake_state(MemberId(id_of(from))) else {
                    return Ok(());
                };
                self.report_hello(from, to, &dialer);
                if self.has_same_cluster(from, to, &dialer)
                    && self.is_accepted(from, to, &dialer)
                    && self.on_handshake(to, from, &dialer)?
                {
                    let replica = self.hosts[to].replica_mut().expect("it runs");
                    replica.peers_mut().on_connected(now, MemberId(id_of(from)));
                    replica.peers_mut().on_peer_version(MemberId(id_of(from)), dialer.supported_version);
                    self.links[from][to].stage = Stage::Answered { dialer, listener };
                }
            }
            Stage::Answered { dialer, listener } => {
                let replica = self.hosts[from].replica_mut().expect("it runs");
                if replica.peers_mut().check(MemberId(id_of(to)), &listener).is_err() {
                    self.reject(from, to);
                } else if self.on_handshake(from, to, &listener)? {
                    let link = &mut self.links[from][to];
                    link.stage = Stage::Open { dialer, listener };
                    link.messages.extend(link.queued_pre_vote.take());
                }
            }
            Stage::Open { dialer, .. } => {
                while let Some(message) = self.links[from][to].messages.pop_front()
                    && self.is_accepted(from, to, &dialer)
                {
                    self.log_message(&message);
                    // The replica may reject a stale message. That is not a failure.
                    let _ = self.hosts[to].replica_mut().expect("it runs").step(now, message);
                }
            }
        }
        Ok(())
    }

    /// Tells the running listener of the hello in which the running dialer has sent `state`.
    fn report_hello(&mut self, from: usize, to: usize, state: &PeerState) {
        let cluster = self.hosts[from].replica().expect("it runs").config().cluster;
        let dialer = Listing { cluster, member: MemberId(id_of(from)) };
        let listener = self.hosts[to].replica_mut().expect("it runs");
        listener.peers_mut().on_hello(self.now, dialer, &member_of(from).peer_urls, state);
    }

    /// Compares the cluster IDs of two running hosts. If they differ, this lets both draw their conclusions from the
    /// dialer's `state` and from the rejection, and closes the connection.
    fn has_same_cluster(&mut self, from: usize, to: usize, state: &PeerState) -> bool {
        let [ours, theirs] =
            [from, to].map(|host| self.hosts[host].replica().expect("it runs").config().cluster);
        if ours == theirs {
            return true;
        }
        let [own, expected] = [from, to].map(|host| Listing { cluster: ours, member: MemberId(id_of(host)) });
        let listener = self.hosts[to].replica_mut().expect("it runs");
        let refusal = listener.peers_mut().check_other_ids(own.member, expected, state);
        if refusal.is_none()
            && let Some(listing) = listener.peers().listing_of(own, &member_of(from).peer_urls, state)
        {
            self.hosts[from].replica_mut().expect("it runs").peers_mut().on_listed(listing);
        }
        self.log(to, format_args!("refuses host {from} of another cluster: {refusal:?}"));
        self.reject(from, to);
        false
    }

    /// Lets the listener check the dialer's `state`, and closes the connection if it refuses.
    fn is_accepted(&mut self, from: usize, to: usize, state: &PeerState) -> bool {
        let Err(refusal) =
            self.hosts[to].replica_mut().expect("it runs").peers_mut().check(MemberId(id_of(from)), state)
        else {
            return true;
        };
        self.log(to, format_args!("refuses host {from}: {refusal:?}"));
        if refusal == Refusal::Removed {
            self.hosts[from].replica_mut().expect("it runs").peers_mut().mark_removed();
        }
        self.reject(from, to);
        false
    }

    fn reject(&mut self, from: usize, to: usize) {
        self.close(from, to);
        self.links[from][to].redial_at = Some(self.now + REDIAL_INTERVAL);
    }

    /// Lets `host` learn of a loss of its data from the `state` of `peer`. Returns whether it keeps running.
    fn on_handshake(&mut self, host: usize, peer: usize, state: &PeerState) -> Result<bool, String> {
        let replica = self.hosts[host].replica_mut().expect("it runs");
        if replica.peers().reveals_data_loss(state) {
            let outcome = replica.peers_mut().report_data_loss();
            self.log(host, format_args!("learns from host {peer} that it lacks data"));
            if let Err(error) = outcome {
                self.stop(host);
                return self.accept_refusal(host, &error).map(|()| false);
            }
        }
        Ok(true)
    }
}
