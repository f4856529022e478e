//! REWRITE: describe this module.

// When the store's state goes to the index file.
pub(crate) mod checkpoint;

// What compaction made dead is given back.
pub(crate) mod reclaim;

// What a checkpoint's meta page says about the store.
pub mod checkpoint_meta;

// Hashes that compactions leave.
pub(crate) mod compaction_hash;

// Whether members store the same.
pub mod corruption_check;

// So is memory that nobody uses.
pub(crate) mod trim_memory;

// A disk without room.
pub(crate) mod disk_space;

// Which turns have time for that, and for hashes.
pub(crate) mod priority;
