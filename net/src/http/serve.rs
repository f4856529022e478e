//! Serves an HTTP/1.1 connection with `hyper`, and routes each request to the JSON gateway or to the other
//! endpoints. The routing functions are also used for requests that arrive over HTTP/2.
//!
//! A connection can use any stream that implements hyper's I/O traits. It stays on one thread, so nothing
//! needs to be `Send`. The caller enforces timeouts (see [`super::timeouts`]), because it owns the clock.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use engine::error::ApiError;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{HOST, HeaderName, HeaderValue, ORIGIN};
use hyper::rt::{Read, Write};
use hyper::server::conn::http1;
use hyper::service::service_fn;

use super::access::AccessPolicy;
use super::endpoints::{Port, Probe, Reply, Request, Response};
use super::gateway::{self, GatewayResponse, Host, JsonStream};
use crate::grpc::{HttpRequest, LocalCall, Status};

/// Maximum size of the request line and headers, in bytes. A larger request gets a 431 response.
pub const HEAD_LEN_MAX: usize = 64 << 10;

/// A response body is passed to `hyper` in parts of this many bytes. The rest stays charged to its call.
const BODY_PART_LEN: usize = 64 << 10;

/// The server behind the HTTP endpoints. It provides a [`Probe`], linearizable reads and the JSON gateway.
pub trait HttpBackend {
    /// The environment in which the JSON gateway runs.
    type Host: Host;

    /// Returns the state of the server for one request to `path`, or `None` if the server is stopping. This
    /// may wait for another thread.
    fn probe(&self, path: &str) -> impl Future<Output = Option<impl Probe>>;

    /// Performs a linearizable read, subject to the server's request timeout.
    ///
    /// # Errors
    ///
    /// Returns the error of the read, such as a timeout or a leader change.
    fn linearizable_read(&self) -> impl Future<Output = Result<(), ApiError>>;

    /// Called for every response outside the JSON gateway, to update the health check metrics.
    fn on_response(&self, _path: &str, _status: u16) {}

    /// Returns the maximum body size of a gateway request in bytes, or `None` if the gateway is disabled.
    fn gateway_len_max(&self) -> Option<usize>;

    /// Returns a handle to the environment of the JSON gateway.
    fn host(&self) -> Self::Host;
}

/// The progress of a request, which [`serve`] reports so that the caller can apply the right timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestPhase {
    /// The request line and headers have arrived.
    Headers,
    /// The request body is being read.
    Body,
    /// The request is complete and is waiting for its gRPC call, which may block indefinitely, for example on
    /// a lock.
    Call,
    /// A streamed JSON response is being sent. It lasts as long as the call does.
    Streaming,
}

/// Serves one connection until it closes, and reports the progress of each request to `on_phase`.
///
/// If the client disconnects, its request is cancelled and gets no response.
///
/// # Errors
///
/// Returns an error if a request is malformed or the stream fails.
pub async fn serve<I, N>(
    io: I,
    port: &Port,
    backend: &N,
    on_phase: impl Fn(RequestPhase),
) -> Result<(), hyper::Error>
where
    I: Read + Write + Unpin,
    N: HttpBackend,
{
    let service = service_fn(async |request| {
        on_phase(RequestPhase::Headers);
        let response = respond(request, port, backend, &on_phase).await;
        if matches!(response.body(), HttpBody::Streamed { .. }) {
            on_phase(RequestPhase::Streaming);
        }
        Ok::<_, Infallible>(response)
    });
    http1::Builder::new()
        .header_read_timeout(None)
        .max_buf_size(HEAD_LEN_MAX)
        .title_case_headers(true)
        .serve_connection(io, service)
        .await
}

