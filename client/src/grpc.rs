//! gRPC calls to an etcd cluster.
//!
//! There is no generated service code. A call is identified by its path, such as `/etcdserverpb.KV/Range`,
//! and tonic encodes and decodes the prost types of `net::pb`.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use http_body_util::BodyExt;
use hyper::Uri;
use hyper::client::conn::http2;
use hyper::header::{HeaderValue, USER_AGENT};
use hyper::http::uri::PathAndQuery;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use net::pb::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
};
use prost::Message;
use tonic::Streaming;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::metadata::AsciiMetadataValue;
use tonic_prost::ProstCodec;

use crate::activity::Activity;
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::runtime::with_timeout;
use crate::transport::{self, TlsConfig};

/// The shortest time between two pings, which is also that of etcd's client. etcd closes connections that ping
/// more often than `--grpc-keepalive-min-time`, which defaults to 5 seconds.
const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);

/// The bytes that the server may send on a stream before the caller reads them.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;

/// The flow-control window of a connection. The `h2` crate also derives from it how many small frames it buffers
/// before it closes the connection. This size lets a whole stream window of the smallest watch responses wait for
/// a caller that is busy. The windows of the streams still bound the memory.
const CONNECTION_WINDOW_BYTES: u32 = 32 * STREAM_WINDOW_BYTES;

/// The user name and password of an etcd user.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The user name.
    pub user: String,
    /// The password. It is omitted from the `Debug` output.
    pub password: String,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

/// An authentication token that was obtained elsewhere, such as a JWT. It is omitted from the `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct AuthToken(pub String);

impl std::fmt::Debug for AuthToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("AuthToken").finish_non_exhaustive()
    }
}

/// A client for one cluster.
///
/// The client holds only settings: each call opens its own connection and authenticates again. To make
/// many calls, or to address one particular member, use [`Client::connect`].
#[derive(Clone, Debug)]
pub struct Client {
    /// The members of the cluster, in the order in which they are tried.
    pub endpoints: Vec<Endpoint>,
    /// The TLS configuration. It is required for secure endpoints and ignored for the others.
    pub tls: Option<TlsConfig>,
    /// The user to authenticate as, if any.
    pub credentials: Option<Credentials>,
    /// The token with which new connections start, instead of authenticating. If the server rejects it, the
    /// connection falls back on `credentials`.
    pub token: Option<AuthToken>,
    /// The time allowed for a call on one endpoint, including connecting and authenticating. On an open
    /// [`Connection`], it is instead the time for which the server may send nothing.
    pub request_timeout: Duration,
    /// The time allowed for connecting, and again for the TLS handshake. `None` uses `request_timeout`.
    pub dial_timeout: Option<Duration>,
    /// The time without a frame from the server after which a connection with an open call is checked with a
    /// ping. A value below 10 seconds counts as 10 seconds.
    pub keepalive_time: Duration,
    /// The time allowed for the response to a ping. `None` uses `request_timeout`.
    pub keepalive_timeout: Option<Duration>,
    /// The maximum size of one response message, in bytes.
    pub response_bytes_max: usize,
    /// The name that identifies the gRPC calls in `kontiki top` and on the status page. It must be printable ASCII.
    pub user_agent: &'static str,
}

impl Client {
    /// The user agent of a client that has no more specific name.
    pub const DEFAULT_USER_AGENT: &str = concat!("kontiki/", env!("CARGO_PKG_VERSION"));

    /// Creates a client without TLS or credentials, with a timeout of 5 seconds and a response size limit
    /// of 1 MiB.
    pub fn new(endpoints: Vec<Endpoint>) -> Client {
        Client {
            endpoints,
            tls: None,
            credentials: None,
            token: None,
            request_timeout: Duration::from_secs(5),
            dial_timeout: None,
            keepalive_time: KEEPALIVE_TIME_MIN,
            keepalive_timeout: None,
            response_bytes_max: 1 << 20,
            user_agent: Client::DEFAULT_USER_AGENT,
        }
    }

