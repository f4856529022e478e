//! Scenarios that are used both by a process test and by the part `interference` of `cargo xtask bench`.
//!
//! A scenario fails if the server behaves incorrectly. It returns the times that it measured and never
//! compares them with a limit: the test ignores them, and the benchmark holds the limits.

pub mod floods;
pub mod stall;
