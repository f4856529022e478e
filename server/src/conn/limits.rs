//! The limit on the number of open connections of one thread.

use std::cell::Cell;
use std::rc::Rc;

/// Number of additional connections that the peer and metrics ports may accept when the client limit has been
/// reached. Their file descriptors come from those that are reserved for the server's own use.
const NON_CLIENT_RESERVE: u64 = 50;

/// Counts the open connections of one thread, of all protocols.
#[derive(Debug)]
pub(crate) struct ConnectionLimit {
    count: Cell<u64>,
    clients_max: u64,
}

impl ConnectionLimit {
    /// Creates a limit of `clients_max` connections. A limit of 0 is raised to 1.
    pub(crate) fn new(clients_max: u64) -> ConnectionLimit {
        ConnectionLimit { count: Cell::new(0), clients_max: clients_max.max(1) }
    }

    /// Returns a permit for one connection, or `None` if the limit has been reached. Connections that are not
    /// from clients have a higher limit, so that clients cannot lock out peers or metrics scrapers.
    pub(crate) fn try_acquire(self: &Rc<Self>, is_client: bool) -> Option<ConnectionPermit> {
        let count = self.count.get();
        let reserve = if is_client { 0 } else { NON_CLIENT_RESERVE };
        (count < self.clients_max.saturating_add(reserve)).then(|| {
            self.count.set(count + 1);
            ConnectionPermit(Rc::clone(self))
        })
    }

    /// Returns the number of permits in use.
    pub(crate) fn count(&self) -> u64 {
        self.count.get()
    }
}

/// Counts one connection against a [`ConnectionLimit`] until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit(Rc<ConnectionLimit>);

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.count.update(|count| count - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_a_permit_frees_its_slot() {
        let limit = Rc::new(ConnectionLimit::new(2));
        let first = limit.try_acquire(true).unwrap();
        let _second = limit.try_acquire(true).unwrap();
        assert!(limit.try_acquire(true).is_none());
        drop(first);
        assert!(limit.try_acquire(true).is_some());
        assert!(
            Rc::new(ConnectionLimit::new(0)).try_acquire(true).is_some(),
            "one client is always admitted"
        );
    }

    #[test]
    fn peers_can_connect_when_the_client_limit_is_reached() {
        let limit = Rc::new(ConnectionLimit::new(1));
        let _client = limit.try_acquire(true).unwrap();
        let peers: Vec<_> = (0..=NON_CLIENT_RESERVE).map_while(|_| limit.try_acquire(false)).collect();
        assert_eq!(peers.len() as u64, NON_CLIENT_RESERVE);
        assert!(limit.try_acquire(true).is_none());
    }
}
