//! The interface through which the transport delivers what it receives.

use std::time::Duration;

use engine::membership::ClusterVersion;
use engine::replica::handshake::{Listing, PeerState, Refusal};
use engine::replica::message::Message;
use engine::types::MemberId;

use crate::runtime::Runtime;

/// Delay between two checks of whether the sink is ready for a handshake.
const HANDSHAKE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Waits until `sink` is ready for a handshake with `member`, and returns the state to send. The caller
/// limits the wait.
pub(super) async fn wait_for_handshake_state(
    runtime: Runtime,
    sink: &impl PeerSink,
    member: MemberId,
) -> PeerState {
    loop {
        match sink.handshake_state(member) {
            Some(state) => return state,
            None => runtime.sleep(HANDSHAKE_POLL_INTERVAL).await,
        }
    }
}

/// The receiver of peer messages and connection events. The replica thread implements it.
///
/// The transport calls these methods only from its own tasks, and never from within [`Transport::send`],
/// [`Transport::flush`] or [`Transport::update_peers`]. An implementation may therefore borrow the replica.
///
/// [`Transport::send`]: super::Transport::send
/// [`Transport::flush`]: super::Transport::flush
/// [`Transport::update_peers`]: super::Transport::update_peers
pub(crate) trait PeerSink: 'static {
    /// Delivers a message from another member.
    fn on_message(&self, message: Message);

    /// Reports that a read on the bulk lane from `member` has left `received_bytes` of an incomplete message.
    /// This tells a slow link from one that delivers nothing.
    fn on_partial_message(&self, member: MemberId, received_bytes: usize);

    /// Returns the state to send in a handshake with `member`, or `None` if handshakes must wait.
    fn handshake_state(&self, member: MemberId) -> Option<PeerState>;

    /// Reports a hello that was meant for this member, before it is checked. `dialer` holds the IDs of its sender.
    fn on_hello(&self, dialer: Listing, peer_urls: &[String], state: &PeerState);

    /// Checks whether messages may be accepted from `member`, which sent `state` in its handshake. The
    /// outcome can change while the connection is open.
    fn check_peer(&self, member: MemberId, state: &PeerState) -> Result<(), Refusal>;

    /// Reports that `member` has dialled one of this member's peer URLs and sent `state`, but has `expected`
    /// other IDs there. Returns the refusal to send in place of a mismatch of the IDs, if there is one.
    fn on_other_ids(&self, member: MemberId, expected: Listing, state: &PeerState) -> Option<Refusal>;

    /// Returns the IDs that a dialer with `peer_urls` and `state` should have instead of its `own`, if it may be
    /// an emptied member of this cluster.
    fn listing_of(&self, own: Listing, peer_urls: &[String], state: &PeerState) -> Option<Listing>;

    /// Reports that a handshake with `member` has succeeded in either direction, before the connection
    /// carries any message. The member may have announced new URLs, which take effect at the next call of
    /// `update_peers`.
    fn on_handshake(&self, member: MemberId, state: &PeerState);

    /// Reports the first urgent connection with `member`, whichever end has dialled it, and the highest cluster
    /// version that `member` supports.
    fn on_connected(&self, member: MemberId, supported: ClusterVersion);

    /// Reports that the last urgent connection with `member` has ended, or that `member` has restarted.
    fn on_disconnected(&self, member: MemberId);

    /// Reports that the process of `member`, which has been disconnected, has probably ended.
    fn on_stopped(&self, member: MemberId);

    /// Reports that messages to `member` may have been lost.
    fn on_unreachable(&self, member: MemberId);

    /// Reports that a peer rejected this member's handshake because this member was removed from the cluster.
    fn on_local_member_removed(&self);

    /// Reports that a peer rejected this member's handshake because the cluster is at version `cluster`.
    fn on_local_member_too_old(&self, cluster: ClusterVersion);

    /// Reports that a peer rejected this member's handshake because it lists this member under other IDs.
    fn on_local_member_listed(&self, listing: Listing);

    /// Returns whether `member` currently belongs to the cluster.
    fn is_member(&self, member: MemberId) -> bool;

    /// Returns whether too much received data is waiting to be written, so that bulk connections must pause.
    fn needs_backpressure(&self) -> bool;
}
