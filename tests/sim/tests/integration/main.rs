//! Integration tests of the simulator. They share one binary to save build time.
//!
//! `random_runs` runs random single-member scenarios. `disks`, `members` and `recovering` are scripted
//! cluster scenarios, `directed` runs the directed scenarios, and `search` tests the checker itself.

mod data_loss;
mod directed;
mod disks;
mod fairness;
mod joins;
mod lagging;
mod liveness;
mod members;
mod operator;
mod random_runs;
mod recovering;
mod repair;
mod search;
mod twins;
