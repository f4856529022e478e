//! Counts by how much each [`Prefix`] has grown a store that is close to its quota.
//!
//! The *growth* of a prefix is the space that its writes have taken since counting began, and still take. That is the
//! rise of its live bytes, plus the versions that it has superseded and that reclaim has not freed. The replica decides
//! when to count, and uses the growth to admit writes into the quota's reserve. Nothing here affects the result of a
//! write, so members may differ.
//!
//! Creations and overwrites have separate counts, because Kubernetes updates an object before it deletes it. A
//! deletion adds nothing: it turns counted live bytes into superseded ones, which stay with the creations.

mod prefix;
mod row;
mod superseded;

use std::collections::BTreeMap;

use crate::mvcc::history::record::HEADER_LEN;
use crate::types::Revision;
use superseded::SupersededBytes;

pub use prefix::Prefix;
pub(crate) use row::ROW;

/// The maximum number of prefixes. When it is reached, the half with the least growth is forgotten.
const PREFIXES_MAX: usize = 512;

/// The bytes that a version takes besides its encoding: the header of its record, and its row in the chunk's table.
const VERSION_OVERHEAD_BYTES: u64 = HEADER_LEN as u64 + 12;

/// The bytes that a lease takes in the index, or a key besides its name.
const INDEX_ENTRY_BYTES: u64 = 64;

/// The two kinds of writes that are counted and refused separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// A put of a key that does not exist, or the grant of a lease.
    Creation,
    /// A put of a key that exists.
    Overwrite,
}

/// The growth that one kind of write has caused in one prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Growth {
    live_bytes: u64,
    superseded: SupersededBytes,
    largest_write_bytes: u64,
}

impl Growth {
    pub(crate) fn bytes(&self) -> u64 {
        self.live_bytes + self.superseded.total()
    }

    /// Returns the part of [`Growth::bytes`] that a compaction would free.
    pub(crate) fn superseded_bytes(&self) -> u64 {
        self.superseded.total()
    }

