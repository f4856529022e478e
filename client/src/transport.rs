//! Opens the byte stream to an endpoint: a TCP or Unix socket, with TLS if the endpoint is secure.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::rt::ReadBufCursor;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::runtime::with_timeout;

/// The client side of a TLS configuration: the trusted CAs and an optional client certificate.
pub type TlsConfig = net::tls::client::Client;

/// The maximum number of bytes per read, which is the largest payload of a TLS record.
const READ_BYTES_MAX: usize = 16 << 10;

pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// An open stream that implements hyper's I/O traits on top of Tokio's.
pub(crate) struct Stream(pub(crate) Box<dyn Socket>);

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
        return open_socket(endpoint, timeout).await.map(Stream);
    }
    let connector = TlsConnector::from(tls.ok_or(Error::TlsNotConfigured)?.config());
    let server_name = ServerName::try_from(endpoint.host().to_owned())
        .map_err(|_| Error::InvalidAddress(endpoint.address.clone()))?;
    let socket = open_socket(endpoint, timeout).await?;
    let handshake = connector.with_alpn(alpn).connect(server_name, socket);
    let stream = with_timeout(timeout, async { Ok(handshake.await.map_err(describe_tls_error)?) }).await?;
    Ok(Stream(Box::new(stream)))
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
            Ok(stream) => return Ok(Box::new(stream)),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

impl hyper::rt::Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        mut out: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        // Reading directly into hyper's uninitialized buffer would save a copy, but needs `unsafe`.
        let mut bytes = [0; READ_BYTES_MAX];
        let mut buffer = ReadBuf::new(&mut bytes[..out.remaining().min(READ_BYTES_MAX)]);
        ready!(Pin::new(&mut self.0).poll_read(context, &mut buffer))?;
        out.put_slice(buffer.filled());
        Poll::Ready(Ok(()))
    }
}

impl hyper::rt::Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
