//! Serves an HTTP/1.1 connection with `hyper`, and routes each request to the JSON gateway or to the other
//! endpoints. The routing functions are also used for requests that arrive over HTTP/2.
//!
//! A connection can use any stream that implements hyper's I/O traits. It stays on one thread, so nothing
//! needs to be `Send`. The caller enforces timeouts (see [`super::timeouts`]), because it owns the clock.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use engine::error::ApiError;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{HOST, HeaderName, HeaderValue, ORIGIN};
use hyper::rt::{Read, Write};
use hyper::server::conn::http1;
use hyper::service::service_fn;

use super::access::Access;
use super::endpoints::{Port, Probe, Reply, Request, Response};
use super::gateway::{self, Answer, Host, Lines};
use crate::grpc::{Page, Status};

/// Maximum size of the request line and headers, in bytes. A larger request gets a 431 response.
pub const HEAD_LEN_MAX: usize = 64 << 10;

/// The server behind the HTTP endpoints. It extends [`Probe`] with linearizable reads and the JSON gateway.
pub trait Node: Probe {
    /// The environment in which the JSON gateway runs.
    type Host: Host;

    /// Performs a linearizable read, subject to the server's request timeout.
    ///
    /// # Errors
    ///
    /// Returns the error of the read, such as a timeout or a leader change.
    fn linearizable_read(&self) -> impl Future<Output = Result<(), ApiError>>;

    /// Called for every response outside the JSON gateway, to update the health check metrics.
    fn on_answered(&self, _path: &str, _status: u16) {}

    /// Returns the maximum body size of a gateway request in bytes, or `None` if the gateway is disabled.
    fn gateway_len_max(&self) -> Option<usize>;

    /// Returns a handle to the environment of the JSON gateway.
    fn host(&self) -> Self::Host;
}

/// The progress of a request, which [`serve`] reports so that the caller can apply the right timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The request line and headers have arrived.
    Request,
    /// The request body is being read.
    Body,
    /// The request is complete and is waiting for its gRPC call, which may block indefinitely, for example on
    /// a lock.
    Call,
    /// A streamed JSON response is being sent. It lasts as long as the call does.
    Lines,
}

