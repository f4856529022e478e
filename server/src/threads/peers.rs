//! Connects the replica to the peer transport, in both directions.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::membership::ClusterVersion;
use engine::replica::Replica;
use engine::replica::handshake::{Listing, PeerState, Refusal};
use engine::replica::message::Message;
use engine::types::MemberId;

use crate::context::ThreadContext;
use crate::peers::{PeerSink, Piggyback, Transport};
use crate::telemetry::cluster_events::{log_data_loss, log_missing_restore};

/// The transport of the replica thread, which delivers messages directly to the replica.
pub(super) type ReplicaTransport = Transport<ThreadContext<Replica>>;

impl PeerSink for ThreadContext<Replica> {
    fn on_message(&self, message: Message) {
        // The replica rejects messages that are stale or misdirected. That is normal on a network.
        let _ = self.state.borrow_mut().store.step(Instant::now(), message);
        self.wake();
    }

    fn on_partial_message(&self, member: MemberId, received_bytes: usize) {
        self.state.borrow_mut().store.health_mut().on_partial_message(member, received_bytes);
    }

    fn handshake_state(&self, member: MemberId) -> Option<PeerState> {
        self.state.borrow().store.peers().handshake_state(member).filter(|_| !self.is_store_closed.get())
    }

    fn on_hello(&self, dialer: Listing, peer_urls: &[String], state: &PeerState) {
        self.state.borrow_mut().store.peers_mut().on_hello(Instant::now(), dialer, peer_urls, state);
        self.wake();
    }

    fn check_peer(&self, member: MemberId, state: &PeerState) -> Result<(), Refusal> {
        self.state.borrow_mut().store.peers_mut().check(member, state)
    }

    fn on_other_ids(&self, member: MemberId, expected: Listing, state: &PeerState) -> Option<Refusal> {
        self.state.borrow_mut().store.peers_mut().check_other_ids(member, expected, state)
    }

    fn listing_of(&self, own: Listing, peer_urls: &[String], state: &PeerState) -> Option<Listing> {
        self.state.borrow().store.peers().listing_of(own, peer_urls, state)
    }

    fn on_handshake(&self, member: MemberId, state: &PeerState) {
        let replica = &mut self.state.borrow_mut().store;
        if replica.peers().reveals_data_loss(state) {
            if state.receiver_has_run {
                log_data_loss(&self.log, replica.member(), Some(member));
            } else {
                log_missing_restore(&self.log, replica.member(), member);
            }
            if let Err(error) = replica.peers_mut().report_data_loss() {
                self.log
                    .exit("cannot recover the lost data of this member", &[("error", &error.to_string())]);
            }
        }
        self.wake();
    }

    fn on_connected(&self, member: MemberId, supported: ClusterVersion) {
        self.state.borrow_mut().store.peers_mut().on_connected(Instant::now(), member);
        self.state.borrow_mut().store.peers_mut().on_peer_version(member, supported);
        self.wake();
    }

    fn on_disconnected(&self, member: MemberId) {
        self.state.borrow_mut().store.peers_mut().on_disconnected(member);
        self.wake();
    }

    fn on_stopped(&self, member: MemberId) {
        self.state.borrow_mut().store.peers_mut().on_stopped(member);
        self.wake();
    }

    fn on_unreachable(&self, member: MemberId) {
        self.state.borrow_mut().store.on_unreachable(member);
        self.wake();
    }

    fn on_local_member_removed(&self) {
        self.state.borrow_mut().store.peers_mut().mark_removed();
        self.wake();
    }

    fn on_local_member_too_old(&self, cluster: ClusterVersion) {
        self.state.borrow_mut().store.peers_mut().on_rejected_as_too_old(cluster);
    }

    fn on_local_member_listed(&self, listing: Listing) {
        self.state.borrow_mut().store.peers_mut().on_listed(listing);
    }

    fn is_member(&self, member: MemberId) -> bool {
        self.state.borrow().store.members().get(member).is_some()
    }

    fn needs_backpressure(&self) -> bool {
        self.state.borrow().store.needs_backpressure()
    }
}

/// Sends the replica's outgoing messages.
///
/// Messages that only announce a new commit index are *deferred*: they are sent after the responses to
/// clients, or slightly later if [`Piggyback`] expects an append that can carry them.
pub(super) struct PeerSender {
    transport: Rc<ReplicaTransport>,
    piggyback: RefCell<Piggyback>,
}

impl PeerSender {
    pub(super) fn new(transport: Rc<ReplicaTransport>) -> PeerSender {
        PeerSender { transport, piggyback: RefCell::default() }
    }

    /// Sends the messages that `replica` has produced, except for those that can be deferred.
    pub(super) fn send_messages(&self, now: Instant, replica: &mut Replica) {
        self.transport.update_peers(replica.members(), replica.membership().change_count(), |state| {
            replica.peers().is_of_other_founding(state)
        });
        let mut has_queued = false;
        while let Some(message) = replica.poll_message() {
            if let Some(message) = self.piggyback.borrow_mut().offer(now, message) {
                has_queued = true;
                self.queue(message, replica);
            }
        }
        if has_queued {
            // The deferred messages go too: a follower that receives a read index must also learn that this
            // index is committed.
            self.flush_deferred(replica);
        }
    }

    /// Closes all peer connections and discards the deferred messages. The next call of
    /// [`PeerSender::send_messages`] connects again.
    pub(super) fn disconnect(&self) {
        self.piggyback.take();
        self.transport.disconnect();
    }

    /// Records that entries were applied. `are_local` is whether this member's clients proposed all of them.
    pub(super) fn on_applied(&self, now: Instant, are_local: bool) {
        self.piggyback.borrow_mut().on_applied(now, are_local);
    }

    /// Sends the deferred messages, unless they may wait longer.
    pub(super) fn flush_deferred_if_due(&self, now: Instant, replica: &mut Replica) {
        if self.piggyback.borrow().remaining_delay(now).is_none() {
            self.flush_deferred(replica);
        }
    }

    /// Returns the time until the deferred messages must be sent, or `None` if there are none.
    pub(super) fn deferred_timeout(&self) -> Option<Duration> {
        let piggyback = self.piggyback.borrow();
        piggyback.is_holding().then(|| piggyback.remaining_delay(Instant::now()).unwrap_or_default())
    }

    /// Queues the deferred messages and writes everything that is queued to the sockets.
    fn flush_deferred(&self, replica: &mut Replica) {
        self.piggyback.borrow_mut().release().into_iter().for_each(|message| self.queue(message, replica));
        self.transport.flush();
    }

    fn queue(&self, message: Message, replica: &mut Replica) {
        let (to, is_urgent) = (message.to(), message.is_urgent());
        if !self.transport.send(message) && !is_urgent {
            replica.on_unreachable(to);
        }
    }
}
