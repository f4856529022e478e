//! The rules by which source addresses share a limited number of connections.
//!
//! A connection is *opening* until its handshakes are complete, and *established* from then on. The two kinds
//! compete separately, because a new connection has proved nothing. If it could displace an established one, a
//! host without a certificate could disconnect the clients that have one.
//!
//! Established connections therefore leave a few places free. When all places are taken, a new connection
//! displaces an opening one. Once it is established, it displaces another established one if there are too many.
//! In both cases the address that has the most of that kind gives one up, so an address that is alone loses
//! nothing to the rules.
//!
//! This module only decides. `limits` connects it to the sockets.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use service::ClientId;

/// Maximum number of places that established connections leave free.
const SPARE_PLACES_MAX: usize = 1024;

/// Maximum number of an address's newest connections among which an idle one is looked for.
const IDLE_SEARCH_LEN_MAX: usize = 64;

/// Identifies a connection in [`ConnectionShares`].
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionKey {
    address: ClientId,
    /// The connections are numbered in the order of their arrival.
    number: u64,
}

/// The outcome of [`ConnectionShares::establish`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict<T> {
    /// There was room for the connection.
    Admitted,
    /// The connection takes the place of this one, which the caller must close.
    Displaces(T),
    /// The caller must close the connection.
    Rejected,
}

/// The connections that share one limit. Each has a value, with which the caller can close it.
#[derive(Debug)]
pub(super) struct ConnectionShares<T> {
    opening: ByAddress<T>,
    established: ByAddress<T>,
    /// The numbers of the established connections from other members, which are never displaced.
    peers: BTreeSet<u64>,
    /// The limit on `established` and `peers` together. It is lower than `total_max`.
    established_max: usize,
    total_max: usize,
    next_number: u64,
}

impl<T> ConnectionShares<T> {
    /// Creates a limit of `total_max` connections. A limit below 3 is raised to 3.
    pub(super) fn new(total_max: usize) -> ConnectionShares<T> {
        // With a single spare place, every new connection would displace the previous one, whatever its address.
        let spare = (total_max / 16).max((total_max / 4).clamp(2, 8)).min(SPARE_PLACES_MAX);
        let established_max = total_max.saturating_sub(spare).max(1);
        ConnectionShares {
            opening: ByAddress::new(),
            established: ByAddress::new(),
            peers: BTreeSet::new(),
            established_max,
            total_max: established_max + spare,
            next_number: 0,
        }
    }

    /// Returns the number of connections that have been neither closed nor displaced.
    pub(super) fn count(&self) -> usize {
        self.opening.len + self.established.len + self.peers.len()
    }

    /// Adds a connection that has just been accepted. Also returns the connection that it displaces, if any,
    /// which is the oldest opening one of the address that has the most.
    ///
    /// That may be its own address, so that silent connections do not keep out a client on the same host.
    pub(super) fn open(&mut self, address: ClientId, value: T) -> (ConnectionKey, Option<T>) {
        let key = ConnectionKey { address, number: self.next_number };
        self.next_number += 1;
        self.opening.insert(key, value);
        if self.count() <= self.total_max {
            return (key, None);
        }
        let (address, connections) = self.opening.largest().expect("a connection has just been added");
        let number = *connections.keys().next().expect("an address is listed only while it has connections");
        (key, self.opening.remove(ConnectionKey { address, number }))
    }

    /// Records that the handshakes of an opening connection are complete. `is_peer` is whether it has been
    /// accepted as one from another member.
    ///
    /// At the limit, it displaces a connection of the address that has the most: one for which `is_idle` holds,
    /// or else the newest. Unless it is from a peer, it is rejected if that address would then have fewer than
    /// its own, because the two would keep disconnecting each other.
    pub(super) fn establish(
        &mut self,
        key: ConnectionKey,
        is_peer: bool,
        is_idle: impl Fn(&T) -> bool,
    ) -> Verdict<T> {
        let Some(value) = self.opening.remove(key) else { return Verdict::Rejected };
        let mut verdict = Verdict::Admitted;
        if self.established.len + self.peers.len() >= self.established_max {
            let len_min = if is_peer { 1 } else { self.established.len_of(key.address) + 2 };
            let largest = self.established.largest().filter(|(_, connections)| connections.len() >= len_min);
            let Some((address, connections)) = largest else { return Verdict::Rejected };
            let idle = connections.iter().rev().take(IDLE_SEARCH_LEN_MAX).find(|(_, value)| is_idle(value));
            let (&number, _) = idle.or(connections.last_key_value()).expect("the address has a connection");
            let displaced = self.established.remove(ConnectionKey { address, number });
            verdict = Verdict::Displaces(displaced.expect("the connection has just been found"));
        }
        if is_peer {
            self.peers.insert(key.number);
        } else {
            self.established.insert(key, value);
        }
        verdict
    }

    /// Removes a connection that has closed. It may have been displaced or rejected before.
    pub(super) fn close(&mut self, key: ConnectionKey) {
        self.opening.remove(key);
        self.established.remove(key);
        self.peers.remove(&key.number);
    }
}

/// Connections by address and number. Every operation takes logarithmic time, however many addresses there are.
#[derive(Debug)]
struct ByAddress<T> {
    addresses: BTreeMap<ClientId, BTreeMap<u64, T>>,
    /// Each address, after the number of its connections and the number of its oldest one.
    ranking: BTreeSet<(usize, Reverse<u64>, ClientId)>,
    len: usize,
}

impl<T> ByAddress<T> {
    fn new() -> ByAddress<T> {
        ByAddress { addresses: BTreeMap::new(), ranking: BTreeSet::new(), len: 0 }
    }

    fn len_of(&self, address: ClientId) -> usize {
        self.addresses.get(&address).map_or(0, BTreeMap::len)
    }

