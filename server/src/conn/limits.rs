//! The limits on the number of open connections of one thread.
//!
//! The client ports, the peer ports and the metrics ports each have descriptors of their own, so connections to
//! one kind of port never keep anyone from another. Within each kind, the source addresses share them by the rules
//! in `shares`.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;

use futures_lite::future;
use service::ClientId;
use service::http::endpoints::Port;

use super::http1::Http1Deadline;
use super::shares::{ConnectionKey, ConnectionShares, Verdict};
use super::socket::Http2Socket;
use crate::runtime::LocalNotify;

/// The connections to the peer ports whose descriptors come from those that the server reserves for itself.
const PEER_CONNECTIONS_MIN: usize = 34;

/// The connections to the metrics ports whose descriptors come from those that the server reserves for itself.
const METRICS_CONNECTIONS_MIN: usize = 16;

/// The peer ports and the metrics ports each also get the descriptors for connections divided by this.
const RESERVE_DIVISOR: usize = 64;

/// The maximum number of connections of one thread to each kind of port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionBudget {
    clients: usize,
    peers: usize,
    metrics: usize,
}

impl ConnectionBudget {
    /// Divides `descriptors` for a server in which `client_threads` threads, at least 1, accept clients. Only the
    /// replica thread accepts on the other ports.
    pub(crate) fn new(descriptors: u64, client_threads: usize) -> ConnectionBudget {
        let descriptors = usize::try_from(descriptors).unwrap_or(usize::MAX);
        let reserve = descriptors / RESERVE_DIVISOR;
        ConnectionBudget {
            clients: (descriptors - 2 * reserve) / client_threads,
            peers: PEER_CONNECTIONS_MIN + reserve,
            metrics: METRICS_CONNECTIONS_MIN + reserve,
        }
    }
}

/// The limits of one thread for all kinds of port.
pub(super) struct ConnectionLimits {
    pub clients: Rc<ConnectionLimit>,
    peers: Rc<ConnectionLimit>,
    metrics: Rc<ConnectionLimit>,
}

impl ConnectionLimits {
    pub(super) fn new(budget: ConnectionBudget) -> ConnectionLimits {
        let [clients, peers, metrics] = [budget.clients, budget.peers, budget.metrics].map(|total_max| {
            let shares = RefCell::new(ConnectionShares::new(total_max));
            Rc::new(ConnectionLimit { shares, permits: Cell::new(0) })
        });
        ConnectionLimits { clients, peers, metrics }
    }

    /// Returns the limit that applies to `port`.
    pub(super) fn of(&self, port: &Port) -> &Rc<ConnectionLimit> {
        match port {
            Port::Client(..) => &self.clients,
            Port::Peer => &self.peers,
            Port::Metrics => &self.metrics,
        }
    }
}

/// Counts the open connections of one thread to one kind of port.
pub(super) struct ConnectionLimit {
    shares: RefCell<ConnectionShares<Rc<ConnectionHandle>>>,
    permits: Cell<usize>,
}

impl ConnectionLimit {
    /// Returns the permit for a connection that has just been accepted, and the connection that it displaces.
    pub(super) fn open(
        self: &Rc<Self>,
        remote: Option<SocketAddr>,
    ) -> (ConnectionPermit, Option<Rc<ConnectionHandle>>) {
        let handle = Rc::new(ConnectionHandle {
            remote,
            displaced: LocalNotify::default(),
            served: RefCell::default(),
        });
        let (key, displaced) = self.shares.borrow_mut().open(ClientId::at(remote), Rc::clone(&handle));
        self.permits.update(|permits| permits + 1);
        (ConnectionPermit { limit: Rc::clone(self), key, handle }, displaced)
    }

    /// Returns the number of connections that have a descriptor.
    pub(super) fn count(&self) -> usize {
        self.permits.get()
    }

    /// Returns the number of connections that have lost their place, but whose tasks have not closed them yet.
    pub(super) fn closing_count(&self) -> usize {
        self.permits.get() - self.shares.borrow().count()
    }
}

/// The means to examine and to close a connection from outside its task.
pub(super) struct ConnectionHandle {
    /// The client's address, or `None` for a Unix socket.
    pub remote: Option<SocketAddr>,
    /// Ends [`ConnectionPermit::unless_displaced`].
    pub displaced: LocalNotify,
    pub served: RefCell<Option<ServedAs>>,
}

/// The state of an established HTTP connection.
pub(super) enum ServedAs {
    Http1(Rc<Http1Deadline>),
    Http2(Rc<Http2Socket>),
}

/// Counts one connection against the limit of its port until it is dropped.
pub(crate) struct ConnectionPermit {
    limit: Rc<ConnectionLimit>,
    key: ConnectionKey,
    pub(super) handle: Rc<ConnectionHandle>,
}

impl ConnectionPermit {
    /// Runs `work` until it completes. If the connection is displaced first, `work` is dropped and the result is
    /// `None`.
    pub(crate) async fn unless_displaced<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        // Pinning here keeps the combinators below from storing further copies of a large future.
        let work = pin!(work);
        let displaced = async {
            self.handle.displaced.wait().await;
            None
        };
        future::or(displaced, async { Some(work.await) }).await
    }

    /// Applies [`ConnectionShares::establish`] to this connection.
    pub(super) fn establish(
        &self,
        is_peer: bool,
        is_idle: impl Fn(&ServedAs) -> bool,
    ) -> Verdict<Rc<ConnectionHandle>> {
        let is_idle = |handle: &Rc<ConnectionHandle>| handle.served.borrow().as_ref().is_some_and(&is_idle);
        self.limit.shares.borrow_mut().establish(self.key, is_peer, is_idle)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limit.shares.borrow_mut().close(self.key);
        self.limit.permits.update(|permits| permits - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_exceeds_the_descriptors_only_by_the_fixed_reserves() {
        let expected = ConnectionBudget { clients: 62_848, peers: 1047, metrics: 1029 };
        assert_eq!(ConnectionBudget::new(64_874, 1), expected);
        for (descriptors, threads) in [(1, 1), (65, 2), (656, 7)] {
            let ConnectionBudget { clients, peers, metrics } = ConnectionBudget::new(descriptors, threads);
            let total_max = descriptors as usize + PEER_CONNECTIONS_MIN + METRICS_CONNECTIONS_MIN;
            assert!(clients * threads + peers + metrics <= total_max, "{descriptors} {threads}");
        }
    }

    #[test]
    fn displaced_connection_counts_until_it_has_closed_and_only_on_its_own_port() {
        let limits = ConnectionLimits::new(ConnectionBudget { clients: 3, peers: 3, metrics: 3 });
        let limit = limits.of(&Port::Metrics);
        let mut opened: Vec<_> = (0..4).map(|_| limit.open(None)).collect();
        assert!(opened[3].1.as_ref().is_some_and(|displaced| Rc::ptr_eq(displaced, &opened[0].0.handle)));
        assert_eq!((limit.count(), limit.closing_count()), (4, 1));
        assert!(limits.of(&Port::Peer).open(None).1.is_none());
        opened.remove(0);
        assert_eq!((limit.count(), limit.closing_count()), (3, 0));
    }
}
