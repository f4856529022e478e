//! Selects the history chunks that are worth rewriting.

use std::collections::{BTreeMap, BTreeSet};

use crate::mvcc::history::History;
use crate::types::Seq;

/// Obsolete records may take the size of the history divided by this. Above that, the most obsolete chunks
/// are rewritten.
pub const DEAD_PART: u64 = 8;

/// A chunk is not worth rewriting if its obsolete bytes are less than its size divided by this.
const CHUNK_PART_MIN: u64 = 16;

/// Returns the first sequence numbers of the chunks to rewrite now.
///
/// It selects chunks that are at least half obsolete or lie in a mostly empty segment, and as many of the
/// others, most obsolete first, as it takes to meet [`OBSOLETE_MAX_DIVISOR`].
pub fn chunks(history: &History) -> BTreeSet<Seq> {
    let sparse: BTreeSet<u64> = history.sparse_files().collect();
    let mut chosen = BTreeSet::new();
    let mut others = Vec::new();
    let (mut all, mut dead) = (0, 0);
    for info in history.movable() {
        let (region, dead_bytes) = (u64::from(info.region), info.dead_bytes());
        all += region;
        if dead_bytes * 2 >= region || sparse.contains(&info.segment) {
            chosen.insert(info.first_seq);
        } else if dead_bytes * CHUNK_PART_MIN >= region {
            dead += dead_bytes;
            others.push((dead_bytes as f64 / region as f64, info.first_seq, dead_bytes));
        }
    }
    others.sort_by(|(a, ..), (b, ..)| b.total_cmp(a));
    for (_, first, dead_bytes) in others {
        if dead * DEAD_PART <= all {
            break;
        }
        dead -= dead_bytes;
        chosen.insert(first);
    }
    chosen
}

/// Selects chunks when the disk is nearly full: all chunks of the one segment with the fewest live bytes.
///
/// That segment needs the least free space to be emptied, and can then be deleted.
pub fn one_file(history: &History) -> BTreeSet<Seq> {
    let mut files = BTreeMap::<u64, (u64, u64)>::new();
    for info in history.movable().filter(|info| !history.is_appended(info.segment)) {
        let (live, dead) = files.entry(info.segment).or_default();
        *live += u64::from(info.region) - info.dead_bytes();
        *dead += info.dead_bytes();
    }
    // Skip segments that would free little. A sparse segment always qualifies, because deleting it also frees
    // the space of the chunks that were rewritten out of it earlier.
    let sparse: BTreeSet<u64> = history.sparse_files().collect();
    files.retain(|file, (live, dead)| *dead * CHUNK_PART_MIN >= *live || sparse.contains(file));
    let least = files.into_iter().min_by_key(|(_, (live, _))| *live).map(|(file, _)| file);
    history.movable().filter(|info| Some(info.segment) == least).map(|info| info.first_seq).collect()
}
