//! How the replica thread and the frontend threads handle traffic that is not gRPC.
//!
//! Every thread serves the HTTP requests of the connections that it has accepted. The threads differ only in
//! how they reach the replica (see [`ReplicaQueries`]), and in that peers connect to the replica thread alone.

use std::io;
use std::rc::Rc;

use engine::replica::Replica;
use engine::replica::view::ReadView;
use net::grpc::HttpRequest;
use service::ConnId;
use service::http::endpoints::Port;

use super::forward::ReplicaHandle;
use super::peers::ReplicaTransport;
use crate::conn::{AcceptBalancer, ConnectionHandler, ConnectionPermit, Connections, SniffedConn, http1};
use crate::context::ThreadContext;
use crate::http::{HttpSettings, ReplicaQueries, serve_http2_request};
use crate::runtime::Listener;
use crate::tasks::ReplicaMonitor;
use crate::telemetry::status::ReplicaStatus;

/// Serves the connections of the replica thread.
pub(crate) struct ReplicaHandler {
    pub(super) connections: Connections<Replica>,
    pub(super) http: HttpSettings,
    pub(super) transport: Rc<ReplicaTransport>,
    pub(super) monitor: Rc<ReplicaMonitor>,
}

impl ReplicaQueries for ReplicaHandler {
    async fn status(&self, update_metrics: bool) -> Option<ReplicaStatus> {
        let (status, context) = (self.monitor.status(), &self.connections.context);
        if update_metrics {
            context.metrics.flush_scheduler(context.state.borrow_mut().store.scheduler());
            context.metrics.report_replica(&status, &context.state.borrow().dispatcher);
        }
        Some(status)
    }

    fn replica_context(&self) -> Option<&Rc<ThreadContext<Replica>>> {
        Some(&self.connections.context)
    }
}

impl ConnectionHandler for ReplicaHandler {
    type Store = Replica;

    fn connections(&self) -> &Connections<Replica> {
        &self.connections
    }

    async fn serve_http1(self: &Rc<Self>, conn: SniffedConn) -> io::Result<()> {
        let SniffedConn { stream, remote, port, head, deadline } = conn;
        let probes =
            self.http.probes(self, remote, self.connections.certificate_user(&stream)).on_stream(&stream);
        let probes = probes.on_port(&port, &stream);
        http1::serve(stream, head, deadline, &self.connections.client_sockets, &port, &probes).await
    }

    async fn serve_peer(&self, conn: SniffedConn, permit: &ConnectionPermit) -> io::Result<()> {
        let SniffedConn { stream, remote, head, deadline, .. } = conn;
        // The transport has its own timeout for the handshake.
        drop(deadline);
        let accepted = permit.unless_displaced(self.transport.accept_peer(stream, remote, &head)).await;
        match accepted.transpose()?.flatten() {
            Some(peer) if self.connections.establish(permit, true) => {
                Err(self.transport.serve_peer(peer).await)
            }
            _ => Ok(()),
        }
    }

    async fn serve_http_request(self: Rc<Self>, conn: ConnId, port: Rc<Port>, request: HttpRequest) {
        let probes = self.http.probes(&self, self.connections.remote(conn), self.connections.user(conn));
        serve_http2_request(&probes, conn, &port, request).await;
    }
}

/// Serves the connections of a frontend thread.
pub(super) struct FrontendHandler {
    pub connections: Connections<ReadView>,
    pub http: HttpSettings,
    pub balancer: AcceptBalancer,
    pub replica: ReplicaHandle,
}

impl ReplicaQueries for FrontendHandler {
    async fn status(&self, update_metrics: bool) -> Option<ReplicaStatus> {
        self.replica.status(update_metrics).await
    }
}

impl ConnectionHandler for FrontendHandler {
    type Store = ReadView;

    fn connections(&self) -> &Connections<ReadView> {
        &self.connections
    }

    async fn wait_to_accept(&self, listener: &Listener) {
        self.balancer.report(self.connections.client_count());
        self.balancer.wait(self.connections.context.runtime, listener).await;
    }

    async fn serve_http1(self: &Rc<Self>, conn: SniffedConn) -> io::Result<()> {
        let SniffedConn { stream, remote, port, head, deadline } = conn;
        let probes =
            self.http.probes(self, remote, self.connections.certificate_user(&stream)).on_stream(&stream);
        http1::serve(stream, head, deadline, &self.connections.client_sockets, &port, &probes).await
    }

    async fn serve_http_request(self: Rc<Self>, conn: ConnId, port: Rc<Port>, request: HttpRequest) {
        let probes = self.http.probes(&self, self.connections.remote(conn), self.connections.user(conn));
        serve_http2_request(&probes, conn, &port, request).await;
    }
}
