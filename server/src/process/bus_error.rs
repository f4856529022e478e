//! Turns `SIGBUS` into a message and a failure status.
//!
//! The index and the history are read through memory mappings. If another process truncates a file, or the
//! disk cannot supply a page that the kernel has reclaimed, the next access raises `SIGBUS`, and that access
//! cannot be made to return an error. The next start finds a short file, or a later read an unreadable one,
//! and treats that like any other damage.
#![expect(unsafe_code, reason = "this module installs a signal handler")]

use std::io;
use std::path::Path;

use signal_hook::consts::SIGBUS;
use signal_hook::low_level;
use storage::shell;

/// Installs the handler for the rest of the process's life. Its message names `data_dir`.
pub(crate) fn install(data_dir: &Path) -> io::Result<()> {
    let dir = shell::path(data_dir);
    let message = format!(
        "kontiki: exiting after SIGBUS: a history segment or index.db in {dir} was truncated or became \
         unreadable while it was in use. Start the member again: a member of a cluster repairs itself from \
         its peers. For a single member, run `kontiki utl verify {dir}`\n"
    );
    let handler = move || {
        // SAFETY: `message` is valid for its whole length.
        unsafe { libc::write(libc::STDERR_FILENO, message.as_ptr().cast(), message.len()) };
        low_level::exit(1)
    };
    // SAFETY: The handler calls only `write` and `_exit`, which are async-signal-safe. It does not allocate,
    // lock or panic.
    unsafe { low_level::register(SIGBUS, handler) }.map(drop)
}
