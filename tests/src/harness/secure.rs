//! Connections under TLS, for those who ask for pages over HTTP/1.1.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use socket2::{Domain, Socket, Type};

/// No answer for this long is an answer.
const ANSWER_MAX: Duration = Duration::from_secs(15);

/// One connection.
pub struct Secure<S: Read + Write = TcpStream> {
    stream: BufReader<StreamOwned<ClientConnection, S>>,
}

/// Connects from an address of this host's own, so that the server can tell callers apart.
pub fn connect_from(source: IpAddr, server: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(server), Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(source, 0).into())?;
    socket.connect_timeout(&server.into(), ANSWER_MAX)?;
    let stream = TcpStream::from(socket);
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(ANSWER_MAX))?;
    stream.set_write_timeout(Some(ANSWER_MAX))?;
    Ok(stream)
}

impl Secure {
    /// Connects, and does the handshake.
    pub fn open(server: SocketAddr, config: &Arc<ClientConfig>) -> io::Result<Secure> {
        Secure::over(connect_from([127, 0, 0, 1].into(), server)?, config)
    }
}

impl<S: Read + Write> Secure<S> {
    /// Does the handshake on a stream. Whether the server takes our certificate is seen by the first answer only.
    pub fn over(mut stream: S, config: &Arc<ClientConfig>) -> io::Result<Secure<S>> {
        let name = ServerName::try_from("localhost").expect("it is a name");
        let mut session = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
        while session.is_handshaking() {
            session.complete_io(&mut stream)?;
        }
        Ok(Secure { stream: BufReader::new(StreamOwned::new(session, stream)) })
    }

    /// The protocol that the server chose, if it chose one.
    pub fn protocol(&self) -> Option<String> {
        let protocol = self.stream.get_ref().conn.alpn_protocol()?;
        Some(String::from_utf8_lossy(protocol).into_owned())
    }

    /// Asks for a page; its status and body. The connection stays open.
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
