//! Serves non-gRPC HTTP requests that arrive on an HTTP/2 connection.
//!
//! The dispatcher parses such a request and hands it over. A task then produces the response that the same
//! request would get over HTTP/1, and passes it back to the dispatcher for sending.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, ready};
use std::time::Instant;

use net::grpc::{CallHandle, HttpRequest};
use service::http::body::ResponseBody;
use service::http::endpoints::{Port, Response};
use service::http::serve;
use service::{ConnId, HttpConnection};

use super::probes::{HealthProbes, ReplicaQueries};
use crate::conn::ConnectionHandler;
use crate::context::ThreadContext;

/// Responds to `request`, which arrived on `conn`, from the JSON gateway or from the other `endpoints`.
///
/// If the client goes away, the request is cancelled, so that it cannot acquire a lock for that client.
pub(crate) async fn serve_http2_request<H: ConnectionHandler + ReplicaQueries>(
    endpoints: &HealthProbes<H>,
    conn: ConnId,
    port: &Port,
    mut request: HttpRequest,
) {
    let (context, call) = (&*endpoints.host.handler.connections().context, request.call);
    let stream = Stream { context, conn, call };
    let text = std::mem::take(&mut request.body);
    let response = pin!(serve::respond_http2(&request, text, port, endpoints));
    let Some(response) = stream.in_turn(response).await else { return };
    let Some((head, mut body)) = ResponseBody::split(response) else {
        return stream.send(|http| http.abandon(Instant::now(), call));
    };
    stream.send(|http| begin_response(http, call, &head, body.remaining_len()));
    while request.method != "HEAD" && body.remaining_len() != Some(0) {
        match stream.in_turn(poll_fn(|task| body.poll_part(task))).await.flatten() {
            Some(Ok(part)) => stream.send(|http| http.push_body(call, &part)),
            Some(Err(_)) => return stream.send(|http| http.reset(call)),
            None => break,
        }
    }
    stream.send(|http| http.end_response(call));
}

/// The HTTP/2 stream of one request.
struct Stream<'a, S> {
    context: &'a ThreadContext<S>,
    conn: ConnId,
    call: CallHandle,
}

impl<S> Stream<'_, S> {
    /// Runs `work` when the stream may send. Returns `None` if the client goes away first.
    async fn in_turn<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        poll_fn(|task| {
            let is_open = ready!(self.with_http(|http| http.poll_writable(self.call, task)));
            if is_open { work.as_mut().poll(task).map(Some) } else { Poll::Ready(None) }
        })
        .await
    }

    /// Calls `action`, and has the event loop send its output.
    fn send(&self, action: impl FnOnce(&mut HttpConnection<'_>)) {
        self.with_http(action);
        self.context.wake();
    }

    fn with_http<T>(&self, action: impl FnOnce(&mut HttpConnection<'_>) -> T) -> T {
        action(&mut self.context.state.borrow_mut().dispatcher.connections_mut().http(self.conn))
    }
}

/// Sends the status and the headers of `head`. `len` is the length of the body, if that is known.
fn begin_response(http: &mut HttpConnection<'_>, call: CallHandle, head: &Response, len: Option<usize>) {
    let (len, date) = (len.map(|len| len.to_string()), http_date());
    let headers = head.headers.iter().map(|(name, value)| (*name, value.as_bytes()));
    let len = len.iter().map(|len| ("content-length", len.as_bytes()));
    http.begin_response(call, head.status, headers.chain(len).chain([("date", date.as_bytes())]));
}

/// Returns the current time in the format of the `Date` header.
fn http_date() -> String {
    jiff::fmt::strtime::format("%a, %d %b %Y %H:%M:%S GMT", jiff::Timestamp::now())
        .expect("a timestamp has all fields of the HTTP date format")
}
