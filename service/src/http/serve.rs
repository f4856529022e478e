//! Serves an HTTP/1.1 connection with `hyper`, and the requests that arrive over HTTP/2. Each request is
//! charged to its client, and is passed to the router in that client's turn.
//!
//! A connection can use any stream that implements hyper's I/O traits. It stays on one thread, so nothing
//! needs to be `Send`. The caller enforces timeouts (see [`super::timeouts`]), because it owns the clock.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use engine::error::ApiError;
use engine::membership::join::{JoinRequest, JoinResponse};
use hyper::Version;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{ACCEPT_ENCODING, CONNECTION, EXPECT, HOST, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::rt::{Read, Write};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use net::grpc::{Code, HttpRequest, LocalCall, Status};

use super::access::Initiator;
use super::body::ResponseBody;
use super::charge::{RequestCall, WorkMeter, wait_for_turn};
use super::endpoints::{Port, Probe, Request, Response};
use super::gateway::{self, GatewayResponse, Host, websocket};
use super::io::Rewind;
use super::join::JoinRefusal;
use super::loopback::LoopbackPolicy;
use super::path;
use super::router::{self, Http2Body, RequestBody};
use super::status::StatusBackend;

/// Maximum size of the request line and headers, in bytes. A larger request gets a 431 response.
pub const HEAD_LEN_MAX: usize = 64 << 10;

/// The reason why the state of the server is not available to an endpoint. The response shows the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProbeError {
    /// The server is shutting down.
    #[error("{}", ApiError::Stopped)]
    Stopped,
    /// The thread that owns the replica has not answered in time.
    #[error("the replica thread does not respond; check the member's disk, CPU and memory")]
    Unresponsive,
}

/// The server behind the HTTP endpoints. It provides a [`Probe`], linearizable reads and the JSON gateway.
pub trait HttpBackend {
    /// The environment in which the JSON gateway runs.
    type Host: Host;

    /// Returns the state of the server for one request to `path`. This may wait for another thread.
    ///
    /// # Errors
    ///
    /// Fails if the server is stopping, or if that thread does not answer in time.
    fn probe(&self, path: &str) -> impl Future<Output = Result<impl Probe, ProbeError>>;

    /// Performs a linearizable read for a health check, which must end within the server's request timeout.
    ///
    /// # Errors
    ///
    /// Returns the error of the read, such as a timeout or a leader change.
    fn linearizable_read(&self) -> impl Future<Output = Result<(), ApiError>>;

    /// Passes a request that has arrived on the peer port to the replica.
    ///
    /// # Errors
    ///
    /// Fails if the sender may not join, or if the replica cannot be asked.
    fn join(&self, _request: &JoinRequest) -> Result<JoinResponse, JoinRefusal> {
        Err(JoinRefusal::Unavailable)
    }

    /// Called for every response outside the JSON gateway, to update the health check metrics.
    fn on_response(&self, _path: &str, _status: u16) {}

    /// Returns the maximum body size of a gateway request in bytes, or `None` if the gateway is disabled.
    fn gateway_len_max(&self) -> Option<usize>;

    /// Returns the rule for host names, if the connection comes from a loopback address and has no TLS. Such a
    /// connection carries HTTP requests only over HTTP/1.
    fn loopback_policy(&self) -> Option<&LoopbackPolicy> {
        None
    }

    /// Returns a handle to the environment of the JSON gateway.
    fn host(&self) -> Self::Host;

    /// Returns the member as the status endpoints see it.
    fn status(&self) -> &impl StatusBackend;
}

/// The progress of a request, which [`serve`] reports so that the caller can apply the right timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestPhase {
    /// The request line and headers have arrived.
    Headers,
    /// The request body, or a large message of a WebSocket, is being read. This is reported again after progress.
    Body,
    /// The request is waiting for its gRPC call. That call may block
    /// indefinitely, for example on a lock.
    Call,
    /// A streamed JSON response is being sent, or the connection is a WebSocket. It lasts as long as the call does.
    Streaming,
    /// An unused request body has been discarded, or a streamed response has produced its last line.
    Responding,
}

