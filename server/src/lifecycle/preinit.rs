//! What the kernel does at once for a process of one thread, and for one of several only after a grace period of RCU: 10 to 40 ms
//! in which the caller stands still.

use std::io::stderr;

use rustix::io::fcntl_dupfd_cloexec;
use rustix::thread::{MembarrierCommand, membarrier};
use tuning::probe::limits::{open_files, raise_open_files};

/// Descriptors that the kernel's table has room for from the start, at 8 bytes each.
const DESCRIPTORS: u64 = 1 << 16;

/// To be called before the first thread is begun. What fails here is done later, when it is needed.
pub(super) fn prepare_process() {
    raise_open_files();
    // The table would double with the 64th descriptor, the 128th and so on, while clients wait. It never shrinks.
    let highest = open_files().unwrap_or(DESCRIPTORS).clamp(1, DESCRIPTORS) - 1;
    let _ = fcntl_dupfd_cloexec(stderr(), highest as i32);
    // glommio would, before it first sleeps.
    let _ = membarrier(MembarrierCommand::RegisterPrivateExpedited);
}
