//! Integration tests of the pager, using a minimal tree ([`toy`]) and a disk with simulated power failures.

mod corruption;
mod crash;
mod disk;
mod failure;
mod loads;
#[cfg(not(miri))]
pub(super) mod mapped;
#[cfg(not(miri))]
mod threads;
pub(super) mod toy;
mod versions;