/// Serves one connection until it closes, and reports the progress of each request to `on_phase`.
///
/// If the client disconnects, its request is cancelled and gets no response.
///
/// # Errors
///
/// Returns an error if a request is malformed, its response is withheld, or the stream fails.
pub async fn serve<I, N>(
    io: I,
    port: &Port,
    backend: &N,
    on_phase: impl Fn(RequestPhase) + 'static,
) -> io::Result<()>
where
    I: Read + Write + Unpin,
    N: HttpBackend,
{
    let on_phase: Rc<dyn Fn(RequestPhase)> = Rc::new(on_phase);
    let upgrade = Cell::new(None);
    let service = service_fn(async |request| {
        on_phase(RequestPhase::Headers);
        respond(request, port, backend, &on_phase, &upgrade).await
    });
    let mut connection = http1::Builder::new()
        .header_read_timeout(None)
        .max_buf_size(HEAD_LEN_MAX)
        .title_case_headers(true)
        .serve_connection(io, service);
    (&mut connection).await.map_err(io::Error::other)?;
    let Some((upgrade, len_max)) = upgrade.take() else { return Ok(()) };
    let http1::Parts { io, read_buf, .. } = connection.into_parts();
    // The box keeps the state of a WebSocket out of every other connection.
    Box::pin(websocket::serve(Rewind::new(read_buf, io), upgrade, len_max, &backend.host(), &*on_phase)).await
}

/// Responds to one request. If it opens a WebSocket, `upgrade` receives the accepted handshake and the maximum
/// size of a message in bytes. An error closes the connection without a response.
async fn respond<N: HttpBackend>(
    request: hyper::Request<Incoming>,
    port: &Port,
    backend: &N,
    on_phase: &Rc<dyn Fn(RequestPhase)>,
    upgrade: &Cell<Option<(websocket::Upgrade, usize)>>,
) -> io::Result<hyper::Response<HttpBody<N::Host>>> {
    let (head, incoming) = request.into_parts();
    let call = match RequestCall::admit(&backend.host(), head.uri.path(), head_len(&head), 0).await {
        Ok(call) => call,
        Err(status) => return Ok(closing_response(gateway::call_error_response(&status), head.version)),
    };
    if let Err(response) = check_head(&head) {
        return Ok(closing_response(response, head.version));
    }
    let header = |name: HeaderName| head.headers.get(name).and_then(|value| value.to_str().ok());
    let request = Request {
        method: head.method.as_str(),
        path: head.uri.path(),
        query: head.uri.query().unwrap_or_default(),
        // An absolute URI in the request line takes precedence over the `Host` header.
        host: head.uri.authority().map(|host| host.as_str()).or_else(|| header(HOST)).unwrap_or_default(),
        initiator: Initiator::from_headers(&head.headers),
        accept_encoding: header(ACCEPT_ENCODING).unwrap_or_default(),
    };
    let admitted = backend.loopback_policy().map_or(Ok(()), |policy| policy.check(&request, port));
    if admitted.is_ok()
        && websocket::is_requested(&head.headers)
        && let Some((access, len_max)) = router::gateway_access(&request, port, backend.gateway_len_max())
    {
        let request = Request { path: &path::decode(request.path), ..request };
        let response = websocket::accept(&request, &head, access).map(|(response, accepted)| {
            upgrade.set(Some((accepted, len_max)));
            on_phase(RequestPhase::Streaming);
            response
        });
        return Ok(to_hyper_response(response.unwrap_or_else(|rejection| rejection)));
    }
    let is_withheld = head.version == Version::HTTP_11 && head.headers.contains_key(EXPECT);
    let mut body =
        Http1Body { incoming, on_phase: &**on_phase, is_skippable: !is_withheld, has_ended: false };
    let header = |name| head.headers.get(name).map(|value: &HeaderValue| value.as_bytes());
    let response = match admitted {
        Ok(()) => router::respond(&call, &request, header, &mut body, port, backend).await,
        Err(rejection) => GatewayResponse::Complete(rejection),
    };
    let is_reusable = body.skip_rest(&call).await;
    let (response, parts) =
        ResponseBody::split(call.finish(response)).ok_or(io::ErrorKind::ConnectionAborted)?;
    let is_streamed = parts.remaining_len().is_none();
    let body = HttpBody { parts, on_phase: is_streamed.then(|| Rc::clone(on_phase)) };
    let mut response = to_hyper_response::<N::Host>(response).map(|_| body);
    if is_streamed {
        on_phase(RequestPhase::Streaming);
        // HTTP/1.0 has no chunks, so its stream ends with the connection. This keeps `hyper` from promising otherwise.
        *response.version_mut() = head.version;
    }
    if !is_reusable {
        close_after(&mut response, head.version);
    }
    Ok(response)
}

