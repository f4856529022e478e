//! Converts a data directory between etcd's files and Kontiki's, in place. `docs/internals/migration.md` has the design.
//!
//! [`import`] reads etcd's files and writes Kontiki's, and [`rollback`] does the reverse. Both end with a handover,
//! which keeps the files of the previous server and makes sure that at most one of the two servers can start on the
//! directory, even after a crash. The names and the locks of the files belong to [`datadir`].
//!
//! All calls block, and none logs or opens a socket. A module uses only modules in later rows of this table.
//!
//! | module | responsibility |
//! |---|---|
//! | [`rollback`] | writing etcd's files from Kontiki's |
//! | [`import`] | writing Kontiki's files from etcd's, and checking beforehand that this will work |
//! | [`rehearsal`] | doing most of the import's work while etcd is still serving |
//! | `etcd` | reading etcd's files |
//! | `handover`, `error`, `quota` | which server owns the directory; the errors of an import; the store's share of the quota |

mod error;
mod etcd;
mod handover;
pub mod import;
mod quota;
pub mod rehearsal;
pub mod rollback;
