//! Checks every file of a stopped member for damage.
//!
//! The stages are independent where possible, so that damage in one file does not hide damage in another:
//!
//! 1. A received Raft snapshot is installed, and the checkpoint is selected, as at startup.
//! 2. Every block of the WAL is read.
//! 3. Every page of the checkpoint is read, and the structure of the tree is checked.
//! 4. Every record of the history is read, and the version chains are checked.
//! 5. The index entries are compared with the history and with the leases.
//! 6. The member is opened as the server would open it, and the entries that it would apply are decoded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Instant;

use engine::checkpoint_meta::{self, CheckpointMeta};
use engine::membership::MemberProposal;
use engine::mvcc::history::record::Record;
use engine::mvcc::history::{ActiveChunk, ChunkInfo, HistoryError, HistoryMark, verify_chunk};
use engine::mvcc::index::{self, IndexView, KeyEntry, Root, Table, TreeCheck};
use engine::progress::{OnProgress, StageProgress};
use engine::replica::{Config, open};
use engine::snapshot::{self, BuildError};
use engine::types::LeaseId;
use engine::{command, lease, quarantine};
use raft::ConfChange;
use storage::disk::overlay::OverlayDisk;
use storage::disk::{self, Disk, DiskError, FileName};
use storage::pager::page::PageNo;
use storage::pager::{self, PagerError, StoredCheckpoint};
use storage::wal::inspect::{self, CheckResult};
use storage::wal::recover::{RecoverError, Voters};
use storage::wal::{self, Entry, EntryId};

use super::versions::{Contradiction, VersionChecker};
use crate::store::pages::PageCache;

/// Maximum number of problems that are listed for one file. Further ones are only counted.
const PROBLEMS_PER_FILE_MAX: usize = 20;

/// The effect of a problem on the member's data, from the least to the most serious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The server works around the problem when it starts. A power failure can cause such a problem.
    Tolerated,
    /// The WAL has lost acknowledged entries. The state before them is usable.
    WalLoss,
    /// The index or the history is damaged, or the files do not belong together.
    StoreDamage,
    /// Another version of Kontiki has written the files, so this one cannot tell whether they are intact.
    OtherVersion,
}

/// One problem in a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The damaged file, or `None` if the problem concerns the WAL or the directory as a whole.
    pub file: Option<FileName>,
    /// The effect of the problem on the member's data.
    pub severity: Severity,
    /// A description for the operator.
    pub description: String,
}

/// The findings of [`verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// The problems, in the order in which they were found. The directory is intact if there are none.
    pub problems: Vec<Problem>,
    /// The number of further problems in files that already have many.
    pub omitted_problems: u64,
}

impl VerifyReport {
    /// Returns the severity of the most serious problem, or `None` if the directory is intact.
    pub fn severity(&self) -> Option<Severity> {
        self.problems.iter().map(|problem| problem.severity).max()
    }

    fn add(&mut self, file: Option<FileName>, severity: Severity, description: impl Display) {
        let is_similar = |problem: &&Problem| (problem.file, problem.severity) == (file, severity);
        if self.problems.iter().filter(is_similar).count() == PROBLEMS_PER_FILE_MAX {
            self.omitted_problems += 1;
        } else {
            self.problems.push(Problem { file, severity, description: description.to_string() });
        }
    }

    fn add_damage(&mut self, file: FileName, description: impl Display) {
        self.add(Some(file), Severity::StoreDamage, description);
    }
}

/// Checks the data directory on `disk`, which is only read. `nonce` is a random number.
///
/// Memory use is 24 bytes per record of the history, plus the WAL entries after the checkpoint and the
/// metadata tables.
///
/// # Errors
///
/// Returns an error only if the files cannot be listed. Damage is described in the report.
pub fn verify(
    config: Config,
    disk: &mut dyn Disk,
    nonce: u64,
    now: Instant,
    on_progress: OnProgress<'_>,
) -> Result<VerifyReport, DiskError> {
    let mut verifier = Verifier {
        disk: OverlayDisk::new(disk)?,
        cache: PageCache::default(),
        report: VerifyReport::default(),
        on_progress,
    };
    if let Some(error) = open::check_formats(&mut verifier.disk).err().filter(is_other_version) {
        verifier.report.add(None, Severity::OtherVersion, error);
        return Ok(verifier.report);
    }
    verifier.check_incoming(&config);
    let checkpoint = verifier.read_checkpoint();
    // If the checkpoint is unreadable, nothing shows which entries the WAL must hold.
    let applied = checkpoint.as_ref().and_then(Option::as_ref).map(|(_, meta)| meta.applied);
    verifier.check_wal(applied.unwrap_or_default());
    if let Some(Some((stored, meta))) = checkpoint {
        verifier.check_store(&stored, &meta);
    }
    verifier.check_startup(config, nonce, now);
    Ok(verifier.report)
}

