//! How the replica thread and the frontend threads handle traffic that is not gRPC.
//!
//! | traffic | replica thread | frontend thread |
//! |---|---|---|
//! | peer connection | passed to the transport | does not occur |
//! | HTTP/1 connection | served | proxied to the replica thread |
//! | JSON gateway request over HTTP/2 | served | served |
//! | other HTTP request over HTTP/2 | served | forwarded to the replica thread |

use std::io;
use std::rc::Rc;
use std::time::Instant;

use engine::replica::Replica;
use engine::replica::view::ReadView;
use net::dial::OutboundSocket;
use net::grpc::HttpRequest;
use net::http::endpoints::{Port, Request, Response};
use net::http::serve;
use net::http::sniff::Protocol;
use net::service::{ConnId, ConnKind};

use super::forward::{Forwarded, ReplicaHandle};
use super::peers::ReplicaTransport;
use crate::conn::{self, AcceptBalancer, ConnectionHandler, Connections, SniffedConn, http1};
use crate::http::{Gateway, GatewayHost, HealthProbes, serve_http2_request};
use crate::tasks::{InternalCalls, ReplicaMonitor};
use crate::telemetry::rate_limit::TOO_MANY_CONNECTIONS;

/// Serves the connections of the replica thread.
pub(crate) struct ReplicaHandler {
    pub(super) connections: Connections<Replica>,
    pub(super) gateway: Gateway,
    pub(super) transport: Rc<ReplicaTransport>,
    pub(super) monitor: Rc<ReplicaMonitor>,
    pub(super) internal_calls: Rc<InternalCalls>,
}

impl ReplicaHandler {
    fn probes(self: &Rc<Self>) -> HealthProbes<ReplicaHandler> {
        HealthProbes {
            monitor: Rc::clone(&self.monitor),
            calls: Rc::clone(&self.internal_calls),
            host: GatewayHost { handler: Rc::clone(self), gateway: self.gateway.clone() },
        }
    }

    /// Responds to an HTTP request that is not for the JSON gateway.
    async fn respond(self: &Rc<Self>, request: &HttpRequest, port: &Port) -> Response {
        serve::call_endpoint(&Request::from_http2(request), port, &self.probes()).await
    }

    /// Serves a connection or request from a frontend thread.
    pub(super) async fn serve_forwarded(self: Rc<Self>, forwarded: Forwarded) -> io::Result<()> {
        match forwarded {
            Forwarded::Channel(stream) => conn::serve_internal(self, stream, ConnKind::Internal).await,
            Forwarded::Connection { stream, remote, port } => {
                let stream = self.connections.context.runtime.dial(OutboundSocket::from_unix(stream)?)?;
                conn::serve_stream(self, stream, remote, Rc::new(port)).await
            }
            Forwarded::Request { request, port, respond_to } => {
                // Sending fails only if the frontend thread is no longer waiting for the response.
                let _ = respond_to.send(self.respond(&request, &port).await);
                Ok(())
            }
        }
    }
}

impl ConnectionHandler for ReplicaHandler {
    type Store = Replica;

    fn connections(&self) -> &Connections<Replica> {
        &self.connections
    }

    async fn serve_sniffed(self: &Rc<Self>, conn: SniffedConn) -> io::Result<()> {
        let SniffedConn { stream, remote, port, head, protocol, deadline } = conn;
        if protocol == Protocol::Peer {
            // The transport has its own timeout for the handshake.
            drop(deadline);
            return self.transport.serve_peer(stream, remote, &head).await;
        }
        http1::serve(stream, head, deadline, &port, &self.probes()).await
    }

    async fn serve_http_request(self: Rc<Self>, conn: ConnId, port: Rc<Port>, request: HttpRequest) {
        let host = GatewayHost { handler: Rc::clone(&self), gateway: self.gateway.clone() };
        serve_http2_request(&host, conn, &port, request, async |request| self.respond(request, &port).await)
            .await;
    }
}

/// Serves the connections of a frontend thread.
pub(super) struct FrontendHandler {
    pub connections: Connections<ReadView>,
    pub gateway: Gateway,
    pub balancer: AcceptBalancer,
    pub replica: ReplicaHandle,
}

impl ConnectionHandler for FrontendHandler {
    type Store = ReadView;

    fn connections(&self) -> &Connections<ReadView> {
        &self.connections
    }

    async fn wait_to_accept(&self) {
        self.balancer.report(Instant::now(), self.connections.limit.count());
        self.balancer.wait().await;
    }

    async fn serve_sniffed(self: &Rc<Self>, conn: SniffedConn) -> io::Result<()> {
        let context = &self.connections.context;
        // The proxy needs two more file descriptors, for its socket pair.
        let Some(_permits) = self.connections.limit.try_acquire_pair() else {
            context.rejections.record(TOO_MANY_CONNECTIONS, conn.remote);
            return Ok(());
        };
        self.replica.proxy_connection(context.runtime, conn).await
    }

    async fn serve_http_request(self: Rc<Self>, conn: ConnId, port: Rc<Port>, request: HttpRequest) {
        let host = GatewayHost { handler: Rc::clone(&self), gateway: self.gateway.clone() };
        let forward = async |request: &HttpRequest| self.replica.forward_request(request, &port).await;
        serve_http2_request(&host, conn, &port, request, forward).await;
    }
}
