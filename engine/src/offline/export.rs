//! Writes the data of a stopped member as an etcd snapshot file.
//!
//! The export opens the last checkpoint and applies *every* entry of the WAL to it, as `--force-new-cluster`
//! does. The commit index in the WAL lags behind, so stopping there could lose acknowledged writes. The
//! result of applying is held in memory.
//!
//! Changes of the membership are not applied, because a restore replaces the members in any case.

use std::io;
use std::time::Instant;

use super::pages::PageCache;
use super::{OnProgress, StageProgress};
use crate::apply::ApplyTask;
use crate::disk::overlay::OverlayDisk;
use crate::disk::{Disk, DiskError, FileName, Op, Outcome, Output};
use crate::mvcc::CacheMiss;
use crate::mvcc::index::IndexView;
use crate::mvcc::range::Progress;
use crate::mvcc::scan::Budget;
use crate::mvcc::view::View;
use crate::pager::page::{Miss, Page, PageNo, ReadPages};
use crate::pager::{self, LoadStatus};
use crate::quarantine;
use crate::replica::maintenance::checkpoint_meta::{self, CheckpointMeta};
use crate::replica::open::{self, OpenedReplica};
use crate::replica::{Config, Fatal, WritableStore};
use crate::snapshot::bbolt::contents::SnapshotMetadata;
use crate::snapshot::bbolt::image::Image;
use crate::snapshot::bbolt::leases;
use crate::types::Revision;
use crate::wal::recover::{RecoverError, Voters};
use crate::wal::{self, Entry, EntryId, inspect};

/// The memory budget for chunks of the history, in bytes.
const HISTORY_CACHE_BYTES: usize = 16 << 20;

/// The number of bytes that are collected for one write to the output.
const WRITE_BYTES: usize = 1 << 20;

/// The settings of an export.
#[derive(Clone, Debug)]
pub struct ExportOptions {
    /// The etcd storage version to declare in the file, such as `3.6.0`.
    pub storage_version: String,
    /// Whether to export the entries before the damage if the WAL has lost acknowledged entries.
    pub accept_data_loss: bool,
    /// A random number, as for [`open::open`].
    pub nonce: u64,
}

/// A description of the exported file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exported {
    /// The current revision of the exported store.
    pub revision: Revision,
    /// The size of the file, in bytes.
    pub bytes: u64,
    /// The last Raft entry whose effect the file includes.
    pub last_entry: EntryId,
    /// The number of WAL entries that were applied on top of the checkpoint.
    pub applied_entries: u64,
    /// How many of those entries the member did not know to be committed.
    pub uncommitted_entries: u64,
    /// A description of the data loss, if [`ExportOptions::accept_data_loss`] was needed.
    pub accepted_loss: Option<String>,
    /// Messages about problems that startup tolerates.
    pub warnings: Vec<String>,
}

