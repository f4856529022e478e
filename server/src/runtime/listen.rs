//! Listening sockets for both I/O backends.
//!
//! The sockets are created here, with the options that Go uses, and are then passed to the executor.
#![expect(
    unsafe_code,
    reason = "inherited sockets are known only by their numbers, and tokio takes raw descriptors"
)]

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, RawFd};
use std::path::Path;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{FdFlags, fcntl_setfd};
use socket2::{Domain, Protocol, SockAddr, Socket, TcpKeepalive, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Length of the accept queue. Go uses `net.core.somaxconn`, which has this value on current kernels.
const BACKLOG: i32 = 4096;

/// Go's default TCP keep-alive settings for accepted connections.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(15))
    .with_interval(Duration::from_secs(15))
    .with_retries(9);

/// The TCP_NOTSENT_LOWAT of accepted connections: the maximum number of unsent bytes that the kernel buffers.
///
/// Without it, the kernel would buffer up to 4 MiB of a large response. That memory would escape the server's
/// accounting, and would delay the small responses behind it.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// A listening socket that is not yet registered with an executor.
#[derive(Debug)]
pub struct Listener(Socket);

impl Listener {
    /// Binds a TCP socket and starts listening. With `reuse_port` (`--socket-reuse-port`), other processes
    /// may share the port.
    ///
    /// As in Go, SO_REUSEADDR is always set, so that a restart does not have to wait for old connections to
    /// time out. Also as in Go, both `0.0.0.0` and `[::]` accept IPv4 and IPv6, or only IPv4 on a host without
    /// IPv6. The socket then reports IPv4 clients by their IPv4-mapped addresses; see [`canonical`].
    ///
    /// # Errors
    ///
    /// Returns the operating system's error, such as `AddrInUse` if the port is taken.
    pub fn bind(address: SocketAddr, reuse_port: bool) -> io::Result<Listener> {
        bind_any_family(address, |address| Listener::bind_exactly(address, reuse_port))
    }

    fn bind_exactly(address: SocketAddr, reuse_port: bool) -> io::Result<Listener> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        if address.is_ipv6() {
            // The default depends on `net.ipv6.bindv6only`.
            socket.set_only_v6(false)?;
        }
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(reuse_port)?;
        // Accepted connections inherit this setting. The kernel then detects a vanished client long before
        // the HTTP/2 keep-alive does.
        socket.set_tcp_keepalive(&KEEPALIVE)?;
        // Ignore failure, because a sandbox with its own network stack may not support this option.
        let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(Listener(socket))
    }

    /// Binds a Unix domain socket at `path` and starts listening. A stale socket file from an earlier process
    /// is replaced.
    ///
    /// # Errors
    ///
    /// Returns `AddrInUse` if `path` is a socket that still accepts connections or is not a socket. Other
    /// errors come from the operating system.
    pub fn bind_unix(path: &Path) -> io::Result<Listener> {
        let (socket, address) = (Socket::new(Domain::UNIX, Type::STREAM, None)?, SockAddr::unix(path)?);
        socket.set_nonblocking(true)?;
        let mut bound = socket.bind(&address);
        let in_use = bound.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
        if in_use && is_stale_socket(path, &address)? {
            std::fs::remove_file(path)?;
            bound = socket.bind(&address);
        }
        bound?;
        socket.listen(BACKLOG)?;
        Ok(Listener(socket))
    }

    /// Duplicates the socket for another executor. Either executor may then accept a given connection.
    ///
    /// # Errors
    ///
    /// Returns an error if the file descriptor cannot be duplicated.
    pub fn try_clone(&self) -> io::Result<Listener> {
        self.0.try_clone().map(Listener)
    }

    /// Makes a TCP socket and all its duplicates refuse new connections, while those that the kernel has
    /// already established can still be accepted.
    ///
    /// Linux has no call for this purpose. The socket is instead bound to a network interface that does not
    /// exist, so that no new connection matches it.
    ///
    /// # Errors
    ///
    /// Returns an error if the kernel does not allow that, as is the case before Linux 5.7.
    pub fn refuse_new_connections(&self) -> io::Result<()> {
        self.0.bind_device_by_index_v4(std::num::NonZeroU32::new(i32::MAX as u32))
    }

    /// Returns whether a connection is waiting to be accepted.
    pub fn has_queued_connections(&self) -> bool {
        has_queued_connections(&self.0)
    }

    /// Makes a TCP socket and all its duplicates refuse new connections, and resets queued ones. Pending and
    /// later calls of `accept` fail with `InvalidInput`. Connections that have been accepted stay open.
    ///
    /// Closing the socket is not a substitute, because it keeps listening for as long as another thread or an
    /// io_uring operation refers to it.
    ///
    /// # Errors
    ///
    /// Returns an error if the socket has already stopped listening.
    pub fn stop_listening(&self) -> io::Result<()> {
        self.0.shutdown(Shutdown::Read)
    }

    /// Undoes [`Listener::stop_listening`]. A socket that was bound to port 0 gets another port.
    ///
    /// # Errors
    ///
    /// Returns `AddrInUse` if another process has begun to listen on the port in the meantime.
    pub fn resume_listening(&self) -> io::Result<()> {
        self.0.listen(BACKLOG)
    }

    /// Returns the bound address, including the port that the kernel chose if port 0 was requested.
    ///
    /// # Errors
    ///
    /// Returns an error if this is not a TCP socket.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        let address = self.0.local_addr()?;
        address.as_socket().ok_or_else(|| io::Error::other("not an IP socket"))
    }

    /// Returns the non-blocking socket.
    pub fn into_socket(self) -> Socket {
        self.0
    }
}

