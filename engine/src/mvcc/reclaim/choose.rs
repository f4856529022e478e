//! Selects the history chunks that are worth rewriting.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::mvcc::history::History;
use crate::mvcc::history::directory::ChunkInfo;
use crate::types::Seq;

/// Specifies how much copying reclaim accepts in order to free space.
///
/// Among the first three modes, each selects no chunk that a later one would leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReclaimMode {
    /// Obsolete records may take half of the history. While keys are being overwritten, most of the records
    /// that a rewrite would copy become obsolete by themselves, so waiting saves disk writes (Rosenblum and
    /// Ousterhout, "The Design and Implementation of a Log-Structured File System", 1992).
    Lazy,
    /// Obsolete records may take an eighth of the history.
    Eager,
    /// Obsolete records may take a sixteenth of the history, which costs about twice the copying.
    Thorough,
    /// The disk is nearly full. Reclaim empties one segment file at a time, starting with the one that needs
    /// the least copying, so that space is freed as early as possible.
    LowSpace,
}

impl ReclaimMode {
    /// Returns how many bytes of a history of `history_bytes` may stay obsolete. Above that, further chunks
    /// are rewritten.
    pub(crate) fn obsolete_bytes_max(self, history_bytes: u64) -> u64 {
        match self {
            ReclaimMode::Lazy => history_bytes / 2,
            ReclaimMode::Eager | ReclaimMode::LowSpace => history_bytes / 8,
            ReclaimMode::Thorough => history_bytes / 16,
        }
    }

    /// Returns the live bytes up to which a chunk of `chunk_bytes` is rewritten in any case.
    fn live_bytes_max(self, chunk_bytes: u64) -> u64 {
        chunk_bytes / if self == ReclaimMode::Lazy { 16 } else { 2 }
    }
}

/// A chunk is not worth rewriting if its obsolete bytes are less than its size divided by this.
const CHUNK_OBSOLETE_MIN_DIVISOR: u64 = 16;

/// Returns the first sequence numbers of the chunks to rewrite now.
///
/// It selects chunks that have few live records or lie in a mostly empty segment, and as many of the others as
/// it takes to meet [`ReclaimMode::obsolete_bytes_max`]. Those are taken from the emptiest segment first, because
/// disk space is freed only when a whole segment has been emptied.
pub(super) fn chunks(history: &History, mode: ReclaimMode) -> BTreeSet<Seq> {
    if mode == ReclaimMode::LowSpace {
        return one_segment(history);
    }
    let sparse: BTreeSet<u64> = history.sparse_segments().collect();
    let mut selected = BTreeSet::new();
    let mut others = BTreeMap::<u64, Vec<&ChunkInfo>>::new();
    let (mut all, mut obsolete) = (0, 0);
    let mut live_and_len: BTreeMap<u64, (u64, u64)> =
        history.segment_lengths().map(|(segment, len)| (segment, (0, len))).collect();
    for info in history.rewritable_chunks() {
        let (region, obsolete_bytes) = (u64::from(info.region), info.obsolete_bytes());
        all += region;
        if region - obsolete_bytes <= mode.live_bytes_max(region) || sparse.contains(&info.segment) {
            selected.insert(info.first_seq);
            continue;
        }
        live_and_len.entry(info.segment).or_default().0 += region - obsolete_bytes;
        if obsolete_bytes * CHUNK_OBSOLETE_MIN_DIVISOR >= region {
            obsolete += obsolete_bytes;
            others.entry(info.segment).or_default().push(info);
        }
    }
    let mut others: Vec<_> = others.into_iter().collect();
    let permille = |part: u64, whole: u64| part * 1000 / whole.max(1);
    others.sort_by_cached_key(|(segment, _)| permille(live_and_len[segment].0, live_and_len[segment].1));
    let in_order = others.into_iter().flat_map(|(_, mut chunks)| {
        chunks.sort_by_key(|info| Reverse(permille(info.obsolete_bytes(), info.region.into())));
        chunks
    });
    for info in in_order {
        if obsolete <= mode.obsolete_bytes_max(all) {
            break;
        }
        obsolete -= info.obsolete_bytes();
        selected.insert(info.first_seq);
    }
    selected
}

/// Selects chunks when the disk is nearly full: all chunks of the one segment with the fewest live bytes.
///
/// That segment needs the least free space to be emptied, and can then be deleted.
fn one_segment(history: &History) -> BTreeSet<Seq> {
    let mut files = BTreeMap::<u64, (u64, u64)>::new();
    for info in history.rewritable_chunks().filter(|info| !history.is_append_target(info.segment)) {
        let (live, obsolete) = files.entry(info.segment).or_default();
        *live += u64::from(info.region) - info.obsolete_bytes();
        *obsolete += info.obsolete_bytes();
    }
    // Skip segments that would free little. A sparse segment always qualifies, because deleting it also frees
    // the space of the chunks that were rewritten out of it earlier.
    let sparse: BTreeSet<u64> = history.sparse_segments().collect();
    files.retain(|file, (live, obsolete)| {
        *obsolete * CHUNK_OBSOLETE_MIN_DIVISOR >= *live || sparse.contains(file)
    });
    let least = files.into_iter().min_by_key(|(_, (live, _))| *live).map(|(file, _)| file);
    history
        .rewritable_chunks()
        .filter(|info| Some(info.segment) == least)
        .map(|info| info.first_seq)
        .collect()
}