async fn respond<N: HttpBackend>(
    request: hyper::Request<Incoming>,
    port: &Port,
    backend: &N,
    on_phase: &impl Fn(RequestPhase),
) -> hyper::Response<HttpBody<N::Host>> {
    let (head, body) = request.into_parts();
    let header = |name: HeaderName| head.headers.get(name).and_then(|value| value.to_str().ok());
    let request = Request {
        method: head.method.as_str(),
        path: head.uri.path(),
        query: head.uri.query().unwrap_or_default(),
        // An absolute URI in the request line takes precedence over the `Host` header.
        host: head.uri.authority().map(|host| host.as_str()).or_else(|| header(HOST)).unwrap_or_default(),
        origin: header(ORIGIN).unwrap_or_default(),
    };
    let Some((access, len_max)) = gateway_access(&request, port, backend.gateway_len_max()) else {
        return to_hyper_response(call_endpoint(&request, port, backend).await);
    };
    let header = |name| head.headers.get(name).map(|value: &HeaderValue| value.as_bytes());
    let body = async |call: &LocalCall| {
        on_phase(RequestPhase::Body);
        let read = gateway::read_body(body, len_max, call).await;
        on_phase(RequestPhase::Call);
        read
    };
    match call_gateway(&request, access, header, body, &backend.host()).await {
        GatewayResponse::Complete(response) => to_hyper_response(response),
        GatewayResponse::Large(mut response, call) => {
            let text = std::mem::take(&mut response.body).into_bytes();
            let (head, _) = to_hyper_response::<N::Host>(response).into_parts();
            let left = text.len();
            call.store(text);
            hyper::Response::from_parts(head, HttpBody::Large { call, left })
        }
        GatewayResponse::Streamed(head, lines) => {
            let (head, _) = to_hyper_response::<N::Host>(head.with("connection", "close")).into_parts();
            hyper::Response::from_parts(head, HttpBody::Streamed { lines, left: 0 })
        }
    }
}

/// Returns the access policy and the body size limit if the gateway is enabled and should handle this
/// request.
fn gateway_access<'a>(
    request: &Request<'_>,
    port: &'a Port,
    len_max: Option<usize>,
) -> Option<(&'a AccessPolicy, usize)> {
    let Port::Client(access, _) = port else { return None };
    let is_gateway_request = request.method != "OPTIONS" && gateway::path_of(request.path).is_some();
    Some((access, len_max.filter(|_| is_gateway_request)?))
}

/// Applies the access policy to a gateway request and runs it. Used for both HTTP/1.1 and HTTP/2.
async fn call_gateway<'a, H: Host>(
    request: &Request<'_>,
    access: &AccessPolicy,
    header: impl Fn(&'static str) -> Option<&'a [u8]>,
    body: impl AsyncFnOnce(&LocalCall) -> Result<Vec<u8>, Status>,
    host: &H,
) -> GatewayResponse<H> {
    if let Err(response) = access.check_host(request.host) {
        return GatewayResponse::Complete(response);
    }
    let cors = access.cors(request.origin);
    let path = gateway::path_of(request.path).expect("the caller checked that this is a gateway path");
    match gateway::respond(request.method, path, header, body, host).await {
        GatewayResponse::Complete(response) => GatewayResponse::Complete(response.with_cors(cors)),
        GatewayResponse::Large(response, call) => GatewayResponse::Large(response.with_cors(cors), call),
        GatewayResponse::Streamed(head, lines) => GatewayResponse::Streamed(head.with_cors(cors), lines),
    }
}

/// Handles a gateway request that arrived over HTTP/2. `len_max` is the maximum body size in bytes.
///
/// Returns `None` if the request is not for the gateway, or if `len_max` is `None` because the gateway is
/// disabled.
pub async fn call_gateway_http2<H: Host>(
    http_request: &HttpRequest,
    body: Vec<u8>,
    port: &Port,
    len_max: Option<usize>,
    host: &H,
) -> Option<GatewayResponse<H>> {
    let request = Request::from_http2(http_request);
    let (access, len_max) = gateway_access(&request, port, len_max)?;
    let header = |header_name| {
        let found = http_request.forwarded_headers.iter().find(|(name, _)| *name == header_name);
        found.map(|(_, value)| &value[..])
    };
    let body = async |_: &LocalCall| gateway::check_body_len(body, len_max);
    Some(call_gateway(&request, access, header, body, host).await)
}

