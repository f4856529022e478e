//! Connects the JSON gateway to a thread of the server.
//!
//! The gateway translates each JSON request into a gRPC call, which it makes over an internal connection to
//! the dispatcher of the same thread.

use std::io;
use std::rc::Rc;

use net::service::ConnKind;

use crate::conn::{ConnectionHandler, connect_internal};
use crate::runtime::{BlockingLimit, CONVERSIONS_MAX, Stream};

/// The JSON gateway's settings and limits on one thread. Clones share the limits.
#[derive(Clone)]
pub(crate) struct Gateway {
    /// Maximum size of a request body, or `None` if the gateway is disabled.
    pub(super) request_bytes_max: Option<usize>,
    /// Limits the blocking threads that convert large messages to and from JSON.
    conversions: BlockingLimit,
}

impl Gateway {
    /// Creates a gateway that accepts bodies of up to `request_bytes_max` bytes. `None` disables it.
    pub fn new(request_bytes_max: Option<usize>) -> Gateway {
        Gateway { request_bytes_max, conversions: BlockingLimit::new(CONVERSIONS_MAX) }
    }
}

/// The environment in which a gateway request runs.
pub(crate) struct GatewayHost<H> {
    pub handler: Rc<H>,
    pub gateway: Gateway,
}

impl<H> Clone for GatewayHost<H> {
    fn clone(&self) -> Self {
        GatewayHost { handler: Rc::clone(&self.handler), gateway: self.gateway.clone() }
    }
}

impl<H: ConnectionHandler> net::http::gateway::Host for GatewayHost<H> {
    type Connection = Stream;

    fn connect(&self) -> io::Result<Stream> {
        connect_internal(&self.handler, ConnKind::Grpc)
    }

    async fn in_background<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.gateway.conversions.run(self.handler.connections().context.runtime, work).await
    }
}
