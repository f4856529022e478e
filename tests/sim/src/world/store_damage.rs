//! Bit rot in the index and the history of a cluster member, which the member must repair from its peers.
//!
//! Bits are flipped while the member is stopped or running. The member may find the damage when it starts,
//! serves a read, applies an entry, sends a snapshot or scrubs. The simulator then does what the server does:
//! it quarantines the data and reopens the replica. A member that reports damage although no bit of its store
//! was flipped fails the run.

use engine::quarantine;
use engine::replica::open::OpenedReplica;
use engine::replica::{Fatal, Notice};

use super::{RunError, World};
use crate::coverage::CoveragePoint;
use crate::faults::bit_rot::{self, Region};

/// The maximum number of bits that one fault flips.
const FLIPS_MAX: u64 = 4;

/// The damage to a node's store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum StoreDamage {
    /// No bit has been flipped since the last repair.
    #[default]
    None,
    /// Bits have been flipped. The member has not noticed, and never will if they are in unused space.
    Latent,
    /// The member has started with its data in quarantine.
    Quarantined,
}

impl World {
    /// Flips a few bits in the index and the history of the selected node, whether or not it is running.
    pub fn damage_store(&mut self) {
        for index in 0..1 + self.rng.below(FLIPS_MAX) {
            let region = [Region::Index, Region::History, Region::Meta][self.rng.below(5) as usize / 2];
            self.corrupt_store(region, index);
        }
    }

    /// Flips a bit in the index or history of the selected node. If `index` is even, the bit is in or near a
    /// header.
    pub fn corrupt_store(&mut self, region: Region, index: u64) {
        if let Some(location) = bit_rot::pick_bit(self, region, index) {
            let damage = &mut self.nodes[self.selected].store_damage;
            if *damage == StoreDamage::None {
                *damage = StoreDamage::Latent;
            }
            self.flip(location);
        }
    }

    /// Returns whether a process is running on `node` with its data in quarantine.
    pub fn is_quarantined(&self, node: usize) -> bool {
        self.nodes[node].process.as_ref().is_some_and(|process| process.replica.mode().is_quarantined())
    }

    /// Takes the notices that the process on `node` has for the operator.
    pub fn take_notices(&mut self, node: usize) -> Vec<Notice> {
        std::iter::from_fn(|| self.nodes[node].process.as_mut()?.replica.poll_notice()).collect()
    }

    /// Returns whether flipped bits on the selected node explain `error`.
    pub(super) fn is_injected_damage(&self, error: &Fatal) -> bool {
        error.is_damage() && self.nodes[self.selected].store_damage != StoreDamage::None
    }

    /// Quarantines the data of the selected node after its process has found `damage`, and reopens it.
    pub(super) fn restart_for_repair(&mut self, damage: &Fatal) -> Result<(), RunError> {
        self.trace.record(format_args!("{} node {}: {damage}\n", self.now.as_micros(), self.selected));
        self.record_coverage(CoveragePoint::DamageFoundWhileRunning);
        if self.is_running() {
            if self.replica().raft().is_leader() {
                self.record_coverage(CoveragePoint::LeaderDamaged);
            }
            self.kill();
        }
        // If another fault makes this fail, the next process finds the damage again.
        let _ = quarantine::begin(self.disk_mut(), &damage.to_string());
        self.start()
    }

    /// Tracks the repair of the selected node, which has just been opened.
    pub(super) fn observe_repair(&mut self, opened: &OpenedReplica) -> Result<(), RunError> {
        let before = self.nodes[self.selected].store_damage;
        let (now, point) = match (&opened.damage, before) {
            (Some(damage), StoreDamage::None) => {
                return Err(RunError::Violation(format!("an intact store was quarantined: {damage}")));
            }
            (Some(_), StoreDamage::Latent) => (StoreDamage::Quarantined, CoveragePoint::CorruptionDetected),
            (Some(_), StoreDamage::Quarantined) => (before, CoveragePoint::RepairInterrupted),
            (None, StoreDamage::Quarantined) => (StoreDamage::None, CoveragePoint::StoreRepaired),
            (None, _) => return Ok(()),
        };
        self.nodes[self.selected].store_damage = now;
        self.record_coverage(point);
        if opened.was_repaired && opened.replayed > 0 {
            self.record_coverage(CoveragePoint::RepairKeptEntries);
        }
        Ok(())
    }
}
