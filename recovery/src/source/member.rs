//! Turns a stopped member into a source.
//!
//! [`export`] writes what can be read. This module decides whether the result is the data that an operator would want,
//! and what it may lack.

use std::io;
use std::time::Instant;

use engine::progress::OnProgress;
use engine::replica::Config;
use engine::request::AlarmKind;
use engine::salvage::LossReport;
use engine::types::{MemberId, Revision};
use storage::disk::{Disk, FileName};

use super::contents::{Contents, Member, OnVersion};
use super::summary::SourceSummary;
use crate::offline::export::{ExportError, ExportOptions, Exported, export};
use crate::offline::peers::read_peer_urls;
use crate::snapshot_file::read::{self, Database};
use crate::snapshot_file::restore::read_alarms;

/// The loss of a member whose WAL lacks entries that the member has acknowledged.
pub const WAL_DAMAGED: &str =
    "The WAL is damaged. Any writes after this revision are MISSING, even if they were acknowledged.";
const NEVER_WRITTEN: &str = "This member has never stored a key. If its cluster had keys, the member has lost \
    them or has not received them yet.";
const REFOUNDED: &str =
    "This member lost its data and founded a new cluster, but its old cluster still exists.";
const DIVERGED: &str =
    "This member's log conflicts with its leader's, so each may have writes that the other lacks.";
const QUARANTINED: &str = "The member's data was quarantined, so it may have missed recent writes.";
const NAMED_AS_CORRUPT: &str = "A CORRUPT alarm says that the data of this member may be wrong.";

/// The description of a member that has been exported.
#[derive(Debug)]
pub struct MemberExport {
    /// The details of the export.
    pub exported: Exported,
    /// The state that a restore from the exported file yields.
    pub summary: SourceSummary,
    has_diverged: bool,
}

/// The reason why a member was not exported.
#[derive(Debug, thiserror::Error)]
pub enum MemberExportError {
    /// The store is intact, but is probably not the one that the clients need.
    #[error(
        "{0}\nNothing was exported. Export another member, or restore a backup. To export this store anyway, \
         add --accept-data-loss."
    )]
    WrongStore(&'static str),
    /// The files are damaged, and no loss is accepted.
    #[error(
        "{0}\nNothing was exported. Export another member, or add --accept-data-loss to export everything \
         that can be read and to list what is lost."
    )]
    Damaged(String),
    /// The files are damaged, and no key can be read.
    #[error(
        "{0}\nNothing was exported, because no data is left in this directory. Export another member, or \
         restore a backup."
    )]
    NothingLeft(String),
    /// The output cannot be written.
    #[error("cannot write the snapshot: {0}")]
    Write(io::Error),
    /// The export has failed for a reason other than damage, so the data may be intact.
    #[error("{0}\nNothing was exported.")]
    Failed(Box<ExportError>),
}

