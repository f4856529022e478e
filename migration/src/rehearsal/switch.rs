//! Brings a prepared store to the index of a stopped etcd's database, in place of steps 1 and 2 of the import.
//!
//! The checks of whole files were made when the store was built. Only the part of the WAL after the recorded position is
//! read, with the rules of the import.

use engine::checkpoint_meta::IndexedConfState;
use engine::types::Revision;
use storage::wal::{Entry, EntryId};

use super::directory::PreparedDir;
use super::error::{CatchUpError, Unfit};
use super::fit::{check_backlog, check_not_shrunk, check_room};
use super::record::Record;
use super::store::PreparedStore;
use crate::etcd::database::{DatabaseFile, EtcdState};
use crate::etcd::entry::{ApplyLimits, Effect, convert};
use crate::etcd::member::ImportedLog;
use crate::etcd::segments::{open_segments, read_log};
use crate::etcd::wal::EtcdLog;
use crate::handover::Paths;

/// The size of a database up to which all its versions are compared again, which takes a few milliseconds. That also finds
/// any damage to the store.
const FULL_COMPARISON_BYTES_MAX: u64 = 32 << 20;

/// A prepared store that equals etcd's database, and the log that continues its checkpoint.
pub(crate) struct CaughtUp {
    pub log: ImportedLog,
    /// The last entry that etcd's database has.
    pub applied: EntryId,
    /// The number of versions of keys that were left to compare.
    pub compared_versions: u64,
    pub warnings: Vec<String>,
}

/// Applies what the store in `dir` lacks of etcd's database, and compares the two. The store is closed afterwards, at a
/// checkpoint that may be older. A difference is recorded in `dir`.
pub(crate) fn catch_up(
    dir: &PreparedDir,
    paths: &Paths,
    limits: ApplyLimits,
) -> Result<CaughtUp, CatchUpError> {
    if let Some(description) = dir.difference() {
        return Err(CatchUpError::Different(description));
    }
    let record = Record::read(dir.path(), limits)?;
    let segments = open_segments(&paths.etcd_wal, EtcdState::Stopped)?;
    let database = DatabaseFile::open(paths.database(), EtcdState::Stopped)?;
    let stored = database.read_state()?;
    let applied = stored.applied;
    check_backlog(&record, &paths.etcd_wal, &stored)?;
    check_not_shrunk(&record, &database, &stored)?;
    // A store that these checks refuse must not cost the time and the memory of opening it.
    let mut store = PreparedStore::open(dir, limits, &|_| Ok(()))?;
    let mut log = EtcdLog::of(record.identity());
    log.hard_state = record.hard_state();
    // In another log, the position may be in the middle of a record. A full import finds any real damage.
    let log = read_log(segments, log, Some(record.start), 0, &|_| Ok(())).ok().filter(|log| {
        let is_awaiting_snapshot = log.snapshots.iter().any(|snapshot| snapshot.id.index > applied.index);
        record.is_of(log) && log.position_of(applied).is_some() && !is_awaiting_snapshot
    });
    let log = log.ok_or(Unfit::Discontinued)?;
    let tail = database.continuation(&stored, &log, &paths.etcd_wal, limits, EtcdState::Stopped)?;

    // A member with other voters gets a new store from them if its scrub finds damage. A sole voter has no such source
    // once it has taken a write.
    if stored.members.iter().filter(|member| !member.is_learner).count() <= 1 {
        store.scrub(&mut |_| {})?;
    }
    store.apply(&store.next_entries(&log, applied.index)?, &stored)?;
    if store.follower.applied() != applied {
        return Err(Unfit::Discontinued.into());
    }
    let after = if database.len <= FULL_COMPARISON_BYTES_MAX { Revision(0) } else { record.revision() };
    let compared = store.compare(&database, &stored, after);
    if let Err(CatchUpError::Different(description)) = &compared {
        store.check_unambiguous()?;
        // Without this file, the store is only removed instead of kept.
        let _ = dir.record_difference(description);
    }
    let compared_versions = compared?;

    let entry_bytes = tail.entries.iter().map(|entry| entry.data.len() as u64).sum();
    if check_room(store.size(), entry_bytes, limits).is_err() {
        // etcd may just have compacted. The checkpoint spares the member from repeating this work.
        store.reclaim()?;
        store.stop()?;
        check_room(store.size(), entry_bytes, limits)?;
    }

    // The entries before the checkpoint let a peer catch up that etcd has stopped earlier.
    let checkpoint = store.follower.checkpointed();
    let has_older = log.term_at(checkpoint.index) == Some(checkpoint.term);
    let boundary = log.entries.first().filter(|_| has_older).map_or(checkpoint, |first| first.id);
    // Nothing has checked the entries from before the build. A peer that lacks one without an equivalent, such as a
    // password from etcd 3.4, gets a snapshot.
    let older = log.entries_between(boundary.index, checkpoint.index);
    let boundary =
        older.iter().rfind(|entry| Effect::of(entry, limits).is_err()).map_or(boundary, |entry| entry.id);
    let entries = log.entries_between(boundary.index, applied.index).iter();
    let mut entries: Vec<Entry> =
        entries.map(|entry| convert(entry, &paths.etcd_wal, limits)).collect::<Result<_, _>>()?;
    entries.extend(tail.entries);
    let conf_state = store.follower.replica().raft().conf_state().clone();
    let members = IndexedConfState { conf_state, index: applied.index };
    let log =
        ImportedLog { identity: record.identity(), boundary, members, hard_state: tail.hard_state, entries };
    Ok(CaughtUp { log, applied, compared_versions, warnings: tail.warnings })
}
