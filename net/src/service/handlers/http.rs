//! Requests over HTTP/2 that are no gRPC: health, metrics, JSON. The driver answers them.

use crate::grpc;
use crate::hpack::encode::Field;
use crate::http::endpoints::Response;
use crate::service::{ConnId, Front};

impl Front {
    /// The next request of the connection that is no gRPC. Each wants [`Front::answer_page`], or [`Front::begin_page`] and
    /// [`Front::end_page`].
    pub fn poll_page(&mut self, conn: ConnId) -> Option<grpc::Page> {
        self.conns.get_mut(conn.0)?.server.poll_page()
    }

    /// Answers such a request. `date` is the value of that header.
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

    /// Begins an answer of unknown length, with the head of `response` and `more` fields.
    pub fn begin_page(&mut self, conn: ConnId, page: grpc::CallId, response: &Response, more: &[Field<'_>]) {
        let Some(connection) = self.conns.get_mut(conn.0) else { return };
        let status = response.status.to_string();
        let headers = response.headers.iter().map(|(name, value)| (*name, value.as_bytes()));
        let fields: Vec<Field<'_>> =
            [(":status", status.as_bytes())].into_iter().chain(headers).chain(more.iter().copied()).collect();
        connection.server.begin_page(page, &fields);
        self.touch(conn);
    }

    /// Adds to it. How many bytes of the connection's answers wait for its client then; none if nobody wants them any more.
    pub fn push_page(&mut self, conn: ConnId, page: grpc::CallId, body: &[u8]) -> Option<usize> {
        let server = &mut self.conns.get_mut(conn.0)?.server;
        let is_wanted = server.push_page(page, body);
        let waiting = server.queued(page) + server.output().len();
        self.touch(conn);
        is_wanted.then_some(waiting)
    }

    /// Ends it.
    pub fn end_page(&mut self, conn: ConnId, page: grpc::CallId) {
        if let Some(connection) = self.conns.get_mut(conn.0) {
            connection.server.end_page(page);
            self.touch(conn);
        }
    }
}
