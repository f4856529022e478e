//! The integration tests of the storage crate. They share one test binary to keep the build time low.
//!
//! - [`wal_crash`] and [`wal_corruption`] inject power failures and disk faults, using the harness in
//!   [`wal_world`].
//! - [`wal_fast_scan`] checks that recovery skips the parts of the WAL that the checkpoint contains.
//! - [`wal_lost_segments`] deletes, truncates and zeroes segments, and restores older copies of them.
//! - [`wal_files`] runs the WAL on real files.
//! - [`wal_fixtures`] opens the stored files in `tests/fixtures`.
//!
//! To run one module, pass its name: `cargo test -p kontiki-storage --test integration wal_crash::`.

mod wal_corruption;
mod wal_crash;
mod wal_fast_scan;
mod wal_files;
mod wal_fixtures;
mod wal_lost_segments;
mod wal_world;
