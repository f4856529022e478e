//! REWRITE: describe this module.

// Changes of members on their way to the log.
pub(crate) mod conf_change;

// Whether this member is one.
pub(crate) mod local_member;

// Who leads, and what that means for those who wait.
pub(crate) mod leader;

// Leadership for somebody else.
pub(crate) mod leader_transfer;

// A leader whose disk has stalled.
pub(crate) mod disk_stall;
