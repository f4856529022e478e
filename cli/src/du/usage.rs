//! The quantities that `kontiki du` adds up.

use net::pb::mvccpb::KeyValue;

/// Some versions of keys. The order of the fields is the sort order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Amount {
    /// The size of their keys and values.
    pub(super) bytes: u64,
    pub(super) versions: u64,
}

impl Amount {
    /// Returns the amount of the one version `kv`.
    pub(super) fn of(kv: &KeyValue) -> Amount {
        Amount { bytes: (kv.key.len() + kv.value.len()) as u64, versions: 1 }
    }

    pub(super) fn add(&mut self, other: Amount) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.versions = self.versions.saturating_add(other.versions);
    }
}

/// The versions of some keys. The record of a deletion counts as an old version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Usage {
    pub(super) current: Amount,
    pub(super) old: Amount,
}

impl Usage {
    pub(super) fn add(&mut self, other: Usage) {
        self.current.add(other.current);
        self.old.add(other.old);
    }

    /// Returns the current and the old versions together.
    pub(super) fn sum(mut self) -> Amount {
        self.current.add(self.old);
        self.current
    }
}