/// Exports the member on `disk` to `out`, and checks that its store is the one that an operator would want. The
/// arguments are those of [`export`].
///
/// # Errors
///
/// Returns a [`MemberExportError`], after which `out` may hold a file that must not be used.
pub fn export_member(
    config: &Config,
    disk: &mut dyn Disk,
    scratch: &mut dyn Disk,
    options: &ExportOptions,
    now: Instant,
    out: Option<&mut dyn io::Write>,
    on_progress: OnProgress<'_>,
) -> Result<MemberExport, MemberExportError> {
    let accepts_loss = options.accept_data_loss;
    let explain = |error| match error {
        ExportError::Damaged(damage) if accepts_loss => MemberExportError::NothingLeft(damage),
        ExportError::WalLoss(damage) | ExportError::Damaged(damage) => MemberExportError::Damaged(damage),
        ExportError::Write(error) => MemberExportError::Write(error),
        error => MemberExportError::Failed(Box::new(error)),
    };
    let files = disk.list().map_err(|error| explain(error.into()))?;
    let has_marker = |marker| files.iter().any(|(file, _)| *file == marker);
    let exported = export(config.clone(), disk, scratch, options, now, out, on_progress).map_err(explain)?;

    // A member that has been wiped or has just joined cannot be told from one whose cluster has never had a key.
    let is_never_written = exported.revision <= Revision::INITIAL;
    if is_never_written && (exported.accepted_loss.is_some() || exported.salvaged.is_some()) {
        return Err(MemberExportError::NothingLeft("the member is damaged, and no key can be read".into()));
    }
    let doubt =
        has_marker(FileName::Refounded).then_some(REFOUNDED).or(is_never_written.then_some(NEVER_WRITTEN));
    if let Some(doubt) = doubt.filter(|_| !accepts_loss) {
        return Err(MemberExportError::WrongStore(doubt));
    }
    let has_diverged = has_marker(FileName::Diverged);
    let losses = [
        doubt,
        exported.accepted_loss.as_ref().map(|_| WAL_DAMAGED),
        exported.is_quarantined.then_some(QUARANTINED),
        has_diverged.then_some(DIVERGED),
    ];
    let losses = losses.into_iter().flatten().map(String::from);
    let summary = SourceSummary {
        cluster: Some(exported.source),
        last_entry: exported.last_entry,
        revision: exported.revision,
        confirmed: Some(exported.confirmed_revision),
        keys: exported.keys,
        losses: losses.chain(exported.salvaged.iter().flat_map(LossReport::summary)).collect(),
    };
    Ok(MemberExport { exported, summary, has_diverged })
}

impl MemberExport {
    /// Returns the loss that needs a list beside the snapshot file, if there is one.
    pub fn listed_loss(&self) -> Option<&LossReport> {
        self.exported.salvaged.as_ref().filter(|loss| **loss != LossReport::default())
    }

    /// Describes the member for a plan, as [`Contents::read`] does a file.
    ///
    /// `config` and `disk` are those of the export, and `database` is the exported file. `list_name` is the name of the
    /// file that has the [`MemberExport::listed_loss`].
    ///
    /// # Errors
    ///
    /// Returns an error if `database` cannot be read.
    pub fn describe(
        &self,
        config: &Config,
        disk: &mut dyn Disk,
        database: &Database<'_>,
        list_name: &str,
        on_version: OnVersion<'_>,
    ) -> Result<Contents, read::Error> {
        let mut contents = Contents::read(database, &self.summary, on_version)?;
        // An alarm for member 0 means that no majority has agreed on the data.
        let alarms = read_alarms(database, &mut Vec::new())?;
        if [config.member, MemberId(0)].iter().any(|&id| alarms.contains(&(id, AlarmKind::Corrupt))) {
            contents.losses.push(NAMED_AS_CORRUPT.into());
        }
        if let Some(loss) = self.listed_loss() {
            contents.damaged_keys =
                (loss.lost_keys.len() + loss.unconfirmed_keys.len()) as u64 + loss.unnamed_keys;
            contents.losses.push(format!("The file {list_name} beside the summary has the details."));
        }
        contents.may_have_other_writes = self.exported.accepted_loss.is_some() || self.has_diverged;
        add_members_outside_the_checkpoint(config, disk, &mut contents.members);
        Ok(contents)
    }
}

/// Completes `members`, which are those of the export. An export takes them from the checkpoint, so it has none before
/// the first checkpoint, and lacks those that were added after the last one.
fn add_members_outside_the_checkpoint(config: &Config, disk: &mut dyn Disk, members: &mut Vec<Member>) {
    if members.is_empty() {
        members.extend(config.initial_members.iter().map(|initial| Member {
            name: initial.name.clone(),
            peer_urls: initial.peer_urls.clone(),
            is_learner: initial.is_learner,
        }));
    }
    for url in read_peer_urls(config, disk).unwrap_or_default() {
        if !members.iter().any(|known| known.peer_urls.contains(&url)) {
            members.push(Member { peer_urls: vec![url], ..Member::default() });
        }
    }
}
