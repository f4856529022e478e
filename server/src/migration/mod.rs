//! Converts a data directory between etcd's files and Kontiki's, in place.
//!
//! [`import`] reads etcd's files and writes Kontiki's, and [`rollback`] does the reverse. Both end with a handover,
//! which keeps the files of the previous server and makes sure that at most one of the two servers can start on the
//! directory, even after a crash. The names and the locks of the files belong to [`datadir`](crate::datadir).

mod handover;
pub mod import;
mod messages;
pub mod rollback;