    /// Returns the size of the largest write that has been counted.
    pub(crate) fn largest_write_bytes(&self) -> u64 {
        self.largest_write_bytes
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PrefixGrowth {
    creations: Growth,
    overwrites: Growth,
}

impl PrefixGrowth {
    fn bytes(&self) -> u64 {
        self.creations.bytes() + self.overwrites.bytes()
    }

    fn create(&mut self, bytes: u64) {
        self.creations.live_bytes += bytes;
        self.creations.largest_write_bytes = self.creations.largest_write_bytes.max(bytes);
    }

    fn overwrite(&mut self, revision: Revision, old_bytes: u64, new_bytes: u64) {
        self.delete(revision, old_bytes.saturating_sub(new_bytes));
        self.overwrites.live_bytes += new_bytes.saturating_sub(old_bytes);
        self.overwrites.superseded.add(revision, old_bytes.min(new_bytes));
        self.overwrites.largest_write_bytes = self.overwrites.largest_write_bytes.max(new_bytes);
    }

    fn delete(&mut self, revision: Revision, bytes: u64) {
        let counted_bytes = self.take_live(bytes);
        self.creations.superseded.add(revision, counted_bytes);
    }

    /// Subtracts up to `bytes` from the live bytes, and returns how many there were.
    ///
    /// It is not known which kind of write has added them. The overwrites lose theirs first, so that objects which
    /// grow after their creation, as pods do, leave nothing behind that counts against updates.
    fn take_live(&mut self, bytes: u64) -> u64 {
        let mut left = bytes;
        for growth in [&mut self.overwrites, &mut self.creations] {
            let taken = growth.live_bytes.min(left);
            growth.live_bytes -= taken;
            left -= taken;
        }
        bytes - left
    }
}

/// The growth of the prefixes that have grown most.
#[derive(Debug)]
pub(crate) struct GrowthTable {
    /// The bytes that may still be put before counting begins. The put that takes the last of them is counted.
    headroom_bytes: u64,
    /// The growth by [`Prefix::name`].
    prefixes: BTreeMap<Box<[u8]>, PrefixGrowth>,
    /// The newest compaction whose versions have been forgotten.
    expired: Revision,
    /// Whether the table differs from its row in the index.
    is_unsaved: bool,
    /// Whether the table has growth that neither a checkpoint nor a replay of the WAL would bring back.
    is_inherited: bool,
}

impl Default for GrowthTable {
    /// Returns an empty table that does not count.
    fn default() -> GrowthTable {
        GrowthTable {
            headroom_bytes: u64::MAX,
            prefixes: BTreeMap::new(),
            expired: Revision::default(),
            is_unsaved: false,
            is_inherited: false,
        }
    }
}

impl GrowthTable {
    /// Sets the distance of the store from the size at which counting begins. Unless it is 0, all growth is forgotten.
    ///
    /// The table needs the distance because one large write, or one batch, can take a store from there past its quota.
    #[inline]
    pub(crate) fn set_headroom(&mut self, bytes: u64) {
        self.headroom_bytes = bytes;
        if !self.is_counting() && !self.prefixes.is_empty() {
            self.prefixes.clear();
            self.is_unsaved = true;
        }
    }

    #[inline]
    fn is_counting(&self) -> bool {
        self.headroom_bytes == 0
    }

    /// Counts a put of `key` at `revision`. The lengths are those of the encoded versions, and `old_len` is `None` if
    /// the key did not exist.
    #[inline]
    pub(super) fn on_put(&mut self, revision: Revision, key: &[u8], old_len: Option<u32>, new_len: u32) {
        self.headroom_bytes = self.headroom_bytes.saturating_sub(version_bytes(new_len));
        if self.is_counting() {
            self.update(Prefix::of(key), |growth| match old_len {
                Some(old_len) => growth.overwrite(revision, version_bytes(old_len), version_bytes(new_len)),
                None => growth.create(key_bytes(key, new_len)),
            });
        }
    }

    /// Counts the deletion of `key` at `revision`. `old_len` is the length of its encoded version.
    #[inline]
    pub(super) fn on_delete(&mut self, revision: Revision, key: &[u8], old_len: u32) {
        if self.is_counting() {
            self.update(Prefix::of(key), |growth| growth.delete(revision, key_bytes(key, old_len)));
        }
    }

    pub(super) fn on_lease_granted(&mut self) {
        if self.is_counting() {
            self.update(Prefix::Leases, |growth| growth.create(INDEX_ENTRY_BYTES));
        }
    }

    /// Counts the removal of a lease, which frees its space without a compaction.
    pub(super) fn on_lease_removed(&mut self) {
        if self.is_counting() {
            self.update(Prefix::Leases, |growth| _ = growth.take_live(INDEX_ENTRY_BYTES));
        }
    }

    fn update(&mut self, prefix: Prefix<'_>, change: impl FnOnce(&mut PrefixGrowth)) {
        self.is_unsaved = true;
        if let Some(growth) = self.prefixes.get_mut(prefix.name()) {
            return change(growth);
        }
        if self.prefixes.len() >= PREFIXES_MAX {
            let mut sizes: Vec<u64> = self.prefixes.values().map(PrefixGrowth::bytes).collect();
            let (_, &mut median, _) = sizes.select_nth_unstable(PREFIXES_MAX / 2);
            self.prefixes.retain(|_, growth| growth.bytes() > median);
        }
        change(self.prefixes.entry(prefix.name().into()).or_default());
    }

    /// Returns whether [`GrowthTable::expire`] may have something to forget for a compaction at `compacted`.
    #[inline]
    pub(crate) fn awaits_expiry(&self, compacted: Revision) -> bool {
        !self.prefixes.is_empty() && self.expired < compacted
    }

    /// Forgets the versions that were superseded up to `compacted`, after reclaim has freed them.
    pub(crate) fn expire(&mut self, compacted: Revision) {
        self.prefixes.retain(|_, growth| {
            growth.creations.superseded.expire(compacted);
            growth.overwrites.superseded.expire(compacted);
            growth.bytes() > 0
        });
        self.expired = compacted;
        self.is_unsaved = true;
    }

    /// Returns the growth that the writes of `kind` have caused in `prefix`, in bytes.
    pub(crate) fn bytes(&self, prefix: Prefix<'_>, kind: WriteKind) -> u64 {
        self.prefixes.get(prefix.name()).map_or(0, |growth| match kind {
            WriteKind::Creation => growth.creations.bytes(),
            WriteKind::Overwrite => growth.overwrites.bytes(),
        })
    }

    /// Iterates over the growth of each prefix by each kind of write.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Prefix<'_>, WriteKind, &Growth)> {
        self.prefixes.iter().flat_map(|(name, growth)| {
            [(WriteKind::Creation, &growth.creations), (WriteKind::Overwrite, &growth.overwrites)]
                .map(|(kind, growth)| (Prefix::from_name(name), kind, growth))
        })
    }

    /// Takes over the growth of the store that a Raft snapshot has replaced.
    pub(crate) fn inherit(&mut self, old: &mut GrowthTable) {
        self.prefixes = std::mem::take(&mut old.prefixes);
        self.is_inherited = !self.prefixes.is_empty();
        self.is_unsaved |= self.is_inherited;
    }

    /// Returns whether a checkpoint is due, because a restart would lose the growth that the table has inherited.
    #[inline]
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.is_inherited
    }
}

/// Returns the bytes that a version takes whose encoding has `len` bytes.
#[inline]
fn version_bytes(len: u32) -> u64 {
    VERSION_OVERHEAD_BYTES + u64::from(len)
}

/// Returns the bytes that `key` takes with one version, whose encoding has `len` bytes.
fn key_bytes(key: &[u8], len: u32) -> u64 {
    INDEX_ENTRY_BYTES + key.len() as u64 + version_bytes(len)
}

#[cfg(test)]
mod tests;
