//! Handlers of the Maintenance service, and the calls that wait for reclaim.
//!
//! Kontiki frees the space of compacted revisions in the background, which is called reclaim, so there is
//! nothing to defragment. `Defragment` and a compaction with `physical` set wait until reclaim has caught up.
//! `Alarm` is proposed like a write in `dispatch`, and `MoveLeader` is handled in `cluster`.
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use engine::mvcc::hash::HashTask;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Fatal, Replica};
use engine::response::Response;
use engine::snapshot::bbolt::contents::SnapshotMetadata;
use engine::snapshot::bbolt::leases::Leases;
use engine::types::Revision;

use crate::api::route::Method;
use crate::api::snapshot::{self, Snapshot};
use crate::api::version::SNAPSHOT_FILE_VERSION;
use crate::api::{RpcError, maintenance};
use crate::dispatcher::dispatch::HandlerResult;
use crate::dispatcher::scan::ScanKind;
use crate::dispatcher::{CallKey, CallState, Dispatcher};

/// A `Defragment` call or a physical compaction that completes when reclaim has finished.
#[derive(Debug)]
pub(in crate::dispatcher) struct ReclaimWaiter {
    /// The compaction revision up to which space must have been reclaimed.
    compacted: Revision,
    /// The response of a compaction, or `None` for `Defragment`.
    response: Option<Response>,
}

impl ReclaimWaiter {
    /// Returns whether the waiting call is `Defragment`.
    pub fn is_defragment(&self) -> bool {
        self.response.is_none()
    }
}

impl Dispatcher {
    /// Collects the values that `Status` reports.
    pub(in crate::dispatcher) fn status_info(&self, replica: &Replica) -> maintenance::StatusInfo {
        let raft = replica.raft();
        let db_size = replica.db_size() as i64;
        maintenance::StatusInfo {
            version: self.config.etcd_version,
            db_size,
            db_size_in_use: replica.db_size_in_use() as i64,
            db_size_quota: self.config.quota_bytes,
            leader: raft.leader().map_or(0, |leader| leader.0),
            raft_index: raft.commit_index().0,
            raft_term: raft.term().0,
            raft_applied_index: raft.applied_index().0,
            is_learner: replica.is_learner(),
            alarms: replica.store().alarms().collect(),
        }
    }

    /// Handles `HashKV`. The hashes of recent compactions are cached, and the call waits if the requested one
    /// is still being computed. Any other revision is hashed by a scan.
    pub(in crate::dispatcher) fn hash_kv(
        &mut self,
        call_key: CallKey,
        message: &[u8],
        replica: &mut Replica,
    ) -> HandlerResult {
        let revision = match maintenance::decode_hash_kv(message) {
            Ok(revision) => revision,
            Err(malformed) => return RpcError::from(malformed).into(),
        };
        let view = replica.view();
        if let Some(hash) = replica.compaction_hash(revision) {
            let header = Dispatcher::header_ids(replica).at(view.revision);
            return HandlerResult::Message(maintenance::hash_kv(header, hash));
        }
        let task = HashTask::new(&view, revision);
        let key = self.hold_request(call_key, Method::HashKV, message);
        if replica.wait_for_hash(revision, CallId(key.to_u64())) {
            return HandlerResult::Pending;
        }
        self.release_request(call_key, key);
        match task {
            Ok(task) => self.start_scan(call_key, task.pin(), ScanKind::Hash(Box::new(task))),
            Err(error) => error.into(),
        }
    }

    /// Handles `Snapshot`. A scan copies the leases, and then calls [`Dispatcher::start_snapshot`].
    pub(in crate::dispatcher) fn snapshot(&mut self, call_key: CallKey, message: &[u8]) -> HandlerResult {
        match snapshot::decode(message) {
            Ok(()) => self.start_unpinned_scan(call_key, ScanKind::SnapshotLeases(Box::default())),
            Err(malformed) => RpcError::from(malformed).into(),
        }
    }

    /// Starts a snapshot of the currently published revision, whose leases are `leases`. A scan first computes
    /// the size of the image, because every message reports the number of bytes that remain.
    pub(in crate::dispatcher) fn start_snapshot(
        &mut self,
        call_key: CallKey,
        leases: Leases,
        replica: &Replica,
    ) {
        let state = replica.store().published_state();
        let metadata = SnapshotMetadata {
            applied: replica.published(),
            conf_state: replica.raft().conf_state().clone(),
            compacted: state.compacted,
            alarms: replica.store().alarms().collect(),
            members: replica.members().members().cloned().collect(),
            leases,
            auth: replica.auth().clone(),
            storage_version: SNAPSHOT_FILE_VERSION.to_owned(),
        };
        let snapshot = Box::new(Snapshot::new(metadata, state.revision, self.config.etcd_version));
        self.start_scan(call_key, snapshot.pinned_revision(), ScanKind::SnapshotSize(snapshot));
    }

    /// Handles `Defragment`. Reclaim frees space continuously, so the call only waits until the space of
    /// everything compacted so far has been freed. It waits even if reclaim has finished, because a waiting
    /// call makes reclaim do the work that it has postponed.
    pub(in crate::dispatcher) fn defragment(
        &mut self,
        call_key: CallKey,
        replica: &Replica,
    ) -> HandlerResult {
        let compacted = replica.store().published_state().compacted;
        let waiter = ReclaimWaiter { compacted, response: None };
        self.calls.insert(call_key, CallState::AwaitingReclaim(Box::new(waiter)));
        HandlerResult::Pending
    }

    /// Holds back the response of an applied physical compaction until revisions up to `compacted` have been
    /// reclaimed.
    pub(in crate::dispatcher) fn wait_for_reclaim(
        &mut self,
        call_key: CallKey,
        compacted: Revision,
        response: Response,
    ) {
        let waiter = Box::new(ReclaimWaiter { compacted, response: Some(response) });
        // The call may have ended while the compaction was being applied.
        self.with_open_call(call_key, |dispatcher, _| {
            dispatcher.calls.insert(call_key, CallState::AwaitingReclaim(waiter))
        });
    }

    /// Responds to the calls for which reclaim has finished, and makes it urgent for the others.
    pub(in crate::dispatcher) fn respond_to_reclaim_waiters(
        &mut self,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        if let Some(newest) = self.calls.awaiting_reclaim().map(|(_, waiter)| waiter.compacted).max() {
            store.replica().expedite_reclaim(newest);
        }
        let waiters = self.calls.awaiting_reclaim();
        let finished = waiters.filter(|(_, waiter)| store.replica().is_reclaimed(waiter.compacted));
        for call_key in finished.map(|(call_key, _)| call_key).collect::<Vec<_>>() {
            let Some(CallState::AwaitingReclaim(waiter)) = self.calls.take(call_key) else { continue };
            let result = match waiter.response {
                Some(response) => HandlerResult::Response(response),
                None => HandlerResult::Message(maintenance::defragment()),
            };
            self.deliver_result(call_key, result, store)?;
        }
        Ok(())
    }
}

/// Computes the result of the `Hash` RPC: a checksum of store metadata that changes when the content does. It
/// is not comparable between members, and neither is etcd's.
pub(in crate::dispatcher) fn store_hash(replica: &Replica) -> u32 {
    let (root, state) = (replica.store().published_root(), replica.store().published_state());
    let words = [root.live, state.revision.0 as u64, state.compacted.0 as u64].map(u64::to_le_bytes);
    crc32fast::hash(words.as_flattened())
}
