//! The rules by which a member is shared between its clients.
//!
//! Each module guards one resource: [`cpu`] the time of a thread, [`writes`] the Raft log, [`loads`] the disk, and
//! [`memory`] and [`large_responses`] the heap. Work that waits for the turn of its client is in a [`fair_queue`].
//!
//! The rules take IDs, numbers and the time, and return decisions. They never see a connection or a call.
//! [`Admission`](crate::Admission) applies them to connections.

pub(crate) mod clients;
pub(crate) mod cpu;
pub(crate) mod fair_queue;
pub(crate) mod large_responses;
pub(crate) mod loads;
pub(crate) mod memory;
pub(crate) mod writes;
