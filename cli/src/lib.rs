//! REWRITE: describe this crate.

// Tools for a data directory at rest.
pub mod utl;

// Tools for a host, before there is a server.
pub mod tune;

// How fast a server answers.
pub mod bench;