    /// Reads a key or a range of keys.
    ///
    /// # Errors
    ///
    /// See [`Client::unary`].
    pub async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        self.unary("/etcdserverpb.KV/Range", request).await
    }

    /// Writes a key.
    ///
    /// # Errors
    ///
    /// See [`Client::unary`].
    pub async fn put(&self, request: &PutRequest) -> Result<PutResponse, Error> {
        self.unary("/etcdserverpb.KV/Put", request).await
    }

    /// Calls the unary method at `path` on each endpoint in turn, until one call succeeds.
    ///
    /// The next endpoint is tried after any failure, including a timeout. A write may therefore be applied
    /// more than once; send a write that must not be repeated through [`Connection::unary`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::AllEndpointsFailed`] if no call succeeded, or [`Error::NoEndpoints`].
    ///
    /// # Panics
    ///
    /// Panics if `path` is not a valid URI path.
    pub async fn unary<Request, Response>(
        &self,
        path: &'static str,
        request: &Request,
    ) -> Result<Response, Error>
    where
        Request: Message + Clone + 'static,
        Response: Message + Default + 'static,
    {
        let mut last_error = Error::NoEndpoints;
        for endpoint in &self.endpoints {
            let call = async { self.connect(endpoint).await?.unary(path, request.clone()).await };
            match with_timeout(self.request_timeout, call).await {
                Ok(response) => return Ok(response),
                Err(error) => last_error = error.at(endpoint),
            }
        }
        Err(last_error)
    }

    /// Opens a connection to `endpoint`, and authenticates if the client has credentials and no token.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be reached in time, or if the TLS handshake or the authentication fails.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Connection, Error> {
        self.connect_with(endpoint, Activity::new()).await
    }

    /// Opens a connection that records its responses in `activity`.
    pub(crate) async fn connect_with(
        &self,
        endpoint: &Endpoint,
        activity: Activity,
    ) -> Result<Connection, Error> {
        let timeout = self.request_timeout;
        let dial_timeout = self.dial_timeout.unwrap_or(timeout);
        let alpn = vec![b"h2".to_vec()];
        let stream = transport::connect(endpoint, self.tls.as_ref(), alpn, dial_timeout).await?;
        let scheme = if endpoint.is_secure { "https" } else { "http" };
        let origin =
            Uri::builder().scheme(scheme).authority(endpoint.authority()).path_and_query("/").build();
        let origin = origin.map_err(|_| Error::InvalidAddress(endpoint.address.clone()))?;
        let (sender, io_task) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .keep_alive_interval(self.keepalive_time.max(KEEPALIVE_TIME_MIN))
            .keep_alive_timeout(self.keepalive_timeout.unwrap_or(timeout))
            .handshake(stream)
            .await?;
        // This task ends when the `Connection` is dropped. Its errors are also reported through `sender`.
        tokio::spawn(io_task);
        let channel = Channel { sender, activity: activity.clone(), user_agent: self.user_agent };
        let grpc = Grpc::with_origin(channel, origin).max_decoding_message_size(self.response_bytes_max);
        let credentials = self.credentials.clone();
        let mut connection =
            Connection { grpc, endpoint: endpoint.clone(), credentials, token: None, timeout, activity };
        match &self.token {
            Some(AuthToken(token)) => {
                connection.token = Some(token.parse().map_err(|_| Error::InvalidToken)?)
            }
            None => connection.authenticate().await?,
        }
        Ok(connection)
    }
}

/// An open gRPC connection to one endpoint. It does not reconnect. Clones share the connection, and can make
/// calls concurrently.
#[derive(Clone)]
pub struct Connection {
    grpc: Grpc<Channel>,
    endpoint: Endpoint,
    credentials: Option<Credentials>,
    token: Option<AsciiMetadataValue>,
    timeout: Duration,
    activity: Activity,
}

impl Connection {
    /// Returns the record of when this connection last received something.
    pub fn activity(&self) -> &Activity {
        &self.activity
    }

    /// Returns the endpoint to which this connection leads.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Returns the current authentication token, if the client has credentials and the server needs them.
    pub fn token(&self) -> Option<&str> {
        self.token.as_ref().and_then(|token| token.to_str().ok())
    }

