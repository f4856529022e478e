//! Checks that all members compute the same hash for each compaction.
//!
//! A member computes this hash incrementally while it serves requests and while reclaim rewrites records, and
//! computes it again after a restart. The hashes are compared to detect corrupt members, so none of this may
//! affect the result.

use std::collections::BTreeMap;

use engine::mvcc::hash::KvHash;
use engine::replica::Replica;

/// Collects the compaction hashes of all members and compares them.
#[derive(Debug, Default)]
pub struct CompactionHashChecker {
    /// For each compaction revision, the first node that reported a hash, and that hash.
    first_reported: BTreeMap<i64, (usize, KvHash)>,
    /// For each node, its latest compaction revision and whether its hash has been checked.
    newest: BTreeMap<usize, (i64, bool)>,
    /// The number of comparisons between two different members.
    pub compared: u64,
}

impl CompactionHashChecker {
    /// Checks the hash of the latest compaction on `node`, if it has become available. Call this after every
    /// event on the node.
    ///
    /// # Errors
    ///
    /// Returns a violation if the hash differs from the first one reported for that compaction.
    pub fn check(&mut self, node: usize, replica: &Replica) -> Result<(), String> {
        let compacted = replica.store().published_state().compacted.0;
        let newest = self.newest.entry(node).or_default();
        if newest.0 != compacted {
            *newest = (compacted, false);
        }
        if newest.1 {
            return Ok(());
        }
        let Some(hash) = replica.integrity().compaction_hash(compacted) else { return Ok(()) };
        newest.1 = true;
        let (first, first_hash) = *self.first_reported.entry(compacted).or_insert((node, hash));
        if first_hash != hash {
            return Err(format!(
                "node {node} has compaction hash {hash:?}, but node {first} had {first_hash:?}"
            ));
        }
        self.compared += u64::from(first != node);
        Ok(())
    }

    /// Records that the process on `node` exited, so that the hash of its next process is checked too.
    pub fn on_exit(&mut self, node: usize) {
        self.newest.remove(&node);
    }
}