    /// Returns the address that has the most connections. Among equals, that is the one with the oldest.
    fn largest(&self) -> Option<(ClientId, &BTreeMap<u64, T>)> {
        self.ranking.last().map(|(_, _, address)| (*address, &self.addresses[address]))
    }

    fn insert(&mut self, key: ConnectionKey, value: T) {
        self.update(key.address, |connections| connections.insert(key.number, value));
    }

    fn remove(&mut self, key: ConnectionKey) -> Option<T> {
        self.update(key.address, |connections| connections.remove(&key.number))
    }

    fn update<R>(&mut self, address: ClientId, change: impl FnOnce(&mut BTreeMap<u64, T>) -> R) -> R {
        let rank = |connections: &BTreeMap<u64, T>| {
            connections.keys().next().map(|oldest| (connections.len(), Reverse(*oldest), address))
        };
        let mut connections = self.addresses.remove(&address).unwrap_or_default();
        if let Some(rank) = rank(&connections) {
            self.ranking.remove(&rank);
        }
        self.len -= connections.len();
        let outcome = change(&mut connections);
        self.len += connections.len();
        if let Some(rank) = rank(&connections) {
            self.ranking.insert(rank);
            self.addresses.insert(address, connections);
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The value of a connection is its host and a label.
    type Shares = ConnectionShares<(u8, u32)>;

    /// A limit that leaves room for 12 established connections.
    const TOTAL_MAX: usize = 16;

    fn address(host: u8) -> ClientId {
        ClientId::Address([192, 0, 2, host].into())
    }

    fn open(shares: &mut Shares, host: u8, label: u32) -> (ConnectionKey, Option<(u8, u32)>) {
        shares.open(address(host), (host, label))
    }

    fn connect(shares: &mut Shares, host: u8, label: u32) -> Verdict<(u8, u32)> {
        let (key, _) = open(shares, host, label);
        shares.establish(key, false, |_| false)
    }

    /// Returns shares in which host 1 has all established connections, with the labels 0 to 11.
    fn filled() -> Shares {
        let mut shares = Shares::new(TOTAL_MAX);
        (0..12).for_each(|label| assert_eq!(connect(&mut shares, 1, label), Verdict::Admitted));
        shares
    }

    #[test]
    fn lone_address_uses_everything_until_another_takes_up_to_half() {
        let mut shares = filled();
        assert_eq!(connect(&mut shares, 1, 12), Verdict::Rejected);
        for label in (6..12).rev() {
            assert_eq!(connect(&mut shares, 2, 0), Verdict::Displaces((1, label)));
        }
        assert_eq!([1, 2].map(|host| connect(&mut shares, host, 0)), [Verdict::Rejected, Verdict::Rejected]);
        assert!(matches!(connect(&mut shares, 3, 0), Verdict::Displaces(_)));
    }

    #[test]
    fn idle_connection_is_displaced_before_a_newer_one() {
        let mut shares = filled();
        let (key, _) = open(&mut shares, 2, 0);
        assert_eq!(shares.establish(key, false, |(_, label)| *label == 3), Verdict::Displaces((1, 3)));
    }

    #[test]
    fn address_that_completes_no_handshake_displaces_only_its_own_connections() {
        let mut shares = filled();
        let (waiting, _) = open(&mut shares, 2, 0);
        for label in 0..100_u32 {
            assert_eq!(open(&mut shares, 9, label).1, label.checked_sub(3).map(|oldest| (9, oldest)));
        }
        assert_eq!(open(&mut shares, 3, 0).1, Some((9, 97)));
        assert_eq!(shares.establish(waiting, false, |_| false), Verdict::Displaces((1, 11)));
    }

    #[test]
    fn silent_connections_do_not_keep_out_a_client_on_the_same_host() {
        let mut shares = Shares::new(TOTAL_MAX);
        let keys: Vec<ConnectionKey> = (0..100).map(|label| open(&mut shares, 1, label).0).collect();
        assert_eq!(connect(&mut shares, 1, 100), Verdict::Admitted);
        assert_eq!(shares.establish(keys[0], false, |_| false), Verdict::Rejected);
    }

    #[test]
    fn peer_displaces_even_its_own_address_and_is_never_displaced() {
        let mut shares = filled();
        for label in (0..12).rev() {
            let (key, _) = open(&mut shares, 1, 100);
            assert_eq!(shares.establish(key, true, |_| false), Verdict::Displaces((1, label)));
        }
        for is_peer in [false, true] {
            let (key, _) = open(&mut shares, 2, 0);
            assert_eq!(shares.establish(key, is_peer, |_| true), Verdict::Rejected);
        }
    }

    proptest! {
        #[test]
        fn limit_holds_and_a_new_connection_always_gets_to_its_handshake(
            total_max in 0..40_usize,
            steps in prop::collection::vec((0..8_u8, 0..5_u8, any::<prop::sample::Index>()), 0..200),
        ) {
            let (mut shares, mut keys) = (Shares::new(total_max), Vec::new());
            for (label, (action, host, index)) in (0..).zip(steps) {
                if action < 4 || keys.is_empty() {
                    let (key, displaced) = open(&mut shares, host, label);
                    prop_assert_ne!(displaced, Some((host, label)));
                    keys.push(key);
                } else if action < 7 {
                    shares.establish(*index.get(&keys), host == 0, |_| false);
                } else {
                    shares.close(keys.swap_remove(index.index(keys.len())));
                }
                prop_assert!(shares.count() <= total_max.max(3));
            }
            keys.into_iter().for_each(|key| shares.close(key));
            prop_assert_eq!(shares.count(), 0);
            prop_assert!(shares.opening.addresses.is_empty() && shares.established.ranking.is_empty());
        }
    }
}
