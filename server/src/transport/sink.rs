//! The interface through which the transport delivers what it receives.

use engine::replica::message::Message;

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

    /// Reports that a peer's handshake was accepted. It may have announced new URLs, which take effect at the
    /// next call of `update_peers`.
    fn on_handshake(&self);

    /// Reports that `member` has opened its urgent connection to this member.
    fn on_connected(&self, member: u64);

    /// Reports that the urgent connection from `member` has closed and has not been replaced.
    fn on_disconnected(&self, member: u64);

    /// Reports that messages to `member` may have been lost.
    fn on_unreachable(&self, member: u64);

    /// Reports that a peer rejected this member's handshake because this member was removed from the cluster.
    fn on_local_member_removed(&self);

    /// Returns whether `member` currently belongs to the cluster.
    fn is_member(&self, member: u64) -> bool;

    /// Returns whether `member` has been removed from the cluster.
    fn is_removed(&self, member: u64) -> bool;

    /// Returns whether too much received data is waiting to be written, so that bulk connections must pause.
    fn needs_backpressure(&self) -> bool;
}
