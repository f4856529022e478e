//! Plain HTTP requests that arrive on an HTTP/2 connection: health probes, metrics and the JSON gateway.
//!
//! The dispatcher only passes these requests to the event loop and writes the responses that it is given.

use crate::grpc;
use crate::hpack::encode::Field;
use crate::http::endpoints::Response;
use crate::service::{ConnId, Front};

impl Front {
    /// Returns the connection's next plain HTTP request.
    ///
    /// The caller must respond to each request, either with [`Dispatcher::send_http_response`], or with
    /// [`Dispatcher::begin_http_response`] followed by [`Dispatcher::end_http_response`].
    pub fn poll_page(&mut self, conn: ConnId) -> Option<grpc::Page> {
        self.conns.get_mut(conn.0)?.server.poll_page()
    }

    /// Sends a complete response to an HTTP request. `date` is the value of the `date` header.
    pub fn answer_page(&mut self, conn: ConnId, page: &grpc::Page, response: &Response, date: &str) {
        let length = response.body.len().to_string();
        self.begin_page(
            conn,
            page.call,
            response,
            &[("content-length", length.as_bytes()), ("date", date.as_bytes())],
        );
        if page.method != "HEAD" {
            self.push_page(conn, page.call, response.body.as_bytes());
        }
        self.end_page(conn, page.call);
    }

    /// Starts a response by sending the status and headers of `response`, followed by `extra_headers`. The
    /// body of `response` is not sent.
    pub fn begin_page(&mut self, conn: ConnId, page: grpc::CallId, response: &Response, more: &[Field<'_>]) {
        let Some(connection) = self.conns.get_mut(conn.0) else { return };
        let status = response.status.to_string();
        let headers = response.headers.iter().map(|(name, value)| (*name, value.as_bytes()));
        let fields: Vec<Field<'_>> =
            [(":status", status.as_bytes())].into_iter().chain(headers).chain(more.iter().copied()).collect();
        connection.server.begin_page(page, &fields);
        self.touch(conn);
    }

    /// Appends to the body of a response. Returns the number of bytes that are now waiting for the client to
    /// read them, or `None` if the request was cancelled or the connection is closed.
    pub fn push_page(&mut self, conn: ConnId, page: grpc::CallId, body: &[u8]) -> Option<usize> {
        let server = &mut self.conns.get_mut(conn.0)?.server;
        let is_wanted = server.push_page(page, body);
        let waiting = server.queued(page) + server.output().len();
        self.touch(conn);
        is_wanted.then_some(waiting)
    }

    /// Ends a response that was started with [`Dispatcher::begin_http_response`].
    pub fn end_page(&mut self, conn: ConnId, page: grpc::CallId) {
        if let Some(connection) = self.conns.get_mut(conn.0) {
            connection.server.end_page(page);
            self.touch(conn);
        }
    }
}
