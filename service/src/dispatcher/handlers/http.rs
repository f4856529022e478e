//! Non-gRPC HTTP requests that arrive on an HTTP/2 connection: health probes, metrics and the JSON gateway.
//!
//! The dispatcher only passes these requests to the event loop and writes the responses that it is given.

use net::grpc;
use net::hpack::encode::Field;

use crate::dispatcher::{ConnId, Dispatcher};
use crate::http::endpoints::Response;

impl Dispatcher {
    fn http2_server(&mut self, conn: ConnId) -> Option<&mut grpc::Server> {
        self.conns.get_mut(conn.0)?.server.http2()
    }

    /// Returns the connection's next non-gRPC HTTP request.
    ///
    /// The caller must respond to each request, either with [`Dispatcher::send_http_response`], or with
    /// [`Dispatcher::begin_http_response`] followed by [`Dispatcher::end_http_response`].
    pub fn poll_http_request(&mut self, conn: ConnId) -> Option<grpc::HttpRequest> {
        self.http2_server(conn)?.poll_http_request()
    }

    /// Sends a complete response to an HTTP request. `date` is the value of the `date` header.
    pub fn send_http_response(
        &mut self,
        conn: ConnId,
        request: &grpc::HttpRequest,
        response: &Response,
        date: &str,
    ) {
        let length = response.body.len().to_string();
        self.begin_http_response(
            conn,
            request.call,
            response,
            &[("content-length", length.as_bytes()), ("date", date.as_bytes())],
        );
        if request.method != "HEAD" {
            self.push_http_body(conn, request.call, &response.body);
        }
        self.end_http_response(conn, request.call);
    }

    /// Starts a response by sending the status and headers of `response`, followed by `extra_headers`. The
    /// body of `response` is not sent.
    pub fn begin_http_response(
        &mut self,
        conn: ConnId,
        request: grpc::CallId,
        response: &Response,
        extra_headers: &[Field<'_>],
    ) {
        let Some(server) = self.http2_server(conn) else { return };
        let status = response.status.to_string();
        let headers = response.headers.iter().map(|(name, value)| (*name, value.as_bytes()));
        let fields: Vec<Field<'_>> = [(":status", status.as_bytes())]
            .into_iter()
            .chain(headers)
            .chain(extra_headers.iter().copied())
            .collect();
        server.begin_http_response(request, &fields);
        self.mark_dirty(conn);
    }

    /// Appends to the body of a response. Returns the number of bytes that are now waiting for the client to
    /// read them, or `None` if the request was cancelled or the connection is closed.
    pub fn push_http_body(&mut self, conn: ConnId, request: grpc::CallId, body: &[u8]) -> Option<usize> {
        let server = self.http2_server(conn)?;
        let is_open = server.push_http_body(request, body);
        let queued = server.queued(request) + server.output().len();
        self.mark_dirty(conn);
        is_open.then_some(queued)
    }

    /// Ends a response that was started with [`Dispatcher::begin_http_response`].
    pub fn end_http_response(&mut self, conn: ConnId, request: grpc::CallId) {
        if let Some(server) = self.http2_server(conn) {
            server.end_http_response(request);
            self.mark_dirty(conn);
        }
    }
}