/// Handles a request that is not for the gateway, performing a linearizable read if the endpoint needs one.
/// Used for both HTTP/1.1 and HTTP/2.
pub async fn call_endpoint(request: &Request<'_>, port: &Port, backend: &impl HttpBackend) -> Response {
    let response = match backend.probe(request.path).await {
        None => Response::text(503, &ApiError::Stopped.to_string()),
        Some(probe) => match port.respond(request, &probe) {
            Reply::Done(response) => response,
            Reply::NeedsRead(pending) => pending.resume(backend.linearizable_read().await, &probe),
        },
    };
    backend.on_response(request.path, response.status);
    response
}

fn to_hyper_response<H: Host>(response: Response) -> hyper::Response<HttpBody<H>> {
    let mut builder = hyper::Response::builder().status(response.status);
    for (name, value) in response.headers {
        builder = builder.header(name, &*value);
    }
    // The only header value that comes from the request is the origin, and it is echoed only if it equals an
    // entry of `--cors`.
    builder.body(HttpBody::Complete(Bytes::from(response.body))).expect("response headers are always valid")
}

/// A response body in the form that `hyper` needs.
enum HttpBody<H: Host> {
    /// A body that is available in full.
    Complete(Bytes),
    /// A large JSON response, of which `left` bytes are still stored in its call.
    Large { call: LocalCall, left: usize },
    /// A streamed JSON response, sent one line at a time. `left` bytes of a long line are stored in its call.
    Streamed { lines: Box<JsonStream<H>>, left: usize },
}

/// Takes the next part of the `left` bytes that are stored in `call`. If the call has been evicted, the error
/// makes `hyper` close the connection, so that the client cannot mistake the response for a complete one.
fn take_part(call: &LocalCall, left: &mut usize) -> io::Result<Bytes> {
    let part = call.take_stored(BODY_PART_LEN).map_err(|status| io::Error::other(status.message))?;
    *left -= part.len();
    Ok(Bytes::from(part))
}