    /// Calls the unary method at `path`.
    ///
    /// If the server rejects the token as expired or outdated, the call has had no effect, and it is repeated
    /// once with a new token. It is never repeated for another reason.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Rpc`] or [`Error::Http`] if the server rejects the call or the connection breaks,
    /// and [`Error::Timeout`] if the connection is silent for the client's request timeout.
    ///
    /// # Panics
    ///
    /// Panics if `path` is not a valid URI path.
    pub async fn unary<Request, Response>(
        &mut self,
        path: &'static str,
        request: Request,
    ) -> Result<Response, Error>
    where
        Request: Message + Clone + 'static,
        Response: Message + Default + 'static,
    {
        match self.call_once(path, request.clone()).await {
            Err(error) if self.credentials.is_some() && error.needs_new_token() => {
                self.authenticate().await?;
                self.call_once(path, request).await
            }
            result => result,
        }
    }

    /// Calls the streaming method at `path`, and sends it the messages of `requests`. For a method that takes
    /// one request, such as `Snapshot`, `requests` has a single element.
    ///
    /// The server ends the call with `etcdserver: no leader` if it has no leader or loses it, so that the
    /// caller does not wait on a member that is cut off from its cluster. The request timeout applies only to
    /// the response headers. After that, HTTP/2 pings detect a dead connection.
    ///
    /// # Errors
    ///
    /// See [`Connection::unary`]. The token is not renewed, so use a new connection for each stream.
    ///
    /// # Panics
    ///
    /// Panics if `path` is not a valid URI path.
    pub async fn stream<Request, Response>(
        &mut self,
        path: &'static str,
        requests: impl Stream<Item = Request> + Send + 'static,
    ) -> Result<Streaming<Response>, Error>
    where
        Request: Message + 'static,
        Response: Message + Default + 'static,
    {
        let mut request = self.with_token(requests);
        request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        let call = async {
            self.grpc.ready().await?;
            let path = PathAndQuery::from_static(path);
            Ok(self.grpc.streaming(request, path, ProstCodec::default()).await?.into_inner())
        };
        with_timeout(self.timeout, call).await
    }

