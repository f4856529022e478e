//! gRPC calls to an etcd cluster.
//!
//! There is no generated service code. A call is identified by its path, such as `/etcdserverpb.KV/Range`,
//! and tonic encodes and decodes the prost types of `net::pb`.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Uri;
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::http::uri::PathAndQuery;
use net::pb::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
};
use prost::Message;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::metadata::AsciiMetadataValue;
use tonic_prost::ProstCodec;

use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::runtime::{TokioExecutor, with_timeout};
use crate::transport::{self, TlsConfig};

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
    /// The time allowed for a call on one endpoint, including connecting and authenticating.
    pub request_timeout: Duration,
    /// The maximum size of one response message, in bytes.
    pub response_bytes_max: usize,
}

impl Client {
    /// Creates a client without TLS or credentials, with a timeout of 5 seconds and a response size limit
    /// of 1 MiB.
    pub fn new(endpoints: Vec<Endpoint>) -> Client {
        Client {
            endpoints,
            tls: None,
            credentials: None,
            request_timeout: Duration::from_secs(5),
            response_bytes_max: 1 << 20,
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
                Err(error) => {
                    let address = endpoint.address.clone();
                    last_error = Error::AllEndpointsFailed { address, error: Box::new(error) };
                }
            }
        }
        Err(last_error)
    }

    /// Opens a connection to `endpoint`, and authenticates if the client has credentials.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be reached in time, or if the TLS handshake or the authentication fails.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Connection, Error> {
        let timeout = self.request_timeout;
        let stream = transport::connect(endpoint, self.tls.as_ref(), vec![b"h2".to_vec()], timeout).await?;
        let scheme = if endpoint.is_secure { "https" } else { "http" };
        let origin =
            Uri::builder().scheme(scheme).authority(endpoint.authority()).path_and_query("/").build();
        let origin = origin.map_err(|_| Error::InvalidAddress(endpoint.address.clone()))?;
        let (sender, io_task) = http2::handshake(TokioExecutor, stream).await?;
        // This task ends when the `Connection` is dropped. Its errors are also reported through `sender`.
        tokio::spawn(io_task);
        let grpc =
            Grpc::with_origin(Channel(sender), origin).max_decoding_message_size(self.response_bytes_max);
        let mut connection = Connection { grpc, token: None, timeout };
        if let Some(Credentials { user, password }) = self.credentials.clone() {
            let request = AuthenticateRequest { name: user, password };
            let response: AuthenticateResponse =
                connection.unary("/etcdserverpb.Auth/Authenticate", request).await?;
            connection.token = Some(response.token.parse().map_err(|_| Error::InvalidToken)?);
        }
        Ok(connection)
    }
}

/// An open gRPC connection to one endpoint. It neither reconnects nor renews its authentication token.
pub struct Connection {
    grpc: Grpc<Channel>,
    token: Option<AsciiMetadataValue>,
    timeout: Duration,
}

impl Connection {
    /// Calls the unary method at `path` once.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Rpc`] or [`Error::Http`] if the server rejects the call or the connection breaks,
    /// and [`Error::Timeout`] if the client's request timeout expires.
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
        Request: Message + 'static,
        Response: Message + Default + 'static,
    {
        let mut request = tonic::Request::new(request);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        let call = async {
            self.grpc.ready().await?;
            let response = self.grpc.unary(request, PathAndQuery::from_static(path), ProstCodec::default());
            Ok(response.await?.into_inner())
        };
        with_timeout(self.timeout, call).await
    }
}

/// Lets tonic send its requests over one HTTP/2 connection of hyper.
struct Channel(http2::SendRequest<Body>);

impl GrpcService<Body> for Channel {
    type ResponseBody = Incoming;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = hyper::Result<hyper::Response<Incoming>>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: hyper::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use hyper::HeaderMap;
    use hyper::header::HeaderValue;
    use hyper::service::service_fn;
    use tokio::net::TcpListener;

    use super::*;
    use crate::runtime::block_on;
    use crate::transport::Stream;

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
                let stream = Stream(Box::new(listener.accept().await.unwrap().0));
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor);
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
}
