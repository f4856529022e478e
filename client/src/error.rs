//! The error type of this crate.

use std::io;
use std::time::Duration;

use crate::endpoint::Endpoint;

/// The reason why a request failed.
///
/// The message of each variant includes its causes, so it can be logged as it is.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The client was created with an empty list of endpoints.
    #[error("no endpoints are configured")]
    NoEndpoints,
    /// The request failed on every endpoint. Only the last failure is kept.
    #[error("{address}: {error}")]
    AllEndpointsFailed {
        /// The address of the last endpoint that was tried.
        address: String,
        /// The failure on that endpoint.
        error: Box<Error>,
    },
    /// The endpoint is secure, but the caller supplied no TLS configuration.
    #[error("the endpoint uses TLS, but TLS is not configured")]
    TlsNotConfigured,
    /// The address of the endpoint cannot be used as a TLS server name or as an HTTP authority.
    #[error("{0:?} is not a valid server address")]
    InvalidAddress(String),
    /// The DNS lookup, the connection attempt or the TLS handshake failed.
    #[error(transparent)]
    Connect(#[from] io::Error),
    /// The server did not respond within the given time.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The connection broke, or the server did not respond with valid HTTP.
    #[error("{}", with_causes(.0.to_string(), .0.as_ref()))]
    Http(Box<dyn std::error::Error + Send + Sync>),
    /// The body of an HTTP response exceeded the given number of bytes.
    #[error("the response is longer than {0} bytes")]
    ResponseTooLarge(usize),
    /// The authentication token cannot be sent in an HTTP header.
    #[error("the authentication token is malformed")]
    InvalidToken,
    /// The gRPC call ended with a status other than `OK`.
    #[error("{}", describe_status(.0))]
    Rpc(Box<tonic::Status>),
    /// A watch cannot continue, because the history that it needs has been compacted. The number is the
    /// revision of the compaction.
    #[error("the history before revision {0} has been compacted")]
    Compacted(i64),
    /// The server rejected or cancelled a watch for the given reason, such as a missing permission.
    #[error("the server cancelled the watch: {0}")]
    WatchCancelled(String),
    /// The server ended a stream that should have stayed open.
    #[error("the server closed the stream")]
    StreamClosed,
    /// [`block_on`](crate::block_on) could not create a runtime.
    #[error("cannot start the client's event loop: {0}")]
    Runtime(io::Error),
}

impl Error {
    /// Returns the error without the address that [`Error::AllEndpointsFailed`] adds to it.
    pub fn cause(&self) -> &Error {
        match self {
            Error::AllEndpointsFailed { error, .. } => error.cause(),
            error => error,
        }
    }

    /// Returns the message of the gRPC status, such as `etcdserver: permission denied`, if there is one.
    pub fn server_message(&self) -> Option<&str> {
        match self.cause() {
            Error::Rpc(status) => Some(status.message()),
            _ => None,
        }
    }

    /// Returns whether the client discarded a response because it exceeded a size limit, such as
    /// [`Client::response_bytes_max`](crate::Client::response_bytes_max).
    pub fn is_response_too_large(&self) -> bool {
        // tonic reports this as a status whose code the server also uses for other errors.
        matches!(self.cause(), Error::ResponseTooLarge(_))
            || self.server_message().is_some_and(|text| text.contains("decoded message length too large"))
    }

    /// Adds the address of the endpoint on which the error occurred.
    pub fn at(self, endpoint: &Endpoint) -> Error {
        Error::AllEndpointsFailed { address: endpoint.address.clone(), error: Box::new(self) }
    }

    /// Returns whether a call may succeed after authenticating again. These are the three errors after which
    /// etcd's client does so. The last one occurs when authentication is enabled after the client connected.
    pub(crate) fn needs_new_token(&self) -> bool {
        matches!(
            self.server_message(),
            Some(
                "etcdserver: invalid auth token"
                    | "etcdserver: revision of auth store is old"
                    | "etcdserver: user name is empty"
            )
        )
    }
}

impl From<hyper::Error> for Error {
    fn from(error: hyper::Error) -> Error {
        Error::Http(Box::new(error))
    }
}

impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Error {
        Error::Rpc(Box::new(status))
    }
}

/// Returns the server's message, or the numeric status code if there is no message.
fn describe_status(status: &tonic::Status) -> String {
    match status.message() {
        "" => format!("gRPC status {}", status.code() as i32),
        message => with_causes(message.to_owned(), status),
    }
}

/// Appends the causes of `error` to `message`. The top-level messages of hyper and tonic are as vague as
/// "connection error"; the useful part, such as a TLS alert, is further down the chain.
fn with_causes(mut message: String, error: &dyn std::error::Error) -> String {
    for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
        let mut cause = cause.to_string();
        // rustls describes this for the authors of programs, with a link to its manual.
        if cause.contains("without sending TLS close_notify") {
            cause = "the server closed the connection".to_owned();
        }
        if !message.contains(&cause) {
            message = format!("{message}: {cause}");
        }
    }
    message
}
