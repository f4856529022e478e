//! Disks that need free space even to overwrite a file, and that perform some writes in several attempts.
//!
//! They have a generator of their own, and only the runs that ask for them get them. The other seeds thus keep their traces.

use std::io::ErrorKind;

use storage::disk::pcg::Pcg;
use storage::disk::{Op, Token};

use super::{ProcessEvent, World};

/// One in this many attempts of a write ends early.
const INTERRUPT_ONE_IN: u64 = 8;

/// A short write ends at a multiple of this many bytes, as direct I/O does.
const SECTOR_BYTES: usize = 512;

impl World {
    /// Makes all disks, including later ones, behave like a copy-on-write file system, and return short writes, `EAGAIN`
    /// and `EINTR`.
    pub fn use_copy_on_write_disks(&mut self, seed: u64) {
        self.copy_on_write_rng = Some(Pcg::new(seed ^ 0xc0_3e));
    }

    /// Limits the total length of the selected node's files to `bytes`.
    pub fn limit_disk(&mut self, bytes: u64) {
        let is_copy_on_write = self.copy_on_write_rng.is_some();
        self.disk_mut().set_copy_on_write(is_copy_on_write);
        self.disk_mut().set_capacity(Some(bytes));
    }

    /// Sometimes lets the current attempt of the write with this `token` end early, and schedules the next one. Returns
    /// whether it has.
    pub(super) fn maybe_interrupt(&mut self, token: Token) -> bool {
        let Some(rng) = &mut self.copy_on_write_rng else { return false };
        let disk = &mut self.nodes[self.selected].disk;
        let Some(nth) = disk.in_flight().iter().position(|one| one.token == token) else { return false };
        let op = disk.in_flight()[nth].op.clone();
        let Op::Write { data, .. } = &op else { return false };
        let result = match rng.below(4 * INTERRUPT_ONE_IN) {
            0 => Err(ErrorKind::WouldBlock),
            1 => Err(ErrorKind::Interrupted),
            2 | 3 => Ok(SECTOR_BYTES * (1 + rng.below(1 + (data.len() / SECTOR_BYTES) as u64) as usize)),
            _ => return false,
        };
        if !disk.interrupt(nth, result) {
            return false;
        }
        let after = self.settings.latency(rng, &op);
        self.trace.record(format_args!("{} {op} returns {result:?}\n", self.now.as_micros()));
        self.schedule_in_process(after, ProcessEvent::Disk(token));
        true
    }
}
