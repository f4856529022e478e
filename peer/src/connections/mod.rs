//! Decides when the connections between members are opened, kept alive and closed.
//!
//! [`Connections`] is a sans-IO state machine. Its caller reports what happens to sockets and name lookups,
//! and carries out the [`Action`]s that result. The server does so with real sockets, and the simulator with
//! slow, distant and proxied links. The state machine sees no message, and does not decide which members are
//! acceptable: the replica does.
//!
//! Both members of a pair dial, and a connection carries messages in both directions. A peer therefore counts
//! as connected while there is an urgent connection with it, and a failed attempt matters only to a lane that has
//! no socket.
//!
//! TCP cannot tell whether a peer is alive, because a proxy acknowledges data that it will never deliver.
//! Both ends of a connection therefore send keepalives, and close it when nothing arrives. Any byte counts,
//! so a large frame on a slow link is not silence.
//!
//! All connections with a member lead to one process, which the `admission` module chooses.
//! `docs/internals/formats/peer-protocol.md` describes the design.

mod action;
mod admission;
mod dialer;
mod member;
mod names;
mod socket;
mod timeouts;

#[cfg(test)]
mod tests;

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::time::Instant;

use engine::types::MemberId;
use storage::seeded;

use crate::{Lane, Liveness, NotAdmitted};
pub use action::{Action, CloseReason, Dial, Event, PeerUrl, Reachability, SocketId};
use admission::{Admission, Presence};
use dialer::{Dialer, Shared};
use member::Peer;
use socket::{Established, next_multiple};
pub use timeouts::Timeouts;

/// The state of all connections to and from the other members.
///
/// After any method that takes the time, the caller drains [`Connections::poll_action`] and
/// [`Connections::poll_event`], and sets its timer to [`Connections::next_timeout`]. Reports about a socket that
/// has been closed are ignored.
#[derive(Debug)]
pub struct Connections {
    timeouts: Timeouts,
    incarnation: NonZeroU64,
    /// The time from which the periodic timers count.
    epoch: Instant,
    /// The time of the next check for silent sockets.
    check_due: Instant,
    peers: BTreeMap<MemberId, Peer>,
    established: BTreeMap<SocketId, Established>,
    /// The members whose latest event is [`Event::Connected`]. They need not be in `peers`.
    connected: BTreeSet<MemberId>,
    shared: Shared,
}

impl Connections {
    /// Creates a state machine without peers. `incarnation` must differ at each start of the process.
    pub fn new(now: Instant, timeouts: Timeouts, incarnation: NonZeroU64) -> Connections {
        Connections {
            timeouts,
            incarnation,
            epoch: now,
            check_due: now,
            peers: BTreeMap::new(),
            established: BTreeMap::new(),
            connected: BTreeSet::new(),
            shared: Shared::default(),
        }
    }

    /// Returns what this member says about itself in a handshake.
    pub fn liveness(&self) -> Liveness {
        let interval_ms = self.timeouts.keepalive_interval().as_millis();
        Liveness {
            incarnation: self.incarnation.get(),
            keepalive_interval_ms: u32::try_from(interval_ms).unwrap_or(u32::MAX),
        }
    }

    /// Keeps both lanes to `member` connected from now on, at one of `urls`. A connection that is established
    /// is not affected by a change of the URLs.
    pub fn set_peer(&mut self, now: Instant, member: MemberId, urls: &[PeerUrl]) {
        let peer = self.peers.entry(member).or_insert_with(|| {
            let accepted = self.established.values().find(|socket| socket.peer == member);
            let admission = Admission::new(accepted.map(|socket| socket.liveness.incarnation));
            Peer::new(now, member, self.timeouts, admission)
        });
        peer.admission.set_urls(urls);
        peer.dialers.iter_mut().for_each(|dialer| dialer.urls = urls.to_vec());
        self.update_lanes(now);
    }

    /// Closes the connections with `member`, whichever end has dialled them, and stops dialling it.
    pub fn remove_peer(&mut self, now: Instant, member: MemberId) {
        let peer = self.peers.remove(&member);
        let dialled = peer.iter().flat_map(|peer| &peer.dialers).filter_map(Dialer::socket);
        for socket in dialled.filter(|socket| !self.established.contains_key(socket)) {
            self.shared.actions.push_back(Action::Close(socket, CloseReason::Unwanted));
        }
        self.close_if(now, CloseReason::Unwanted, |_, socket| socket.peer == member);
    }

