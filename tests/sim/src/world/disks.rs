//! Disk faults of cluster members: stalls, a full disk, I/O errors, and bit rot while the member is stopped.
//!
//! A process may exit because of an injected I/O error, and is restarted later. A corrupt WAL must be
//! repaired from the leader. A member with a corrupt index or history must report the corruption, either at
//! startup or when it reads the data. The simulator then acts as the operator and decommissions the node, so
//! that it can be replaced.

use std::io::ErrorKind;
use std::time::Duration;

use engine::disk::mem::Fault;
use engine::disk::{Disk, FileName, Op};
use engine::replica::CallId;
use engine::request::{Alarm, AlarmAction, AlarmKind, Write};

use super::{Stop, World};
use crate::call::MEMBER;
use crate::coverage::CoveragePoint;
use crate::faults::bit_rot::{self, Zone};

/// The maximum number of attempts to clear NOSPACE alarms. Members may raise an alarm again after their disks
/// have free space.
const ALARMS_MAX: u32 = 100;

/// The longest time that a leadership transfer takes to succeed or fail.
const HAND_OVER_MAX: Duration = Duration::from_secs(1);

/// The maximum number of attempts to find a suitable bit to flip in the WAL.
const PLACES_MAX: u64 = 100;

/// The faults that are currently injected into a node's disk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Trouble {
    /// No operation completes before this time.
    pub stalls_until: Duration,
    /// One in this many operations fails. 0 disables failures.
    fails_one_in: u64,
    /// Whether the capacity of the disk has been limited.
    is_full: bool,
    /// The files in which bits have been flipped.
    rot: Rot,
}

/// The kind of file that has been corrupted on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Rot {
    #[default]
    None,
    /// The WAL is corrupt. The leader repairs it.
    Log,
    /// The index or history is corrupt. The member must be replaced.
    Store,
}

impl World {
    /// Prevents the selected node's disk from completing any operation for `time`.
    pub fn stall_disk(&mut self, time: Duration) {
        self.nodes[self.at].trouble.stalls_until = self.now + time;
    }

    /// Limits the selected node's disk to `free_bytes` bytes of free space.
    pub fn fill_disk(&mut self, room: u64) {
        let used: u64 = self
            .disk_mut()
            .list()
            .expect("the simulated disk can list its files")
            .iter()
            .map(|(_, len)| len)
            .sum();
        self.disk_mut().set_capacity(Some(used + room));
        self.nodes[self.at].trouble.is_full = true;
        self.judge.full_disk = true;
        self.note_goal(CoveragePoint::DiskFull);
    }

    /// Makes one in `one_in` operations on the selected node's disk fail from now on.
    pub fn break_disk(&mut self, one_in: u64) {
        self.nodes[self.at].trouble.fails_one_in = one_in;
    }

    /// Flips a bit in a WAL block of the selected node that a later block records as durable. Does nothing if
    /// no such block is found.
    ///
    /// # Panics
    ///
    /// Panics if a process is running on the node.
    pub fn rot_log(&mut self) {
        assert!(!self.is_running(), "the process must be stopped before its files are corrupted");
        for nth in 0..PLACES_MAX {
            let Some(place) = bit_rot::pick_bit(self, Zone::Log, nth) else { return };
            if !bit_rot::is_in_window(self.disk_mut(), place.0, place.1) {
                self.nodes[self.at].trouble.rot = Rot::Log;
                return self.flip(place);
            }
        }
    }

    /// Destroys the disk of `node`. In runs with disk faults, half of the calls instead stop the node and
    /// flip up to four bits in its index and history.
    ///
    /// # Panics
    ///
    /// Panics if the disk is destroyed while another lost member has not been removed yet.
    pub fn lose_disk(&mut self, node: usize) {
        self.stand_at(node);
        if !self.settings.rough || self.pcg.one_in(2) {
            return self.replace();
        }
        if self.is_running() {
            self.kill();
        }
        for nth in 0..1 + self.pcg.below(4) {
            let zone = [Zone::Index, Zone::History][self.pcg.below(2) as usize];
            self.rot_store(zone, nth);
        }
    }

    /// Flips a bit in the index or history of the selected node. If `index` is even, the bit is in or near a
    /// header.
    ///
    /// # Panics
    ///
    /// Panics if a process is running on the node.
    pub fn rot_store(&mut self, zone: Zone, nth: u64) {
        assert!(!self.is_running(), "the process must be stopped before its files are corrupted");
        self.nodes[self.at].trouble.rot = Rot::Store;
        if let Some(place) = bit_rot::pick_bit(self, zone, nth) {
            self.flip(place);
        }
    }

    fn flip(&mut self, (file, offset, bit): (FileName, u64, u8)) {
        let (now, at) = (self.now.as_micros(), self.at);
        self.trace.note(format_args!("{now} node {at} bit {bit} of byte {offset} of {file} flipped\n"));
        self.disk_mut().flip_bit(file, offset, bit);
    }

