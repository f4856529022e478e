//! Faults in which a member loses its whole data directory, or gets an older copy of it back.
//!
//! A *wiped* member starts with an empty disk. It is told that it has run before, as the server finds out
//! from its peers at startup.
//!
//! A *rolled-back* member starts from a backup of its disk and cannot tell. If it took part in an election
//! before it found out, it could break Raft's guarantees, and no implementation could prevent that. The
//! simulator therefore tests only the detectable case: the first message that reaches the member must be
//! evidence of the loss. That is either a heartbeat that names an entry that the member lacks or, if none
//! arrives in time, a peer's handshake. All checks apply again from the member's first reply to a leader.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::replica::message::Message;
use raft::{Payload, Term};
use storage::disk::mem::MemDisk;

use super::World;
use crate::coverage::CoveragePoint;

/// How long a rolled-back member waits for a revealing heartbeat before a handshake reveals the loss.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(500);

/// The backups of a run, and the member that has lost data in the current fault phase.
#[derive(Default)]
pub(super) struct DataLoss {
    /// The latest backup of each node's disk.
    backups: BTreeMap<usize, MemDisk>,
    /// The node that was wiped or rolled back, and when.
    victim: Option<(usize, Duration)>,
    /// The wiped node, until it has opened its empty disk successfully.
    unopened: Option<usize>,
    /// Whether a member has started with an unverified repair since the cluster last converged.
    pub has_unverified_repair: bool,
}

impl DataLoss {
    pub(super) fn has_victim(&self) -> bool {
        self.victim.is_some()
    }

    /// Returns whether `node` must be told at startup that it has lost its data.
    pub(super) fn is_unopened(&self, node: usize) -> bool {
        self.unopened == Some(node)
    }

    pub(super) fn on_opened(&mut self, node: usize) {
        self.unopened.take_if(|unopened| *unopened == node);
    }
}

impl World {
    /// Stops the selected node and empties its disk.
    pub fn wipe(&mut self) {
        self.replace_disk(MemDisk::new(), "is wiped");
        self.data_loss.unopened = Some(self.selected);
        self.record_coverage(CoveragePoint::Wiped);
    }

    /// Copies the disk of the selected node as a power cut would leave it, like a snapshot of a volume.
    pub fn back_up_disk(&mut self) {
        let mut backup = self.disk().clone();
        backup.crash(&mut self.rng);
        backup.set_capacity(None);
        self.data_loss.backups.insert(self.selected, backup);
    }

    /// Stops the selected node and replaces its disk with the latest backup. Returns `false`, and does
    /// nothing, if there is no backup.
    pub fn roll_back(&mut self) -> bool {
        let Some(backup) = self.data_loss.backups.remove(&self.selected) else { return false };
        self.replace_disk(backup, "is rolled back");
        self.consensus.on_hidden_loss(self.selected);
        true
    }

    /// Allows the next data loss. Call this after the cluster has converged.
    pub fn forget_data_loss(&mut self) {
        self.data_loss.victim = None;
    }

    fn replace_disk(&mut self, disk: MemDisk, how: &str) {
        if self.is_running() {
            self.kill();
        }
        self.trace.record(format_args!("{} node {} {how}\n", self.now.as_micros(), self.selected));
        let node = &mut self.nodes[self.selected];
        node.disk = disk;
        node.unsynced_name = None;
        self.data_loss.victim = Some((self.selected, self.now));
        self.consensus.on_data_loss(self.selected);
    }

    /// Returns whether `message` may be delivered to the selected node. A member that does not know of its
    /// rollback yet receives only evidence of it.
    pub(super) fn admits_after_rollback(&mut self, message: &Message) -> bool {
        let raft = self.replica().raft();
        if !self.consensus.has_hidden_loss(self.selected) || raft.has_unknown_loss() {
            return true;
        }
        if let Message::Raft(raft::Message { term, payload, .. }) = message
            && let Payload::Heartbeat { match_index, match_term, .. } = *payload
            && *term >= raft.term()
            && !raft.is_recovering()
            && match_index > raft.commit_index()
            && raft.term_at(match_index).is_none_or(|own| match_term != Term(0) && own != match_term)
        {
            self.record_coverage(CoveragePoint::RollbackFoundByHeartbeat);
            return true;
        }
        if self.data_loss.victim.is_some_and(|(_, at)| self.now < at + HEARTBEAT_WAIT) {
            return false;
        }
        self.process().replica.peers_mut().report_data_loss().expect("the cluster has other voters");
        self.record_coverage(CoveragePoint::RollbackFoundByHandshake);
        true
    }
}
