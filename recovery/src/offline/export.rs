//! Writes the data of a stopped member as an etcd snapshot file.
//!
//! The export opens the last checkpoint and applies *every* entry of the WAL to it, as `--force-new-cluster`
//! does. The commit index in the WAL lags behind, so stopping there could lose acknowledged writes. The
//! result of applying is held in memory.
//!
//! If the checkpoint is damaged and the operator accepts a loss, the export tries to start from another state
//! from which the WAL continues. As a last resort, it exports a [salvaged](engine::salvage) store. If the WAL
//! is damaged, the history may replace the lost entries.
//!
//! Changes of the membership are not applied, because a restore replaces the members in any case.

use std::io;
use std::time::Instant;

use engine::checkpoint_meta::CheckpointMeta;
use engine::membership::FoundingId;
use engine::progress::{OnProgress, StageProgress};
use engine::quarantine;
use engine::replica::open::{self, OpenedReplica};
use engine::replica::{Config, Fatal};
use engine::salvage::{self, LaterWrites, LogRemains, LossReport, Salvage};
use engine::snapshot::BuildError;
use engine::snapshot::bbolt::{Image, SnapshotMetadata, SourceCluster, read_all_leases};
use engine::types::Revision;
use raft::ConfState;
use storage::deletion::{self, Evidence};
use storage::disk::overlay::OverlayDisk;
use storage::disk::{Disk, DiskError, FileName};
use storage::pager;
use storage::seeded;
use storage::wal::recover::{RecoverError, Voters};
use storage::wal::{self, EntryId, inspect};

use crate::replay::{self, Replayed, salvaged};
use crate::store::OfflineStore;
use crate::store::pages::PageCache;

/// The memory budget for chunks of the history, in bytes.
pub(super) const HISTORY_CACHE_BYTES: usize = 16 << 20;

/// The number of bytes that are collected for one write to the output.
const WRITE_BYTES: usize = 1 << 20;

/// The settings of an export.
#[derive(Clone, Debug)]
pub struct ExportOptions {
    /// The etcd storage version to declare in the file, such as `3.6.0`.
    pub storage_version: String,
    /// Whether to export what can be read if the WAL, the index or the history is damaged.
    pub accept_data_loss: bool,
    /// A random number, as for [`open::open`].
    pub nonce: u64,
}

/// A description of the exported file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exported {
    /// The cluster that the member belongs to.
    pub source: SourceCluster,
    /// The current revision of the exported store.
    pub revision: Revision,
    /// The highest revision that the member knew to be committed. A later leader may have replaced those above it.
    pub confirmed_revision: Revision,
    /// The number of keys that exist at `revision`.
    pub keys: u64,
    /// The size of the file in bytes, or 0 if none was written.
    pub bytes: u64,
    /// The last Raft entry that was applied, or `None` if the file may go further, because the history has replaced
    /// lost entries.
    pub last_entry: Option<EntryId>,
    /// The number of WAL entries that were applied on top of the checkpoint.
    pub applied_entries: u64,
    /// How many of those entries the member did not know to be committed.
    pub uncommitted_entries: u64,
    /// A description of the damage to the WAL, if acknowledged entries may be lost.
    pub accepted_loss: Option<String>,
    /// The data that the file lacks, if the index or the history had to be salvaged, or if anything is known about
    /// the writes that follow the damage to the WAL.
    pub salvaged: Option<LossReport>,
    /// Whether the server had [quarantined](quarantine) the store, which may therefore lack recent writes.
    pub is_quarantined: bool,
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
    /// The files are damaged, as the text describes. [`ExportOptions::accept_data_loss`] salvages them, and
    /// then this error means that nothing is left to salvage.
    #[error("{0}")]
    Damaged(String),
    /// The data directory cannot be opened, for a reason other than damage.
    #[error(transparent)]
    Open(open::Error),
    /// Stored data cannot be read, for a reason that a salvage does not overcome.
    #[error(transparent)]
    Read(Fatal),
    /// The salvaged store cannot be built.
    #[error("cannot build the salvaged store: {0}")]
    Salvage(BuildError),
    /// The output cannot be written.
    #[error(transparent)]
    Write(#[from] io::Error),
}

impl From<open::Error> for ExportError {
    fn from(error: open::Error) -> ExportError {
        if error.is_data_loss() { ExportError::Damaged(error.to_string()) } else { ExportError::Open(error) }
    }
}

impl From<Fatal> for ExportError {
    fn from(error: Fatal) -> ExportError {
        if error.is_damage() { ExportError::Damaged(error.to_string()) } else { ExportError::Read(error) }
    }
}

