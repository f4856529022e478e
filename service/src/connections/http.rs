//! Non-gRPC HTTP requests that arrive on an HTTP/2 connection: health probes, metrics and the JSON gateway.
//!
//! The dispatcher only passes these requests to the event loop and writes the responses that it is given.

use std::time::Instant;

use net::grpc;
use net::hpack::encode::Field;

use super::Connections;
use crate::ids::ConnId;

/// The HTTP requests of one HTTP/2 connection. All methods do nothing if the connection has closed.
#[derive(Debug)]
pub struct HttpConnection<'a> {
    pub(super) connections: &'a mut Connections,
    pub(super) conn: ConnId,
}

impl HttpConnection<'_> {
    /// Returns the next request. The caller must end its response with [`HttpConnection::end_response`].
    pub fn poll_request(&mut self) -> Option<grpc::HttpRequest> {
        self.connections.http2(self.conn)?.poll_http_request()
    }

    /// Releases the reservation of a request's body, which would otherwise last until the response begins.
    pub fn release_credit(&mut self, request: grpc::CallId) {
        self.update(|server| server.release_credit(request));
    }

    /// Returns the bytes of a response that wait for the client's flow-control credit, even if it has been
    /// ended.
    pub fn queued(&mut self, request: grpc::CallId) -> usize {
        self.connections.http2(self.conn).map_or(0, |server| server.queued(request))
    }

    /// Starts a response by sending its status and headers.
    pub fn begin_response<'h>(
        &mut self,
        request: grpc::CallId,
        status: u16,
        headers: impl IntoIterator<Item = Field<'h>>,
    ) {
        let status = status.to_string();
        let mut fields: Vec<Field<'_>> = headers.into_iter().collect();
        fields.insert(0, (":status", status.as_bytes()));
        self.update(|server| server.begin_http_response(request, &fields));
    }

    /// Appends to the body of a response. Returns the number of bytes that are now waiting for the client to
    /// read them, or `None` if the request was cancelled or the connection is closed.
    pub fn push_body(&mut self, request: grpc::CallId, body: &[u8]) -> Option<usize> {
        self.update(|server| {
            server.push_http_body(request, body).then(|| server.queued(request) + server.output_len())
        })?
    }

    /// Ends a response.
    pub fn end_response(&mut self, request: grpc::CallId) {
        self.update(|server| server.end_http_response(request));
    }

    /// Ends a request without a response, and shuts the connection down gracefully.
    pub fn abandon(&mut self, now: Instant, request: grpc::CallId) {
        self.update(|server| server.abandon_http_request(now, request));
    }

    fn update<T>(&mut self, change: impl FnOnce(&mut grpc::Server) -> T) -> Option<T> {
        let result = change(self.connections.http2(self.conn)?);
        self.connections.account(self.conn);
        self.connections.mark_dirty(self.conn);
        Some(result)
    }
}
