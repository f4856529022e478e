//! A wrapper for `io_uring_setup`, the only system call in this crate that has no safe binding.

use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::io_uring::{io_uring_params, io_uring_setup};

/// Creates an io_uring instance with two entries. Dropping the returned descriptor destroys it.
pub(super) fn set_up() -> Result<OwnedFd, Errno> {
    let mut params = io_uring_params::default();
    // SAFETY: The call requires `wq_fd` to be an open descriptor if the `ATTACH_WQ` flag is set. The default
    // parameters set no flags.
    unsafe { io_uring_setup(2, &mut params) }
}