impl From<RecoverError> for ExportError {
    fn from(error: RecoverError) -> ExportError {
        open::Error::Wal(error).into()
    }
}

impl From<DiskError> for ExportError {
    fn from(error: DiskError) -> ExportError {
        ExportError::Open(open::Error::Index(pager::PagerError::Disk(error)))
    }
}

/// Writes a snapshot of the member on `disk` to `out`, including the final SHA-256. `disk` is only read. A
/// salvaged store is built on `scratch`, which must be empty.
///
/// Without `out`, the function only finds out what the snapshot would hold.
///
/// # Errors
///
/// Returns an [`ExportError`] if data that the snapshot needs is damaged and no loss is accepted, or if
/// writing fails. `out` then holds an incomplete file.
pub fn export(
    mut config: Config,
    disk: &mut dyn Disk,
    scratch: &mut dyn Disk,
    options: &ExportOptions,
    now: Instant,
    out: Option<&mut dyn io::Write>,
    on_progress: OnProgress<'_>,
) -> Result<Exported, ExportError> {
    config.history.cache_bytes = HISTORY_CACHE_BYTES;
    config.history.mapped_bytes = 0;
    let founding = disk.list()?.into_iter().find_map(|(file, _)| match file {
        FileName::Founding { id, .. } => FoundingId::decode(id),
        _ => None,
    });
    let mut exporter = Exporter { config, founding, options, now, out, on_progress };
    let is_quarantined = quarantine::is_active(disk)?;
    let disk = &mut OverlayDisk::new(disk)?;
    // The later steps report a WAL that cannot be read, or salvage the store without it.
    let _ = wal::undo_cut_for_export(disk, exporter.identity());
    Ok(Exported { is_quarantined, ..exporter.export_best(disk, scratch)? })
}

/// The state to which an export applies the WAL. All but the first are used only if the WAL is complete from
/// there on, so they lose nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    /// The state with which the server would start.
    Checkpoint,
    /// A Raft snapshot that cannot be installed in the damaged index.
    ReceivedSnapshot,
    /// The older of the two checkpoints.
    PreviousCheckpoint,
    /// The store of a new cluster.
    EmptyStore,
}

impl Start {
    /// Changes the files in the overlay so that the member starts from this state. Returns `false` if it does
    /// not exist.
    fn select(self, disk: &mut OverlayDisk<'_>) -> Result<bool, DiskError> {
        let mut files = disk.list()?.into_iter().map(|(file, _)| file);
        match self {
            Start::Checkpoint => {}
            Start::ReceivedSnapshot if !files.any(|file| file == FileName::Incoming) => return Ok(false),
            Start::ReceivedSnapshot => quarantine::begin(disk, "export")?,
            Start::PreviousCheckpoint => return salvage::hide_newest_checkpoint(disk),
            Start::EmptyStore => {
                for file in files.filter(|file| matches!(file, FileName::Index | FileName::History(_))) {
                    disk.run(deletion::remove(file, Evidence::Operator))?;
                }
            }
        }
        Ok(true)
    }
}

struct Exporter<'a, 'o> {
    config: Config,
    /// The founding that the member has recorded outside its index.
    founding: Option<FoundingId>,
    options: &'a ExportOptions,
    now: Instant,
    out: Option<&'o mut dyn io::Write>,
    on_progress: OnProgress<'a>,
}

impl Exporter<'_, '_> {
    fn identity(&self) -> wal::Identity {
        wal::Identity { cluster: self.config.cluster, member: self.config.member }
    }

    /// Tries each [`Start`] that the options allow, and then a salvage.
    fn export_best(&mut self, disk: &mut dyn Disk, scratch: &mut dyn Disk) -> Result<Exported, ExportError> {
        seeded!(ExportWithoutSalvage, return self.export_from(Start::Checkpoint, disk));
        let damage = match self.export_from(Start::Checkpoint, disk) {
            Err(ExportError::Damaged(damage)) => damage,
            outcome => return outcome,
        };
        open::check_formats(disk).map_err(ExportError::Open)?;
        if !self.options.accept_data_loss {
            return Err(ExportError::Damaged(damage));
        }
        for start in [Start::ReceivedSnapshot, Start::PreviousCheckpoint, Start::EmptyStore] {
            match self.export_from(start, disk) {
                Ok(mut exported) => {
                    exported.warnings = vec![format!("{damage}; the export did not need the damaged data")];
                    return Ok(exported);
                }
                Err(error @ (ExportError::Write(_) | ExportError::Read(_))) => return Err(error),
                Err(_) => {}
            }
        }
        self.export_salvaged(disk, scratch, damage)
    }

