//! A proxy from a plaintext port to a TLS port, which lets the harness's plaintext clients reach a TLS
//! server.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

/// Time to sleep when no bytes can be moved in either direction.
const IDLE_SLEEP: Duration = Duration::from_micros(100);

/// A running proxy. It opens one TLS connection per accepted connection and runs until the process exits.
#[derive(Debug)]
pub struct Tunnel(SocketAddr);

impl Tunnel {
    /// Starts a proxy to `server` that uses `config` for its TLS handshakes.
    ///
    /// # Errors
    ///
    /// Fails if no local port can be bound.
    pub fn open(server: SocketAddr, config: &Arc<ClientConfig>) -> io::Result<Tunnel> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let config = Arc::clone(config);
        thread::spawn(move || {
            for plain in listener.incoming().flatten() {
                let config = Arc::clone(&config);
                // The client sees any error as its connection closing.
                thread::spawn(move || forward(plain, server, config));
            }
        });
        Ok(Tunnel(address))
    }

    /// Returns the plaintext address that clients connect to.
    pub fn address(&self) -> SocketAddr {
        self.0
    }
}

fn forward(mut plain: TcpStream, server: SocketAddr, config: Arc<ClientConfig>) -> io::Result<()> {
    let mut secure = TcpStream::connect(server)?;
    let name = ServerName::try_from("localhost").expect("localhost is a valid server name");
    let mut session = ClientConnection::new(config, name).map_err(io::Error::other)?;
    for socket in [&plain, &secure] {
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
    }
    let (mut buffer, mut received) = (vec![0; 16 << 10], Vec::new());
    loop {
        let mut progress = 0;
        // Forward from the client to the server. Read more only when the previous bytes have been sent.
        if !session.is_handshaking()
            && !session.wants_write()
            && let Some(len) = unless_blocked(plain.read(&mut buffer))?
        {
            progress += 1;
            if len == 0 {
                session.send_close_notify();
                session.write_tls(&mut secure)?;
                return secure.shutdown(Shutdown::Both);
            }
            session.writer().write_all(&buffer[..len])?;
        }
        while session.wants_write() && unless_blocked(session.write_tls(&mut secure))?.is_some() {
            progress += 1;
        }
        // Forward from the server to the client. Read more only when the previous bytes have been delivered.
        if received.is_empty()
            && let Some(len) = unless_blocked(session.read_tls(&mut secure))?
        {
            progress += 1;
            session.process_new_packets().map_err(io::Error::other)?;
            unless_blocked(session.reader().read_to_end(&mut received))?;
            if len == 0 && received.is_empty() {
                return plain.shutdown(Shutdown::Both);
            }
        }
        if !received.is_empty()
            && let Some(len) = unless_blocked(plain.write(&received))?
        {
            progress += 1;
            received.drain(..len);
        }
        if progress == 0 {
            thread::sleep(IDLE_SLEEP);
        }
    }
}

/// Converts a `WouldBlock` error into `None`.
fn unless_blocked<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        outcome => outcome.map(Some),
    }
}
