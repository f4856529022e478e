//! When reclaim goes on, how fast, and what it must not touch.
//!
//! A step is taken at the beginning of a turn, before anything is applied: then every answer of the turns before is with
//! the driver, which has said by [`Replica::pin`] what is still being read. So the floor never passes a record that an
//! answer names.

use std::time::{Duration, Instant};

use super::priority::BREAK;
use crate::mvcc::reclaim::{DEAD_PART, Spend};
use crate::replica::{Coming, Event, Fatal, Replica};
use crate::seeded::{self, Bug};
use crate::types::Revision;

/// How fast reclaim goes on, at most.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Bytes of chunks that are moved in a second.
    pub bytes_per_second: u64,
    /// Records looked at in a second, as long as that is fast enough: a scan that has more before it than `SCAN_SECONDS`
    /// of them goes faster.
    pub records_per_second: u64,
    /// Records looked at in one turn.
    pub steps: u32,
}

impl Default for Pace {
    /// A gigabyte in a quarter of a minute, a quarter of a core, and a tenth of a millisecond at a time. Slices that are much
    /// shorter keep the core busy with turns, and then clients on the same processor wait for milliseconds.
    fn default() -> Pace {
        Pace { bytes_per_second: 64 << 20, records_per_second: 250_000, steps: 96 }
    }
}

impl Pace {
    /// As fast as it takes to get through `dead_bytes` in [`SCAN_SECONDS`], if this is too slow for that: whoever overwrites as
    /// fast as can be must not fill the store with what is dead.
    fn for_dead(self, dead_bytes: u64) -> Pace {
        let times = (dead_bytes / SCAN_SECONDS / self.bytes_per_second.max(1)).clamp(1, 16);
        Pace {
            bytes_per_second: self.bytes_per_second * times,
            records_per_second: self.records_per_second * times,
            steps: self.steps * times as u32,
        }
    }
}

/// Bytes that may be saved up.
const BURST_BYTES: u64 = 512 << 10;

/// How long a scan may take, however much there is to scan: a server that is written to as fast as it can be must not make
/// dead records faster than it finds them.
const SCAN_SECONDS: u64 = 15;

/// Steps beside the pace for each record that is written, at most. More would cost writers more than their own work.
const ASSIST_STEPS_MAX: u64 = 2;

/// Records that count for it in one turn.
const ASSISTING_MAX: u64 = 1024;

/// Index entries that may be removed before the version that lacks them is published: until then both are in memory.
const UNPUBLISHED_MAX: u64 = 512;

/// Vacated files that make a checkpoint due while reclaim goes on.
const VACATED_MAX: usize = 4;

/// Bytes that may wait for room on a full disk before no more chunks are moved.
const QUEUED_MAX: usize = 4 << 20;

/// Records that may be saved up are those of so many breaks.
const SAVED_BREAKS: u32 = 2;

/// What may be spent of something that comes at a constant rate, in millionths: turns are short, and nothing of it is lost.
/// Who had to spend more waits until that has come in.
#[derive(Debug, Default)]
struct Allowance(i64);

const MILLION: i64 = 1_000_000;

impl Allowance {
    fn refill(&mut self, per_second: u64, micros: u64, most: u64) {
        self.0 = (self.0 + (per_second * micros) as i64).min(most as i64 * MILLION);
    }

    fn whole(&self) -> i64 {
        self.0 / MILLION
    }

    fn spend(&mut self, spent: i64) {
        self.0 -= spent * MILLION;
    }
}

/// The state of reclaim's driver.
#[derive(Debug, Default)]
pub struct Reclaiming {
    /// The oldest revision that somebody reads.
    pin: Option<Revision>,
    /// Something is being brought in.
    cold: bool,
    /// The last slice left something to do.
    busy: bool,
    /// What may be spent, as of `at`.
    bytes: Allowance,
    records: Allowance,
    at: Option<Instant>,
    /// Keys forgotten at the last publication.
    shown: u64,
    /// The last record at the slice before.
    last_seq: u64,
}

impl Reclaiming {
    /// Something was brought in: try again.
    pub fn warmed(&mut self) {
        self.cold = false;
    }

    /// Whether it has something to do, now or when its pace allows.
    pub fn has_work(&self) -> bool {
        self.busy && !self.cold
    }

    /// `ahead` records are before a scan.
    fn refill(&mut self, now: Instant, pace: Pace, ahead: u64) {
        let since = self.at.map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        let micros = since.as_micros().min(1_000_000) as u64;
        if micros > 0 || self.at.is_none() {
            let records_per_second = pace.records_per_second.max(ahead / SCAN_SECONDS);
            self.bytes.refill(pace.bytes_per_second, micros, BURST_BYTES);
            let saved = records_per_second * (BREAK * SAVED_BREAKS).as_micros() as u64 / 1_000_000;
            self.records.refill(records_per_second, micros, saved.max(u64::from(pace.steps)));
            self.at = Some(now);
        }
    }

    /// Whether there is enough for a slice.
    fn may_go_on(&self, pace: Pace) -> bool {
        self.bytes.whole() > 0 && self.records.whole() >= i64::from(pace.steps)
    }
}

impl Replica {
    /// The oldest revision that an answer under way, or a watcher, still needs: records it may name are kept. The driver
    /// says so before each turn.
    pub fn pin(&mut self, oldest: Option<Revision>) {
        self.reclaiming.pin = oldest;
    }

    /// Whether the pin decides anything: there is something to give back. Else the driver need not look for it.
    pub fn wants_pin(&self) -> bool {
        !self.store.reclaimed().is_done(self.store.published().1.compacted)
    }

