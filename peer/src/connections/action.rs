//! The work that the connection state machine asks its caller to do, and the terms in which it does so.

use core::net::SocketAddr;

use engine::types::MemberId;

use crate::Lane;

/// Identifies one socket to or from a peer. An identifier is never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SocketId(pub(super) u64);

/// One of the URLs at which a peer may be reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerUrl {
    /// The whole URL.
    pub text: String,
    /// The `host:port` that must be looked up, or `None` if the URL holds an IP address or a path.
    pub name: Option<String>,
    /// Whether the member list has this URL. Otherwise a process has only announced it, and an answer there does not
    /// show that this process is the member. Listed URLs come first.
    pub is_listed: bool,
}

/// One attempt to connect a lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dial {
    /// The identifier of the new socket.
    pub socket: SocketId,
    /// The member to connect to.
    pub to: MemberId,
    /// The lane that the socket is to carry.
    pub lane: Lane,
    /// The URL to connect to.
    pub url: String,
    /// The address of the URL's host name, or `None` if it has no name.
    pub address: Option<SocketAddr>,
    /// Whether `address` comes from an earlier lookup. It may then belong to another host by now.
    pub is_stale: bool,
}

/// Work for the caller of [`Connections`](super::Connections).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Look up this `host:port`, without waiting for the lookups of other names, and call `on_resolved`.
    LookUp(String),
    /// Open a socket and call `on_dialled`. Then perform TLS and the handshake, and call `on_established`.
    Dial(Dial),
    /// Send a keepalive on this socket, unless other output is already waiting to be sent on it.
    SendKeepalive(SocketId),
    /// Close this socket. The state machine has already forgotten it.
    Close(SocketId, CloseReason),
    /// Send the messages of a lane on another socket from now on. What the previous socket has not sent yet
    /// is lost with it, because it may begin in the middle of a frame.
    SetCarrier {
        /// The member that the lane leads to.
        to: MemberId,
        /// The lane.
        lane: Lane,
        /// The established socket, or `None` if messages must wait for one.
        socket: Option<SocketId>,
    },
    /// Log that an attempt has failed before it had an address to dial.
    ReportUnresolved {
        /// The member that the lane leads to.
        to: MemberId,
        /// The lane.
        lane: Lane,
        /// The reason, for the log.
        error: String,
    },
}

/// A change that the caller of [`Connections`](super::Connections) passes on to the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// This socket is the first urgent connection with the member, whichever end has dialled.
    Connected(MemberId, SocketId),
    /// The last urgent connection with the member has ended, or the member has restarted.
    Disconnected(MemberId),
    /// The member's process has probably ended. Its address has refused a connection after
    /// [`Event::Disconnected`], or a new process has been admitted.
    Stopped(MemberId),
    /// Messages on the lane to the member may have been lost. Either its carrier has ended, or it has none and
    /// an attempt has failed. The messages that wait for a carrier are stale, and must be discarded.
    MessagesLost(MemberId, Lane),
}

/// The state of the urgent connections with a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reachability {
    /// There is no connection.
    Disconnected,
    /// There is a connection. If the peer has dialled it, this member may yet succeed in dialling too.
    Connected,
    /// The peer has been connected for a while, but this member has not been able to dial it.
    OneWay,
}

/// The reason for which the state machine closes a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// The socket was not open in time.
    #[error("timed out while connecting to the peer")]
    DialTimeout,
    /// TLS and the handshake were not complete in time.
    #[error("timed out during the handshake with the peer")]
    HandshakeTimeout,
    /// The socket was being opened to a last known address, and a slow lookup has since returned others.
    #[error("the peer's host name has a new address")]
    Moved,
    /// Nothing has arrived for too long, not even a keepalive.
    #[error("the peer has stopped sending keepalives; it is stalled, or the link to it delivers nothing")]
    Silent,
    /// A newer handshake of the same peer has made the socket obsolete.
    #[error("the peer has restarted or reconnected")]
    Replaced,
    /// Another process uses the peer's ID, so the peer's URL is dialled again.
    #[error("another process uses the peer's member ID; checking which one answers at the peer URL")]
    Contested,
    /// The caller has removed the peer or closed all connections.
    #[error("the connection is no longer needed")]
    Unwanted,
}
