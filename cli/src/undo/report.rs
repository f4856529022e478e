//! Shows the plan of an undo, and accounts at its end for the keys that have not come back.

use std::fmt;
use std::io::{self, IsTerminal};

use super::error::UndoError;
use super::plan::{Action, Step, Wanted};
use super::source::Reading;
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
        if action == Action::KeepEqual {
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

/// Warns if `steps` destroy values that the cluster has.
pub(super) fn warn_of_overwrites(steps: &[Step]) {
    let overwritten = steps.iter().filter(|step| step.action.overwrites()).count() as u64;
    if overwritten > 0 {
        let values = counted(overwritten, "newer value");
        note(format_args!(
            "warning: This overwrites or deletes {values}. With --only-missing, existing keys stay as they are."
        ));
    }
}

/// The parts of what the operator wants that a plan does not bring back. It is displayed as one line for each part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Omissions {
    leased: u64,
    compacted: u64,
    later: u64,
    older: u64,
    /// The first and the last of the revisions about which nothing is known.
    gap: Option<(i64, i64)>,
}

impl Omissions {
    /// Counts the omissions of `steps`. A gap after a point only causes a warning, because the state at that point is
    /// known in full.
    pub(super) fn new(steps: &[Step], wanted: &Wanted, reading: &Reading) -> Omissions {
        let count = |action| steps.iter().filter(|step| step.action == action).count() as u64;
        let mut omissions = Omissions {
            leased: count(Action::SkipLeased),
            compacted: count(Action::SkipCompacted),
            ..Omissions::default()
        };
        if wanted.lacks_writes_after.is_some() {
            omissions.later = count(Action::SkipLater);
            omissions.older = count(Action::CreateOlder);
            match (reading.gap, reading.point) {
                (Some(gap), Some(_)) => note(format_args!("warning: {}", describe_gap(gap))),
                (gap, _) => omissions.gap = gap,
            }
        }
        omissions
    }

    /// Warns of a gap before the operator confirms. A key that has been created with an older value exists, so a later
    /// undo from a better source would keep it.
    pub(super) fn warn_of_gap(&self) {
        if let Some(gap) = self.gap {
            note(format_args!("warning: {} If you have a newer source, use that first.", describe_gap(gap)));
        }
    }

    /// Fails unless nothing is omitted.
    pub(super) fn check(self) -> Result<(), UndoError> {
        if self == Omissions::default() { Ok(()) } else { Err(UndoError::Omitted { omissions: self }) }
    }
}

impl fmt::Display for Omissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.leased > 0 {
            let keys = counted(self.leased, "key");
            write!(
                f,
                "\nThe command skips {keys} with a lease, as listed above. Only its owner can write such a key."
            )?;
        }
        if self.compacted > 0 {
            let keys = counted(self.compacted, "key");
            write!(
                f,
                "\nA compaction has removed the value of {keys}. Give an older snapshot or a backup with --from."
            )?;
        }
        if self.later > 0 {
            write!(
                f,
                "\nThe cluster still lacks {} that had been written later.",
                counted(self.later, "key")
            )?;
        }
        if self.older > 0 {
            write!(
                f,
                "\nThe command brings back {} with an older value than the last.",
                counted(self.older, "key")
            )?;
        }
        if self.later + self.older > 0 {
            f.write_str(
                "\n`kontiki undo` without a point takes the last value of each absent key, from the cluster's history \
                 or from a backup that has its deletion. `kontiki history KEY` shows the values.",
            )?;
        }
        if let Some(gap) = self.gap {
            write!(f, "\n{}", describe_gap(gap))?;
        }
        Ok(())
    }
}

fn describe_gap((first, last): (i64, i64)) -> String {
    format!(
        "Neither the source nor the cluster's history has the revisions {first} to {last}. If keys were written then \
         and deleted since, they stay missing or get an older value, and cannot be listed."
    )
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
        Ok(()) if written < total => Err(UndoError::Incomplete { written, left_out: total - written }),
        Ok(()) => omissions.check().and(printed),
    }
}
