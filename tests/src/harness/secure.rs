//! A minimal HTTP/1.1 client over TLS.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use socket2::{Domain, Socket, Type};

/// Timeout for connecting, reading and writing. It only detects hangs.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// One HTTP/1.1 connection over TLS.
pub struct HttpsConn<S: Read + Write = TcpStream> {
    stream: BufReader<StreamOwned<ClientConnection, S>>,
}

/// Connects to `server` from the local address `source`, so that a test can appear as several client hosts.
///
/// # Errors
///
/// Fails if `source` cannot be bound or the connection cannot be established.
pub fn connect_from(source: IpAddr, server: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(server), Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(source, 0).into())?;
    socket.connect_timeout(&server.into(), IO_TIMEOUT)?;
    let stream = TcpStream::from(socket);
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    Ok(stream)
}

impl HttpsConn {
    /// Connects to `server` from 127.0.0.1 and performs the TLS handshake.
    ///
    /// # Errors
    ///
    /// Fails if the connection or the handshake fails.
    pub fn open(server: SocketAddr, config: &Arc<ClientConfig>) -> io::Result<HttpsConn> {
        HttpsConn::handshake(connect_from([127, 0, 0, 1].into(), server)?, config)
    }
}

impl<S: Read + Write> HttpsConn<S> {
    /// Performs the TLS handshake on `stream`, with the server name `localhost`.
    ///
    /// The client may finish its handshake before the server has verified the client certificate, so a
    /// rejected certificate may only show as a failure of the first request.
    ///
    /// # Errors
    ///
    /// Fails if the handshake fails.
    pub fn handshake(mut stream: S, config: &Arc<ClientConfig>) -> io::Result<HttpsConn<S>> {
        let name = ServerName::try_from("localhost").expect("localhost is a valid server name");
        let mut session = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
        while session.is_handshaking() {
            session.complete_io(&mut stream)?;
        }
        Ok(HttpsConn { stream: BufReader::new(StreamOwned::new(session, stream)) })
    }

    /// Returns the protocol that the server selected through ALPN, if any.
    pub fn protocol(&self) -> Option<String> {
        let protocol = self.stream.get_ref().conn.alpn_protocol()?;
        Some(String::from_utf8_lossy(protocol).into_owned())
    }

    /// Returns the encrypted stream of a connection that has not sent a request yet.
    pub fn into_stream(self) -> impl Read + Write {
        self.stream.into_inner()
    }

    /// Sends a GET request and returns the status code and the body. The connection stays open.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or TLS error, or if the response has no status code or no `Content-Length`.
    pub fn get(&mut self, path: &str) -> io::Result<(u16, String)> {
        write!(self.stream.get_mut(), "GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        self.stream.get_mut().flush()?;
        let mut line = String::new();
        let mut head = Vec::new();
        loop {
            line.clear();
            if self.stream.read_line(&mut line)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if line == "\r\n" {
                break;
            }
            head.push(line.trim_end().to_ascii_lowercase());
        }
        let malformed = || io::Error::new(io::ErrorKind::InvalidData, head.join("\n"));
        let status =
            head[0].split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or_else(malformed)?;
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.ok_or_else(malformed)?];
        self.stream.read_exact(&mut body)?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }
}