    fn export_from(&mut self, start: Start, disk: &mut dyn Disk) -> Result<Exported, ExportError> {
        match self.try_export_from(start, disk, None) {
            Err(ExportError::WalLoss(_)) if self.options.accept_data_loss && start == Start::Checkpoint => {
                let (checkpoint, mut later) =
                    (salvage::newest_checkpoint(disk)?.unzip().1, LaterWrites::default());
                later.read_history(disk, checkpoint)?;
                later.read_entries(disk, self.identity(), checkpoint.map_or(0, |at| at.applied.index))?;
                self.try_export_from(start, disk, Some(later))
            }
            outcome => outcome,
        }
    }

    /// Exports the state `start` and the WAL. If that has lost entries, this fails unless `later` is given.
    fn try_export_from(
        &mut self,
        start: Start,
        disk: &mut dyn Disk,
        later: Option<LaterWrites>,
    ) -> Result<Exported, ExportError> {
        let newest = salvage::newest_checkpoint(disk)?.map(|(_, meta)| meta.applied).unwrap_or_default();
        let mut disk = OverlayDisk::new(disk)?;
        if !start.select(&mut disk)? {
            return Err(ExportError::Damaged(format!("there is no {start:?}")));
        }
        (self.on_progress)(StageProgress { stage: "reading the WAL", done: 0, total: 0 });
        let (opened, accepted_loss) =
            open_member(self.config.clone(), &mut disk, self.options.nonce, self.now)?;
        if let Some(loss) = accepted_loss.clone().filter(|_| later.is_none()) {
            return Err(ExportError::WalLoss(loss));
        }
        let (checkpoint, conf_state) =
            (opened.replica.published(), opened.replica.raft().conf_state().clone());
        let warnings = opened.warnings.clone();
        let log = wal::recover(&mut disk, self.identity(), checkpoint, Voters::Multiple)?;
        if log.last().index < newest.index {
            return Err(ExportError::Damaged(
                "the newest checkpoint is unusable, and the WAL ends before it".into(),
            ));
        }
        if start == Start::EmptyStore && log.last().index == 0 {
            return Err(ExportError::Damaged("the WAL has no entries that could replace the store".into()));
        }
        let mut member = OfflineStore::new(opened.into_store(), disk);
        let log = LogRemains { is_complete: accepted_loss.is_none(), ..log.into() };
        let (commit, later, mut loss) = (log.commit, later.unwrap_or_default(), LossReport::default());
        let mut replayed = replay::replay(&mut member, log, later, None, &mut loss, self.on_progress)?;
        loss.unconfirmed_keys.extend(replayed.kept_keys.drain(..));
        let is_past_wal = loss.revisions_from_history.is_some();
        let exported = self.write(member, replayed, is_past_wal, commit, conf_state)?;
        let salvaged = Some(loss).filter(|loss| *loss != LossReport::default());
        Ok(Exported { accepted_loss, salvaged, warnings, ..exported })
    }

    fn export_salvaged(
        &mut self,
        disk: &mut dyn Disk,
        scratch: &mut dyn Disk,
        damage: String,
    ) -> Result<Exported, ExportError> {
        let mut salvage = Salvage::read(disk, self.identity(), self.on_progress)?;
        if salvage.is_empty() {
            return Err(ExportError::Damaged(damage));
        }
        let later = salvage.read_later_writes(disk, self.identity())?;
        salvage
            .write(disk, Some(scratch), self.config.index_limits, self.config.history, 1, self.on_progress)
            .map_err(ExportError::Salvage)?;
        let mut scratch = OverlayDisk::new(scratch)?;
        let store = open::open_checkpoint(&self.config, &mut scratch).map_err(ExportError::Open)?;
        let mut member = OfflineStore::new(store, scratch);
        let log = &salvage.log;
        let (commit, accepted_loss) = (log.commit, (!log.is_complete).then(|| WAL_LOSS.to_owned()));
        let replayed = salvaged::replay(&mut member, &mut salvage, later, self.on_progress)
            .map_err(ExportError::Read)?;
        let LossReport { revisions_from_history, is_checkpoint_lost, .. } = &salvage.loss;
        let is_past_wal =
            revisions_from_history.is_some() || (*is_checkpoint_lost && accepted_loss.is_some());
        let exported = self.write(member, replayed, is_past_wal, commit, salvage.members.conf_state)?;
        Ok(Exported { accepted_loss, salvaged: Some(salvage.loss), warnings: vec![damage], ..exported })
    }

