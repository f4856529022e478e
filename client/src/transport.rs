//! Opens the byte stream to an endpoint: a TCP or Unix socket, with TLS if the endpoint is secure.

use std::io;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::runtime::with_timeout;

/// The client side of a TLS configuration: the trusted CAs and an optional client certificate.
pub type TlsConfig = net::tls::client::Client;

pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// An open stream that implements hyper's I/O traits.
pub(crate) type Stream = TokioIo<Box<dyn Socket>>;

/// Connects to `endpoint`. If it is secure, the TLS handshake offers the ALPN protocols in `alpn`.
///
/// `timeout` applies separately to each of the host's IP addresses and to the TLS handshake. The DNS lookup
/// is limited only by the system resolver.
pub(crate) async fn connect(
    endpoint: &Endpoint,
    tls: Option<&TlsConfig>,
    alpn: Vec<Vec<u8>>,
    timeout: Duration,
) -> Result<Stream, Error> {
    if !endpoint.is_secure {
        return open_socket(endpoint, timeout).await.map(Stream::new);
    }
    let connector = TlsConnector::from(tls.ok_or(Error::TlsNotConfigured)?.config());
    let server_name = ServerName::try_from(endpoint.host().to_owned())
        .map_err(|_| Error::InvalidAddress(endpoint.address.clone()))?;
    let socket = open_socket(endpoint, timeout).await?;
    let handshake = connector.with_alpn(alpn).connect(server_name, socket);
    let stream = with_timeout(timeout, async { Ok(handshake.await.map_err(describe_tls_error)?) }).await?;
    Ok(Stream::new(Box::new(stream)))
}

/// Replaces the text of a TLS error, which may be debug output, with the one that the server would log.
fn describe_tls_error(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(cause) => io::Error::new(error.kind(), net::gocompat::tls_errors::describe(cause)),
        None => error,
    }
}

async fn open_socket(endpoint: &Endpoint, timeout: Duration) -> Result<Box<dyn Socket>, Error> {
    if endpoint.is_unix {
        return Ok(Box::new(UnixStream::connect(&endpoint.address).await?));
    }
    let mut last_error = Error::Connect(io::Error::other("the host name has no IP address"));
    for address in tokio::net::lookup_host(endpoint.address.as_str()).await? {
        match with_timeout(timeout, async { Ok(TcpStream::connect(address).await?) }).await {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                return Ok(Box::new(stream));
            }
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}
