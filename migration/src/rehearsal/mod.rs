//! Prepares Kontiki's store beside a running etcd member, so that the import has little left to do.
//! `docs/internals/migration.md#the-rehearsal` has the design.
//!
//! | module | responsibility |
//! |---|---|
//! | `directory` | the folder `member/prepared`, its lock, and the request to give it up |
//! | `record` | the file that ties the store to a position in etcd's WAL |
//! | `store` | building the store, applying etcd's entries to it, and comparing it with etcd's database |
//! | `tail` | reading the WAL while etcd appends to it |
//! | `rounds` | one repetition of these steps |
//! | `rules`, `space`, `in_use` | the state machines that decide what follows a round, when the disk is too full, and whether etcd uses the directory |
//! | `pacer` | slowing the work down, and interrupting it |
//! | `run` | `kontiki migrate prepare`, which drives all of them |
//! | `switch` | the last round, in the import |
//! | `fit` | whether the store serves the switch better than a full import |
//!
//! Nothing here writes to, or locks, a file of etcd.

mod directory;
mod error;
mod fit;
mod in_use;
mod pacer;
mod record;
mod rounds;
mod rules;
mod run;
mod space;
mod store;
mod switch;
mod tail;

pub(crate) use directory::PreparedDir;
pub use error::{PrepareError, Unfit};
pub use fit::predict_switch;
pub(crate) use in_use::check_in_use;
pub use in_use::{Abandoned, AskMember, DirectoryUse, MemberReport};
pub use rounds::RehearsalReport;
pub use run::{Rehearsal, RehearsalEnd, RehearsalEvent, recorded_difference, remove_preparation};
pub(crate) use switch::{CaughtUp, catch_up};

#[cfg(test)]
mod tests;
