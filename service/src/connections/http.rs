//! Non-gRPC HTTP requests that arrive on an HTTP/2 connection: health probes, metrics and the JSON gateway.
//!
//! The dispatcher only passes these requests to the event loop and writes the responses that it is given.

use std::task::{Context, Poll};
use std::time::Instant;

use net::grpc;
use net::h2::Reason;
use net::hpack::encode::Field;

use super::Connections;
use crate::ids::ConnId;
use crate::limits::memory::is_scrape;

/// The HTTP requests of one HTTP/2 connection. All methods do nothing if the connection has closed.
#[derive(Debug)]
pub struct HttpConnection<'a> {
    pub(super) connections: &'a mut Connections,
    pub(super) conn: ConnId,
}

impl HttpConnection<'_> {
    /// Returns the next request. The caller must end its response with [`HttpConnection::end_response`].
    pub fn poll_request(&mut self) -> Option<grpc::HttpRequest> {
        let Connections { conns, admission, .. } = self.connections;
        let connection = conns.get_mut(self.conn.0)?;
        let request = connection.server.http2()?.poll_http_request()?;
        if is_scrape(&request.target) {
            admission.exempt_scrape(self.conn, connection);
            admission.account(self.conn, connection);
        }
        Some(request)
    }

    /// Starts a response by sending its status and headers.
    pub fn begin_response<'h>(
        &mut self,
        request: grpc::CallHandle,
        status: u16,
        headers: impl IntoIterator<Item = Field<'h>>,
    ) {
        let status = status.to_string();
        let mut fields: Vec<Field<'_>> = headers.into_iter().collect();
        fields.insert(0, (":status", status.as_bytes()));
        self.update(|server| server.begin_http_response(request, &fields));
    }

    /// Appends to the body of a response. The caller must wait for [`HttpConnection::poll_writable`] before it appends more.
    pub fn push_body(&mut self, request: grpc::CallHandle, part: &[u8]) {
        self.update(|server| server.push_http_body(request, part));
    }

    /// Polls until it is the turn of a response. Returns `false` if the request was cancelled or the connection is closed.
    /// The task is also woken if that happens later.
    pub fn poll_writable(&mut self, request: grpc::CallHandle, context: &mut Context<'_>) -> Poll<bool> {
        self.connections
            .http2(self.conn)
            .map_or(Poll::Ready(false), |server| server.poll_http_writable(request, context))
    }

    /// Breaks off a response that has been evicted to free memory.
    pub fn reset(&mut self, request: grpc::CallHandle) {
        self.update(|server| server.reset_http_request(request, Reason::EnhanceYourCalm));
    }

    /// Ends a response.
    pub fn end_response(&mut self, request: grpc::CallHandle) {
        self.update(|server| server.end_http_response(request));
    }

    /// Ends a request without a response, and shuts the connection down gracefully. This is the counterpart of
    /// closing an HTTP/1 connection, and leaves it open whether the request has had an effect.
    pub fn abandon(&mut self, now: Instant, request: grpc::CallHandle) {
        self.connections.shutdown(now, self.conn);
        self.update(|server| server.reset_http_request(request, Reason::Cancel));
    }

    fn update<T>(&mut self, change: impl FnOnce(&mut grpc::Server) -> T) -> Option<T> {
        let result = change(self.connections.http2(self.conn)?);
        self.connections.account(self.conn);
        self.connections.mark_dirty(self.conn);
        Some(result)
    }
}