/// Returns whether `error`, from a check of the formats, is about a format and not a failure of the disk.
fn is_other_version(error: &open::Error) -> bool {
    matches!(
        error,
        open::Error::Index(PagerError::Format { .. })
            | open::Error::History(HistoryError::Format(_))
            | open::Error::Wal(RecoverError::Format { .. })
            | open::Error::Mismatch(_)
    )
}

struct Verifier<'a, 'p> {
    disk: OverlayDisk<'a>,
    cache: PageCache,
    report: VerifyReport,
    on_progress: OnProgress<'p>,
}

impl Verifier<'_, '_> {
    fn progress(&mut self, stage: &'static str, done: u64, total: u64) {
        (self.on_progress)(StageProgress { stage, done, total });
    }

    /// Installs a received Raft snapshot in the overlay, so that the later stages check the result. Without
    /// one, they check quarantined files like any others.
    fn check_incoming(&mut self, config: &Config) {
        // Startup reports the other errors, and the later stages find their causes.
        let installed = snapshot::install(&mut self.disk, config.index_limits);
        if let Some(error) = installed.err().filter(BuildError::is_unusable_snapshot) {
            self.report.add(Some(FileName::Incoming), Severity::Tolerated, error);
        }
        if quarantine::is_active(&mut self.disk) == Ok(true) {
            let description = "the server has quarantined the index and the history, and does not serve them";
            self.report.add(Some(FileName::Quarantine), Severity::Tolerated, description);
        }
    }

    /// Returns `None` if no checkpoint is readable, and `Some(None)` if none has been written yet.
    fn read_checkpoint(&mut self) -> Option<Option<(StoredCheckpoint, CheckpointMeta)>> {
        let stored = pager::read_checkpoint(&mut self.disk);
        let Some(stored) = stored.map_err(|error| self.report.add_damage(FileName::Index, error)).ok()?
        else {
            return Some(None);
        };
        if let Some(reason) = &stored.fallback_reason {
            let description = format!("one of the two checkpoints is unusable: {reason}");
            self.report.add(Some(FileName::Index), Severity::Tolerated, description);
        }
        let Some(payload) = &stored.payload else { return Some(None) };
        let meta = CheckpointMeta::decode(payload);
        let meta = meta.map_err(|error| self.report.add_damage(FileName::Index, error)).ok()?;
        Some(Some((stored, meta)))
    }

    fn check_wal(&mut self, applied: EntryId) {
        self.progress("checking the WAL", 0, 0);
        let wal = match inspect::check(&mut self.disk, applied) {
            Ok(wal) => wal,
            Err(error) => return self.report.add(None, Severity::WalLoss, error),
        };
        for warning in &wal.warnings {
            self.report.add(None, Severity::Tolerated, warning);
        }
        if let CheckResult::Corrupt { file, .. } = wal.result {
            self.report.add(Some(file), Severity::WalLoss, wal.result);
        } else if let CheckResult::Lost { lost, .. } = wal.result {
            self.report.add(Some(FileName::Wal(lost.segment)), Severity::WalLoss, wal.result);
        } else if wal.result == CheckResult::IndexBehind {
            self.report.add(Some(FileName::Index), Severity::StoreDamage, wal.result);
        } else if wal.result != CheckResult::Intact {
            self.report.add(None, Severity::WalLoss, wal.result);
        }
    }

    fn check_store(&mut self, stored: &StoredCheckpoint, meta: &CheckpointMeta) {
        let are_pages_intact = self.check_pages(stored);
        let is_tree_intact = are_pages_intact && self.check_tree(stored, meta.root).is_some();
        // The list of chunks is often readable even if other pages are not.
        let mut chunks = Vec::new();
        let scanned =
            self.for_each_row(
                meta.root,
                Table::HistoryChunk,
                |verifier, key, value| match ChunkInfo::decode(key, value) {
                    Some(info) => chunks.push(info),
                    None => {
                        verifier.report.add_damage(FileName::Index, "a row of the chunk table is malformed")
                    }
                },
            );
        if scanned.is_some() {
            let mut versions = VersionChecker::new(meta.state);
            self.check_history(&chunks, meta.mark, &mut versions);
            if is_tree_intact {
                self.check_keys(meta.root, &mut versions);
            }
        }
    }

