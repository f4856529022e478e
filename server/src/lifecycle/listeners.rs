//! Binds the listening sockets for the `--listen-*-urls` flags.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use engine::replica::Replica;
use net::gocompat::url::{Scheme, Url};

use super::error::RunError;
use crate::config::Config;
use crate::conn::Schemes;
use crate::context::ThreadContext;
use crate::runtime::Runtime;
use crate::runtime::listen::Listener;

/// How long to retry an address that is in use. After a process is killed, the kernel keeps its sockets open
/// until the last operation on its io_uring has finished, which can be slow on an overloaded host.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between two attempts to bind an address that is in use.
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Delay before each check of whether the accept queues are empty at shutdown.
const QUEUE_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum number of such checks. A frontend thread that has not started yet does not accept clients at all.
const QUEUE_CHECKS_MAX: u32 = 50;

/// The description of a listener in log messages.
pub(super) struct ListenAddress {
    /// The IP address and port, or the path of a Unix socket. If the URL has port 0, this has the assigned
    /// port.
    pub address: String,
    pub schemes: Schemes,
}

/// A listening socket that is not registered with an executor yet.
pub(super) struct BoundListener {
    pub address: ListenAddress,
    pub listener: Listener,
    pub guard: ListenGuard,
}

/// Makes new connections to a listener fail when it is dropped, whichever threads accept on that listener.
pub(super) enum ListenGuard {
    /// A duplicate of a TCP socket, which stops listening.
    Tcp(Listener),
    /// The file of a Unix socket, which is deleted.
    Unix(PathBuf),
}

/// Makes `listeners` refuse new connections, and lets the accepting tasks take those that are queued.
///
/// A proxy can safely retry a refused connection elsewhere, but not one that was established and then reset,
/// which is what happens to the queue of a socket that stops listening.
pub(super) async fn close(listeners: Vec<ListenGuard>, runtime: Runtime) {
    let mut draining = Vec::new();
    for guard in listeners {
        // Any other guard is dropped here. Deleting the file of a Unix socket does not affect its queue.
        if matches!(&guard, ListenGuard::Tcp(listener) if listener.refuse_new_connections().is_ok()) {
            draining.push(guard);
        }
    }
    let is_busy =
        |guard: &ListenGuard| matches!(guard, ListenGuard::Tcp(tcp) if tcp.has_queued_connections());
    for _ in 0..QUEUE_CHECKS_MAX {
        // The first delay also lets TCP handshakes finish that have already begun on a local network.
        runtime.sleep(QUEUE_CHECK_INTERVAL).await;
        if !draining.iter().any(is_busy) {
            return;
        }
    }
}

/// Keeps the TCP `listeners` from listening for as long as the member [looks gone](service::Dispatcher::looks_gone).
pub(super) async fn stop_while_gone(listeners: &[ListenGuard], context: &ThreadContext<Replica>) -> ! {
    let mut is_stopped = false;
    loop {
        context.next_tick().await;
        let looks_gone = context.state.borrow().dispatcher.looks_gone();
        if is_stopped == looks_gone {
            continue;
        }
        is_stopped = looks_gone;
        if looks_gone {
            context.log.warn("closing the client ports until the disk has space again", &[]);
        } else {
            context.log.info("opening the client ports again", &[]);
        }
        for guard in listeners {
            if let ListenGuard::Tcp(listener) = guard
                && let Err(error) =
                    if looks_gone { listener.stop_listening() } else { listener.resume_listening() }
            {
                context.log.exit(
                    "cannot close or reopen a client port; start the member again",
                    &[("error", &error)],
                );
            }
        }
    }
}

impl Drop for ListenGuard {
    fn drop(&mut self) {
        // The file may already be gone. After any other error, the listener ends with the process.
        let _ = match self {
            ListenGuard::Tcp(listener) => listener.stop_listening(),
            ListenGuard::Unix(path) => std::fs::remove_file(path),
        };
    }
}

/// Binds one listening socket for each of `urls`.
pub(super) fn bind(urls: &[Url], config: &Config) -> Result<Vec<BoundListener>, RunError> {
    urls.iter().map(|url| bind_one(url, Schemes::of(url), config)).collect()
}

/// Binds one listening socket for each distinct address in `urls`. As in etcd, a client address that is
/// listed both with and without TLS serves both.
pub(super) fn bind_clients(urls: &[Url], config: &Config) -> Result<Vec<BoundListener>, RunError> {
    let mut distinct: Vec<(&Url, Schemes)> = Vec::new();
    let is_tcp = |url: &Url| matches!(url.scheme(), Scheme::Http | Scheme::Https);
    for url in urls {
        let is_same = |other: &Url| other.address() == url.address() && is_tcp(other) == is_tcp(url);
        match distinct.iter_mut().find(|(other, _)| is_same(other)) {
            Some((_, schemes)) if *schemes != Schemes::of(url) => *schemes = Schemes::Both,
            Some(_) => {}
            None => distinct.push((url, Schemes::of(url))),
        }
    }
    distinct.into_iter().map(|(url, schemes)| bind_one(url, schemes, config)).collect()
}

fn bind_one(url: &Url, schemes: Schemes, config: &Config) -> Result<BoundListener, RunError> {
    let (address, listener, guard) = match url.scheme() {
        Scheme::Http | Scheme::Https => {
            let address = resolve(url)?;
            let listener = bind_with_retry(|| Listener::bind(address, config.socket.reuse_port))
                .map_err(|error| bind_error("tcp", address.to_string(), &error))?;
            let guard = ListenGuard::Tcp(listener.try_clone().map_err(RunError::Listener)?);
            (listener.local_address().unwrap_or(address).to_string(), listener, guard)
        }
        Scheme::Unix | Scheme::Unixs => {
            let path = PathBuf::from(url.address());
            let listener = bind_with_retry(|| Listener::bind_unix(&path))
                .map_err(|error| bind_error("unix", url.address().to_owned(), &error))?;
            (url.address().to_owned(), listener, ListenGuard::Unix(path))
        }
    };
    Ok(BoundListener { address: ListenAddress { address, schemes }, listener, guard })
}

fn bind_error(network: &'static str, address: String, error: &io::Error) -> RunError {
    let reason = match error.kind() {
        io::ErrorKind::AddrInUse => "address already in use".to_owned(),
        _ => error.to_string(),
    };
    RunError::Bind { network, address, reason }
}

fn bind_with_retry(bind: impl Fn() -> io::Result<Listener>) -> io::Result<Listener> {
    let started_at = Instant::now();
    loop {
        match bind() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && started_at.elapsed() < BIND_TIMEOUT => {
                std::thread::sleep(BIND_RETRY_INTERVAL);
            }
            outcome => return outcome,
        }
    }
}

/// Returns the socket address for a listen URL, whose host is an IP address or `localhost`.
pub(crate) fn resolve(url: &Url) -> Result<SocketAddr, RunError> {
    let address = match url.host().parse::<IpAddr>() {
        Ok(ip) => url.port().parse().map(|port| SocketAddr::new(ip, port)).ok(),
        Err(_) => {
            let addresses = url.address().to_socket_addrs().map_err(RunError::ResolveListenUrl)?;
            // Prefer IPv4 if the name has addresses of both families, as Go does.
            addresses.min_by_key(SocketAddr::is_ipv6)
        }
    };
    address.ok_or_else(|| RunError::NoListenAddress(url.as_str().to_owned()))
}
