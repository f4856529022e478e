//! Decides whether a prepared store serves a switch better than a full import would.
//!
//! The switch applies these rules, and `kontiki migrate check` predicts it with them. The rounds of a rehearsal keep their
//! store within them.

use std::path::Path;

use engine::mvcc::RowKey;
use storage::wal::EntryId;

use super::directory::PREPARED;
use super::error::{CatchUpError, Unfit};
use super::record::{Record, StoreSize};
use super::tail::WalTail;
use crate::error::ImportError;
use crate::etcd::confirm::confirm;
use crate::etcd::database::{DatabaseFile, EtcdState, StoredState};
use crate::etcd::entry::ApplyLimits;
use crate::etcd::wal::OLDER_BYTES_MAX;
use crate::handover::Paths;
use crate::quota::QuotaUsage;

/// The bounds of a [`Backlog`]. Less than the first takes no noticeable time, and the second limits the memory.
const BACKLOG_BYTES_MIN: u64 = 8 << 20;
const BACKLOG_BYTES_MAX: u64 = 4 * OLDER_BYTES_MAX;

/// etcd's data has *shrunk* if it is less than the prepared store divided by this. The same data can be several times
/// as large in the store.
const SHRUNK_DIVISOR: u64 = 8;
/// The bounds of that limit. A smaller one belongs to a store that takes no noticeable time, and the switch may read as much
/// of etcd's database as the larger one.
const SHRUNK_BYTES_MIN: u64 = 2 << 20;
const SHRUNK_BYTES_MAX: u64 = 64 << 20;

/// The percentage of the quota at which a store is refused although a full import would fit. Even thorough reclaim
/// leaves some obsolete versions, so a store that a full import brings to 85 % fills about 93 %.
const TOTAL_PERCENT_MAX: u64 = 98;

/// The limit on the part of etcd's WAL that the switch reads for a prepared store, from the record's start to the last entry
/// that etcd's database has.
///
/// The switch holds those entries in memory twice and writes them three times, whereas a full import writes the data once.
/// The limit is therefore a quarter of the data.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backlog {
    bytes_max: u64,
}

impl Backlog {
    /// Returns the limit for the store of `record`. etcd's database has `database_bytes`, which may be mostly free pages.
    pub(super) fn of(record: &Record, database_bytes: u64) -> Backlog {
        let data_bytes = record.size.live_bytes.min(database_bytes);
        Backlog { bytes_max: (data_bytes / 4).clamp(BACKLOG_BYTES_MIN, BACKLOG_BYTES_MAX) }
    }

    /// Returns the part of the limit for the entries that only lagging peers need.
    pub(super) fn older_bytes_max(self) -> u64 {
        self.bytes_max / 4
    }

    /// Returns whether a backlog of `bytes` calls for a checkpoint. The other half is for what etcd writes after a round.
    pub(super) fn is_half_used(self, bytes: u64) -> bool {
        bytes > self.bytes_max / 2
    }
}

/// Checks that the WAL in `wal` leads from the store of `record` to the database with the state `stored`, within the
/// [`Backlog`]. This reads no more than that limit, and keeps no entry.
pub(super) fn check_backlog(record: &Record, wal: &Path, stored: &StoredState) -> Result<(), CatchUpError> {
    let open = |start| -> Result<WalTail, CatchUpError> {
        Ok(WalTail::open(wal, record.identity(), start)
            .map_err(ImportError::from)?
            .ok_or(Unfit::Discontinued)?)
    };
    let read = |tail: &mut WalTail| tail.read().map_err(ImportError::from);
    // etcd may have deleted the segment in which the switch begins.
    open(record.start)?;
    let mut tail = open(record.compared_at)?;
    read(&mut tail)?;
    if !record.is_of(&tail.log) || stored.applied.index < record.compared().index {
        return Err(Unfit::Discontinued.into());
    }
    let Backlog { bytes_max } = Backlog::of(record, stored.size_bytes);
    let is_too_far = |position| record.start.bytes_until(position) > bytes_max;
    loop {
        if let Some(position) = tail.log.position_of(stored.applied) {
            return if is_too_far(position) { Err(Unfit::TooOld(bytes_max).into()) } else { Ok(()) };
        }
        if tail.log.entries.last().is_some_and(|last| is_too_far(last.position)) {
            return Err(Unfit::TooOld(bytes_max).into());
        }
        tail.log.entries.clear();
        if read(&mut tail)? == 0 {
            return Err(Unfit::Discontinued.into());
        }
    }
}

