//! Process setup that is cheap only while the process has a single thread.
//!
//! Once there are several threads, growing the table of file descriptors waits for an RCU grace period, which blocks the
//! caller for 10 to 40 ms.

use std::io::stderr;

use rustix::io::fcntl_dupfd_cloexec;
use tuning::probe::limits::{self, open_files};

/// Number of slots to preallocate in the kernel's file descriptor table. Each takes 8 bytes.
const FD_TABLE_SLOTS: u64 = 1 << 16;

/// Raises the soft limits and does the setup. Must be called before any thread is started. Failures are
/// ignored, because the same work then happens later, on demand.
pub(crate) fn prepare_process() {
    limits::prepare();
    // Opening a high descriptor grows the table now, and it never shrinks. Otherwise it would double at the
    // 64th descriptor, at the 128th and so on, while clients are waiting.
    let highest = open_files().unwrap_or(FD_TABLE_SLOTS).clamp(1, FD_TABLE_SLOTS) - 1;
    let _ = fcntl_dupfd_cloexec(stderr(), highest as i32);
}
