//! What befalls the disk of one member of several: it stalls, has no room, fails operations, or its files rot while the
//! member is down.
//!
//! A process that ends because of its disk is excused, and opened again later. One whose index or history is damaged must
//! say so, now or when it comes across the damage; then its operator takes the machine away for good, and another one
//! takes its place. A damaged log is for the leader to repair.

use std::io::ErrorKind;
use std::time::Duration;

use engine::disk::mem::Fault;
use engine::disk::{Disk, FileName, Op};
use engine::replica::CallId;
use engine::request::{Alarm, AlarmAction, AlarmKind, Write};

use super::{Stop, World};
use crate::call::MEMBER;
use crate::coverage::Goal;
use crate::faults::bit_rot::{self, Zone};

/// Alarms that members raise again after their disks have room.
const ALARMS_MAX: u32 = 100;

/// Leadership is handed over, in vain perhaps, for so long.
const HAND_OVER_MAX: Duration = Duration::from_secs(1);

/// Places that are tried for one that rot may hit.
const PLACES_MAX: u64 = 100;

/// What is wrong with a machine's disk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Trouble {
    /// Nothing completes before this time.
    pub stalls_until: Duration,
    /// One operation in so many fails; 0 for none.
    fails_one_in: u64,
    /// There is hardly any room.
    is_full: bool,
    /// What has rotted.
    rot: Rot,
}

/// Which files of a member have rotted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Rot {
    #[default]
    None,
    /// The log: the leader repairs it.
    Log,
    /// Index or history: the member is replaced.
    Store,
}

impl World {
    /// Nothing that the disk does comes to its end for so long.
    pub fn stall_disk(&mut self, time: Duration) {
        self.nodes[self.at].trouble.stalls_until = self.now + time;
    }

    /// No more than so many bytes are left on the disk.
    pub fn fill_disk(&mut self, room: u64) {
        let used: u64 = self.disk_mut().list().expect("a list").iter().map(|(_, len)| len).sum();
        self.disk_mut().set_capacity(Some(used + room));
        self.nodes[self.at].trouble.is_full = true;
        self.judge.full_disk = true;
        self.note_goal(Goal::DiskFull);
    }

    /// One operation in so many fails from now on.
    pub fn break_disk(&mut self, one_in: u64) {
        self.nodes[self.at].trouble.fails_one_in = one_in;
    }

    /// A bit of the log changes, at a place that later blocks say to be durable.
    pub fn rot_log(&mut self) {
        assert!(!self.is_running(), "files rot while nobody writes them");
        for nth in 0..PLACES_MAX {
            let Some(place) = bit_rot::pick_bit(self, Zone::Log, nth) else { return };
            if !bit_rot::is_in_window(self.disk_mut(), place.0, place.1) {
                self.nodes[self.at].trouble.rot = Rot::Log;
                return self.flip(place);
            }
        }
    }

    /// The member has no disk any more, or one whose index or history has rotted in some places.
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

    /// A bit of the index or the history changes: of a header in every second place.
    pub fn rot_store(&mut self, zone: Zone, nth: u64) {
        assert!(!self.is_running(), "files rot while nobody writes them");
        self.nodes[self.at].trouble.rot = Rot::Store;
        if let Some(place) = bit_rot::pick_bit(self, zone, nth) {
            self.flip(place);
        }
    }

    fn flip(&mut self, (file, offset, bit): (FileName, u64, u8)) {
        let (now, at) = (self.now.as_micros(), self.at);
        self.trace.note(format_args!("{now} node {at} bit {bit} of byte {offset} of {file} rots\n"));
        self.disk_mut().flip_bit(file, offset, bit);
    }

    /// Whether the files of some member that is still there have rotted.
    pub fn has_rotten(&self) -> bool {
        self.nodes.iter().any(|node| node.trouble.rot != Rot::None && !node.gone)
    }

    /// An operation is about to be submitted; it may be one that fails.
    pub(super) fn perhaps_fails(&mut self, op: &Op) {
        // The log goes around the page cache, and what a failed sync leaves of it is honest: the simulated disk does not
        // know that.
        let is_log_sync = matches!(op, Op::Sync { file: FileName::Log(_) });
        let one_in = self.nodes[self.at].trouble.fails_one_in;
        if one_in > 0 && !is_log_sync && self.pcg.one_in(one_in) {
            let number = self.disk().operations();
            self.disk_mut().inject(number, Fault::Fail(ErrorKind::Other));
        }
    }

    /// A process has ended, or could not be opened: fine if its disk is to blame. Without room none can be opened, but one
    /// that runs goes on.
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
        self.note_goal(if is_rotten { Goal::DamageFound } else { Goal::DiskFailed });
        if is_rotten {
            self.replace();
        }
        Ok(())
    }

    /// The machine goes for good; the cluster is to remove it, and may add another.
    fn replace(&mut self) {
        assert!(self.coming.lost.is_none(), "one at a time");
        self.coming.lost = Some(self.at);
        self.take_away(self.at);
    }

    /// All disks work again; what has rotted stays so.
    pub(super) fn mend_disks(&mut self) {
        for node in 0..self.nodes.len() {
            self.stand_at(node);
            let trouble = &mut self.nodes[node].trouble;
            (trouble.stalls_until, trouble.is_full) = (Duration::ZERO, false);
            let failed = std::mem::take(&mut trouble.fails_one_in) > 0;
            self.disk_mut().set_capacity(None);
            // An operation under way may be about to fail.
            if failed && self.is_running() {
                self.kill();
            }
        }
    }

    /// In peace, when all agree: logs are repaired, and a disk that has rotted here and there is not kept.
    pub fn replace_rotten(&mut self) {
        for node in 0..self.nodes.len() {
            let rot = std::mem::take(&mut self.nodes[node].trouble.rot);
            if rot == Rot::Store && !self.nodes[node].gone {
                self.stand_at(node);
                self.replace();
            }
        }
    }

    /// Leaves out the alarms that members raised because their disks were full: clients know only of the first member's.
    pub(super) fn leave_out_raised(&self, alarms: &mut Vec<(u64, AlarmKind)>) {
        if self.judge.full_disk && self.nodes.len() > 1 {
            alarms.retain(|(member, _)| *member == MEMBER);
        }
    }

    /// In peace: the operator lowers the alarms that members raised because their disks were full.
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
            // Refused or lost, it is tried again.
            let _ = self.member().replica.propose(now, CallId::NOBODY, &Write::Alarm(alarm), 0);
            self.pump().or_else(|stop| self.excuse(stop))?;
            // A leader that is handing over lets it wait.
            self.wait(HAND_OVER_MAX)?;
            self.agree()?;
        }
        Err(Stop::Violation(format!("{:?} is raised again and again", AlarmKind::NoSpace)))
    }
}