/// Responds to a request that arrived over HTTP/2, whose body has been moved to `body`.
pub async fn respond_http2<N: HttpBackend>(
    request: &HttpRequest,
    body: Vec<u8>,
    port: &Port,
    backend: &N,
) -> GatewayResponse<N::Host> {
    // The headers are charged to the connection, but the router may copy the target.
    let call =
        match RequestCall::admit(&backend.host(), &request.target, request.target.len(), body.capacity())
            .await
        {
            Ok(call) => call,
            Err(status) => return GatewayResponse::Complete(gateway::call_error_response(&status)),
        };
    let header = |name| request.header(name);
    let mut body = Http2Body { text: body, request: &call };
    let response =
        router::respond(&call, &Request::from_http2(request), header, &mut body, port, backend).await;
    call.finish(response)
}

/// Returns the approximate length of the request line and the headers, in bytes.
fn head_len(head: &Parts) -> usize {
    let target_len = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
    target_len + head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum::<usize>()
}

/// Applies the rules of HTTP/1.1 that Go's server enforces and `hyper` does not. The error is the response to send.
fn check_head(head: &Parts) -> Result<(), Response> {
    let bad_request = |text| Err(Response::new(400, text).with("content-type", "text/plain; charset=utf-8"));
    let is_unsupported =
        |expectation: &HeaderValue| !expectation.as_bytes().eq_ignore_ascii_case(b"100-continue");
    match head.headers.get_all(HOST).iter().count() {
        0 if head.version == Version::HTTP_11 => bad_request("400 Bad Request: missing required Host header"),
        2.. => bad_request("400 Bad Request"),
        _ if head.headers.get(EXPECT).is_some_and(is_unsupported) => Err(Response::new(417, "")),
        _ => Ok(()),
    }
}

/// The body of an HTTP/1 request. The connection can serve another request only after all of it has been received.
struct Http1Body<'a> {
    incoming: Incoming,
    on_phase: &'a dyn Fn(RequestPhase),
    /// Whether the rest of the body can be received. That is not so while the client waits for `100 Continue`, or
    /// after invalid framing.
    is_skippable: bool,
    has_ended: bool,
}

impl RequestBody for Http1Body<'_> {
    async fn read(&mut self, len_max: usize, call: &LocalCall) -> Result<Vec<u8>, Status> {
        let read = gateway::read_body(&mut self.incoming, len_max, call, self.on_phase).await;
        (self.on_phase)(RequestPhase::Call);
        self.has_ended = read.is_ok();
        self.is_skippable = !matches!(&read, Err(status) if status.code == Code::InvalidArgument);
        read
    }

    async fn read_small(&mut self, len_max: usize, call: &RequestCall) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        let append = |data: &[u8]| {
            let fits = text.len() + data.len() <= len_max;
            text.extend_from_slice(if fits { data } else { &[] });
            fits
        };
        self.receive(call, append).await;
        self.has_ended.then_some(text)
    }
}

