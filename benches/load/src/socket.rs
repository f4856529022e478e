//! One connection: bytes out, bytes in, under TLS if the target says so. Nothing blocks but the connecting.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use net::tls::client::{Client, Trust};
use net::tls::identity;
use net::tls::protocol::{Protocol, Wishes};
use net::tls::verifier::Allowed;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::ClientConnection;

/// A server, and how to speak to it.
#[derive(Clone, Debug)]
pub struct Target {
    /// Where it listens.
    pub address: SocketAddr,
    /// Who greets, and the name that the server's certificate must have; plain if there is none.
    pub tls: Option<(Client, String)>,
}

impl Target {
    /// The same under TLS, with a certificate for `host` by one of `authorities`. `shown` is the client's own certificate
    /// and its key; all are PEM.
    ///
    /// Errors: one of them cannot be read.
    pub fn secure(
        self,
        host: &str,
        authorities: &[u8],
        shown: Option<(Vec<u8>, Vec<u8>)>,
    ) -> Result<Target, String> {
        let (protocol, _) = Protocol::new(&Wishes::default())?;
        let trust = identity::authorities(authorities).map_err(|error| format!("authorities: {error}"))?;
        let shown =
            shown.map(|(certificate, key)| identity::read(&certificate, &key, &protocol)).transpose()?;
        let client = Client::new(&protocol, shown, Trust::Authorities(trust), Allowed::Anyone)?;
        Ok(Target { tls: Some((client, host.to_owned())), ..self })
    }
}

impl From<SocketAddr> for Target {
    fn from(address: SocketAddr) -> Target {
        Target { address, tls: None }
    }
}

/// TLS keeps at most so many bytes of plain text before they are read (rustls).
const PLAIN_MAX: usize = 64 << 10;

/// A connection.
pub struct Socket {
    stream: TcpStream,
    tls: Option<Box<ClientConnection>>,
    /// Waits to be sent.
    pub output: Vec<u8>,
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Socket").field("stream", &self.stream).finish_non_exhaustive()
    }
}

impl Socket {
    /// Connects. A greeting happens with the first bytes.
    pub fn open(target: &Target) -> io::Result<Socket> {
        let stream = TcpStream::connect(target.address)?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        let greet = |(client, host): &(Client, String)| {
            let mut connection = client.connect_http2(host).map_err(io::Error::other)?;
            // `output` bounds what waits, not this.
            connection.set_buffer_limit(None);
            Ok::<_, io::Error>(Box::new(connection))
        };
        let tls = target.tls.as_ref().map(greet).transpose()?;
        Ok(Socket { stream, tls, output: Vec::new() })
    }

    /// Sends what the kernel takes.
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

    /// What the kernel knows.
    pub(super) fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Whether something waits that the kernel did not take.
    pub(super) fn is_full(&self) -> bool {
        !self.output.is_empty() || self.tls.as_ref().is_some_and(|tls| tls.wants_write())
    }

    /// Reads what is there into `bytes`, which has room for 64 KiB at least; 0 is nothing yet. Errors: the end.
    pub fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        assert!(bytes.len() >= PLAIN_MAX, "room for {} bytes", bytes.len());
        let Some(tls) = &mut self.tls else { return read_some(&mut self.stream, bytes) };
        let mut len = 0;
        while bytes.len() - len >= PLAIN_MAX {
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

/// Sends what waits on a few of them, then waits for bytes, at most `limit`; tells which have some.
pub fn wait<'a>(sockets: impl Iterator<Item = &'a mut Socket>, limit: Duration) -> io::Result<Vec<bool>> {
    let sockets = sockets.map(|socket| socket.flush().map(|()| &*socket)).collect::<io::Result<Vec<_>>>()?;
    let poll_fd = |socket: &&'a Socket| {
        let write = if socket.is_full() { PollFlags::OUT } else { PollFlags::empty() };
        PollFd::new(&socket.stream, PollFlags::IN | write)
    };
    let mut fds = sockets.iter().map(poll_fd).collect::<Vec<_>>();
    let timeout = Timespec::try_from(limit).map_err(io::Error::other)?;
    poll(&mut fds, Some(&timeout))?;
    let readable = PollFlags::IN | PollFlags::HUP | PollFlags::ERR;
    Ok(fds.iter().map(|fd| fd.revents().intersects(readable)).collect())
}
