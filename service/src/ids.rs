//! The identifiers of connections, calls and clients.

use core::net::{IpAddr, SocketAddr};

use net::grpc;
use net::usage::CallOrigin;
use slotmap::{Key as _, KeyData};

slotmap::new_key_type! {
    /// Identifies an entry of a slot map, such as a connection or a wait.
    ///
    /// A key consists of a slot index and a generation. The key of a removed entry does not match a later
    /// entry in the same slot, so a late event for a finished call finds nothing.
    pub struct Key;
}

impl Key {
    /// Converts the key to an integer, for use as a replica call ID or as part of a map key.
    ///
    /// The slot index goes in the upper half, so that ordered maps visit connections in slot order. The
    /// result is never `u64::MAX`, which the replica reserves for detached calls.
    pub(crate) fn to_u64(self) -> u64 {
        self.data().as_ffi().rotate_left(32)
    }

    /// Converts the result of [`Key::to_u64`] back to the key.
    pub(crate) fn from_u64(number: u64) -> Key {
        KeyData::from_ffi(number.rotate_right(32)).into()
    }
}

/// Identifies a connection of one [`Dispatcher`](crate::Dispatcher).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConnId(pub(crate) Key);

/// Identifies a gRPC call among all connections of a dispatcher. It is never reused for another call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallKey {
    pub conn: ConnId,
    pub call: grpc::CallHandle,
}

impl CallKey {
    /// Returns the key of this call in an ordered map. The connection comes first, so that the calls of one
    /// connection form a contiguous range.
    pub(crate) fn map_key(self) -> (u64, u64) {
        (self.conn.0.to_u64(), self.call.to_u64())
    }

    /// Reverses [`CallKey::map_key`].
    pub(crate) fn from_map_key((conn, call): (u64, u64)) -> CallKey {
        CallKey { conn: ConnId(Key::from_u64(conn)), call: grpc::CallHandle::from_u64(call) }
    }
}

/// Identifies a *client*, which is the unit between which the server shares its resources: a user or the name
/// of a certificate, and otherwise a source address. A client may have any number of connections on any
/// thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientId {
    /// All clients without a name or an address, such as those of a Unix socket.
    #[default]
    Unknown,
    /// The hash of a name.
    Name(u64),
    /// A source address, without its port.
    Address(IpAddr),
}

impl ClientId {
    /// Returns the client with this user name or common name, of which the first 64 bytes count.
    #[inline]
    pub fn named(name: &str) -> ClientId {
        // FNV-1a suffices, because an administrator or a certificate authority has chosen the name.
        let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        ClientId::Name(name.bytes().take(64).fold(0xcbf2_9ce4_8422_2325, mix))
    }

    /// Returns the client at the address `remote`.
    pub fn at(remote: Option<SocketAddr>) -> ClientId {
        remote.map_or(ClientId::Unknown, |remote| ClientId::Address(remote.ip().to_canonical()))
    }

    /// Returns the client of a call.
    pub fn of(origin: &CallOrigin) -> ClientId {
        origin.user_name().map_or_else(|| ClientId::at(origin.client.address), |name| ClientId::named(name))
    }
}

/// Where a call comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Source {
    /// The client to which the call is charged.
    pub client: ClientId,
    /// The address of the connection, for the log.
    pub remote: Option<SocketAddr>,
}

#[cfg(test)]
mod tests {
    use engine::replica::CallId;
    use slotmap::SlotMap;

    use super::*;

    #[test]
    fn number_of_a_removed_entry_does_not_find_the_next_entry_in_its_slot() {
        let mut map = SlotMap::<Key, _>::with_key();
        let first = map.insert("first").to_u64();
        assert_eq!(map.remove(Key::from_u64(first)), Some("first"));
        let second = map.insert("second").to_u64();
        assert_eq!(map.remove(Key::from_u64(first)), None);
        assert_eq!(map.get(Key::from_u64(second)), Some(&"second"));
        assert_eq!(map.get(Key::from_u64(CallId::DETACHED.0)), None);
    }

    #[test]
    fn numbers_are_ordered_by_slot_even_after_a_slot_is_reused() {
        let mut map = SlotMap::<Key, _>::with_key();
        let (first, second) = (map.insert(()), map.insert(()));
        map.remove(first);
        assert!(map.insert(()).to_u64() < second.to_u64());
    }
}