impl Http1Body<'_> {
    /// Passes the chunks of the body to `consume`, until the body ends or fails, or `consume` returns
    /// `false`.
    async fn receive(&mut self, call: &RequestCall, mut consume: impl FnMut(&[u8]) -> bool) {
        let (mut work, mut has_waited) = (WorkMeter::default(), false);
        while !self.has_ended && wait_for_turn(call.local()).await.is_ok() {
            let next = poll_fn(|context| {
                let next = Pin::new(&mut self.incoming).poll_frame(context);
                // A client that has sent its whole body may have closed its side, which this phase does not
                // allow.
                if next.is_pending() && !has_waited {
                    has_waited = true;
                    (self.on_phase)(RequestPhase::Body);
                }
                next
            });
            let frame = next.await.transpose();
            self.is_skippable = frame.is_ok();
            let Ok(frame) = frame else { break };
            let data = frame.map(|frame| frame.into_data().unwrap_or_default());
            work.add_received(call.local(), data.as_ref().map_or(0, Bytes::len));
            if data.as_ref().is_some_and(|data| !consume(data)) {
                break;
            }
            self.has_ended = data.is_none() || self.incoming.is_end_stream();
        }
        (self.on_phase)(RequestPhase::Responding);
    }

    /// Receives and discards what is left of the body, and returns whether the connection can be reused.
    ///
    /// Closing the connection instead would reset it while the client is still sending, and most clients then report
    /// that failure in place of the response.
    async fn skip_rest(&mut self, call: &RequestCall) -> bool {
        self.has_ended |= self.incoming.is_end_stream();
        if self.is_skippable && !self.has_ended {
            self.receive(call, |_| true).await;
        }
        self.has_ended
    }
}

/// Converts a response after which the connection is closed. `version` is that of the request.
fn closing_response<H: Host>(response: Response, version: Version) -> hyper::Response<HttpBody<H>> {
    let mut response = to_hyper_response(response);
    close_after(&mut response, version);
    response
}

/// Makes `hyper` close the connection after `response`. `version` is that of the request.
fn close_after<B>(response: &mut hyper::Response<B>, version: Version) {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    *response.version_mut() = version;
}

fn to_hyper_response<H: Host>(response: Response) -> hyper::Response<HttpBody<H>> {
    let mut builder = hyper::Response::builder().status(response.status);
    for (name, value) in response.headers {
        builder = builder.header(name, &*value);
    }
    // Two header values come from the request. The origin is echoed only if it matches an entry of `--cors`,
    // and the target of a redirect is escaped.
    let body = HttpBody { parts: ResponseBody::small(response.body), on_phase: None };
    builder.body(body).expect("response headers are always valid")
}

/// A response body in the form that `hyper` needs.
struct HttpBody<H: Host> {
    parts: ResponseBody<H>,
    /// Learns of the end of a streamed response.
    on_phase: Option<Rc<dyn Fn(RequestPhase)>>,
}