impl<H: Host> Body for HttpBody<H> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let data = match &mut *self {
            HttpBody::Complete(data) => Some(std::mem::take(data)).filter(|data| !data.is_empty()),
            HttpBody::Large { left: 0, .. } => None,
            HttpBody::Large { call, left } => Some(take_part(call, left)?),
            HttpBody::Streamed { lines, left: left @ 1.. } => Some(take_part(lines.call(), left)?),
            HttpBody::Streamed { lines, left } => match ready!(lines.poll_line(context)) {
                Some(line) if line.len() > BODY_PART_LEN => {
                    *left = line.len();
                    lines.call().store(line.into_bytes());
                    Some(take_part(lines.call(), left)?)
                }
                line => line.map(Bytes::from),
            },
        };
        Poll::Ready(data.map(|data| Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, HttpBody::Complete(data) if data.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            HttpBody::Complete(data) => SizeHint::with_exact(data.len() as u64),
            HttpBody::Large { left, .. } => SizeHint::with_exact(*left as u64),
            HttpBody::Streamed { .. } => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::access::AccessPolicy;
    use crate::http::endpoints::Traffic;
    use crate::http::endpoints::tests::FakeProbe;
    use crate::http::io::{Rewind, Stream};
    use futures_io::{AsyncRead, AsyncWrite};
    use std::io;
    use std::pin::pin;
    use std::task::Waker;

    /// A client that sends fixed bytes, returns `Pending` for `pending_reads` further reads, and then closes
    /// the connection.
    pub struct FakeClient<'a> {
        sends: &'a [u8],
        received: Vec<u8>,
        pending_reads: u32,
    }

    impl AsyncRead for FakeClient<'_> {
        fn poll_read(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: &mut [u8],
        ) -> Poll<io::Result<usize>> {
            if self.sends.is_empty() && self.pending_reads > 0 {
                self.pending_reads -= 1;
                return Poll::Pending;
            }
            Pin::new(&mut self.sends).poll_read(context, buffer)
        }
    }

    impl AsyncWrite for FakeClient<'_> {
        fn poll_write(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            Pin::new(&mut self.received).poll_write(context, bytes)
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// A placeholder host for tests that run without the gateway.
    #[derive(Clone)]
    pub struct NoGateway;

    impl Host for NoGateway {
        fn call_local(&self, _: &str, _: crate::service::LocalCaller) -> Result<LocalCall, Status> {
            unreachable!("the gateway is disabled in these tests")
        }

        async fn in_background<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
            work()
        }
    }

    /// A linearizable read yields once and then fails as if the leader had changed.
    impl HttpBackend for FakeProbe {
        type Host = NoGateway;

        fn gateway_len_max(&self) -> Option<usize> {
            None
        }

        fn host(&self) -> NoGateway {
            NoGateway
        }

        async fn probe(&self, _: &str) -> Option<impl Probe> {
            Some(self.clone())
        }

        async fn linearizable_read(&self) -> Result<(), ApiError> {
            let mut has_yielded = false;
            std::future::poll_fn(|context| {
                context.waker().wake_by_ref();
                if std::mem::replace(&mut has_yielded, true) { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            Err(ApiError::LeaderChanged)
        }
    }

    /// Sends `head` as already-read bytes and `rest` through the stream. Returns the server's output without
    /// `Date` headers.
    fn exchange(head: &str, rest: &str) -> String {
        let mut client = FakeClient { sends: rest.as_bytes(), received: Vec::new(), pending_reads: 50 };
        let port = Port::Client(AccessPolicy::default(), Traffic::Both);
        let backend = FakeProbe::default();
        {
            let io = Rewind::new(Bytes::copy_from_slice(head.as_bytes()), Stream(&mut client));
            let mut connection = pin!(serve(io, &port, &backend, |_| ()));
            let mut context = Context::from_waker(Waker::noop());
            let done = (0..100).any(|_| connection.as_mut().poll(&mut context).is_ready());
            assert!(done, "the connection did not end");
        }
        let text = String::from_utf8(client.received).unwrap();
        text.split_inclusive("\r\n").filter(|line| !line.starts_with("Date:")).collect()
    }

    #[test]
    fn request_split_between_replayed_and_new_bytes_is_served() {
        let get = "GET /livez?verbose HTTP/1.1\r\nHost: a\r\n\r\n";
        for at in 1..get.len() {
            let output = exchange(&get[..at], &get[at..]);
            assert!(output.starts_with("HTTP/1.1 200 OK\r\n"), "{output}");
            assert!(output.ends_with("\r\n\r\n[+]serializable_read ok\nok\n"), "{output}");
            assert!(output.contains("Access-Control-Allow-Origin: *\r\n"), "{output}");
        }
    }

    #[test]
    fn connection_serves_pipelined_requests_and_waits_for_reads() {
        let many = [
            "GET /health HTTP/1.1\r\nHost: a\r\n\r\n",
            "HEAD /version HTTP/1.1\r\nHost: a\r\n\r\n",
            "POST /nope HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc",
            "GET /version HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n",
        ];
        let output = exchange("", &many.concat());
        let lines: Vec<&str> = output.lines().filter(|line| line.starts_with("HTTP/")).collect();
        let expected = ["503 Service Unavailable", "405 Method Not Allowed", "404 Not Found", "200 OK"];
        assert_eq!(lines, expected.map(|status| format!("HTTP/1.1 {status}")));
        assert!(output.contains("RANGE ERROR:etcdserver: leader changed"), "{output}");
        assert_eq!(
            output.matches("Method Not Allowed\n").count(),
            0,
            "a response to HEAD must have no body: {output}"
        );
    }

    #[test]
    fn malformed_and_oversized_requests_are_rejected() {
        assert!(exchange("nonsense\r\n\r\n", "").starts_with("HTTP/1.1 400 Bad Request"));
        let long = format!("GET / HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(2 * HEAD_LEN_MAX));
        let output = exchange(&long, "");
        assert!(output.starts_with("HTTP/1.1 431"), "{output}");
    }
}