/// Serves one connection until it closes, and reports the progress of each request to `on_phase`.
///
/// If the client disconnects, its request is cancelled and gets no response.
///
/// # Errors
///
/// Returns an error if a request is malformed or the stream fails.
pub async fn serve<I, N>(io: I, port: &Port, node: &N, on_step: impl Fn(Step)) -> Result<(), hyper::Error>
where
    I: Read + Write + Unpin,
    N: Node,
{
    let service = service_fn(async |request| {
        on_step(Step::Request);
        let response = respond(request, port, node, &on_step).await;
        if matches!(response.body(), Answered::Lines(_)) {
            on_step(Step::Lines);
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

async fn respond<N: Node>(
    request: hyper::Request<Incoming>,
    port: &Port,
    node: &N,
    on_step: &impl Fn(Step),
) -> hyper::Response<Answered<N::Host>> {
    let (head, body) = request.into_parts();
    let header = |name: HeaderName| head.headers.get(name).and_then(|value| value.to_str().ok());
    let asked = Request {
        method: head.method.as_str(),
        path: head.uri.path(),
        query: head.uri.query().unwrap_or_default(),
        // An absolute URI in the request line takes precedence over the `Host` header.
        host: head.uri.authority().map(|host| host.as_str()).or_else(|| header(HOST)).unwrap_or_default(),
        origin: header(ORIGIN).unwrap_or_default(),
    };
    let Some((access, len_max)) = gateway_of(&asked, port, node.gateway_len_max()) else {
        return message(answer(&asked, port, node).await);
    };
    let header = |name| head.headers.get(name).map(|value: &HeaderValue| value.as_bytes());
    let body = async {
        on_step(Step::Body);
        let read = gateway::read(body, len_max).await;
        on_step(Step::Call);
        read
    };
    match call(&asked, access, header, body, &node.host()).await {
        Answer::Whole(response) => message(response),
        Answer::Lines(head, lines) => {
            let (head, _) = message::<N::Host>(head.with("connection", "close")).into_parts();
            hyper::Response::from_parts(head, Answered::Lines(lines))
        }
    }
}

/// Returns the access policy and the body size limit if the gateway is enabled and should handle this
/// request.
fn gateway_of<'a>(
    request: &Request<'_>,
    port: &'a Port,
    len_max: Option<usize>,
) -> Option<(&'a Access, usize)> {
    let Port::Client(access, _) = port else { return None };
    let is_gateways = request.method != "OPTIONS" && gateway::path_of(request.path).is_some();
    Some((access, len_max.filter(|_| is_gateways)?))
}

/// Applies the access policy to a gateway request and runs it. Used for both HTTP/1.1 and HTTP/2.
async fn call<'a, H: Host>(
    asked: &Request<'_>,
    access: &Access,
    header: impl Fn(&'static str) -> Option<&'a [u8]>,
    body: impl Future<Output = Result<Vec<u8>, Status>>,
    host: &H,
) -> Answer<H> {
    if let Err(response) = access.check_host(asked.host) {
        return Answer::Whole(response);
    }
    let cors = access.cors(asked.origin);
    let path = gateway::path_of(asked.path).expect("the caller checked that this is a gateway path");
    match gateway::answer(asked.method, path, header, body, host).await {
        Answer::Whole(response) => Answer::Whole(response.with_cors(cors)),
        Answer::Lines(head, lines) => Answer::Lines(head.with_cors(cors), lines),
    }
}

/// Handles a gateway request that arrived over HTTP/2. `len_max` is the maximum body size in bytes.
///
/// Returns `None` if the request is not for the gateway, or if `len_max` is `None` because the gateway is
/// disabled.
pub async fn call_by_page<H: Host>(
    page: &Page,
    body: Vec<u8>,
    port: &Port,
    len_max: Option<usize>,
    host: &H,
) -> Option<Answer<H>> {
    let asked = Request::of(page);
    let (access, len_max) = gateway_of(&asked, port, len_max)?;
    let header = |wanted| {
        let found = page.credentials.iter().find(|(name, _)| *name == wanted);
        found.map(|(_, value)| &value[..])
    };
    Some(call(&asked, access, header, async { gateway::checked(body, len_max) }, host).await)
}

/// Handles a request that is not for the gateway, performing a linearizable read if the endpoint needs one.
/// Used for both HTTP/1.1 and HTTP/2.
pub async fn answer(request: &Request<'_>, port: &Port, node: &impl Node) -> Response {
    let response = match port.respond(request, node) {
        Reply::Done(response) => response,
        Reply::NeedsRead(pending) => pending.resume(node.linearizable_read().await, node),
    };
    node.on_answered(request.path, response.status);
    response
}

fn message<H: Host>(response: Response) -> hyper::Response<Answered<H>> {
    let mut builder = hyper::Response::builder().status(response.status);
    for (name, value) in response.headers {
        builder = builder.header(name, &*value);
    }
    // The only header value that comes from the request is the origin, and it is echoed only if it equals an
    // entry of `--cors`.
    builder.body(Answered::Whole(Bytes::from(response.body))).expect("response headers are always valid")
}

/// A response body in the form that `hyper` needs.
enum Answered<H: Host> {
    /// A body that is available in full.
    Whole(Bytes),
    /// A streamed JSON response, sent one line at a time.
    Lines(Box<Lines<H>>),
}

impl<H: Host> Body for Answered<H> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let data = match &mut *self {
            Answered::Whole(data) => Some(std::mem::take(data)).filter(|data| !data.is_empty()),
            Answered::Lines(lines) => ready!(lines.poll_line(context)).map(Bytes::from),
        };
        Poll::Ready(data.map(|data| Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Answered::Whole(data) if data.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Answered::Whole(data) => SizeHint::with_exact(data.len() as u64),
            Answered::Lines(_) => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::access::Access;
    use crate::http::endpoints::Traffic;
    use crate::http::endpoints::tests::Fixed;
    use crate::http::io::{Rewind, Stream};
    use futures_io::{AsyncRead, AsyncWrite};
    use std::io;
    use std::pin::pin;
    use std::task::Waker;

    /// A client that sends fixed bytes, returns `Pending` for `pending_reads` further reads, and then closes
    /// the connection.
    pub struct Peer<'a> {
        sends: &'a [u8],
        received: Vec<u8>,
        patience: u32,
    }

    impl AsyncRead for Peer<'_> {
        fn poll_read(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: &mut [u8],
        ) -> Poll<io::Result<usize>> {
            if self.sends.is_empty() && self.patience > 0 {
                self.patience -= 1;
                return Poll::Pending;
            }
            Pin::new(&mut self.sends).poll_read(context, buffer)
        }
    }

    impl AsyncWrite for Peer<'_> {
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
    pub struct Nowhere;

    impl Host for Nowhere {
        type Connection = Peer<'static>;

        fn connect(&self) -> io::Result<Peer<'static>> {
            unreachable!("the gateway is disabled in these tests")
        }

        async fn in_background<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
            work()
        }
    }

    /// A linearizable read yields once and then fails as if the leader had changed.
    impl Node for Fixed {
        type Host = Nowhere;

        fn gateway_len_max(&self) -> Option<usize> {
            None
        }

        fn host(&self) -> Nowhere {
            Nowhere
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
        let mut peer = Peer { sends: rest.as_bytes(), received: Vec::new(), patience: 50 };
        let port = Port::Client(Access::default(), Traffic::Both);
        let node = Fixed::default();
        {
            let io = Rewind::new(Bytes::copy_from_slice(head.as_bytes()), Stream(&mut peer));
            let mut connection = pin!(serve(io, &port, &node, |_| ()));
            let mut context = Context::from_waker(Waker::noop());
            let done = (0..100).any(|_| connection.as_mut().poll(&mut context).is_ready());
            assert!(done, "the connection did not end");
        }
        let text = String::from_utf8(peer.received).unwrap();
        text.split_inclusive("\r\n").filter(|line| !line.starts_with("Date:")).collect()
    }

    #[test]
    fn request_split_between_replayed_and_new_bytes_is_served() {
        let get = "GET /livez?verbose HTTP/1.1\r\nHost: a\r\n\r\n";
        for at in 1..get.len() {
            let answer = exchange(&get[..at], &get[at..]);
            assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
            assert!(answer.ends_with("\r\n\r\n[+]serializable_read ok\nok\n"), "{answer}");
            assert!(answer.contains("Access-Control-Allow-Origin: *\r\n"), "{answer}");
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
        let answer = exchange("", &many.concat());
        let lines: Vec<&str> = answer.lines().filter(|line| line.starts_with("HTTP/")).collect();
        let expected = ["503 Service Unavailable", "405 Method Not Allowed", "404 Not Found", "200 OK"];
        assert_eq!(lines, expected.map(|status| format!("HTTP/1.1 {status}")));
        assert!(answer.contains("RANGE ERROR:etcdserver: leader changed"), "{answer}");
        assert_eq!(
            answer.matches("Method Not Allowed\n").count(),
            0,
            "a response to HEAD must have no body: {answer}"
        );
    }

    #[test]
    fn malformed_and_oversized_requests_are_rejected() {
        assert!(exchange("nonsense\r\n\r\n", "").starts_with("HTTP/1.1 400 Bad Request"));
        let long = format!("GET / HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(2 * HEAD_LEN_MAX));
        let answer = exchange(&long, "");
        assert!(answer.starts_with("HTTP/1.1 431"), "{answer}");
    }
}