    /// Verifies the checksums of all pages in file order. Returns whether all are correct.
    fn check_pages(&mut self, stored: &StoredCheckpoint) -> bool {
        let mut is_intact = true;
        for (done, no) in (0..).zip(stored.tree_pages.iter()) {
            self.progress("checking the index pages", done, stored.tree_pages.count().into());
            if let Err(error) = pager::read_verified_page(&mut self.disk, PageNo(no)) {
                self.report.add_damage(FileName::Index, error);
                is_intact = false;
            }
        }
        is_intact
    }

    /// Calls `step` until it has no cache miss. Reports damage and returns `None` if it fails.
    fn read_index<T>(&mut self, mut step: impl FnMut(&PageCache) -> Result<T, index::Error>) -> Option<T> {
        self.cache.trim();
        let description = loop {
            match step(&self.cache) {
                Ok(value) => return Some(value),
                Err(index::Error::Miss(no)) => match self.cache.load(&mut self.disk, no) {
                    Ok(()) => {}
                    Err(error) => break error.to_string(),
                },
                Err(error) => break error.to_string(),
            }
        };
        if !self.report.problems.iter().any(|problem| problem.description == description) {
            self.report.add_damage(FileName::Index, description);
        }
        None
    }

    /// Checks the structure of the tree, and that it consists of exactly the pages that are allocated to it.
    fn check_tree(&mut self, stored: &StoredCheckpoint, root: Root) -> Option<()> {
        let mut tree = self.read_index(|_| TreeCheck::new(root))?;
        let (mut reached, mut unallocated) = (u64::from(root.height > 0), None);
        let total = stored.tree_pages.count().into();
        while self.read_index(|pages| {
            tree.advance(pages, |_, no| {
                reached += 1;
                unallocated = unallocated.or(Some(no).filter(|no| !stored.tree_pages.get(no.0)));
            })
        })? {
            self.progress("checking the index tree", reached, total);
        }
        if let Some(PageNo(no)) = unallocated {
            self.report.add_damage(FileName::Index, format!("page {no} is in use but is marked as free"));
        } else if reached != total {
            self.report.add_damage(
                FileName::Index,
                format!("{total} pages are allocated, but {reached} are in use"),
            );
        }
        Some(())
    }

    /// Calls `visit` for each row of `table`. Returns `None` if the table cannot be read to its end.
    fn for_each_row(
        &mut self,
        root: Root,
        table: Table,
        mut visit: impl FnMut(&mut Self, &[u8], &[u8]),
    ) -> Option<()> {
        let mut last: Option<Vec<u8>> = None;
        loop {
            let row = self.read_index(|pages| {
                let index = IndexView::new(pages, root);
                let mut rows = match &last {
                    None => index.rows(table, &[]),
                    Some(last) => index.rows_after(table, &[], last),
                };
                Ok(rows.next()?.map(|(key, value)| (key.to_vec(), value.into_owned())))
            })?;
            let Some((key, value)) = row else { return Some(()) };
            visit(self, &key, &value);
            last = Some(key);
        }
    }

    fn check_history(&mut self, chunks: &[ChunkInfo], mark: HistoryMark, versions: &mut VersionChecker) {
        // A missing or truncated segment is reported once, and not for each of its chunks.
        let mut unreadable = BTreeSet::new();
        let mut read = |verifier: &mut Self, file: FileName, offset: u64, len: u32| {
            let bytes = disk::read(&mut verifier.disk, file, offset, len as usize);
            if let Err(error) = &bytes
                && unreadable.insert(file)
            {
                verifier.report.add_damage(file, error);
            }
            bytes.ok()
        };
        for (done, info) in (0..).zip(chunks) {
            self.progress("checking the history", done, chunks.len() as u64);
            let checked = read(self, info.file(), info.offset, info.region).and_then(|bytes| {
                let table =
                    verify_chunk(info, &bytes).map_err(|error| self.report.add_damage(info.file(), error));
                for row in table.ok()?.rows_from(info.first_seq) {
                    self.check_record(info.file(), &Record::trusted(&bytes[row.offset as usize..]), versions);
                }
                Some(())
            });
            checked.unwrap_or_else(|| versions.skip_records());
        }
        if mark.written > 0 {
            let file = FileName::History(mark.segment);
            let checked = read(self, file, mark.offset, mark.written).and_then(|bytes| {
                let active = ActiveChunk::reopen(bytes.into(), mark.records).map_err(|error| {
                    self.report.add_damage(file, HistoryError::in_chunk(file, mark.offset, error));
                });
                let active = active.ok()?;
                for row in active.table().rows_from(active.table().first_seq()) {
                    self.check_record(file, &active.record(row), versions);
                }
                Some(())
            });
            checked.unwrap_or_else(|| versions.skip_records());
        }
    }