/// Waits on the epoll backend until `listener` has a connection or has stopped listening.
///
/// The socket is registered only for this wait. tokio never forgets that a registered socket has hung up, so it would
/// spin on one that has stopped listening and has then resumed.
pub(super) async fn wait_with_epoll(listener: &Socket) -> io::Result<()> {
    // SAFETY: The registration holds a borrow of the descriptor, which therefore stays open and unchanged.
    let registered = unsafe { AsyncFd::register_with_interest(listener.as_fd(), Interest::READABLE) }?;
    registered.readable().await.map(drop)
}

/// Returns whether connections wait to be accepted on `listener`.
pub(super) fn has_queued_connections(listener: &Socket) -> bool {
    let mut sockets = [PollFd::new(listener, PollFlags::IN)];
    poll(&mut sockets, Some(&Timespec::default())).is_ok() && sockets[0].revents().contains(PollFlags::IN)
}

/// Calls `bind` with `address`. A wildcard is replaced by `[::]`, and by `0.0.0.0` if IPv6 is unavailable.
fn bind_any_family<T>(address: SocketAddr, bind: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    if !address.ip().to_canonical().is_unspecified() {
        return bind(address);
    }
    match bind((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
        // Kernels and sandboxes report the lack of IPv6 with various errors.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            bind((Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        outcome => outcome,
    }
}

/// Converts an IPv4-mapped address, such as `[::ffff:10.0.0.1]:80`, to IPv4. Other addresses are unchanged.
pub(crate) fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Sets close-on-exec on all open file descriptors except standard input, output and error.
///
/// Call this before the process re-executes itself. A descriptor that a library has opened without that
/// flag would otherwise stay open in the new program.
///
/// # Errors
///
/// Returns an error if `/proc/self/fd` cannot be read.
pub(crate) fn close_on_exec() -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let number = entry?.file_name().to_str().and_then(|name| name.parse::<RawFd>().ok());
        let Some(number) = number.filter(|number| *number > 2) else { continue };
        // SAFETY: The descriptor is used only for the next call, which fails harmlessly if another thread has
        // closed it.
        let descriptor = unsafe { BorrowedFd::borrow_raw(number) };
        let _ = fcntl_setfd(descriptor, FdFlags::CLOEXEC);
    }
    Ok(())
}

