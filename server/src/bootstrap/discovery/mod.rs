//! REWRITE: describe this module.

// Members named by the DNS.
pub mod srv;

// Members that meet at an etcd,
pub(crate) mod v3;