    /// Revisions from here on are whole. Nobody may begin to read below it.
    pub fn floor(&self) -> Revision {
        self.store.reclaimed().floor()
    }

    /// Up to where records may be freed now.
    fn floor_allowed(&self) -> Revision {
        let compacted = self.store.published().1.compacted;
        let pin = self.reclaiming.pin.filter(|_| !seeded::is(Bug::IgnorePins));
        // What a compaction leaves its hash of is kept until it has.
        let sent = self.transfers.oldest().unwrap_or(compacted);
        let compared = self.comparing.pin().unwrap_or(compacted);
        let elsewhere =
            self.outposts.floor().filter(|_| !seeded::is(Bug::IgnoreOutposts)).unwrap_or(compacted);
        compacted
            .min(self.hashed_up_to())
            .min(compared)
            .min(pin.unwrap_or(compacted))
            .min(sent)
            .min(elsewhere)
    }

    /// Whether everything that compaction up to `revision` made dead was given back: pages, records and files.
    pub fn is_reclaimed(&self, revision: Revision) -> bool {
        let reclaimed = self.store.reclaimed();
        reclaimed.is_done(revision) && !self.store.history().is_releasing()
    }

    /// Whether checkpoints are all that reclaim waits for, or many files wait for one.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        let history = self.store.history();
        let done = !self.stopping && self.store.reclaimed().is_done(self.floor_allowed());
        let hurries = done || self.reserve.is_scarce();
        self.reserve.owes_checkpoint()
            || (history.waits_for_checkpoint() && hurries)
            || history.vacated().len() >= VACATED_MAX
    }

    /// Goes on for a slice, if nothing forbids it and the turn `has_time`.
    pub(crate) fn reclaim(&mut self, now: Instant, has_time: bool) -> Result<(), Fatal> {
        let (pace, ahead) = (self.pace(), self.store.records_to_scan());
        self.reclaiming.refill(now, pace, ahead);
        if self.stopping {
            self.reclaiming.busy = false;
            return Ok(());
        }
        if self.reclaiming.cold || self.has_answers() || !self.applies.is_settled() {
            return Ok(());
        }
        // On a full disk moved chunks cannot be written; a few may wait.
        let history = self.store.history();
        let waits =
            self.reserve.is_scarce() && (history.waits_for_checkpoint() || self.reserve.owes_checkpoint());
        if waits || self.is_history_behind() || history.is_full() && history.queued_bytes() > QUEUED_MAX {
            self.reclaiming.busy = false;
            return Ok(());
        }
        self.store.reclaim_by_file(self.reserve.is_scarce());
        let floor = self.floor_allowed();
        self.reclaiming.busy = !self.store.reclaimed().is_done(floor);
        if !self.reclaiming.busy {
            self.reclaiming.last_seq = self.store.history().records().last_seq().0;
            return Ok(());
        }
        if !has_time || !self.reclaiming.may_go_on(pace) {
            return Ok(());
        }
        let assist = self.assist(ahead > 0);
        let moved = self.store.reclaimed().tally().moved;
        let given = Spend { steps: pace.steps + assist, bytes: self.reclaiming.bytes.whole() };
        let mut left = given;
        let outcome = self.store.reclaim(floor, &mut left);
        self.reclaiming.bytes.spend(given.bytes - left.bytes);
        self.reclaiming.records.spend(i64::from(pace.steps.saturating_sub(left.steps)));
        match outcome {
            Ok(more) => self.reclaiming.busy = more,
            Err(cold) => self.reclaiming.cold = self.want(&cold)? != Coming::Now,
        }
        if self.store.reclaimed().tally().moved > moved {
            // Other cores would go on asking for chunks that are no more, until something is written.
            self.outposts.tell(self.store.history_mut());
        }
        let forgotten = self.store.reclaimed().tally().forgotten;
        let many = forgotten - self.reclaiming.shown >= UNPUBLISHED_MAX;
        let last = !self.reclaiming.busy && !self.store.is_published();
        if (many || last) && self.show()? {
            self.reclaiming.shown = forgotten;
        }
        Ok(())
    }

    /// Steps for what was written since the slice before, as a mutator assists Go's collector: under load turns grow long, and one
    /// slice each would fall behind. A scan is cheap. Moving gets more the more is dead, and so settles where it keeps up.
    fn assist(&mut self, is_scanning: bool) -> u32 {
        let history = self.store.history();
        let last_seq = history.records().last_seq().0;
        let written = last_seq.saturating_sub(std::mem::replace(&mut self.reclaiming.last_seq, last_seq));
        let most = written.min(ASSISTING_MAX) * ASSIST_STEPS_MAX;
        let (dead, live) = (history.dead_bytes(), history.size() - history.dead_bytes());
        (if is_scanning || dead >= live { most } else { most * dead / live }) as u32
    }

    /// Whether an answer is not with the driver yet, who cannot say what it names. A read that may go on needs no such care:
    /// it has a pin, or starts over. And there is one in nearly every turn while something cold is read.
    fn has_answers(&self) -> bool {
        self.events.iter().any(|event| matches!(event, Event::Answer { .. }))
    }

    fn pace(&self) -> Pace {
        let history = self.store.history();
        // A part is left dead on purpose.
        self.config.reclaim.for_dead(history.dead_bytes().saturating_sub(history.size() / DEAD_PART))
    }

    /// Whether a turn left reclaim something that it may do at once.
    pub(crate) fn reclaims_on(&self) -> bool {
        let may_go_on = self.applies.is_settled() && !self.reclaiming.cold;
        self.reclaiming.busy && may_go_on && self.reclaiming.may_go_on(self.pace())
    }
}
