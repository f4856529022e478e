//! REWRITE: describe this module.

// The state core's loop.
pub mod replica;

// Other cores.
pub(crate) mod frontend;

// What cores have for their clients.
pub mod event_loop;

// When long reads stand back for writes.
pub(crate) mod write_priority;
