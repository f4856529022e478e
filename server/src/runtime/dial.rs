//! Outgoing sockets for connections to other members.
//!
//! The sockets are created here because some of their options must be set
//! before connecting. [`dial`] starts a non-blocking connect and returns
//! immediately. The first write then waits until the connection is established, or returns the connect error.
//! One implementation therefore serves both backends, and both TCP and Unix sockets.
#![expect(unsafe_code, reason = "TCP_INFO has no safe wrapper")]

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use socket2::{Domain, Protocol, SockAddr, Socket, TcpKeepalive, Type};

/// The resolved address of another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    /// An IP address and port.
    Tcp(SocketAddr),
    /// The path of a Unix domain socket.
    Unix(PathBuf),
}

/// TCP keep-alive for peer connections: the kernel probes a connection after 60 seconds of silence, and then
/// every 60 seconds. This matters for a peer whose release has no keepalives of its own. Connections between
/// followers are mostly idle, so a dead one could otherwise go unnoticed until an election needs it.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(60));

/// Starts a non-blocking connection to `address`. The socket is not yet registered with an executor.
///
/// # Errors
///
/// Returns an error if the socket cannot be created or the connect fails immediately. Later failures are
/// reported by the first write.
pub(crate) fn dial(address: &Address) -> io::Result<Socket> {
    let (socket, address) = match address {
        Address::Tcp(address) => {
            let socket = Socket::new(Domain::for_address(*address), Type::STREAM, Some(Protocol::TCP))?;
            socket.set_tcp_nodelay(true)?;
            socket.set_tcp_keepalive(&KEEPALIVE)?;
            (socket, (*address).into())
        }
        Address::Unix(path) => (Socket::new(Domain::UNIX, Type::STREAM, None)?, SockAddr::unix(path)?),
    };
    socket.set_nonblocking(true)?;
    match socket.connect(&address) {
        Err(error) if error.raw_os_error() != Some(rustix::io::Errno::INPROGRESS.raw_os_error()) => {
            Err(error)
        }
        _ => Ok(socket),
    }
}

/// Returns the kernel's smoothed round-trip time for a TCP connection. Returns `None` for a Unix socket, or
/// if there is no measurement yet.
pub(crate) fn round_trip(socket: &impl AsRawFd) -> Option<Duration> {
    // SAFETY: `tcp_info` contains only integers, so all zeroes is a valid value.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
    let (level, name, to) = (libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast());
    // SAFETY: The pointer refers to `info`, which is `len` bytes long, and the kernel writes at most `len`
    // bytes.
    let outcome = unsafe { libc::getsockopt(socket.as_raw_fd(), level, name, to, &mut len) };
    (outcome == 0 && info.tcpi_rtt > 0).then(|| Duration::from_micros(info.tcpi_rtt.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::listen::Listener;
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    #[test]
    fn first_write_reports_the_result_of_the_connect() {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap(), false).unwrap();
        let address = listener.local_address().unwrap();
        let mut stream = dial(&Address::Tcp(address)).unwrap();
        stream.set_nonblocking(false).unwrap();
        stream.write_all(b"hello").unwrap();
        drop(listener);
        if let Ok(mut stream) = dial(&Address::Tcp(address)) {
            stream.set_nonblocking(false).unwrap();
            assert_eq!(stream.write_all(b"hello").unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        }
    }

    #[test]
    fn dialing_a_missing_unix_socket_fails() {
        let address = Address::Unix("/nonexistent/kontiki".into());
        assert_eq!(dial(&address).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn round_trip_time_is_available_only_for_tcp() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert!(round_trip(&stream).is_some());
        assert_eq!(round_trip(&UnixStream::pair().unwrap().0), None);
    }
}
