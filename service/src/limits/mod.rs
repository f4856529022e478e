//! The queues and limits that share a member between its clients.
//!
//! Work that waits for the turn of its client is in a [`fair_queue`]. The other modules each guard one resource:
//! [`ready_queue`] the time of a thread, [`writes`] the Raft log, [`loads`] the disk, and [`memory`] the heap. They
//! know a call only by its key. The shares of a connection's input are in [`Admission`](crate::Admission).

pub(crate) mod fair_queue;
pub(crate) mod loads;
pub(crate) mod memory;
pub(crate) mod ready_queue;
pub(crate) mod writes;

/// The number of shares of [`input_units`](crate::Config::input_units) that all clients together may use in one iteration.
pub(crate) const SHARES_PER_ITERATION: u32 = 4;