/// Returns whether `path` is a socket on which no process is listening.
fn is_stale_socket(path: &Path, address: &SockAddr) -> io::Result<bool> {
    use std::os::unix::fs::FileTypeExt;
    let is_socket = path.symlink_metadata()?.file_type().is_socket();
    let connected = Socket::new(Domain::UNIX, Type::STREAM, None)?.connect(address);
    Ok(is_socket && connected.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_connection_survives_when_new_ones_are_refused() {
        use std::io::{Read, Write};
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap(), false).unwrap();
        let connect = || std::net::TcpStream::connect(listener.local_address().unwrap());
        assert!(!listener.has_queued_connections());
        let mut queued = connect().unwrap();
        listener.refuse_new_connections().unwrap();
        assert_eq!(connect().unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        while !listener.has_queued_connections() {
            std::thread::yield_now();
        }
        let (mut accepted, _) = listener.0.accept().unwrap();
        assert!(!listener.has_queued_connections());
        listener.stop_listening().unwrap();
        queued.write_all(b"a").unwrap();
        accepted.read_exact(&mut [0]).unwrap();
        accepted.write_all(b"b").unwrap();
        queued.read_exact(&mut [0]).unwrap();
    }

    #[test]
    fn wildcard_accepts_both_families_and_reports_ipv4_clients_as_ipv4() {
        let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
        for wildcard in ["0.0.0.0:0", "[::]:0"] {
            let listener = Listener::bind(wildcard.parse().unwrap(), false).unwrap();
            listener.0.set_nonblocking(false).unwrap();
            let port = listener.local_address().unwrap().port();
            let hosts = if has_ipv6 { &["127.0.0.1", "::1"][..] } else { &["127.0.0.1"] };
            for host in hosts {
                let client = std::net::TcpStream::connect((*host, port)).unwrap();
                let remote = listener.0.accept().unwrap().1.as_socket().unwrap();
                assert_eq!(canonical(remote), client.local_addr().unwrap());
            }
            listener.refuse_new_connections().unwrap();
            assert!(hosts.iter().all(|host| std::net::TcpStream::connect((*host, port)).is_err()));
        }
    }

    #[test]
    fn wildcard_falls_back_to_ipv4_unless_the_port_is_taken() {
        let bind = |address: &str, ipv6_error: i32| {
            let bound = bind_any_family(address.parse().unwrap(), |address| match address {
                SocketAddr::V4(address) => Ok(address.to_string()),
                SocketAddr::V6(_) => Err(io::Error::from_raw_os_error(ipv6_error)),
            });
            bound.ok()
        };
        for wildcard in ["0.0.0.0:1", "[::]:1"] {
            assert_eq!(bind(wildcard, libc::EAFNOSUPPORT).as_deref(), Some("0.0.0.0:1"));
            assert_eq!(bind(wildcard, libc::EADDRINUSE), None);
        }
        assert_eq!(bind("[::1]:1", libc::EAFNOSUPPORT), None);
    }

    #[test]
    fn port_can_be_bound_twice_only_with_reuse_port() {
        let free: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let first = Listener::bind(free, false).unwrap();
        let address = first.local_address().unwrap();
        assert_eq!(Listener::bind(address, false).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(first);
        let first = Listener::bind(free, true).unwrap();
        Listener::bind(first.local_address().unwrap(), true).unwrap();
    }

    #[test]
    fn accepted_connections_inherit_the_unsent_bytes_limit() {
        let listener = Listener::bind(([127, 0, 0, 1], 0).into(), false).unwrap();
        let _client = std::net::TcpStream::connect(listener.local_address().unwrap()).unwrap();
        listener.0.set_nonblocking(false).unwrap();
        let (accepted, _) = listener.0.accept().unwrap();
        assert_eq!(accepted.tcp_notsent_lowat().unwrap(), UNSENT_BYTES_MAX);
    }

    #[test]
    fn unix_socket_path_is_reused_only_when_stale() {
        let path = std::env::temp_dir().join(format!("kontiki-listen-{}", std::process::id()));
        let _ = std::fs::remove_file(&path);
        let first = Listener::bind_unix(&path).unwrap();
        let in_use = |path: &Path| Listener::bind_unix(path).unwrap_err().kind() == io::ErrorKind::AddrInUse;
        assert!(in_use(&path));
        drop(first);
        assert_eq!(Listener::bind_unix(&path).unwrap().0.domain().unwrap(), Domain::UNIX);
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, "a regular file").unwrap();
        assert!(in_use(&path));
        std::fs::remove_file(&path).unwrap();
    }

    /// A member re-executes itself after it installs a snapshot. If a connection survived that, the leader
    /// would keep writing to it and the member would receive nothing.
    #[test]
    fn close_on_exec_is_set_on_open_sockets() {
        let (one, _other) = std::os::unix::net::UnixStream::pair().unwrap();
        fcntl_setfd(&one, FdFlags::empty()).unwrap();
        close_on_exec().unwrap();
        assert_eq!(rustix::io::fcntl_getfd(&one).unwrap(), FdFlags::CLOEXEC);
    }
}
