//! Prepares Kontiki's store beside a running etcd member, so that the import has little left to do.
//! `docs/internals/migration.md#the-rehearsal` has the design.
//!
//! | module | responsibility |
//! |---|---|
//! | `directory` | the folder `member/prepared`, its lock, and the request to give it up |
//! | `record` | the file that ties the store to a position in etcd's WAL |
//! | `store` | building the store, applying etcd's entries to it, and comparing it with etcd's database |
//! | `tail` | reading the WAL while etcd appends to it |
//! | `pacer` | slowing the work down, and interrupting it |
//! | `run` | `kontiki migrate prepare`, which repeats these steps |
//! | `switch` | their last repetition, in the import |
//!
//! Nothing here writes to, or locks, a file of etcd.

mod directory;
mod error;
mod pacer;
mod record;
mod run;
mod store;
mod switch;
mod tail;

pub(crate) use directory::PreparedDir;
pub use error::{PrepareError, Unfit};
pub use run::{
    Rehearsal, RehearsalEnd, RehearsalEvent, RehearsalReport, recorded_difference, remove_preparation,
};
pub(crate) use switch::{CaughtUp, catch_up};

#[cfg(test)]
mod tests;
