//! Asks the operator before a command changes or deletes data.

use std::io::{self, IsTerminal, Write};

/// The reason why a command may not proceed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotConfirmed {
    #[error("nothing was changed, because there is no terminal on which to confirm. To proceed, add --yes")]
    NoTerminal,
    #[error("nothing was changed, because the answer was not yes")]
    Declined,
}

/// Prints `question`, and succeeds if the operator answers `y` or `yes` on a terminal.
pub(crate) fn confirm(question: &str) -> Result<(), NotConfirmed> {
    if !io::stdin().is_terminal() {
        return Err(NotConfirmed::NoTerminal);
    }
    let mut answer = String::new();
    let asked = write!(io::stderr(), "{question} [y/N] ").and_then(|()| io::stdin().read_line(&mut answer));
    match (asked, answer.trim().to_lowercase().as_str()) {
        (Ok(_), "y" | "yes") => Ok(()),
        _ => Err(NotConfirmed::Declined),
    }
}
