//! Runs the readers of etcd's WAL on bytes instead of files, so that they can be fuzzed.

use storage::wal::{Entry, EntryId};

use super::entry::{ApplyLimits, Effect};
use super::wal::EtcdLog;

/// The results of reading one segment of etcd's WAL.
#[derive(Debug)]
pub struct SegmentReading {
    /// The entries that an import finds, or `None` if it considers the segment damaged.
    pub imported: Option<Vec<EntryId>>,
    /// The entries that a rehearsal finds, which takes any fault for a write in progress.
    pub followed: Vec<EntryId>,
    /// The followed entries that can be converted, in Kontiki's format.
    pub converted: Vec<Entry>,
}

impl SegmentReading {
    /// Reads `segment`. Only one that `is_last` may end with an incomplete write.
    pub fn of(segment: &[u8], is_last: bool, limits: ApplyLimits) -> SegmentReading {
        let ids = |log: &EtcdLog| log.entries.iter().map(|entry| entry.id).collect();
        let (mut imported, mut followed) = (EtcdLog::default(), EtcdLog::default());
        let outcome = imported.read_segment((0, 0), segment, is_last, |_, _, _| true);
        followed.read_complete_records(0, 0, segment);
        let converted = (followed.entries.iter())
            .filter_map(|entry| Some(Effect::of(entry, limits).ok()?.into_entry(entry, limits)))
            .collect();
        SegmentReading {
            imported: outcome.ok().map(|()| ids(&imported)),
            followed: ids(&followed),
            converted,
        }
    }
}
