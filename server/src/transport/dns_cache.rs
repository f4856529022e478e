//! Resolves the host names in peer URLs, and falls back to the last known addresses.
//!
//! Members must be able to reach each other while DNS is slow or down, especially since DNS may itself depend
//! on this cluster. Every connection attempt starts a new lookup. If it fails or times out, the previous
//! result is used. A result that arrives after the timeout is still stored for the next attempt.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::runtime::{BlockingPool, JobKind, Runtime};

/// Maximum wait for a lookup. It leaves the rest of the connection timeout for connecting.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of cached names, which is more than any cluster needs. When the cache is full, the name
/// that sorts first is evicted.
const NAMES_MAX: usize = 64;

/// The addresses of a name.
struct Entry {
    addresses: Vec<SocketAddr>,
    /// Whether a later lookup has failed. The addresses may then belong to another host.
    is_stale: bool,
}

/// A resolver that remembers the last successful result for each name.
pub(super) struct DnsCache {
    lookup_timeout: Duration,
    /// The most recent addresses of each name. Lookups update it from blocking threads.
    addresses_by_name: Arc<Mutex<BTreeMap<String, Entry>>>,
}

impl DnsCache {
    pub fn new() -> DnsCache {
        DnsCache { lookup_timeout: LOOKUP_TIMEOUT, addresses_by_name: Arc::default() }
    }

    /// Resolves `name`, which has the form `host:port`. If there are several addresses, successive values of
    /// `attempt` select each in turn.
    ///
    /// # Errors
    ///
    /// Fails if the lookup fails or times out and no earlier result is cached.
    pub async fn resolve(&self, runtime: Runtime, name: &str, attempt: usize) -> io::Result<SocketAddr> {
        let addresses =
            self.resolve_with(runtime, name, |name| Ok(name.to_socket_addrs()?.collect())).await?;
        Ok(addresses[attempt % addresses.len()])
    }

    /// Resolves `name` with `lookup` and returns at least one address.
    async fn resolve_with(
        &self,
        runtime: Runtime,
        name: &str,
        lookup: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let (addresses_by_name, key) = (Arc::clone(&self.addresses_by_name), name.to_owned());
        let pending = BlockingPool::run(runtime, JobKind::PeerLookup, move || {
            let mut addresses = lookup(&key)?;
            if addresses.is_empty() {
                return Err(io::Error::other("the peer's host name has no addresses"));
            }
            // Try IPv4 addresses first, as Go does.
            addresses.sort_by_key(SocketAddr::is_ipv6);
            let mut addresses_by_name = addresses_by_name.lock().unwrap_or_else(PoisonError::into_inner);
            if addresses_by_name.len() == NAMES_MAX && !addresses_by_name.contains_key(&key) {
                addresses_by_name.pop_first();
            }
            addresses_by_name.insert(key, Entry { addresses: addresses.clone(), is_stale: false });
            Ok(addresses)
        });
        let timed_out =
            || Err(io::Error::new(io::ErrorKind::TimedOut, "DNS lookup of the peer's host name timed out"));
        let resolved = runtime.timeout(self.lookup_timeout, pending).await.unwrap_or_else(timed_out);
        resolved.or_else(|error| {
            let mut addresses_by_name = self.addresses_by_name.lock().unwrap_or_else(PoisonError::into_inner);
            let entry = addresses_by_name.get_mut(name).ok_or(error)?;
            entry.is_stale = true;
            Ok(entry.addresses.clone())
        })
    }

    /// Returns whether the last lookup of `name` failed, so that its previous addresses are in use.
    pub fn is_stale(&self, name: &str) -> bool {
        let addresses_by_name = self.addresses_by_name.lock().unwrap_or_else(PoisonError::into_inner);
        addresses_by_name.get(name).is_some_and(|entry| entry.is_stale)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    /// A timeout that never expires in a test that works.
    const NO_TIMEOUT: Duration = Duration::from_secs(600);

    fn cache_without_timeout() -> DnsCache {
        DnsCache { lookup_timeout: NO_TIMEOUT, ..DnsCache::new() }
    }

    /// Resolves `name` with a lookup that returns `addresses` only after the cache has stopped waiting for
    /// it.
    async fn resolve_too_slowly(
        cache: &mut DnsCache,
        name: &str,
        addresses: Vec<SocketAddr>,
    ) -> io::Result<Vec<SocketAddr>> {
        let (release, released) = channel::<()>();
        let lookup = move |_: &str| {
            let _ = released.recv_timeout(NO_TIMEOUT);
            Ok(addresses)
        };
        cache.lookup_timeout = Duration::from_millis(10);
        let result = cache.resolve_with(Runtime::Epoll, name, lookup).await;
        cache.lookup_timeout = NO_TIMEOUT;
        drop(release);
        result
    }

    async fn resolve_while_down(cache: &DnsCache, name: &str) -> Result<Vec<SocketAddr>, String> {
        let failing = |_: &str| Err(io::Error::other("no such host"));
        cache.resolve_with(Runtime::Epoll, name, failing).await.map_err(|error| error.to_string())
    }

    #[test]
    fn last_result_is_used_when_dns_is_slow_or_down() {
        let tested = Runtime::Epoll.run_frontend(async {
            // With one of the two slots taken, each lookup waits until the previous one has finished.
            let _taken = BlockingPool::reserve(JobKind::PeerLookup).await;
            let mut cache = cache_without_timeout();
            let [four, six] = ["10.0.0.1:2380", "[::1]:2380"].map(|address| address.parse().unwrap());
            assert_eq!(resolve_while_down(&cache, "a:2380").await, Err("no such host".to_owned()));
            let timed_out = resolve_too_slowly(&mut cache, "a:2380", vec![six, four]).await;
            assert_eq!(timed_out.unwrap_err().kind(), io::ErrorKind::TimedOut);
            assert_eq!(resolve_while_down(&cache, "a:2380").await, Ok(vec![four, six]));
            assert_eq!(resolve_too_slowly(&mut cache, "a:2380", vec![six]).await.unwrap(), [four, six]);
            assert_eq!(resolve_while_down(&cache, "b:2380").await, Err("no such host".to_owned()));
            resolve_while_down(&cache, "a:2380").await.unwrap();
            assert!(cache.is_stale("a:2380"));
            cache.resolve_with(Runtime::Epoll, "a:2380", move |_| Ok(vec![four])).await.unwrap();
            assert!(!cache.is_stale("a:2380"));
        });
        tested.unwrap();
    }

    /// Regression test: a member that listened only on the second address of its name was never reached.
    #[test]
    fn attempts_rotate_through_all_addresses() {
        let runtime = Runtime::Epoll;
        let tested = runtime.run_frontend(async move {
            let cache = cache_without_timeout();
            let expected: Vec<SocketAddr> = "localhost:2380".to_socket_addrs().unwrap().collect();
            for attempt in 0..2 * expected.len() {
                let address = cache.resolve(runtime, "localhost:2380", attempt).await.unwrap();
                let again = cache.resolve(runtime, "localhost:2380", attempt + expected.len()).await;
                assert!(expected.contains(&address));
                assert_eq!(again.unwrap(), address);
            }
        });
        tested.unwrap();
    }
}