    /// Closes every connection and removes every peer.
    pub fn close_all(&mut self, now: Instant) {
        while let Some(&member) = self.peers.keys().next() {
            self.remove_peer(now, member);
        }
        self.close_if(now, CloseReason::Unwanted, |_, _| true);
    }

    /// Reports the outcome of an [`Action::LookUp`].
    pub fn on_resolved(&mut self, now: Instant, name: &str, outcome: Result<Vec<SocketAddr>, String>) {
        let (addresses, error) = match outcome {
            Ok(addresses) if addresses.is_empty() => {
                (addresses, Some("the peer's host name has no address".to_owned()))
            }
            Ok(addresses) => (addresses, None),
            Err(error) => (Vec::new(), Some(error)),
        };
        self.shared.names.on_resolved(name, addresses);
        for dialer in self.peers.values_mut().flat_map(|peer| &mut peer.dialers) {
            dialer.on_resolved(now, name, error.as_deref(), &mut self.shared);
        }
        let urls = || self.peers.values().flat_map(|peer| &peer.dialers[0].urls);
        self.shared.names.retain(|name| urls().any(|url| url.name.as_deref() == Some(name)));
        self.update_lanes(now);
    }

    /// Reports that the socket of an [`Action::Dial`] is open, so that TLS or the handshake begins.
    pub fn on_dialled(&mut self, now: Instant, socket: SocketId) {
        if let Some(dialer) = self.dialer_of(socket) {
            dialer.on_dialled(now);
        }
    }

    /// Decides whether the process `incarnation`, which has dialled this member, is `member`. If it replaces another
    /// process, the connections with that one are closed. The caller draws no conclusion from the handshake before.
    ///
    /// # Errors
    ///
    /// Returns why the connection must be rejected. A member that has not been passed to [`Connections::set_peer`]
    /// has no URL to dial, and is always admitted.
    pub fn admit(&mut self, now: Instant, member: MemberId, incarnation: u64) -> Result<(), NotAdmitted> {
        let is_new = self.peers.get(&member).is_some_and(|peer| !peer.admission.has_refused(incarnation));
        self.decide(now, member, incarnation, None).inspect_err(|_| self.check_url(now, member, is_new))
    }

    /// Works like [`Connections::admit`] for the process that has answered on the dialled `socket` with the expected
    /// cluster ID and member ID. The answer counts whether or not that process has admitted this one.
    ///
    /// # Errors
    ///
    /// Returns why the connection must be closed.
    pub fn on_answered(
        &mut self,
        now: Instant,
        socket: SocketId,
        incarnation: u64,
    ) -> Result<(), NotAdmitted> {
        let dialer = self.dialer_of(socket).ok_or(NotAdmitted::Pending)?;
        dialer.on_answered(now);
        let (member, url) = (dialer.to, dialer.listed_url());
        self.decide(now, member, incarnation, url)
    }

    /// Reports that the peer has answered on `socket` with [`NotAdmitted::Pending`], so that the attempt is repeated
    /// soon. The caller then calls [`Connections::on_closed`].
    pub fn on_deferred(&mut self, socket: SocketId) {
        self.dialer_of(socket).into_iter().for_each(Dialer::on_deferred);
    }

    /// Reports that the peer has accepted the handshake on `socket` with `liveness`, and that
    /// [`Connections::on_answered`] has admitted it.
    ///
    /// # Panics
    ///
    /// Panics if [`Connections::on_dialled`] was not called for `socket`, or if this method already was.
    pub fn on_established(&mut self, now: Instant, socket: SocketId, liveness: Liveness) {
        let Some(dialer) = self.dialer_of(socket) else { return };
        let (peer, lane, limit) = (dialer.on_established(now), dialer.lane, dialer.handshake_limit());
        for dialer in self.peers.get_mut(&peer).into_iter().flat_map(|peer| &mut peer.dialers) {
            dialer.set_handshake_limit(limit);
        }
        self.established.insert(socket, Established::new(now, peer, lane, false, liveness));
        self.update_lanes(now);
    }

