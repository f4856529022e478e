//! REWRITE: describe this module.

// What etcd keeps besides keys.
pub mod contents;

// The whole file, in two passes.
pub mod image;

// Pages, byte by byte.
pub mod layout;

// Such a file read, whoever wrote it.
pub mod read;

// What it holds, as the first state of a new cluster.
pub mod restore;

// Rows in order into pages in order.
pub mod tree;
