//! Shows the plan of an undo, and accounts at its end for the keys that have not come back.

use std::fmt;
use std::io::{self, IsTerminal};

use super::advice::Omissions;
use super::error::UndoError;
use super::plan::{Action, Step};
use super::write::{StopCause, Tally};
use crate::output::{counted, note, print_line, printable};

/// The number of keys to which the list for an action is shortened.
const LISTED_KEYS_MAX: usize = 20;

/// Prints a result. It is not an error if the reader has gone.
pub(super) fn print(text: impl fmt::Display) -> Result<(), UndoError> {
    match print_line(text) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(UndoError::Output(error)),
        _ => Ok(()),
    }
}

/// Lists the keys for each action. The output of a script names every key that loses a value, because a script
/// cannot decline and ask for the whole list.
pub(super) fn show(steps: &[Step], lists_all: bool) -> Result<(), UndoError> {
    for group in steps.chunk_by(|previous, next| previous.action == next.action) {
        let action = group[0].action;
        let (verb, reason) = action.words();
        let keys = counted(group.len() as u64, "key");
        if matches!(action, Action::KeepEqual | Action::SkipEvent) {
            print(format_args!("{verb} {keys} ({reason})."))?;
            continue;
        }
        print(format_args!("{verb} {keys} ({reason}):"))?;
        let is_complete = lists_all || (action.loses_a_value() && !io::stdout().is_terminal());
        let listed = if is_complete { group.len() } else { group.len().min(LISTED_KEYS_MAX) };
        for step in &group[..listed] {
            print(format_args!("  {}", printable(&step.key)))?;
        }
        if listed < group.len() {
            print(format_args!("  and {} more, which --dry-run lists", group.len() - listed))?;
        }
    }
    Ok(())
}

/// Fails unless nothing is omitted.
pub(super) fn check(omissions: Omissions) -> Result<(), UndoError> {
    if omissions.is_empty() { Ok(()) } else { Err(UndoError::Omitted { omissions }) }
}

/// Says what has been written, and fails unless that is all `total` keys and there are no `omissions`.
pub(super) fn conclude(
    tally: &Tally<'_>,
    end: Result<(), StopCause>,
    total: u64,
    omissions: Omissions,
) -> Result<(), UndoError> {
    let &Tally { written, revisions, unknown } = tally;
    let keys = counted(written, "key");
    let printed = match revisions {
        Some((first, last)) if first == last => print(format_args!("Changed {keys} at revision {last}.")),
        Some((first, last)) => print(format_args!("Changed {keys} at revisions {first} to {last}.")),
        None => Ok(()),
    };
    if !unknown.is_empty() {
        note("The outcome of one transaction is unknown. It has changed all of these keys or none:");
        unknown.iter().for_each(|step| note(format_args!("  {}", printable(&step.key))));
    }
    let unknown = unknown.len() as u64;
    match end {
        Err(cause) => Err(UndoError::Stopped { cause: cause.into(), written, unknown, total }),
        Ok(()) if written < total => {
            Err(UndoError::Incomplete { written, left_out: total - written, omissions })
        }
        Ok(()) => check(omissions).and(printed),
    }
}