impl<H: Host> Body for HttpBody<H> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let part = ready!(self.parts.poll_part(context)?);
        if let (None, Some(on_phase)) = (&part, &self.on_phase) {
            on_phase(RequestPhase::Responding);
        }
        Poll::Ready(part.map(|part| Ok(Frame::data(Bytes::from(part)))))
    }

    fn is_end_stream(&self) -> bool {
        self.parts.remaining_len() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        self.parts.remaining_len().map_or_else(SizeHint::default, |len| SizeHint::with_exact(len as u64))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::http::access::AccessPolicy;
    use crate::http::endpoints::Traffic;
    use crate::http::endpoints::tests::FakeProbe;
    use crate::http::io::{Rewind, Stream};
    use crate::http::status::tests::FakeStatus;
    use futures_io::{AsyncRead, AsyncWrite};
    use net::grpc::local::LocalServer;
    use std::cell::RefCell;
    use std::io;
    use std::pin::pin;
    use std::task::Waker;

    /// A client that sends fixed bytes, returns `Pending` for `pending_reads` further reads, and then closes
    /// the connection.
    pub(crate) struct FakeClient<'a> {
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

    thread_local! {
        /// The server's ends of the calls of [`NoGateway`].
        static CALLS: RefCell<Vec<LocalServer>> = const { RefCell::new(Vec::new()) };
    }

    /// The host of tests that run without the gateway. Its calls are never answered.
    #[derive(Clone)]
    pub(crate) struct NoGateway;

    impl Host for NoGateway {
        type Thread = ();

        fn call_local(&self, path: &str, metadata: net::grpc::Metadata) -> Result<LocalCall, Status> {
            let method = net::grpc::metadata::lookup_path(path, crate::route::lookup)?;
            let now = std::time::Instant::now();
            let (server, call) = LocalServer::open(now, method, metadata, 0, Rc::default(), Rc::default(), 0);
            CALLS.with_borrow_mut(|calls| calls.push(server));
            Ok(call)
        }

        fn open_request(&self) -> LocalCall {
            let (server, call) = LocalServer::for_charges(Rc::default(), Rc::default(), 0);
            CALLS.with_borrow_mut(|calls| calls.push(server));
            call
        }

        async fn wait_for_thread(&self, _: &LocalCall) {}

        async fn run_on<T: Send + 'static>(&self, (): (), work: impl FnOnce() -> T + Send + 'static) -> T {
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

        fn status(&self) -> &impl StatusBackend {
            &FakeStatus
        }

        async fn probe(&self, _: &str) -> Result<impl Probe, ProbeError> {
            Ok(self.clone())
        }

        async fn linearizable_read(&self) -> Result<(), ApiError> {
            let mut has_yielded = false;
            poll_fn(|context| {
                context.waker().wake_by_ref();
                if has_yielded {
                    return Poll::Ready(());
                }
                has_yielded = true;
                Poll::Pending
            })
            .await;
            Err(ApiError::LeaderChanged)
        }
    }

    /// Sends `head` as already-read bytes and `rest` through the stream. Returns the server's output without
    /// `Date` headers.
    fn exchange(head: &str, rest: &str) -> String {
        exchange_on(&Port::Client(AccessPolicy::default(), Traffic::Both), head, rest)
    }

    /// Works like [`exchange`] on the given `port`.
    pub(crate) fn exchange_on(port: &Port, head: &str, rest: &str) -> String {
        let mut client = FakeClient { sends: rest.as_bytes(), received: Vec::new(), pending_reads: 50 };
        let backend = FakeProbe::default();
        {
            let io = Rewind::new(Bytes::copy_from_slice(head.as_bytes()), Stream(&mut client));
            let mut connection = pin!(serve(io, port, &backend, |_| ()));
            let mut context = Context::from_waker(Waker::noop());
            let done = (0..100).any(|_| {
                CALLS.with_borrow_mut(|calls| calls.iter_mut().for_each(|call| call.begin_turn(i64::MAX)));
                connection.as_mut().poll(&mut context).is_ready()
            });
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
    fn connection_is_reused_after_a_body_that_no_endpoint_reads() {
        let len = 2 * HEAD_LEN_MAX;
        let post = format!("POST /nope HTTP/1.1\r\nHost: a\r\nContent-Length: {len}\r\n\r\n");
        let output = exchange(&post, &("x".repeat(len) + "GET /version HTTP/1.1\r\nHost: a\r\n\r\n"));
        assert!(output.starts_with("HTTP/1.1 404") && output.contains("HTTP/1.1 200"), "{output}");
    }

    #[test]
    fn malformed_and_oversized_requests_are_rejected() {
        assert!(exchange("nonsense\r\n\r\n", "").starts_with("HTTP/1.1 400 Bad Request"));
        let long = format!("GET / HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(2 * HEAD_LEN_MAX));
        let output = exchange(&long, "");
        assert!(output.starts_with("HTTP/1.1 431"), "{output}");
    }
}
