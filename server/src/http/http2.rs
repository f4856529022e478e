//! Serves non-gRPC HTTP requests that arrive on an HTTP/2 connection.
//!
//! The dispatcher parses such a request and hands it over. A task then produces the response that the same
//! request would get over HTTP/1, and passes it back to the dispatcher for sending.

use std::future::poll_fn;
use std::pin::pin;
use std::time::{Duration, Instant};

use net::grpc::{CallId, HttpRequest};
use service::http::endpoints::{Port, Response};
use service::http::gateway::{self, GatewayResponse, JsonStream};
use service::http::serve;
use service::{ConnId, HttpConnection};

use super::gateway::GatewayHost;
use super::probes::{HealthProbes, ReplicaQueries};
use crate::conn::ConnectionHandler;
use crate::context::ThreadContext;

/// How often a request that has nothing to send checks whether its client is still connected.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A streamed response pauses while more than this much output is waiting for the client.
const UNSENT_BYTES_MAX: usize = 64 << 10;

/// How often a paused response checks whether it may continue.
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Responds to `request`, which arrived on `conn`, from the JSON gateway or from the other `endpoints`.
pub(crate) async fn serve_http2_request<H: ConnectionHandler + ReplicaQueries>(
    endpoints: &HealthProbes<H>,
    conn: ConnId,
    port: &Port,
    mut request: HttpRequest,
) {
    let context = &*endpoints.host.handler.connections().context;
    let body = std::mem::take(&mut request.body);
    if !body.is_empty() && !gateway::keeps_reservation(&request.target) {
        with_http(context, conn, |http| http.release_credit(request.call));
        context.wake();
    }
    let mut call = pin!(serve::respond_http2(&request, body, port, endpoints));
    let response = loop {
        if let Some(response) = context.runtime.timeout(DISCONNECT_POLL_INTERVAL, call.as_mut()).await {
            break response;
        }
        let dispatcher = &mut context.state.borrow_mut().dispatcher;
        if dispatcher.connections_mut().http(conn).push_body(request.call, &[]).is_none() {
            // The client is gone. Returning cancels the call, so that it cannot acquire a lock for that
            // client.
            return dispatcher.connections_mut().http(conn).end_response(request.call);
        }
    };
    match response {
        GatewayResponse::Complete(response) => send_response(context, conn, &request, response),
        GatewayResponse::Withheld(_) => {
            with_http(context, conn, |http| http.abandon(Instant::now(), request.call));
            context.wake();
        }
        GatewayResponse::Streamed(head, lines) => {
            stream_response(context, conn, request.call, head, lines).await
        }
        GatewayResponse::Large(response, call) => {
            // From here on, the body is charged to the HTTP/2 connection.
            send_response(context, conn, &request, response);
            call.charge(0);
            // The client's further scrapes wait until it has read this one.
            let queued = || with_http(context, conn, |http| http.queued(request.call));
            while call.has_reservation() && queued() > 0 {
                context.runtime.sleep(BACKPRESSURE_POLL_INTERVAL).await;
            }
        }
    }
}

/// Calls `action` with the HTTP side of the connection `conn`.
fn with_http<S, T>(
    context: &ThreadContext<S>,
    conn: ConnId,
    action: impl FnOnce(&mut HttpConnection<'_>) -> T,
) -> T {
    action(&mut context.state.borrow_mut().dispatcher.connections_mut().http(conn))
}

/// Sends a complete response.
fn send_response<S>(context: &ThreadContext<S>, conn: ConnId, request: &HttpRequest, response: Response) {
    let dispatcher = &mut context.state.borrow_mut().dispatcher;
    let mut http = dispatcher.connections_mut().http(conn);
    begin_response(&mut http, request.call, &response, Some(response.body.len()));
    if request.method != "HEAD" {
        http.push_body(request.call, &response.body);
    }
    http.end_response(request.call);
    context.wake();
}

/// Sends the status and the headers of `head`. `len` is the length of the body, if that is known.
fn begin_response(http: &mut HttpConnection<'_>, call: CallId, head: &Response, len: Option<usize>) {
    let (len, date) = (len.map(|len| len.to_string()), http_date());
    let headers = head.headers.iter().map(|(name, value)| (*name, value.as_bytes()));
    let len = len.iter().map(|len| ("content-length", len.as_bytes()));
    http.begin_response(call, head.status, headers.chain(len).chain([("date", date.as_bytes())]));
}

/// Sends a streamed JSON response, one line per message, until the stream ends or the client disconnects.
async fn stream_response<H: ConnectionHandler>(
    context: &ThreadContext<H::Store>,
    conn: ConnId,
    call: CallId,
    head: Response,
    mut lines: Box<JsonStream<GatewayHost<H>>>,
) {
    // Returns the number of unsent bytes, or `None` if the client is gone.
    let append = |bytes: &[u8]| with_http(context, conn, |http| http.push_body(call, bytes));
    with_http(context, conn, |http| begin_response(http, call, &head, None));
    loop {
        context.wake();
        let next = poll_fn(|task| lines.poll_line(task));
        let line = match context.runtime.timeout(DISCONNECT_POLL_INTERVAL, next).await {
            Some(None) => break,
            Some(Some(line)) => line,
            None => String::new(),
        };
        let mut unsent = append(line.as_bytes());
        while unsent.is_some_and(|bytes| bytes > UNSENT_BYTES_MAX) {
            context.wake();
            context.runtime.sleep(BACKPRESSURE_POLL_INTERVAL).await;
            unsent = append(&[]);
        }
        if unsent.is_none() {
            break;
        }
    }
    with_http(context, conn, |http| http.end_response(call));
    context.wake();
}

/// Returns the current time in the format of the `Date` header.
fn http_date() -> String {
    jiff::fmt::strtime::format("%a, %d %b %Y %H:%M:%S GMT", jiff::Timestamp::now())
        .expect("a timestamp has all fields of the HTTP date format")
}
