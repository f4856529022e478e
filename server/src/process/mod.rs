//! The server's dealings with the operating system as a process: its signals, its service manager, and its own
//! re-execution.
//!
//! No module in this folder depends on the member. [`lifecycle`](crate::lifecycle) decides when each
//! of them is used.

pub(crate) mod bus_error;
pub(crate) mod preinit;
pub(crate) mod reexec;
pub mod signals;
pub(crate) mod systemd;
