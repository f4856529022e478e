//! Lets `kontiki top` react to a key without waiting for Enter.

use std::io::{self, Read};

use rustix::process::getpgrp;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcsetattr,
};
use tokio::sync::oneshot;

/// The terminal on standard input, whose settings are restored when this value is dropped.
pub(super) struct Keyboard {
    original: Termios,
}

impl Keyboard {
    /// Turns off line editing and echo. Returns `None` if standard input is not a terminal, or if the process is in
    /// the background, where the kernel would stop it for using the terminal.
    pub(super) fn open() -> Option<Keyboard> {
        let original = tcgetattr(io::stdin()).ok()?;
        if tcgetpgrp(io::stdin()).is_ok_and(|foreground| foreground != getpgrp()) {
            return None;
        }
        let mut settings = original.clone();
        settings.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        settings.special_codes[SpecialCodeIndex::VMIN] = 1;
        // Ctrl-Z is turned off, because it would return to the shell without restoring the terminal.
        settings.special_codes[SpecialCodeIndex::VSUSP] = 0;
        tcsetattr(io::stdin(), OptionalActions::Now, &settings).ok()?;
        Some(Keyboard { original })
    }

    /// Waits until `q` is pressed, or until the terminal has gone.
    pub(super) async fn quit(&self) {
        let (sender, receiver) = oneshot::channel();
        // The runtime would wait for one of its own threads before it lets the process exit.
        std::thread::spawn(move || {
            sender.send(io::stdin().lock().bytes().any(|byte| matches!(byte, Ok(b'q' | b'Q') | Err(_))))
        });
        let _ = receiver.await;
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        // If the terminal has gone, there is nothing to restore.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.original);
    }
}