    /// Obtains a new token. As in etcd's client, it is not an error if the server has no authentication.
    async fn authenticate(&mut self) -> Result<(), Error> {
        let Some(Credentials { user, password }) = self.credentials.clone() else { return Ok(()) };
        self.token = None;
        let request = AuthenticateRequest { name: user, password };
        match self.call_once("/etcdserverpb.Auth/Authenticate", request).await {
            Ok(AuthenticateResponse { token, .. }) => {
                self.token = Some(token.parse().map_err(|_| Error::InvalidToken)?);
                Ok(())
            }
            Err(error) if error.server_message() == Some("etcdserver: authentication is not enabled") => {
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    async fn call_once<Request, Response>(
        &mut self,
        path: &'static str,
        request: Request,
    ) -> Result<Response, Error>
    where
        Request: Message + 'static,
        Response: Message + Default + 'static,
    {
        let request = self.with_token(request);
        let call = async {
            self.grpc.ready().await?;
            let response = self.grpc.unary(request, PathAndQuery::from_static(path), ProstCodec::default());
            Ok(response.await?.into_inner())
        };
        self.activity.unless_silent(self.timeout, call).await
    }

    fn with_token<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

/// Lets tonic send its requests over one HTTP/2 connection of hyper.
#[derive(Clone)]
struct Channel {
    sender: http2::SendRequest<Body>,
    activity: Activity,
    user_agent: &'static str,
}

impl GrpcService<Body> for Channel {
    type ResponseBody = Body;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = hyper::Result<hyper::Response<Body>>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.sender.poll_ready(context)
    }

    fn call(&mut self, mut request: hyper::Request<Body>) -> Self::Future {
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(self.user_agent));
        let (response, activity) = (self.sender.send_request(request), self.activity.clone());
        let observe = move |frame| {
            activity.on_received();
            frame
        };
        Box::pin(async { Ok(response.await?.map(|body| Body::new(body.map_frame(observe)))) })
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::io::{Read, Write};

    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use hyper::HeaderMap;
    use hyper::body::Incoming;
    use hyper::header::HeaderValue;
    use hyper::service::service_fn;
    use tokio::net::TcpListener;

    use super::*;
    use crate::runtime::block_on;

    /// Responds like a server with authentication enabled: a range request needs the token `secret`.
    async fn respond(request: hyper::Request<Incoming>) -> Result<hyper::Response<Body>, Infallible> {
        let (head, body) = request.into_parts();
        body.collect().await.unwrap();
        let message = if head.uri.path() == "/etcdserverpb.Auth/Authenticate" {
            AuthenticateResponse { token: "secret".into(), ..Default::default() }.encode_to_vec()
        } else if head.headers.get("token").is_some_and(|token| token == "secret") {
            RangeResponse { count: 7, ..Default::default() }.encode_to_vec()
        } else {
            return Ok(tonic::Status::invalid_argument("etcdserver: user name is empty").into_http());
        };
        let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let body = Full::new(Bytes::from(frame)).with_trailers(std::future::ready(Some(Ok(trailers))));
        Ok(hyper::Response::new(Body::new(body)))
    }

    /// Reads from a cluster whose first endpoint is unusable and whose second endpoint is the stub.
    fn range(credentials: Option<Credentials>) -> Result<RangeResponse, Error> {
        block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let stub = Endpoint::parse(&listener.local_addr()?.to_string(), false);
            tokio::spawn(async move {
                let stream = hyper_util::rt::TokioIo::new(listener.accept().await.unwrap().0);
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                let _ = server.serve_connection(stream, service_fn(respond)).await;
            });
            let endpoints = vec![Endpoint::parse("no-port", false), stub];
            let request_timeout = Duration::from_secs(600);
            let client = Client { credentials, request_timeout, ..Client::new(endpoints) };
            client.range(&RangeRequest::default()).await
        })
    }

    #[test]
    fn call_fails_over_to_the_next_endpoint_and_presents_the_token() {
        let credentials = Credentials { user: "root".into(), password: "password".into() };
        assert_eq!(range(Some(credentials)).unwrap().count, 7);
    }

    #[test]
    fn error_names_the_last_endpoint_and_the_message_of_the_server() {
        let error = range(None).unwrap_err().to_string();
        assert!(error.starts_with("127.0.0.1:"), "{error}");
        assert!(error.ends_with(": etcdserver: user name is empty"), "{error}");
    }

    /// Responds to the first call with `count` small messages, each as soon as it is ready, and to others with none.
    fn send_one_by_one(mut socket: std::net::TcpStream, count: usize) -> std::io::Result<()> {
        let now = std::time::Instant::now();
        let mut http = net::h2::Http2Connection::new(net::h2::Config::default(), now);
        let (mut message, mut input, mut buffer) = (Vec::new(), Vec::new(), [0; 1024]);
        let response = RangeResponse { count: -1, ..Default::default() };
        net::grpc::frame::put(&mut message, false, |out| out.extend(response.encode_to_vec()));
        while let len @ 1.. = socket.read(&mut buffer)? {
            input.extend_from_slice(&buffer[..len]);
            let mut rest = &input[..];
            while let Some(event) = http.poll_event(now, &mut rest).unwrap() {
                let net::h2::Event::Headers { stream, .. } = event else { continue };
                http.send_headers(stream, &[(":status", b"200")]);
                for _ in 0..if stream.id() == 1 { count } else { 0 } {
                    http.send_data(stream, |out| out.extend_from_slice(&message));
                    socket.write_all(http.output())?;
                    http.consume_output(now, http.output_len());
                }
                http.finish(stream, &[("grpc-status", b"0")]);
            }
            input = rest.to_vec();
            while http.output_len() > 0 {
                socket.write_all(http.output())?;
                http.consume_output(now, http.output_len());
            }
        }
        Ok(())
    }

    #[test]
    fn small_responses_wait_for_a_busy_caller() {
        const COUNT: usize = 20_000;
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stub = Endpoint::parse(&listener.local_addr().unwrap().to_string(), false);
        std::thread::spawn(move || send_one_by_one(listener.accept()?.0, COUNT));
        let received = block_on(async {
            let client = Client { request_timeout: Duration::from_secs(600), ..Client::new(Vec::new()) };
            let mut connection = client.connect(&stub).await?;
            let mut call =
                async || connection.stream::<(), ()>("/a.A/B", futures_util::stream::empty()).await;
            // The second call is answered after all responses of the first have arrived.
            let (mut first, _, mut received) = (call().await?, call().await?, 0);
            while first.message().await?.is_some() {
                received += 1;
            }
            Ok::<_, Error>(received)
        });
        assert_eq!(received.unwrap(), COUNT);
    }
}
