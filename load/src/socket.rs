//! A non-blocking TCP socket with optional TLS. Only establishing the TCP connection blocks.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use net::tls::client::{Client, Trust};
use net::tls::identity;
use net::tls::protocol::{Protocol, TlsOptions};
use net::tls::verifier::AllowedNames;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::ClientConnection;

/// The address of a server, and the TLS settings and the token for calling it.
#[derive(Clone, Debug)]
pub struct Target {
    /// The server's client address.
    pub address: SocketAddr,
    /// The TLS client and the name that the server's certificate must contain, or `None` for plaintext.
    pub tls: Option<(Client, String)>,
    /// The authentication token that unary calls carry, if any.
    pub token: Option<String>,
    /// A token that replaces `token` on all connections, once another thread has stored it. Clones share it.
    pub renewed_token: Arc<Mutex<Option<String>>>,
}

impl Target {
    /// Returns this target with TLS enabled.
    ///
    /// The server must present a certificate for `host` that was issued by one of the CAs in `ca_pem`.
    /// `client_cert` is an optional client certificate and its private key, both in PEM format.
    ///
    /// # Errors
    ///
    /// Returns an error if a certificate or the key cannot be parsed, or if the TLS client cannot be
    /// configured with them.
    pub fn with_tls(
        self,
        host: &str,
        ca_pem: &[u8],
        client_cert: Option<(Vec<u8>, Vec<u8>)>,
    ) -> Result<Target, String> {
        let (protocol, _) = Protocol::new(&TlsOptions::default()).map_err(|error| error.to_string())?;
        let trust = identity::read_ca_bundle(ca_pem)
            .map_err(|error| format!("cannot read the CA certificates: {error}"))?;
        let client_cert = client_cert
            .map(|(certificate, key)| identity::parse_key_pair(&certificate, &key, &protocol))
            .transpose()
            .map_err(|error| error.to_string())?;
        let client = Client::new(&protocol, client_cert, Trust::Roots(trust), AllowedNames::Any)
            .map_err(|error| error.to_string())?;
        Ok(Target { tls: Some((client, host.to_owned())), ..self })
    }
}

impl From<SocketAddr> for Target {
    fn from(address: SocketAddr) -> Target {
        Target { address, tls: None, token: None, renewed_token: Arc::default() }
    }
}

/// An upper bound on the plaintext, in bytes, that rustls buffers before it is read.
const PLAINTEXT_BUFFER_MAX: usize = 64 << 10;

/// A non-blocking connection with an output buffer.
pub struct Socket {
    stream: TcpStream,
    tls: Option<Box<ClientConnection>>,
    /// Plaintext that the next [`Socket::flush`] sends.
    pub output: Vec<u8>,
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Socket").field("stream", &self.stream).finish_non_exhaustive()
    }
}

impl Socket {
    /// Connects to `target`. The TLS handshake, if any, takes place during the first flushes and reads.
    ///
    /// # Errors
    ///
    /// Returns an error if the TCP connection cannot be established or the TLS server name is invalid.
    pub fn open(target: &Target) -> io::Result<Socket> {
        let stream = TcpStream::connect(target.address)?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        let start_tls = |(client, host): &(Client, String)| {
            let mut connection = client.connect_http2(host).map_err(io::Error::other)?;
            // rustls needs no limit of its own, because callers limit what they append to `output`.
            connection.set_buffer_limit(None);
            Ok::<_, io::Error>(Box::new(connection))
        };
        let tls = target.tls.as_ref().map(start_tls).transpose()?;
        Ok(Socket { stream, tls, output: Vec::new() })
    }

    /// Sends as much of the buffered output as the kernel accepts without blocking.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection has failed.
    pub fn flush(&mut self) -> io::Result<()> {
        let Some(tls) = &mut self.tls else {
            return drain(&mut self.output, |bytes| self.stream.write(bytes));
        };
        tls.writer().write_all(&self.output)?;
        self.output.clear();
        while tls.wants_write() {
            match tls.write_tls(&mut self.stream) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub(super) fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Returns whether output is left that the kernel has not accepted yet.
    pub(super) fn has_pending_output(&self) -> bool {
        !self.output.is_empty() || self.tls.as_ref().is_some_and(|tls| tls.wants_write())
    }

    /// Reads the available plaintext into `bytes` and returns its length, which is 0 if nothing has arrived.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::UnexpectedEof`] if the server has closed the connection, and other errors if
    /// TCP or TLS has failed.
    ///
    /// # Panics
    ///
    /// Panics if `bytes` is shorter than 64 KiB.
    pub fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        assert!(bytes.len() >= PLAINTEXT_BUFFER_MAX, "the read buffer has only {} free bytes", bytes.len());
        let Some(tls) = &mut self.tls else { return read_some(&mut self.stream, bytes) };
        let mut len = 0;
        while bytes.len() - len >= PLAINTEXT_BUFFER_MAX {
            match tls.read_tls(&mut self.stream) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
            tls.process_new_packets().map_err(io::Error::other)?;
            len += read_some(&mut tls.reader(), &mut bytes[len..])?;
        }
        Ok(len)
    }
}

fn drain(output: &mut Vec<u8>, mut write: impl FnMut(&[u8]) -> io::Result<usize>) -> io::Result<()> {
    while !output.is_empty() {
        match write(output) {
            Ok(len) => drop(output.drain(..len)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn read_some(from: &mut impl Read, bytes: &mut [u8]) -> io::Result<usize> {
    match from.read(bytes) {
        Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
        Ok(len) => Ok(len),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
        Err(error) => Err(error),
    }
}

/// Treats a wait that was interrupted as one that ended early without events.
///
/// A signal handler interrupts a wait. `epoll_wait` is also interrupted when the process is stopped and continued.
pub(super) fn ignore_interruption<T>(result: rustix::io::Result<T>) -> io::Result<()> {
    match result {
        Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Flushes `sockets` and waits for at most `limit` until one of them is ready. Returns, for each socket,
/// whether it is readable or closed.
///
/// This function uses `poll` and is meant for a small number of sockets.
///
/// # Errors
///
/// Returns an error if a flush or the `poll` call fails.
pub fn flush_and_wait<'a>(
    sockets: impl Iterator<Item = &'a mut Socket>,
    limit: Duration,
) -> io::Result<Vec<bool>> {
    let sockets = sockets.map(|socket| socket.flush().map(|()| &*socket)).collect::<io::Result<Vec<_>>>()?;
    let poll_fd = |socket: &&'a Socket| {
        let write = if socket.has_pending_output() { PollFlags::OUT } else { PollFlags::empty() };
        PollFd::new(&socket.stream, PollFlags::IN | write)
    };
    let mut fds = sockets.iter().map(poll_fd).collect::<Vec<_>>();
    let timeout = Timespec::try_from(limit).map_err(io::Error::other)?;
    ignore_interruption(poll(&mut fds, Some(&timeout)))?;
    let readable = PollFlags::IN | PollFlags::HUP | PollFlags::ERR;
    Ok(fds.iter().map(|fd| fd.revents().intersects(readable)).collect())
}