/// The reason why an export failed.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The WAL has lost acknowledged entries, as the text describes. [`ExportOptions::accept_data_loss`]
    /// exports the rest.
    #[error("{0}")]
    WalLoss(String),
    /// The data directory cannot be opened.
    #[error(transparent)]
    Open(#[from] open::Error),
    /// Stored data is corrupt or cannot be read.
    #[error(transparent)]
    Read(#[from] Fatal),
    /// The output cannot be written.
    #[error(transparent)]
    Write(#[from] io::Error),
}

impl From<RecoverError> for ExportError {
    fn from(error: RecoverError) -> ExportError {
        ExportError::Open(open::Error::Wal(error))
    }
}

/// Writes a snapshot of the member on `disk` to `out`, including the final SHA-256. `disk` is only read.
///
/// # Errors
///
/// Returns an [`ExportError`] if data that the snapshot needs is damaged, or if writing fails. `out` then
/// holds an incomplete file.
pub fn export(
    mut config: Config,
    disk: &mut dyn Disk,
    options: &ExportOptions,
    now: Instant,
    out: &mut dyn io::Write,
    on_progress: OnProgress<'_>,
) -> Result<Exported, ExportError> {
    on_progress(StageProgress { stage: "reading the WAL", done: 0, total: 0 });
    (config.history.cache_bytes, config.history.mapped_bytes) = (HISTORY_CACHE_BYTES, 0);
    let mut disk = OverlayDisk::new(disk).map_err(RecoverError::Disk)?;
    let identity = wal::Identity { cluster: config.cluster, member: config.member };
    let (opened, accepted_loss) = open_member(config, &mut disk, options, now)?;
    let (checkpoint, conf_state) = (opened.replica.published(), opened.replica.raft().conf_state().clone());
    let mut warnings = opened.warnings.clone();
    if quarantine::is_active(&mut disk) == Ok(true) {
        warnings.push("the data is quarantined, and may lack recent writes; prefer another member".into());
    }
    let log = wal::recover(&mut disk, identity, checkpoint, Voters::Multiple)?;
    let mut member = OfflineStore { store: opened.into_store(), disk, loader: pager::Loader::new() };
    let (last_entry, total) = (log.last(), log.entries.len() as u64);
    for (done, entry) in (0..).zip(log.entries) {
        on_progress(StageProgress { stage: "applying the WAL", done, total });
        member.apply(entry)?;
    }
    let (_, state) = member.retry(WritableStore::publish)?;
    let metadata = SnapshotMetadata {
        applied: last_entry,
        conf_state,
        compacted: state.compacted,
        leases: member.retry(|store| leases::read_all(&store.view()))?,
        alarms: member.store.alarms().collect(),
        members: member.store.members().members().cloned().collect(),
        auth: member.store.auth().clone(),
        storage_version: options.storage_version.clone(),
    };
    let bytes = member.write_image(Image::new(metadata, state.revision), out, on_progress)?;
    Ok(Exported {
        revision: state.revision,
        bytes,
        last_entry,
        applied_entries: total,
        uncommitted_entries: last_entry.index.saturating_sub(log.hard_state.commit),
        accepted_loss,
        warnings,
    })
}

/// Opens the member as the server would. Also returns a description of the data loss that was accepted.
fn open_member(
    config: Config,
    disk: &mut OverlayDisk<'_>,
    options: &ExportOptions,
    now: Instant,
) -> Result<(OpenedReplica, Option<String>), ExportError> {
    let (loss, opened) = match open::open(config.clone(), disk, None, options.nonce, now) {
        Ok(opened) if !opened.replica.raft().is_recovering() => return Ok((opened, None)),
        Ok(opened) => ("the WAL has lost entries that this member acknowledged".to_owned(), opened),
        Err(error) => {
            // The error is the WAL's alone if the member opens once the WAL has been cut.
            let Some(opened) = open_after_cut(config, disk, options.nonce, now) else {
                return Err(error.into());
            };
            (error.to_string(), opened)
        }
    };
    if options.accept_data_loss { Ok((opened, Some(loss))) } else { Err(ExportError::WalLoss(loss)) }
}

/// Cuts the WAL in the overlay after its last intact block, and opens the member. Returns `None` on any
/// error.
fn open_after_cut(
    config: Config,
    disk: &mut OverlayDisk<'_>,
    nonce: u64,
    now: Instant,
) -> Option<OpenedReplica> {
    let applied = match pager::read_checkpoint_payload(disk).ok()? {
        Some(payload) => CheckpointMeta::decode(&payload).ok()?.applied,
        None => EntryId::default(),
    };
    let identity = wal::Identity { cluster: config.cluster, member: config.member };
    inspect::cut(disk, &mut NoBackup, identity, applied, Voters::Single, config.wal, nonce).ok()?;
    open::open(config, disk, None, nonce.wrapping_add(1), now).ok()
}

/// Discards the backup that a cut makes. The original WAL is not modified, so none is needed.
struct NoBackup;

impl Disk for NoBackup {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        Ok(Vec::new())
    }

    fn run(&mut self, _: Op) -> Outcome {
        Ok(Output::Done)
    }
}

/// A store whose cache misses are resolved with blocking reads.
struct OfflineStore<'a> {
    store: WritableStore,
    disk: OverlayDisk<'a>,
    loader: pager::Loader,
}

/// The pages that the store has in memory, which include all modified ones, and a cache of the others.
struct LayeredPages<'a>(&'a pager::Writer, &'a PageCache);

