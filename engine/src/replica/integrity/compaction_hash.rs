//! Computes the hash of each compaction in the background, one slice per iteration.
//!
//! As in etcd, a compaction has a hash of the records up to its revision. `HashKV` and the corruption check
//! use it. Reclaim does not free the records of a compaction until its hash is complete, so the members
//! take turns at both.

use std::time::Instant;

use storage::sched::Task;

use crate::mvcc::hash::{CompactionHashes, KvHash};
use crate::mvcc::history::purpose::ReadPurpose;
use crate::replica::shared::SharedState;
use crate::replica::stagger::Stagger;
use crate::replica::{Caller, Config, Event, Fatal, WritableStore};
use crate::types::Revision;

/// The hashes of recent compactions, and the calls that wait for one.
#[derive(Debug)]
pub(crate) struct CompactionHasher {
    hashes: CompactionHashes,
    /// Whether hashing waits for a load after a cache miss.
    blocked: bool,
    waiters: Vec<(Revision, Caller)>,
    stagger: Stagger,
    /// Whether hashing waited for this member's turn in the last iteration.
    is_staggered: bool,
}

impl CompactionHasher {
    pub(crate) fn new(config: &Config) -> CompactionHasher {
        let hashes = CompactionHashes::new(config.kept_rows_bytes_max);
        CompactionHasher {
            hashes,
            blocked: false,
            waiters: Vec::new(),
            stagger: Stagger::default(),
            is_staggered: false,
        }
    }

    /// Queues the hash of the compaction at `revision`, which followed the one at `previous`.
    pub(crate) fn on_compaction(&mut self, previous: Revision, revision: Revision) {
        self.hashes.push(previous, revision);
    }

    /// Returns the hash of the compaction at `revision`, if it is complete and still retained.
    pub(crate) fn hash_at(&self, revision: Revision) -> Option<KvHash> {
        self.hashes.at(revision.0)
    }

    /// Returns whether the hash of the compaction at `revision` is queued or being computed.
    pub(crate) fn is_pending(&self, revision: Revision) -> bool {
        self.hashes.is_pending(revision.0)
    }

    /// Returns the revisions of the compactions whose hashes are retained, in ascending order.
    pub(crate) fn revisions(&self) -> impl Iterator<Item = Revision> {
        self.hashes.revisions()
    }

    /// Returns the revision up to which all compactions have been hashed.
    pub(crate) fn hashed_revision(&self, store: &WritableStore) -> Revision {
        self.hashes.pin().unwrap_or(store.published_state().compacted)
    }

    /// Returns whether the hash at `revision` is pending. If so, `caller` is resumed when it is complete.
    pub(crate) fn wait_for(&mut self, revision: Revision, caller: Caller) -> bool {
        let is_pending = self.is_pending(revision);
        if is_pending {
            self.waiters.push((revision, caller));
        }
        is_pending
    }

    pub(crate) fn on_loaded(&mut self) {
        self.blocked = false;
    }

    /// Returns whether a hash is pending that does not wait for a load.
    pub(crate) fn is_hashing(&self) -> bool {
        self.hashes.is_busy() && !self.blocked
    }

    /// Returns whether a slice of hashing can run now.
    pub(crate) fn has_work(&self) -> bool {
        self.is_hashing() && !self.is_staggered
    }

    /// Runs one slice of the oldest pending hash. `is_urgent` is whether the space of the compaction is needed.
    pub(in crate::replica) fn advance(
        &mut self,
        now: Instant,
        is_urgent: bool,
        shared: &mut SharedState,
    ) -> Result<(), Fatal> {
        if !self.hashes.is_busy() {
            self.stagger.reset();
            return Ok(());
        }
        self.is_staggered = !self.stagger.is_turn(now, is_urgent || !self.waiters.is_empty(), shared);
        let SharedState { scheduler, store, loader, events, .. } = shared;
        if !self.has_work() || scheduler.grant(Task::CompactionHash).0 == 0 {
            return Ok(());
        }
        let hashed_before = self.hashed_revision(store);
        let outcome =
            scheduler.run(Task::CompactionHash, |budget| self.hashes.advance(&store.view(), budget));
        if let Err(miss) = outcome {
            self.blocked = loader.request_load_for(ReadPurpose::Hash, store, &miss)?.is_loading();
        }
        if self.hashed_revision(store) != hashed_before {
            let completed = self.waiters.extract_if(.., |(revision, _)| !self.hashes.is_pending(revision.0));
            events.extend(completed.map(|(_, call)| Event::Resume { call }));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{client, config};

    #[test]
    fn calls_wait_only_for_a_pending_hash() {
        let mut hasher = CompactionHasher::new(&config());
        hasher.on_compaction(Revision::NEVER_COMPACTED, Revision(5));
        assert!(hasher.has_work() && hasher.hash_at(Revision(5)).is_none());
        assert!(hasher.wait_for(Revision(5), client(1)));
        assert!(!hasher.wait_for(Revision(6), client(2)));
        assert_eq!(hasher.waiters, [(Revision(5), client(1))]);
    }
}
