//! REWRITE: describe this module.

// Compaction without being asked.
pub(crate) mod auto_compaction;

// What the member does unasked.
pub(crate) mod maintenance;
