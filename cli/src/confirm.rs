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
    let answer = ask(&format!("{question} [y/N]")).ok_or(NotConfirmed::NoTerminal)?;
    match answer.to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(NotConfirmed::Declined),
    }
}

/// Prints `question`, and returns the operator's answer, or `None` if there is no terminal. The answer is empty if the
/// terminal fails.
pub(crate) fn ask(question: &str) -> Option<String> {
    if !io::stdin().is_terminal() {
        return None;
    }
    let mut answer = String::new();
    let asked = write!(io::stderr(), "{question} ").and_then(|()| io::stdin().read_line(&mut answer));
    Some(asked.map(|_| answer.trim().to_owned()).unwrap_or_default())
}
