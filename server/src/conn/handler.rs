//! The interface through which connections reach the parts of the server that differ between threads.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use engine::replica::view::StoreHandle;
use net::grpc::HttpRequest;
use service::ConnId;
use service::http::endpoints::Port;

use super::connections::Connections;
use super::http1::Http1Deadline;
use super::limits::ConnectionPermit;
use crate::runtime::{Listener, Stream};

/// Serves the traffic that is not gRPC, on the thread that accepted the connection.
pub(crate) trait ConnectionHandler: 'static {
    /// The thread's access to the data.
    type Store: StoreHandle;

    /// Returns the connections of this thread.
    fn connections(&self) -> &Connections<Self::Store>;

    /// Waits until this thread should accept another connection from `listener`.
    async fn wait_to_accept(&self, _listener: &Listener) {}

    /// Serves an HTTP/1 connection until it closes.
    async fn serve_http1(self: &Rc<Self>, conn: SniffedConn) -> io::Result<()>;

    /// Performs the handshake of the peer protocol, and then serves the connection until it closes. `permit` has not
    /// been established yet. A thread without a peer port never gets such a connection.
    async fn serve_peer(&self, _conn: SniffedConn, _permit: &ConnectionPermit) -> io::Result<()> {
        Ok(())
    }

    /// Responds to a non-gRPC HTTP request that arrived on the HTTP/2 connection `conn`.
    async fn serve_http_request(self: Rc<Self>, conn: ConnId, port: Rc<Port>, request: HttpRequest);
}

/// An HTTP/1 or peer connection whose protocol has just been detected.
pub(crate) struct SniffedConn {
    pub stream: Stream,
    /// The client's address, or `None` for a Unix socket.
    pub remote: Option<SocketAddr>,
    /// The kind of port that accepted the connection.
    pub port: Rc<Port>,
    /// The bytes that were read to detect the protocol. They have not been processed yet.
    pub head: Vec<u8>,
    /// The connection's deadline, which has been running since it was accepted.
    pub deadline: Rc<Http1Deadline>,
}