    /// Returns whether any node that is still in service has corrupt files.
    pub fn has_rotten(&self) -> bool {
        self.nodes.iter().any(|node| node.trouble.rot != Rot::None && !node.gone)
    }

    /// Decides whether `op`, which is about to be submitted, fails.
    pub(super) fn perhaps_fails(&mut self, op: &Op) {
        // WAL syncs never fail here. The real WAL bypasses the page cache, so a failed sync cannot leave
        // blocks that are marked clean but were never written. The simulated disk does not model this.
        let is_log_sync = matches!(op, Op::Sync { file: FileName::Log(_) });
        let one_in = self.nodes[self.at].trouble.fails_one_in;
        if one_in > 0 && !is_log_sync && self.pcg.one_in(one_in) {
            let number = self.disk().operations();
            self.disk_mut().inject(number, Fault::Fail(ErrorKind::Other));
        }
    }

    /// Accepts `error` if a fault injected into the selected node's disk explains it, and returns it
    /// otherwise.
    ///
    /// A full disk explains a failure to start but not an exit, because a running process must survive a full
    /// disk. After an accepted error the process is killed, and a node with a corrupt store is
    /// decommissioned.
    pub(super) fn excuse(&mut self, stop: Stop) -> Result<(), Stop> {
        let trouble = self.nodes[self.at].trouble;
        let is_to_blame = trouble.fails_one_in > 0 || trouble.rot == Rot::Store;
        let is_excused = match stop {
            Stop::Violation(_) => false,
            Stop::Fatal(_) => is_to_blame,
            Stop::Refused(_) => is_to_blame || trouble.is_full,
        };
        if !is_excused {
            return Err(stop);
        }
        self.trace.note(format_args!("{} node {}: {stop}\n", self.now.as_micros(), self.at));
        if self.is_running() {
            self.kill();
        }
        let is_rotten = trouble.rot == Rot::Store;
        self.note_goal(if is_rotten { CoveragePoint::CorruptionDetected } else { CoveragePoint::DiskFailed });
        if is_rotten {
            self.replace();
        }
        Ok(())
    }

    /// Decommissions the selected node and marks it as lost, so that the cluster is asked to remove it.
    fn replace(&mut self) {
        assert!(self.coming.lost.is_none(), "only one member may be lost at a time");
        self.coming.lost = Some(self.at);
        self.take_away(self.at);
    }

    /// Ends all disk stalls, I/O errors and capacity limits. Corrupt files stay corrupt.
    pub(super) fn mend_disks(&mut self) {
        for node in 0..self.nodes.len() {
            self.stand_at(node);
            let trouble = &mut self.nodes[node].trouble;
            (trouble.stalls_until, trouble.is_full) = (Duration::ZERO, false);
            let failed = std::mem::take(&mut trouble.fails_one_in) > 0;
            self.disk_mut().set_capacity(None);
            // An operation in flight may already be marked to fail, so end the process now.
            if failed && self.is_running() {
                self.kill();
            }
        }
    }

    /// Decommissions nodes whose index or history was corrupted, even if they have not noticed. Call this
    /// after the cluster has converged, when corrupt WALs have been repaired.
    pub fn replace_rotten(&mut self) {
        for node in 0..self.nodes.len() {
            let rot = std::mem::take(&mut self.nodes[node].trouble.rot);
            if rot == Rot::Store && !self.nodes[node].gone {
                self.stand_at(node);
                self.replace();
            }
        }
    }

    /// Removes the alarms that members raised because their disks were full. The checker only tracks the
    /// alarm of the first member, which clients control.
    pub(super) fn leave_out_raised(&self, alarms: &mut Vec<(u64, AlarmKind)>) {
        if self.judge.full_disk && self.nodes.len() > 1 {
            alarms.retain(|(member, _)| *member == MEMBER);
        }
    }

    /// Clears the alarms that members raised because their disks were full, as an operator would during
    /// recovery.
    pub(super) fn lower_alarms(&mut self) -> Result<(), Stop> {
        for _ in 0..ALARMS_MAX {
            let Some(leader) = self.leader() else {
                self.agree()?;
                continue;
            };
            let raised = self.leading().store().alarms().find(|(member, _)| *member != MEMBER);
            let Some((member, kind)) = raised else { return Ok(()) };
            self.stand_at(leader);
            let now = self.now();
            let alarm = Alarm { action: AlarmAction::Deactivate, member, kind };
            // If the proposal is rejected or lost, the next iteration repeats it.
            let _ = self.member().replica.propose(now, CallId::NOBODY, &Write::Alarm(alarm), 0);
            self.pump().or_else(|stop| self.excuse(stop))?;
            // A leader delays proposals while it is transferring leadership.
            self.wait(HAND_OVER_MAX)?;
            self.agree()?;
        }
        Err(Stop::Violation(format!("{:?} is raised again each time it is cleared", AlarmKind::NoSpace)))
    }
}
