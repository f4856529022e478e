//! Lists the versions of one key that a backup holds.
//!
//! Segments have every version with its time, so they are preferred. A snapshot is read only for the revisions that
//! no segment has: those before the first segment of a chain, and those of a segment that is damaged or missing.

use bytes::Bytes;
use futures_util::StreamExt;
use net::pb::mvccpb::KeyValue;
use recovery::snapshot_file::read::{self, Database};

use crate::catalog::{Chain, SnapshotName};
use crate::error::Error;
use crate::keys::{compaction_revision, for_each_version};
use crate::rebuild::snapshot_error;
use crate::target::Target;
use crate::time::Time;
use crate::undecrypted::Undecrypted;
use crate::{ReportProgress, timeline};

/// One version of a key in a backup.
#[derive(Clone, Debug)]
pub struct SavedVersion {
    /// The key and its value. The `version` of a deletion is 0.
    pub kv: KeyValue,
    /// The number of the chain that holds the version.
    pub chain: u32,
    /// When the backup received the version.
    pub time: Time,
    /// Whether the version comes from a snapshot, so that it may have been written long before `time`.
    pub is_from_snapshot: bool,
}

/// The places where versions may be missing from the result of [`history`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryGaps {
    /// Sentences about revisions that the cluster had compacted before the backup could save them.
    pub compacted: Vec<String>,
    /// Sentences about objects that are damaged, and about revisions that no readable object has.
    pub problems: Vec<String>,
    /// The objects that no identity decrypts.
    pub undecrypted: Vec<String>,
}

/// Passes each version of `key` to `visit`, oldest first. If `only` is given, only that chain is read.
///
/// # Errors
///
/// Fails if there is no such chain, if the target's identities decrypt nothing, or if the target or a temporary file
/// fails. Objects that are damaged or encrypted to another key are left out.
pub async fn history(
    target: &Target,
    key: &[u8],
    only: Option<u32>,
    visit: &mut dyn FnMut(SavedVersion),
    progress: ReportProgress<'_>,
) -> Result<HistoryGaps, Error> {
    let mut chains = target.chains().await?;
    chains.retain(|chain| !chain.is_empty() && only.is_none_or(|number| chain.number == number));
    if chains.is_empty() {
        return Err(only.map_or(Error::NoSnapshot, Error::NoSuchChain));
    }
    let (gaps, undecrypted) = Default::default();
    let mut search = Search { target, key, visit, progress, searched: 1, gaps, undecrypted };
    for timeline in timeline::split(&chains) {
        // The first write to a store has revision 2.
        search.searched = 1;
        for chain in timeline {
            search.read_chain(chain).await?;
        }
    }
    Ok(HistoryGaps { undecrypted: search.undecrypted.finish(target)?, ..search.gaps })
}

struct Search<'a> {
    target: &'a Target,
    key: &'a [u8],
    visit: &'a mut dyn FnMut(SavedVersion),
    progress: ReportProgress<'a>,
    /// The revision up to which the current timeline has been searched.
    searched: i64,
    gaps: HistoryGaps,
    undecrypted: Undecrypted,
}

impl Search<'_> {
    async fn read_chain(&mut self, chain: &Chain) -> Result<(), Error> {
        let mut segments = self.target.segments(&chain.segments);
        for index in 0..chain.segments.len() {
            let Some(segment) = segments.next().await else { break };
            (self.progress)("Reading the changes", index as u64, chain.segments.len() as u64);
            let Some(segment) = self.undecrypted.segment(chain.segments[index], segment) else { continue };
            let Some(segment) = self.unless_lost(segment)? else { continue };
            if segment.after_revision() > self.searched {
                // Requests that are not polled during the download of a snapshot would time out.
                segments = self.target.segments(&chain.segments[index + 1..]);
                self.read_snapshots(chain, segment.after_revision()).await?;
            }
            for change in segment.changes.iter().filter(|change| change.revision() > self.searched) {
                for (kv, _) in change.key_values().filter(|(kv, _)| kv.key == self.key) {
                    let (kv, time) = (kv.clone(), Time(change.received_ms));
                    (self.visit)(SavedVersion { kv, chain: chain.number, time, is_from_snapshot: false });
                }
            }
            self.searched = self.searched.max(segment.end.revision);
        }
        self.read_snapshots(chain, chain.highest_revision()).await
    }

    /// Continues the search up to the revision `last`, with as few snapshots as possible.
    async fn read_snapshots(&mut self, chain: &Chain, last: i64) -> Result<(), Error> {
        let target = self.target;
        for name in &chain.snapshots {
            if name.revision.min(last) > self.searched && !self.undecrypted.contains(name) {
                let report = |done| (self.progress)("Downloading a snapshot", done, name.size_bytes);
                let result = target.download(name, report).await.and_then(|spool| {
                    let result =
                        spool.open(|database| self.read_rows(database, name, name.revision.min(last)));
                    result.map_err(|error| snapshot_error(target, name, error))
                });
                if let Some(result) = self.undecrypted.snapshot(*name, result) {
                    self.unless_lost(result)?;
                }
            }
        }
        if self.searched < last {
            let (number, first) = (chain.number, self.searched + 1);
            self.gaps
                .problems
                .push(format!("No readable object of chain {number} has the revisions {first} to {last}."));
        }
        Ok(())
    }

    fn read_rows(
        &mut self,
        database: &Database<'_>,
        name: &SnapshotName,
        last: i64,
    ) -> Result<(), read::Error> {
        let (first, SnapshotName { chain, time, .. }) = (self.searched + 1, *name);
        for_each_version(database, |kv| {
            if kv.key == self.key && (first..=last).contains(&kv.mod_revision) {
                let kv = KeyValue {
                    key: Bytes::copy_from_slice(kv.key),
                    value: Bytes::copy_from_slice(kv.value),
                    create_revision: kv.create_revision,
                    mod_revision: kv.mod_revision,
                    version: kv.version,
                    lease: kv.lease,
                };
                (self.visit)(SavedVersion { kv, chain, time, is_from_snapshot: true });
            }
            Ok::<_, read::Error>(())
        })?;
        self.searched = last;
        if let Some(compacted) = compaction_revision(database)?.filter(|&compacted| compacted > first) {
            self.gaps.compacted.push(format!(
                "Chain {chain} may lack versions from the revisions {first} to {}, which had been compacted.",
                last.min(compacted - 1)
            ));
        }
        Ok(())
    }

    /// Returns `None` for an object that is damaged, or that has expired since it was listed.
    fn unless_lost<T>(&mut self, result: Result<T, Error>) -> Result<Option<T>, Error> {
        match result {
            Err(error @ Error::Damaged { .. }) => self.gaps.problems.push(format!("{error}.")),
            Err(error) if error.is_not_found() => {}
            result => return result.map(Some),
        }
        Ok(None)
    }
}
