//! A plain port that leads through TLS, so that every client here can speak to a secure one.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

/// Pause while neither side has anything to say.
const IDLE: Duration = Duration::from_micros(100);

/// The plain port. It takes connections until the process ends, and each ends with its own.
#[derive(Debug)]
pub struct Tunnel(SocketAddr);

impl Tunnel {
    /// Leads to `server`, greeting it by `config`.
    pub fn open(server: SocketAddr, config: &Arc<ClientConfig>) -> io::Result<Tunnel> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let config = Arc::clone(config);
        thread::spawn(move || {
            for plain in listener.incoming().flatten() {
                let config = Arc::clone(&config);
                // What goes wrong is seen by the client: its connection ends.
                thread::spawn(move || carry(plain, server, config));
            }
        });
        Ok(Tunnel(address))
    }

    /// Where clients connect.
    pub fn address(&self) -> SocketAddr {
        self.0
    }
}

fn carry(mut plain: TcpStream, server: SocketAddr, config: Arc<ClientConfig>) -> io::Result<()> {
    let mut secure = TcpStream::connect(server)?;
    let name = ServerName::try_from("localhost").expect("it is a name");
    let mut session = ClientConnection::new(config, name).map_err(io::Error::other)?;
    for socket in [&plain, &secure] {
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
    }
    let (mut buffer, mut received) = (vec![0; 16 << 10], Vec::new());
    loop {
        let mut moved = 0;
        // What the client says, while the server takes it.
        if !session.is_handshaking()
            && !session.wants_write()
            && let Some(len) = now(plain.read(&mut buffer))?
        {
            moved += 1;
            if len == 0 {
                session.send_close_notify();
                session.write_tls(&mut secure)?;
                return secure.shutdown(Shutdown::Both);
            }
            session.writer().write_all(&buffer[..len])?;
        }
        while session.wants_write() && now(session.write_tls(&mut secure))?.is_some() {
            moved += 1;
        }
        // What the server says, while the client takes it.
        if received.is_empty()
            && let Some(len) = now(session.read_tls(&mut secure))?
        {
            moved += 1;
            session.process_new_packets().map_err(io::Error::other)?;
            now(session.reader().read_to_end(&mut received))?;
            if len == 0 && received.is_empty() {
                return plain.shutdown(Shutdown::Both);
            }
        }
        if !received.is_empty()
            && let Some(len) = now(plain.write(&received))?
        {
            moved += 1;
            received.drain(..len);
        }
        if moved == 0 {
            thread::sleep(IDLE);
        }
    }
}

/// None if it would have to wait.
fn now<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        outcome => outcome.map(Some),
    }
}