    /// Reports that this member has accepted a handshake in which `peer` sent `liveness`, just after
    /// [`Connections::admit`]. Returns the identifier of the socket, which replaces any earlier one that the peer has
    /// dialled for the same lane.
    pub fn on_accepted(&mut self, now: Instant, peer: MemberId, lane: Lane, liveness: Liveness) -> SocketId {
        self.peers
            .get_mut(&peer)
            .into_iter()
            .flat_map(|peer| &mut peer.dialers)
            .for_each(Dialer::retry_early);
        let socket = self.shared.new_socket();
        self.established.insert(socket, Established::new(now, peer, lane, true, liveness));
        // The peer may have given up on a connection that looks healthy from here. The new socket is already
        // in place, so the peer stays connected.
        self.close_if(now, CloseReason::Replaced, |id, old| {
            id != socket && old.is_inbound && old.peer == peer && old.lane == lane
        });
        socket
    }

    /// Decides on a handshake in either direction, and closes the connections with a process that has been replaced.
    fn decide(
        &mut self,
        now: Instant,
        member: MemberId,
        incarnation: u64,
        answered_at: Option<String>,
    ) -> Result<(), NotAdmitted> {
        let presence = self.presence(member);
        if let Some(Peer { admission, dialers, .. }) = self.peers.get_mut(&member) {
            let is_known = admission.is_admitted(incarnation);
            admission.decide(
                now,
                incarnation,
                answered_at,
                presence,
                dialers[0].handshake_limit().measured,
            )?;
            if is_known {
                return Ok(());
            }
            dialers.iter_mut().for_each(Dialer::on_peer_started);
        }
        self.close_if(now, CloseReason::Replaced, |_, old| {
            seeded!(KeepConnectionsOfOldProcess, return false);
            old.peer == member && old.liveness.incarnation != incarnation
        });
        if let Some(peer) = self.peers.get_mut(&member)
            && peer.was_running
        {
            peer.was_running = false;
            self.shared.events.push_back(Event::Stopped(member));
        }
        Ok(())
    }

    /// Finds out which process answers at the URL of `member`, because one has been refused, for the first time if
    /// it `is_new`.
    ///
    /// The dialers may be held up by a half-open connection, by an attempt that a proxy has swallowed, or by a URL that
    /// is not listed. That of the bulk lane then starts again, because its end is no evidence against a leader.
    fn check_url(&mut self, now: Instant, member: MemberId, is_new: bool) {
        let presence = self.presence(member);
        let Some(peer) = self.peers.get_mut(&member).filter(|peer| !peer.admission.is_settled(presence))
        else {
            return;
        };
        peer.dialers.iter_mut().for_each(Dialer::retry_early);
        let [_, bulk] = &mut peer.dialers;
        let is_held_up = match bulk.socket().and_then(|socket| self.established.get(&socket)) {
            Some(established) => !established.is_responding() || bulk.listed_url().is_none(),
            None => is_new,
        };
        if is_held_up && let Some(socket) = bulk.prepare_redial(now) {
            self.shared.actions.push_back(Action::Close(socket, CloseReason::Contested));
            self.on_closed(now, socket);
        }
    }

    fn presence(&self, member: MemberId) -> Presence {
        if !self.connected.contains(&member) {
            Presence::Disconnected
        } else if self.established.values().any(|socket| socket.peer == member && socket.is_responding()) {
            Presence::Responding
        } else {
            Presence::Silent
        }
    }

    /// Reports that `len` bytes have arrived on an established socket. This causes no action and moves no
    /// timer.
    pub fn on_received(&mut self, socket: SocketId, len: usize) {
        if let Some(established) = self.established.get_mut(&socket) {
            established.on_received(len);
            if let Some(peer) = self.peers.get_mut(&established.peer).filter(|_| len > 0) {
                peer.admission.on_heard();
            }
        }
    }

    /// Reports that the caller does not read `socket` at the moment, so that its silence is not the peer's.
    /// The caller repeats this at least once per keepalive interval. It causes no action and moves no timer.
    pub fn on_paused(&mut self, socket: SocketId) {
        seeded!(CountPauseAsSilence, return);
        self.on_received(socket, 0);
    }

    /// Reports that `socket` could not be opened, was rejected, or has ended.
    pub fn on_closed(&mut self, now: Instant, socket: SocketId) {
        self.forget(now, socket);
        self.update_lanes(now);
    }

