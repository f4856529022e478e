//! The summary by which the sources of a restore are compared.
//!
//! A data directory, a snapshot file and a backup are all described in the same five lines. `utl verify`,
//! `utl snapshot export` and `backup restore --snapshot-file` print them, and `kontiki recover` ranks them.

use std::fmt;

use engine::snapshot::bbolt::{SourceCluster, read_source};
use engine::types::Revision;
use storage::wal::EntryId;

use crate::snapshot_file::read::{Database, Error, ReadAt};
use crate::snapshot_file::restore::RestorePlan;

/// The state that a restore from one source yields.
#[derive(Debug)]
pub struct SourceSummary {
    /// The cluster that has written the data. A snapshot of etcd does not record it.
    pub cluster: Option<SourceCluster>,
    /// The last Raft entry that the data includes, if it is known.
    pub last_entry: Option<EntryId>,
    /// The current revision of the store.
    pub revision: Revision,
    /// The highest revision that is known to be committed, if later ones may not be.
    pub confirmed: Option<Revision>,
    /// The number of keys that exist at `revision`.
    pub keys: u64,
    /// Complete sentences about data that the source has had, and may lack now.
    pub losses: Vec<String>,
}

impl SourceSummary {
    /// Makes the checks of a restore on the snapshot file that `read_at` reads, which has `len` bytes, and summarizes it.
    ///
    /// # Errors
    ///
    /// Returns an error if a restore would refuse the file. A missing hash is only reported as a loss.
    pub fn of_snapshot(read_at: ReadAt<'_>, len: u64) -> Result<SourceSummary, Error> {
        let mut losses = Vec::new();
        let database = match Database::open(read_at, len, false) {
            Err(Error::MissingHash) => {
                losses.push(
                    "The file has no hash, so damage may go unnoticed. A restore needs --skip-hash-check."
                        .into(),
                );
                Database::open(read_at, len, true)?
            }
            opened => opened?,
        };
        let (plan, (cluster, last_entry)) =
            (RestorePlan::new(&database, 0)?, read_source(&database.rows("meta")?));
        Ok(SourceSummary {
            cluster,
            last_entry,
            revision: plan.revision(),
            confirmed: None,
            keys: plan.key_count(),
            losses,
        })
    }

    /// Records that an export has left the list of lost data with the name `list` beside the snapshot file.
    pub fn add_listed_loss(&mut self, list: impl fmt::Display) {
        self.losses.push(format!("The file was salvaged from a damaged member. See {list}."));
    }
}

impl fmt::Display for SourceSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = self.cluster.map_or("unknown".into(), |cluster| cluster.to_string());
        let last_entry = self
            .last_entry
            .map_or("unknown".into(), |last| format!("term {}, index {}", last.term, last.index));
        let losses = if self.losses.is_empty() {
            "nothing that it had received".into()
        } else {
            self.losses.join("\n            ")
        };
        // This matters only if the revision of another source can lie between the two.
        let confirmed = self.confirmed.filter(|confirmed| confirmed.0 + 1 < self.revision.0);
        let confirmed = confirmed.map(|revision| format!(", confirmed up to {revision}")).unwrap_or_default();
        writeln!(f, "Cluster:    {cluster}")?;
        writeln!(f, "Last entry: {last_entry}")?;
        writeln!(f, "Revision:   {}{confirmed}", self.revision)?;
        writeln!(f, "Keys:       {}", self.keys)?;
        write!(f, "Lost:       {losses}")
    }
}
