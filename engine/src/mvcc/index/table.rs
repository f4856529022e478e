//! Divides the tree into tables, each of which consists of the keys that start with one prefix byte.
//!
//! Because all tables share one tree, a single root switches keys, leases, users, members, alarms and the
//! list of history chunks atomically. The prefix bytes are part of the on-disk format. A new table must take
//! a new byte, and no byte may be reused.

use super::layout::CHAIN_MAX;

/// A table in the index. The discriminant is the table's prefix byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Table {
    /// Active alarms, keyed by member ID and kind.
    Alarm = b'a',
    /// Users, roles and the revision of the auth store.
    Auth = b'A',
    /// The revision to which a restore last bumped the store, as the big-endian key of the only row. See
    /// `mvcc::hash::rows`.
    Bump = b'b',
    /// The hash parts of the records, keyed by the last sequence number of each row.
    HashPart = b'c',
    /// The finished chunks of the history, keyed by first sequence number.
    HistoryChunk = b'h',
    /// The newest version of every key. This is the only table whose entries can count as live.
    Keys = b'k',
    /// Leases, keyed by lease ID.
    Lease = b'l',
    /// The attachments of keys to leases, keyed by lease ID and key.
    LeaseKeys = b'L',
    /// Cluster members, keyed by member ID.
    Member = b'm',
    /// Single named values: the format version, the Raft configuration, the state of reclaim and the growth of prefixes.
    Misc = b'x',
}

impl Table {
    /// All tables, in ascending order of prefix byte.
    pub const ALL: [Table; 10] = [
        Table::Auth,
        Table::LeaseKeys,
        Table::Alarm,
        Table::Bump,
        Table::HashPart,
        Table::HistoryChunk,
        Table::Keys,
        Table::Lease,
        Table::Member,
        Table::Misc,
    ];

    /// Returns the byte that precedes every key of this table in the tree.
    pub fn byte(self) -> u8 {
        self as u8
    }

    /// Returns the tree key for `key` in this table.
    ///
    /// # Panics
    ///
    /// Panics if the tree key would exceed [`CHAIN_MAX`] bytes.
    pub(crate) fn key(self, key: &[u8]) -> TreeKey {
        TreeKey::new(self, &[key])
    }

    /// Returns the tree key for the concatenation of `first` and `second`, such as a lease ID and an attached
    /// key.
    ///
    /// # Panics
    ///
    /// Panics if the tree key would exceed [`CHAIN_MAX`] bytes.
    pub(crate) fn key_of_parts(self, first: &[u8], second: &[u8]) -> TreeKey {
        TreeKey::new(self, &[first, second])
    }
}

/// A key in the tree: a table's prefix byte followed by the key within that table. Short keys need no heap
/// allocation.
#[derive(Clone, Debug)]
pub(crate) struct TreeKey(Repr);

#[derive(Clone, Debug)]
enum Repr {
    Short { bytes: [u8; SHORT], len: u8 },
    Long(Vec<u8>),
}

impl TreeKey {
    /// Returns the exclusive upper bound of the tree keys of `table`.
    pub(crate) fn end_of(table: Table) -> TreeKey {
        let mut bytes = [0; SHORT];
        bytes[0] = table.byte() + 1;
        TreeKey(Repr::Short { bytes, len: 1 })
    }

    fn new(table: Table, parts: &[&[u8]]) -> TreeKey {
        let len = 1 + parts.iter().map(|part| part.len()).sum::<usize>();
        assert!(len <= CHAIN_MAX, "a key of {len} bytes exceeds the limit and should have been rejected");
        if len > SHORT {
            let mut bytes = Vec::with_capacity(len);
            bytes.push(table.byte());
            parts.iter().for_each(|part| bytes.extend_from_slice(part));
            return TreeKey(Repr::Long(bytes));
        }
        let mut bytes = [0; SHORT];
        bytes[0] = table.byte();
        let mut at = 1;
        for part in parts {
            bytes[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        TreeKey(Repr::Short { bytes, len: len as u8 })
    }
}

impl std::ops::Deref for TreeKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Repr::Short { bytes, len } => &bytes[..usize::from(*len)],
            Repr::Long(bytes) => bytes,
        }
    }
}

/// Maximum length of a tree key that is stored inline, in bytes.
const SHORT: usize = 127;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_ordered_and_do_not_overlap() {
        for pair in Table::ALL.windows(2) {
            assert!(*TreeKey::end_of(pair[0]) <= *pair[1].key(b""), "{pair:?}");
        }
    }

    #[test]
    fn tree_key_is_the_table_prefix_followed_by_the_parts() {
        for len in [0, 1, SHORT - 2, SHORT - 1, SHORT, 3000] {
            let key = vec![7; len];
            assert_eq!(Table::Keys.key(&key)[..], [&b"k"[..], &key].concat(), "{len}");
            assert_eq!(Table::LeaseKeys.key_of_parts(b"ab", &key)[..], [&b"Lab"[..], &key].concat(), "{len}");
        }
    }
}