    fn check_record(&mut self, file: FileName, record: &Record<'_>, versions: &mut VersionChecker) {
        if let Err(contradiction) = versions.add_record(record) {
            let (key, main) = (record.fields().key.escape_ascii(), record.main());
            self.report
                .add_damage(file, format!("the record of key \"{key}\" at revision {main} {contradiction}"));
        }
    }

    /// Compares the key table with the history and with the tables of leases.
    fn check_keys(&mut self, root: Root, versions: &mut VersionChecker) -> Option<()> {
        // The sum of the checksums of each lease's keys, which does not depend on their order.
        let mut attached = BTreeMap::<LeaseId, u64>::new();
        let key_checksum = |key: &[u8]| u64::from(crc32c::crc32c(key)) + 1;
        let mut done = 0;
        self.for_each_row(root, Table::Keys, |verifier, key, value| {
            verifier.progress("comparing the index with the history", done, root.entries);
            done += 1;
            let checked = KeyEntry::decode(value).ok_or(Contradiction::Malformed).and_then(|entry| {
                if entry.lease != LeaseId::NONE {
                    let sum = attached.entry(entry.lease).or_default();
                    *sum = sum.wrapping_add(key_checksum(key));
                }
                versions.check_entry(key, &entry)
            });
            if let Err(contradiction) = checked {
                let description = format!("the entry of key \"{}\" {contradiction}", key.escape_ascii());
                verifier.report.add_damage(FileName::Index, description);
            }
        })?;
        if let Some(seq) = versions.first_unreachable() {
            self.report.add_damage(FileName::Index, format!("no entry leads to record {seq} of the history"));
        }
        let mut missing: BTreeSet<LeaseId> = attached.keys().copied().collect();
        self.for_each_row(root, Table::Lease, |_, key, value| {
            lease::parse_row(key, value).map(|(id, _)| missing.remove(&id));
        })?;
        for LeaseId(id) in missing {
            self.report.add_damage(FileName::Index, format!("lease {id:x} has keys but does not exist"));
        }
        self.for_each_row(root, Table::LeaseKeys, |_, row, _| {
            let (id, key) = row.split_first_chunk().unwrap_or((&[0; 8], row));
            let sum = attached.entry(LeaseId(i64::from_be_bytes(*id))).or_default();
            *sum = sum.wrapping_sub(key_checksum(key));
        })?;
        for (LeaseId(id), _) in attached.into_iter().filter(|(_, sum)| *sum != 0) {
            self.report.add_damage(FileName::Index, format!("the list of the keys of lease {id:x} is wrong"));
        }
        Some(())
    }

    /// Runs the server's startup checks, which cover the metadata tables and whether the files belong
    /// together.
    fn check_startup(&mut self, config: Config, nonce: u64, now: Instant) {
        self.progress("checking that the member can start", 0, 0);
        let identity = wal::Identity { cluster: config.cluster, member: config.member };
        let is_explained = self.report.severity() > Some(Severity::Tolerated);
        let lacks_index = open::has_history_without_index(&mut self.disk) == Ok(true);
        let replica = match open::open(config, &mut self.disk, None, nonce, now) {
            Ok(opened) => opened.replica,
            Err(error @ open::Error::TooOld(_)) => {
                return self.report.add(None, Severity::OtherVersion, error);
            }
            Err(_) if is_explained => return,
            Err(error) => return self.report.add(None, Severity::StoreDamage, error),
        };
        if lacks_index {
            let description = "the file is missing, empty or zeroed, and the server rebuilds it from the WAL";
            self.report.add(Some(FileName::Index), Severity::Tolerated, description);
        }
        if replica.raft().is_recovering() && !is_explained {
            self.report.add(
                None,
                Severity::WalLoss,
                "the WAL has lost entries that this member acknowledged",
            );
        }
        match wal::recover(&mut self.disk, identity, replica.published(), Voters::Multiple) {
            Ok(log) => log.entries.iter().filter(|entry| !is_decodable(entry)).for_each(|entry| {
                let description = format!("WAL entry {} cannot be decoded by this version", entry.index);
                self.report.add(None, Severity::OtherVersion, description);
            }),
            Err(error) => self.report.add(None, Severity::WalLoss, error),
        }
    }
}

fn is_decodable(entry: &Entry) -> bool {
    match entry.kind {
        checkpoint_meta::CONF_CHANGE => {
            ConfChange::decode(&entry.data).is_ok_and(|change| MemberProposal::decode(&change).is_some())
        }
        _ => entry.data.is_empty() || command::decode(&entry.data).is_ok(),
    }
}
