//! The two ways in which the members of a new cluster find each other without `--initial-cluster`.
//!
//! [`srv`] reads them from DNS SRV records, and [`v3`] has them register with an existing etcd cluster. Both
//! return the members in the syntax of `--initial-cluster`.

pub(super) mod srv;
pub(super) mod v3;