    /// Writes the published version of the store. `is_past_wal` says that it may have writes after the last applied
    /// entry. `commit` is the highest index that the member knew to be committed.
    fn write(
        &mut self,
        mut member: OfflineStore<'_>,
        applied: Replayed,
        is_past_wal: bool,
        commit: u64,
        conf_state: ConfState,
    ) -> Result<Exported, ExportError> {
        let state = member.store.published_state();
        let founding = self.founding.or(member.store.members().attributes().founding_id());
        let source = SourceCluster { id: self.config.cluster, founding };
        let last_entry = Some(applied.last).filter(|_| !is_past_wal);
        let metadata = SnapshotMetadata {
            source: Some(source),
            applied: last_entry.unwrap_or(EntryId { term: 0, ..applied.last }),
            conf_state,
            compacted: state.compacted,
            leases: member.retry(|store| read_all_leases(&store.view()))?,
            alarms: member.store.alarms().collect(),
            members: member.store.members().members().cloned().collect(),
            removed: Vec::new(),
            auth: applied.auth,
            storage_version: self.options.storage_version.clone(),
        };
        Ok(Exported {
            source,
            revision: state.revision,
            confirmed_revision: applied.confirmed,
            keys: member.store.published_root().live,
            bytes: write_image(
                &mut member,
                Image::new(metadata, state.revision),
                &mut self.out,
                self.on_progress,
            )?,
            last_entry,
            applied_entries: applied.count,
            uncommitted_entries: applied.last.index.saturating_sub(commit).min(applied.count),
            accepted_loss: None,
            salvaged: None,
            is_quarantined: false,
            warnings: Vec::new(),
        })
    }
}

/// Writes `image` and its digest to `out`, if there is one, and returns the number of bytes written. Everything that the
/// image needs is read once before the first write, so damage leaves `out` untouched.
fn write_image(
    member: &mut OfflineStore<'_>,
    mut image: Image,
    out: &mut Option<&mut dyn io::Write>,
    on_progress: OnProgress<'_>,
) -> Result<u64, ExportError> {
    let mut cache = PageCache::default();
    image.verify_first();
    member.count_pages(&mut image, &mut cache, on_progress)?;
    let Some(out) = out else { return Ok(0) };
    write_pages(member, &mut image, &mut cache, "writing the snapshot", out, on_progress)?;
    let len = image.encoded_len();
    let digest = image.digest();
    out.write_all(&digest)?;
    Ok(len + digest.len() as u64)
}

/// Makes the second pass over `image`, which writes its pages to `out`.
pub(super) fn write_pages(
    member: &mut OfflineStore<'_>,
    image: &mut Image,
    cache: &mut PageCache,
    stage: &'static str,
    out: &mut dyn io::Write,
    on_progress: OnProgress<'_>,
) -> Result<(), ExportError> {
    let (mut done, total) = (0, image.encoded_len());
    while done < total {
        on_progress(StageProgress { stage, done, total });
        // The caller must not try again with the same output, so this is not reported as damage.
        member
            .scan(cache, |view, budget| image.write(view, budget, WRITE_BYTES))
            .map_err(ExportError::Read)?;
        out.write_all(image.buffered())?;
        done += image.buffered().len() as u64;
        image.consume(image.buffered().len());
    }
    Ok(())
}

const WAL_LOSS: &str = "the WAL has lost entries that this member acknowledged";

/// Opens the member as the server would, after cutting a corrupt WAL. Also returns a description of the
/// entries that the WAL has lost, if any.
fn open_member(
    config: Config,
    disk: &mut OverlayDisk<'_>,
    nonce: u64,
    now: Instant,
) -> Result<(OpenedReplica, Option<String>), ExportError> {
    // Without an index, the history may hold more than what is left of the WAL, and a cut would discard it.
    let may_cut = open::has_history_without_index(disk) == Ok(false);
    match open::open(config.clone(), disk, None, nonce, now) {
        Ok(opened) => {
            let loss = opened.replica.raft().is_recovering().then(|| WAL_LOSS.to_owned());
            Ok((opened, loss))
        }
        Err(error) if error.is_damage() || !may_cut => Err(error.into()),
        // The error is the WAL's alone if the member opens once the WAL has been cut.
        Err(error) => match open_after_cut(config, disk, nonce, now) {
            Some(opened) => Ok((opened, Some(error.to_string()))),
            None => Err(error.into()),
        },
    }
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
    inspect::restart_after_loss(disk, identity, applied, config.wal, nonce).ok()?;
    open::open(config, disk, None, nonce.wrapping_add(1), now).ok()
}
