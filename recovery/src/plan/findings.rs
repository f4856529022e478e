//! The input of a plan: everything that the summaries, the snapshot files and the backups show.

use serde::{Deserialize, Serialize};

use crate::source::{Member, Source};

/// Everything that is known about what a cluster has left.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// The members that have a summary, with or without data, as the settings of their hosts describe them.
    pub summarized: Vec<Member>,
    /// The data that can be restored.
    pub sources: Vec<Source>,
    /// The members and the chains of which nothing can be read.
    pub unreadable: Vec<Unreadable>,
    /// The name of each member that has a summary, with the data that earlier recoveries have set aside on its host.
    pub set_aside: Vec<(String, Vec<EarlierData>)>,
    /// The highest revision that a backup has seen in any of its chains.
    pub backup_revision: i64,
}

/// A member or a chain of a backup of which nothing can be read.
#[derive(Clone, Debug)]
pub struct Unreadable {
    /// The name that it would have as a source.
    pub name: String,
    /// A clause that says what is wrong, such as `its WAL is missing`.
    pub reason: String,
}

/// A member or an export that an earlier recovery has set aside on a host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EarlierData {
    /// The directory or the file on that host.
    pub path: String,
    /// The founding as `--founding` names it, or `None` if the data cannot be read.
    pub founding: Option<String>,
    /// The revision of the data, or 0 if it cannot be read.
    pub revision: i64,
    /// Complete sentences about the data, and the commands that make it a source.
    pub description: String,
}

impl Findings {
    /// Returns the highest revision of any source or backup, in any founding.
    pub(super) fn highest_revision(&self) -> i64 {
        self.sources.iter().map(|source| source.contents.revision).fold(self.backup_revision, i64::max)
    }

    /// Returns the highest revision of the data that earlier recoveries have set aside, or 0.
    pub(super) fn set_aside_revision(&self) -> i64 {
        self.set_aside.iter().flat_map(|(_, earlier)| earlier).map(|data| data.revision).fold(0, i64::max)
    }
}
