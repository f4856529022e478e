//! Disk faults of cluster members: stalls, a full disk, I/O errors, and bit rot while the member is stopped.
//!
//! A process may exit because of an injected I/O error, and is restarted later. A corrupt WAL must be
//! repaired from the leader. The `store_damage` module corrupts the index and the history.

use std::io::ErrorKind;
use std::time::Duration;

use engine::replica::CallId;
use engine::request::{Alarm, AlarmAction, AlarmKind, Write};
use engine::types::MemberId;
use storage::disk::mem::Fault;
use storage::disk::{Disk, FileName, Op};

use super::store_damage::StoreDamage;
use super::{RunError, World};
use crate::call::FIRST_MEMBER_ID;
use crate::coverage::CoveragePoint;
use crate::faults::bit_rot::{self, Region};
use crate::faults::lost_files;

/// The maximum number of attempts to clear NOSPACE alarms. Members may raise an alarm again after their disks
/// have free space.
const CLEAR_ATTEMPTS_MAX: u32 = 100;

/// The longest time that a leadership transfer takes to succeed or fail.
const LEADER_TRANSFER_TIME_MAX: Duration = Duration::from_secs(1);

/// The maximum number of attempts to find a suitable bit to flip in the WAL.
const PICK_ATTEMPTS_MAX: u64 = 100;

/// The faults that are currently injected into a node's disk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskState {
    /// No operation completes before this time.
    pub stalls_until: Duration,
    /// One in this many operations fails. 0 disables failures.
    fails_one_in: u64,
    /// Whether the capacity of the disk has been limited.
    is_full: bool,
    /// The files in which bits have been flipped.
    corruption: Corruption,
}

/// The kind of file that has been corrupted on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Corruption {
    #[default]
    None,
    /// The WAL is corrupt. The leader repairs it.
    Wal,
}

impl World {
    /// Prevents the selected node's disk from completing any operation for `time`.
    pub fn stall_disk(&mut self, time: Duration) {
        self.nodes[self.selected].disk_state.stalls_until = self.now + time;
    }

    /// Keeps all further operations of the selected node's WAL from reaching the disk, until its process
    /// ends. The operations on other files continue.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the node.
    pub fn block_wal(&mut self) {
        self.trace.record(format_args!("{} node {} WAL blocked\n", self.now.as_micros(), self.selected));
        self.process().is_wal_blocked = true;
    }

    /// Limits the selected node's disk to `free_bytes` bytes of free space.
    pub fn fill_disk(&mut self, free_bytes: u64) {
        let used: u64 = self
            .disk_mut()
            .list()
            .expect("the simulated disk can list its files")
            .iter()
            .map(|(_, len)| len)
            .sum();
        self.limit_disk(used + free_bytes);
        self.nodes[self.selected].disk_state.is_full = true;
        self.checker.full_disk = true;
        self.record_coverage(CoveragePoint::DiskFull);
    }

    /// Makes one in `one_in` operations on the selected node's disk fail from now on.
    pub fn fail_disk_operations(&mut self, one_in: u64) {
        self.nodes[self.selected].disk_state.fails_one_in = one_in;
    }

    /// Flips a bit in a WAL block of the selected node that a later block records as durable. Does nothing if
    /// no such block is found.
    ///
    /// # Panics
    ///
    /// Panics if a process is running on the node.
    pub fn corrupt_wal(&mut self) {
        assert!(!self.is_running(), "the process must be stopped before its files are corrupted");
        for index in 0..PICK_ATTEMPTS_MAX {
            let Some(location) = bit_rot::pick_bit(self, Region::Wal, index) else { return };
            if !bit_rot::is_in_unprotected_tail(self.disk_mut(), location.0, location.1) {
                self.nodes[self.selected].disk_state.corruption = Corruption::Wal;
                self.consensus.on_entries_lost(self.selected);
                return self.flip(location);
            }
        }
    }

    /// Deletes, truncates or zeroes a random file of the selected node: one of the WAL if `in_wal` is true,
    /// and any other if not.
    ///
    /// # Panics
    ///
    /// Panics if a process is running on the node.
    pub fn lose_file(&mut self, in_wal: bool) {
        assert!(!self.is_running(), "the process must be stopped before its files are corrupted");
        let (now, id) = (self.now.as_micros(), self.selected);
        let (node, is_eligible) = (&mut self.nodes[id], |file| lost_files::is_wal_file(file) == in_wal);
        let Some((file, loss)) = lost_files::pick_loss(&mut node.disk, &mut self.rng, is_eligible) else {
            return;
        };
        loss.apply(&mut node.disk, file);
        self.trace.record(format_args!("{now} node {id} {file} {loss:?}\n"));
        if in_wal {
            node.disk_state.corruption = Corruption::Wal;
            self.consensus.on_data_loss(id);
        } else {
            node.store_damage = StoreDamage::Latent;
            self.consensus.on_damage(id);
        }
        self.record_coverage(if in_wal { CoveragePoint::WalFileLost } else { CoveragePoint::StoreFileLost });
    }

    /// Destroys the disk of `node`. In runs with disk faults, half of the calls only damage its store.
    ///
    /// # Panics
    ///
    /// Panics if the disk is destroyed while another lost member has not been removed yet.
    pub fn lose_disk(&mut self, node: usize) {
        self.select_node(node);
        if !self.settings.disk_faults || self.rng.one_in(2) { self.mark_lost() } else { self.damage_store() }
    }