    /// Reports that `socket` could not be opened, because nothing listens at its address. The caller then calls
    /// [`Connections::on_closed`].
    pub fn on_refused(&mut self, socket: SocketId) {
        let has_dialled = |peer: &Peer| peer.dialers.iter().any(|dialer| dialer.socket() == Some(socket));
        if let Some((member, peer)) = self.peers.iter_mut().find(|(_, peer)| has_dialled(peer))
            && !self.connected.contains(member)
            && peer.was_running
        {
            peer.was_running = false;
            self.shared.events.push_back(Event::Stopped(*member));
        }
    }

    /// Returns whether there is an urgent connection with `peer`, and whether only the peer can open one.
    pub fn reachability(&self, now: Instant, peer: MemberId) -> Reachability {
        match self.peers.get(&peer).and_then(|peer| peer.one_way_since) {
            Some(since) if now >= since + self.timeouts.one_way_min() => Reachability::OneWay,
            _ if self.connected.contains(&peer) => Reachability::Connected,
            _ => Reachability::Disconnected,
        }
    }

    /// Returns the time at which [`Connections::handle_timeout`] must be called, if there is one.
    pub fn next_timeout(&self) -> Option<Instant> {
        let attempts = self.peers.values().flat_map(|peer| &peer.dialers).filter_map(Dialer::next_timeout);
        let keepalives = self.established.values().map(|socket| socket.keepalive_due);
        attempts.chain(keepalives.map(|due| due.min(self.check_due))).min()
    }

    /// Closes silent sockets, sends keepalives, and starts and abandons attempts, as far as they are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        if now >= self.check_due {
            self.check_due = next_multiple(self.epoch, now, self.timeouts.keepalive_interval());
            let busy =
                self.established.values().filter(|socket| socket.lane == Lane::Bulk && socket.is_busy());
            let congested: BTreeSet<MemberId> = busy.map(|socket| socket.peer).collect();
            self.close_if(now, CloseReason::Silent, |_, socket| {
                let is_silent = socket.check_silence(congested.contains(&socket.peer));
                seeded!(IgnoreSilence, return false);
                is_silent
            });
        }
        for (id, socket) in &mut self.established {
            if socket.poll_keepalive(self.epoch, now) {
                self.shared.actions.push_back(Action::SendKeepalive(*id));
            }
        }
        for (member, peer) in &mut self.peers {
            for dialer in &mut peer.dialers {
                dialer.handle_timeout(now, self.connected.contains(member), &mut self.shared);
            }
        }
        self.update_lanes(now);
    }

    /// Returns the next piece of work for the caller.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.shared.actions.pop_front()
    }

    /// Returns the next change that the replica must learn of.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.shared.events.pop_front()
    }

    /// Closes the established sockets that `select` chooses, and then updates the lanes.
    fn close_if(
        &mut self,
        now: Instant,
        reason: CloseReason,
        mut select: impl FnMut(SocketId, &mut Established) -> bool,
    ) {
        let selected = self.established.extract_if(.., |id, socket| select(*id, socket));
        for socket in selected.map(|(id, _)| id).collect::<Vec<_>>() {
            self.shared.actions.push_back(Action::Close(socket, reason));
            self.forget(now, socket);
        }
        self.update_lanes(now);
    }

    fn forget(&mut self, now: Instant, socket: SocketId) {
        self.established.remove(&socket);
        if let Some(dialer) = self.dialer_of(socket) {
            dialer.on_ended(now);
        }
    }

    /// Derives the carriers and the connected peers from the sockets, and reports what has changed.
    fn update_lanes(&mut self, now: Instant) {
        for peer in self.peers.values_mut() {
            peer.update_lanes(now, &self.established, &mut self.shared);
        }
        let urgent = || self.established.iter().filter(|(_, socket)| socket.lane == Lane::Urgent);
        let gone = self.connected.extract_if(.., |peer| urgent().all(|(_, socket)| socket.peer != *peer));
        for member in gone {
            self.shared.events.push_back(Event::Disconnected(member));
            self.peers.get_mut(&member).into_iter().for_each(|peer| peer.on_disconnected(now));
        }
        for (id, socket) in urgent() {
            if self.connected.insert(socket.peer) {
                self.shared.events.push_back(Event::Connected(socket.peer, *id));
            }
        }
    }

    fn dialer_of(&mut self, socket: SocketId) -> Option<&mut Dialer> {
        let mut dialers = self.peers.values_mut().flat_map(|peer| &mut peer.dialers);
        dialers.find(|dialer| dialer.socket() == Some(socket))
    }
}
