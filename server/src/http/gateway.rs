//! Provides the JSON gateway with in-process gRPC connections and with background threads.
//!
//! The gateway (`net::http::gateway`) serves etcd's API as JSON over HTTP, under `/v3/`. It translates each
//! request into a gRPC call, but cannot open a connection or start a thread itself. [`GatewayHost`] does both
//! for it. The connection leads to the dispatcher, which routes gRPC calls, of the thread that received the
//! HTTP request.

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

/// Opens gRPC connections to this thread for the gateway, and runs its large JSON conversions on background
/// threads.
pub(crate) struct GatewayHost<H> {
    /// The thread's connection handler, which serves the gateway's gRPC connections.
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