    pub(super) fn flip(&mut self, (file, offset, bit): (FileName, u64, u8)) {
        let (now, node) = (self.now.as_micros(), self.selected);
        self.trace.record(format_args!("{now} node {node} bit {bit} of byte {offset} of {file} flipped\n"));
        self.disk_mut().flip_bit(file, offset, bit);
        self.consensus.on_damage(node);
    }

    /// Returns whether any node that is still in service has corrupt files, was wiped or rolled back, or has not
    /// verified its repair yet.
    pub fn has_corrupt_node(&self) -> bool {
        self.data_loss.has_victim()
            || self.nodes.iter().filter(|node| !node.decommissioned).any(|node| {
                node.disk_state.corruption != Corruption::None
                    || node.store_damage != StoreDamage::None
                    || node.disk.content(FileName::UnverifiedRepair).is_some()
            })
    }

    /// Decides whether `op`, which is about to be submitted, fails.
    pub(super) fn maybe_fail(&mut self, op: &Op) {
        // WAL syncs never fail here. The real WAL bypasses the page cache, so a failed sync cannot leave
        // blocks that are marked clean but were never written. The simulated disk does not model this.
        let is_wal_sync = matches!(op, Op::Sync { file: FileName::Wal(_) });
        let one_in = self.nodes[self.selected].disk_state.fails_one_in;
        if one_in > 0 && !is_wal_sync && self.rng.one_in(one_in) {
            let number = self.disk().operations();
            self.disk_mut().inject(number, Fault::Fail(ErrorKind::Other));
        }
    }

    /// Accepts `error` if a fault injected into the selected node's disk explains it, and returns it
    /// otherwise.
    ///
    /// A full disk explains a failure to start but not an exit, because a running process must survive a full
    /// disk. After an accepted error the process is killed. A node with a damaged store is restarted at once.
    pub(super) fn accept_if_injected(&mut self, error: RunError) -> Result<(), RunError> {
        let disk_state = self.nodes[self.selected].disk_state;
        let has_disk_fault = disk_state.fails_one_in > 0;
        let is_expected = match &error {
            RunError::Fatal(fatal) if self.is_injected_damage(fatal) => {
                return self.restart_for_repair(fatal);
            }
            RunError::Violation(_) => false,
            RunError::Fatal(_) => has_disk_fault,
            RunError::Open(_) => has_disk_fault || disk_state.is_full,
        };
        if !is_expected {
            return Err(error);
        }
        self.trace.record(format_args!("{} node {}: {error}\n", self.now.as_micros(), self.selected));
        if self.is_running() {
            self.kill();
        }
        self.record_coverage(CoveragePoint::DiskFailed);
        Ok(())
    }

    /// Decommissions the selected node and marks it as lost, so that the cluster is asked to remove it.
    fn mark_lost(&mut self) {
        assert!(self.membership.lost.is_none(), "only one member may be lost at a time");
        self.membership.lost = Some(self.selected);
        self.decommission(self.selected);
    }

    /// Ends all disk stalls, I/O errors and capacity limits. Corrupt files stay corrupt.
    pub(super) fn repair_disks(&mut self) {
        for node in 0..self.nodes.len() {
            self.select_node(node);
            let disk_state = &mut self.nodes[node].disk_state;
            disk_state.stalls_until = Duration::ZERO;
            disk_state.is_full = false;
            let failed = std::mem::take(&mut disk_state.fails_one_in) > 0;
            self.disk_mut().set_capacity(None);
            // An operation in flight may already be marked to fail, so end the process now.
            if failed && self.is_running() {
                self.kill();
            }
        }
    }

    /// Forgets which WALs were corrupted. Call this after the cluster has converged, when they have been
    /// repaired.
    pub fn forget_corrupt_wals(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.disk_state.corruption = Corruption::None);
    }

    /// Removes the alarms that members raised because their disks were full. The checker only tracks the
    /// alarm of the first member, which clients control.
    pub(super) fn remove_disk_full_alarms(&self, alarms: &mut Vec<(u64, AlarmKind)>) {
        if self.checker.full_disk && self.nodes.len() > 1 {
            alarms.retain(|(member, _)| *member == FIRST_MEMBER_ID);
        }
    }

    /// Clears the alarms that members raised because their disks were full, as an operator would during
    /// recovery.
    pub(super) fn clear_disk_full_alarms(&mut self) -> Result<(), RunError> {
        for _ in 0..CLEAR_ATTEMPTS_MAX {
            let Some(leader) = self.leader() else {
                self.converge()?;
                continue;
            };
            let raised = self
                .leader_replica()
                .store()
                .alarms()
                .find(|(member, _)| *member != MemberId(FIRST_MEMBER_ID));
            let Some((member, kind)) = raised else { return Ok(()) };
            self.select_node(leader);
            let now = self.now();
            let alarm = Alarm { action: AlarmAction::Deactivate, member, kind };
            // If the proposal is rejected or lost, the next iteration repeats it.
            let _ =
                self.process().replica.writes_mut().propose(now, CallId::DETACHED, &Write::Alarm(alarm), 0);
            self.run_once().or_else(|error| self.accept_if_injected(error))?;
            // A leader delays proposals while it is transferring leadership.
            self.wait(LEADER_TRANSFER_TIME_MAX)?;
            self.converge()?;
        }
        Err(RunError::Violation(format!("{:?} is raised again each time it is cleared", AlarmKind::NoSpace)))
    }
}