impl ReadPages for LayeredPages<'_> {
    fn page(&self, no: PageNo) -> Result<&Page, Miss> {
        self.0.page(no).or_else(|_| self.1.page(no))
    }
}

impl OfflineStore<'_> {
    fn apply(&mut self, entry: Entry) -> Result<(), Fatal> {
        if entry.kind != checkpoint_meta::NORMAL || entry.data.is_empty() {
            return Ok(());
        }
        let mut task = ApplyTask::new(entry.data).map_err(|_| Fatal::UndecodableEntry(entry.index))?;
        task.limit_response(0);
        while let Progress::More = self.retry(|store| task.advance(store, &mut { Budget::SLICE }))? {}
        self.run_history_io()
    }

    /// Calls `step` until it has no cache miss.
    fn retry<T>(
        &mut self,
        mut step: impl FnMut(&mut WritableStore) -> Result<T, CacheMiss>,
    ) -> Result<T, Fatal> {
        loop {
            match step(&mut self.store) {
                Ok(value) => return Ok(value),
                Err(miss) => self.load(miss)?,
            }
        }
    }

    fn load(&mut self, miss: CacheMiss) -> Result<(), Fatal> {
        match miss {
            CacheMiss::Corrupt(description) => Err(Fatal::Corrupt(description)),
            CacheMiss::Page(no) => {
                match self.loader.load(self.store.pages_mut(), &mut self.disk, no).map_err(Fatal::Index)? {
                    LoadStatus::Ready => Ok(()),
                    _ => {
                        Err(Fatal::Corrupt(format!("index.db refers to page {}, which does not exist", no.0)))
                    }
                }
            }
            miss => {
                self.store.history_mut().fetch(&miss);
                self.run_history_io()
            }
        }
    }

    fn run_history_io(&mut self) -> Result<(), Fatal> {
        let history = self.store.history_mut();
        while let Some((token, op)) = history.poll_disk() {
            history.on_completed(token, self.disk.run(op)).map_err(Fatal::History)?;
        }
        history.take_skipped_loads();
        Ok(())
    }

    /// Calls `step` with a view of the store until it is done.
    fn scan(
        &mut self,
        cache: &mut PageCache,
        mut step: impl FnMut(&View<'_, LayeredPages<'_>>, &mut Budget) -> Result<Progress<()>, CacheMiss>,
    ) -> Result<(), Fatal> {
        loop {
            let (root, state) = self.store.published();
            let pages = LayeredPages(self.store.pages(), cache);
            let (index, history) = (IndexView::new(&pages, root), self.store.history().records());
            let mut budget = Budget::SLICE;
            let view = View { index, history, revision: state.revision, compacted: state.compacted };
            let outcome = step(&view, &mut budget);
            if budget.0 < Budget::SLICE.0 {
                cache.trim();
            }
            match outcome {
                Ok(Progress::Done(())) => return Ok(()),
                Ok(Progress::More) => {}
                Err(CacheMiss::Page(no)) => cache.load(&mut self.disk, no).map_err(Fatal::Index)?,
                Err(miss) => self.load(miss)?,
            }
        }
    }

    /// Writes `image` and its digest to `out`, and returns the number of bytes written.
    fn write_image(
        &mut self,
        mut image: Image,
        out: &mut dyn io::Write,
        on_progress: OnProgress<'_>,
    ) -> Result<u64, ExportError> {
        let mut cache = PageCache::default();
        let total = self.store.history().records().last_seq().0;
        self.scan(&mut cache, |view, budget| {
            on_progress(StageProgress { stage: "reading the keys", done: image.records_visited(), total });
            image.count(view, budget)
        })?;
        let (mut done, total) = (0, image.encoded_len());
        while done < total {
            on_progress(StageProgress { stage: "writing the snapshot", done, total });
            self.scan(&mut cache, |view, budget| image.write(view, budget, WRITE_BYTES))?;
            out.write_all(image.buffered())?;
            done += image.buffered().len() as u64;
            image.consume(image.buffered().len());
        }
        let digest = image.digest();
        out.write_all(&digest)?;
        Ok(total + digest.len() as u64)
    }
}
