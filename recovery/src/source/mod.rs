//! Describes a *source*, which is anything from which a cluster can be restored.
//!
//! A member, a snapshot file and a chain of a backup are all first turned into a snapshot file. Its [`SourceSummary`] is
//! what the tools print, and its [`Contents`] add what a [plan](crate::plan) needs. [`export_member`] produces the file
//! of a member, and decides what that file may lack.
//!
//! The commands and the simulator describe a source with these same functions. Only the commands know where its file is.

mod contents;
mod member;
mod summary;

pub use contents::{Contents, LastEntry, Member, OnVersion, last_write};
pub use member::{MemberExport, MemberExportError, WAL_DAMAGED, export_member};
pub use summary::SourceSummary;

/// A copy of a cluster's data that a restore could use.
#[derive(Clone, Debug)]
pub struct Source {
    /// The name of the member, the path of the file, or `URL#CHAIN`.
    pub name: String,
    /// The origin of the data.
    pub kind: SourceKind,
    /// The peer URLs in the settings of a member. Other sources have none.
    pub peer_urls: Vec<String>,
    /// The description of the source's snapshot file.
    pub contents: Contents,
}

/// The origin of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceKind {
    /// The export of a stopped member.
    Member,
    /// A snapshot file that the operator has named.
    Snapshot,
    /// A chain of a continuous backup.
    Backup,
}

impl Source {
    /// Returns whether the source is the export of a stopped member.
    pub fn is_member(&self) -> bool {
        self.kind == SourceKind::Member
    }
}
