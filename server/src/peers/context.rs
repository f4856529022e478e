//! The state that the tasks of all peer sockets share.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use peer::Malformed;

use super::local_peer::LocalPeer;
use super::peer_thread::PeerThread;
use crate::member_settings::KnownSettings;
use crate::runtime::Runtime;
use crate::telemetry::logging::Logger;
use crate::telemetry::metrics::PeerMetrics;
use crate::telemetry::rate_limit::{MALFORMED_PEER_MESSAGE, RejectionLog};
use crate::tls::TlsConnector;

/// This member's identity, and the parts of the replica thread that a peer socket uses.
pub(super) struct SocketContext<P> {
    pub runtime: Runtime,
    pub log: Logger,
    pub rejections: RejectionLog,
    pub metrics: Rc<PeerMetrics>,
    pub settings: Arc<KnownSettings>,
    pub read_buffer: Rc<RefCell<Vec<u8>>>,
    pub local: LocalPeer,
    pub tls: TlsConnector,
    pub peer_thread: Option<PeerThread>,
    pub sink: Rc<P>,
}

impl<P> SocketContext<P> {
    /// Logs malformed input from `remote`, and returns the error with which its connection is closed.
    pub(super) fn reject(&self, error: Malformed, remote: Option<SocketAddr>) -> io::Error {
        self.rejections.record(MALFORMED_PEER_MESSAGE, remote);
        io::Error::other(error)
    }
}
