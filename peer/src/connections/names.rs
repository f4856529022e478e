//! The lookups of the host names in peer URLs, and the last known addresses of each name.
//!
//! Members must be able to reach each other while DNS is slow or down, especially since DNS may itself depend
//! on this cluster. Every connection attempt asks for a new lookup, and uses the previous result if that one
//! fails or is slow. A lookup cannot be cancelled, and blocks a thread for up to 30 seconds. All attempts
//! therefore share one lookup per name, so that a name that times out costs one thread.

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use storage::seeded;

/// Time after the start of a lookup at which attempts stop waiting for it. This does not limit how slow a
/// name server may be, because a later result is kept for the next attempt.
const LOOKUP_WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Name {
    /// The result of the last lookup that succeeded.
    addresses: Vec<SocketAddr>,
    /// The start of the lookup that is in flight.
    lookup_started_at: Option<Instant>,
}

/// The names that peer URLs contain, and those whose lookup is still in flight, each as `host:port`.
#[derive(Debug, Default)]
pub(super) struct Names(BTreeMap<String, Name>);

impl Names {
    /// Asks for the current addresses of `name`. Returns whether a lookup must be started, and the time until
    /// which its result is worth waiting for.
    pub(super) fn request(&mut self, now: Instant, name: &str) -> (bool, Instant) {
        let started_at = &mut self.0.entry(name.to_owned()).or_default().lookup_started_at;
        let mut must_start = started_at.is_none();
        seeded!(LookUpNameTwice, must_start = true);
        (must_start, *started_at.get_or_insert(now) + LOOKUP_WAIT_MAX)
    }

    /// Records the end of a lookup. `addresses` is empty if it has failed.
    pub(super) fn on_resolved(&mut self, name: &str, mut addresses: Vec<SocketAddr>) {
        let Some(entry) = self.0.get_mut(name) else { return };
        entry.lookup_started_at = None;
        if !addresses.is_empty() {
            // Try IPv4 addresses first, as Go does.
            addresses.sort_by_key(SocketAddr::is_ipv6);
            entry.addresses = addresses;
        }
    }

    /// Returns a last known address of `name`. Successive values of `pass` select each address in turn.
    pub(super) fn address(&self, name: &str, pass: usize) -> Option<SocketAddr> {
        let addresses = &self.0.get(name)?.addresses;
        Some(addresses[pass.checked_rem(addresses.len())?])
    }

    /// Returns whether `address` is among the last known addresses of `name`.
    pub(super) fn has_address(&self, name: &str, address: SocketAddr) -> bool {
        self.0.get(name).is_some_and(|entry| entry.addresses.contains(&address))
    }

    /// Forgets the names that are neither in use nor being looked up.
    pub(super) fn retain(&mut self, is_in_use: impl Fn(&str) -> bool) {
        self.0.retain(|name, entry| entry.lookup_started_at.is_some() || is_in_use(name));
    }
}