/// Checks that etcd's database `file`, whose state is `stored`, has not shrunk to a small part of the store of `record`.
///
/// The [`Backlog`] does not show this, because a few short entries can delete and compact any amount of data. The switch
/// would have to go through all of it, whereas a full import reads only what is left.
pub(super) fn check_not_shrunk(
    record: &Record,
    file: &DatabaseFile,
    stored: &StoredState,
) -> Result<(), CatchUpError> {
    let bytes_min = (record.size.live_bytes / SHRUNK_DIVISOR).min(SHRUNK_BYTES_MAX);
    if bytes_min < SHRUNK_BYTES_MIN || stored.applied == record.compared() {
        return Ok(());
    }
    // Regular compactions lag behind a running rehearsal, so its switch reads nothing here.
    let compacted = file.finished_compaction()?.and_then(|row| RowKey::parse(&row));
    let is_overtaken = compacted.is_some_and(|(main, ..)| main >= record.revision());
    if is_overtaken && !file.has_version_bytes(bytes_min)? { Err(Unfit::Shrunk.into()) } else { Ok(()) }
}

/// Checks that a store of `size` leaves enough of the quota free when `entry_bytes` have been applied to it.
pub(super) fn check_room(size: StoreSize, entry_bytes: u64, limits: ApplyLimits) -> Result<(), Unfit> {
    let usage = |bytes: u64| QuotaUsage { store_bytes: bytes + entry_bytes, quota_bytes: limits.quota_bytes };
    let percent = usage(size.total_bytes).percent();
    let has_room = usage(size.live_bytes).is_importable() && percent < TOTAL_PERCENT_MAX;
    if has_room { Ok(()) } else { Err(Unfit::TooLarge(percent)) }
}

/// Predicts whether a switch of the member in `data_dir` would use its prepared store now. Returns the last entry that
/// has been compared if it would, and the reason otherwise. etcd and the rehearsal may be running.
///
/// The store itself is not opened, so damage to it is not noticed.
///
/// # Errors
///
/// Fails if etcd's files cannot be read.
pub fn predict_switch(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    limits: ApplyLimits,
) -> Result<Result<EntryId, Unfit>, ImportError> {
    let paths = Paths::new(data_dir, wal_dir);
    let predict = || -> Result<EntryId, CatchUpError> {
        // The record comes first, because it would otherwise get ahead of the database.
        let record = Record::read(&paths.member.join(PREPARED), limits)?;
        let file = DatabaseFile::open(paths.database(), EtcdState::Running)?;
        let stored = file.read_state()?;
        check_backlog(&record, &paths.etcd_wal, &stored)?;
        check_not_shrunk(&record, &file, &stored)?;
        check_room(record.size, 0, limits)?;
        Ok(record.compared())
    };
    // A running etcd's WAL can lack the last entry of its database for a moment.
    let mut is_first = true;
    confirm(&paths.member, || match predict() {
        Ok(compared) => Ok(Ok(compared)),
        Err(CatchUpError::Unfit(Unfit::Discontinued)) if std::mem::take(&mut is_first) => {
            Err(ImportError::Changing(paths.etcd_wal.clone()))
        }
        Err(CatchUpError::Unfit(reason)) => Ok(Err(reason)),
        Err(CatchUpError::Etcd(error)) => Err(error),
        Err(CatchUpError::Different(description)) => unreachable!("nothing was compared: {description}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compacted_versions_count_only_when_they_nearly_fill_the_quota() {
        let limits = ApplyLimits { learners_max: 1, lease_ttl_min_seconds: 2, quota_bytes: Some(100) };
        let fits = |live_bytes, total_bytes, entry_bytes| {
            check_room(StoreSize { total_bytes, live_bytes }, entry_bytes, limits).is_ok()
        };
        assert!(fits(85, 97, 0) && fits(94, 94, 0));
        assert!(!fits(95, 95, 0) && !fits(60, 98, 0) && !fits(85, 97, 1));
    }
}
