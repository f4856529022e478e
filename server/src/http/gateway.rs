//! Provides the JSON gateway with local gRPC calls and with background threads.
//!
//! The gateway (`service::http::gateway`) serves etcd's API as JSON over HTTP, under `/v3/`. It translates
//! each request into a gRPC call, but cannot reach the dispatcher or start a thread itself. [`GatewayHost`]
//! does both for it. The call goes to the dispatcher of the thread that received the HTTP request.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Instant;

use net::grpc::{LocalCall, Metadata, Status};
use service::LocalCaller;

use crate::conn::ConnectionHandler;
use crate::runtime::{BlockingPool, BlockingSlot, JobKind};

/// Opens gRPC calls on this thread for the gateway, and runs its large JSON conversions on background
/// threads.
pub(crate) struct GatewayHost<H> {
    /// The thread's connection handler, which leads to its dispatcher.
    pub handler: Rc<H>,
    /// The client's address, or `None` for a Unix socket.
    pub remote: Option<SocketAddr>,
    /// The user that the client certificate of the connection identifies.
    pub common_name: Option<Rc<str>>,
}

impl<H> Clone for GatewayHost<H> {
    fn clone(&self) -> Self {
        GatewayHost {
            handler: Rc::clone(&self.handler),
            remote: self.remote,
            common_name: self.common_name.clone(),
        }
    }
}

impl<H: ConnectionHandler> service::http::gateway::Host for GatewayHost<H> {
    type Thread = BlockingSlot;

    fn call_local(&self, path: &str, metadata: Metadata) -> Result<LocalCall, Status> {
        let dispatcher = &mut self.handler.connections().context.state.borrow_mut().dispatcher;
        dispatcher.call_for_http(
            Instant::now(),
            path,
            LocalCaller::Client(metadata, self.remote),
            self.common_name.as_deref(),
        )
    }

    fn open_request(&self) -> LocalCall {
        let dispatcher = &mut self.handler.connections().context.state.borrow_mut().dispatcher;
        dispatcher.connections_mut().open_http_request(self.remote)
    }

    async fn wait_for_thread(&self, call: &LocalCall) -> BlockingSlot {
        let context = &self.handler.connections().context;
        let client =
            context.state.borrow().dispatcher.connections().client_of_local(call).unwrap_or_default();
        BlockingPool::reserve_for(JobKind::JsonConversion, client).await
    }

    async fn run_on<T: Send + 'static>(
        &self,
        thread: BlockingSlot,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        thread.run(self.handler.connections().context.runtime, work).await
    }
}
