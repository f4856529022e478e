//! Handlers of the Maintenance service, and the calls that wait for reclaim.
//!
//! Kontiki frees the space of compacted revisions in the background, which is called reclaim, so there is
//! nothing to defragment. `Defragment` and a compaction with `physical` set wait until reclaim has caught up.
//! `Alarm` is proposed like a write in `dispatch`, and `MoveLeader` is handled in `cluster`.

use engine::mvcc::hash::HashTask;
use engine::replica::view::Backend;
use engine::replica::{CallId, Fatal, Replica};
use engine::response::Response;
use engine::snapshot::bbolt::contents::{self, Facts};
use engine::types::Revision;

use crate::api::route::Method;
use crate::api::snapshot::{self, Snapshot};
use crate::api::{Refusal, maintenance};
use crate::grpc;
use crate::service::dispatch::Served;
use crate::service::scan::Work;
use crate::service::{ConnId, Front, Place};

/// A `Defragment` call or a physical compaction that completes when reclaim has finished.
#[derive(Debug)]
pub(in crate::service) struct Finishing {
    pub place: Place,
    /// The compaction revision up to which space must have been reclaimed.
    compacted: Revision,
    /// The response of a compaction, or `None` for `Defragment`.
    answer: Option<Response>,
}

impl Finishing {
    /// Returns whether the waiting call is `Defragment`.
    pub fn is_defragment(&self) -> bool {
        self.answer.is_none()
    }
}

impl Front {
    /// Collects the values that `Status` reports.
    pub(in crate::service) fn status_info(&self, replica: &Replica) -> maintenance::StatusInfo {
        let raft = replica.raft();
        let db_size = replica.db_size() as i64;
        maintenance::StatusInfo {
            version: self.config.version.clone(),
            storage_version: self.config.storage_version.clone(),
            db_size,
            db_size_in_use: replica.db_size_in_use() as i64,
            db_size_quota: self.config.quota,
            leader: raft.leader().map_or(0, |leader| leader.0),
            raft_index: raft.commit_index().0,
            raft_term: raft.term().0,
            raft_applied_index: raft.applied_index().0,
            is_learner: replica.is_learner(),
            alarms: replica.store().alarms().collect(),
            downgrade_target: None,
        }
    }

    /// Handles `HashKV`. The hashes of recent compactions are cached, and the call waits if the requested one
    /// is still being computed. Any other revision is hashed by a scan.
    pub(in crate::service) fn hash_kv(
        &mut self,
        place: Place,
        message: &[u8],
        replica: &mut Replica,
    ) -> Served {
        let revision = match maintenance::decode_hash_kv(message) {
            Ok(revision) => revision,
            Err(malformed) => return Refusal::from(malformed).into(),
        };
        let view = replica.view();
        if let Some(hash) = replica.compaction_hash(revision) {
            let header = Front::origin(replica).at(view.revision);
            return Served::Message(maintenance::hash_kv(header, hash));
        }
        let task = HashTask::new(&view, revision);
        let key = self.hold(place, Method::HashKV, message);
        if replica.wait_for_hash(revision, CallId(key.to_u64())) {
            return Served::Later;
        }
        self.unhold(place, key);
        match task {
            Ok(task) => self.begin(place, task.pin(), Work::Hash(Box::new(task))),
            Err(error) => error.into(),
        }
    }

    /// Handles `Snapshot` for the currently published revision. A scan first computes the size of the image,
    /// because every message reports the number of bytes that remain.
    pub(in crate::service) fn snapshot(
        &mut self,
        place: Place,
        message: &[u8],
        replica: &mut Replica,
    ) -> Result<Served, Fatal> {
        if let Err(malformed) = snapshot::decode(message) {
            return Ok(Refusal::from(malformed).into());
        }
        let leases = match contents::leases(&replica.view()) {
            Ok(leases) => leases,
            Err(cold) => return self.again(place, Method::Snapshot, message, &cold, replica),
        };
        let state = replica.store().published().1;
        let facts = Facts {
            applied: replica.published(),
            conf_state: replica.raft().conf_state().clone(),
            compacted: state.compacted,
            alarms: replica.store().alarms().collect(),
            members: replica.roster().members().cloned().collect(),
            leases,
            auth: replica.auth().clone(),
            storage_version: self.config.storage_version.clone(),
        };
        let snapshot = Box::new(Snapshot::new(facts, state.revision));
        Ok(self.begin(place, snapshot.pin(), Work::Count(snapshot)))
    }

    /// Handles `Defragment`. Reclaim frees space continuously, so the call only waits until the space of
    /// everything compacted so far has been freed.
    pub(in crate::service) fn defragment(&mut self, place: Place, replica: &Replica) -> Served {
        let compacted = replica.store().published().1.compacted;
        if replica.is_reclaimed(compacted) {
            return Served::Message(maintenance::defragment());
        }
        self.finishing.push(Finishing { place, compacted, answer: None });
        Served::Later
    }

    /// Holds back the response of an applied physical compaction until revisions up to `compacted` have been
    /// reclaimed.
    pub(in crate::service) fn finish_compaction(
        &mut self,
        place: Place,
        compacted: Revision,
        answer: Response,
    ) {
        self.finishing.push(Finishing { place, compacted, answer: Some(answer) });
    }

    /// Responds to the calls for which reclaim has finished.
    pub(in crate::service) fn answer_finished(&mut self, backend: &mut impl Backend) -> Result<(), Fatal> {
        if self.finishing.is_empty() {
            return Ok(());
        }
        for waiter in std::mem::take(&mut self.finishing) {
            if !backend.replica().is_reclaimed(waiter.compacted) {
                self.finishing.push(waiter);
                continue;
            }
            let served = match waiter.answer {
                Some(answer) => Served::Answer(answer),
                None => Served::Message(maintenance::defragment()),
            };
            let place = waiter.place;
            self.with(place, |front, server| front.settle(place, served, server, backend))?;
        }
        Ok(())
    }

    /// Removes the reclaim waiters of `conn`, except those for which `keep` returns `true`.
    pub(in crate::service) fn drop_finishing(&mut self, conn: ConnId, keep: impl Fn(grpc::CallId) -> bool) {
        self.finishing.retain(|waiter| waiter.place.conn != conn || keep(waiter.place.call));
    }
}

/// Computes the result of the `Hash` RPC: a checksum of store metadata that changes when the content does. It
/// is not comparable between members, and neither is etcd's.
pub(in crate::service) fn store_hash(replica: &Replica) -> u32 {
    let (root, state) = replica.store().published();
    let words = [root.live, state.revision.0 as u64, state.compacted.0 as u64].map(u64::to_le_bytes);
    crc32fast::hash(words.as_flattened())
}
