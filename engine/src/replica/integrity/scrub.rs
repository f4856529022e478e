//! Reads the history and the index from the disk in the background, to find damage before a client does.
//!
//! A *pass* reads every written history chunk and then every index page of the newest checkpoint, one read at
//! a time. Each read needs a grant from the scheduler, and the disk sees a fraction of reclaim's
//! rate. Damage is reported as the same [`Fatal`] error that a client's read would have caused. Data that is
//! written or moved during a pass may be left to the next one.

use std::time::{Duration, Instant};

use storage::disk::{Op, Outcome, Output, Owner, Token};
use storage::pager::page::PAGE_SIZE;
use storage::pager::{PagerError, ScrubWindow};
use storage::sched::{Scheduler, Task};

use crate::mvcc::history::HistoryError;
use crate::mvcc::history::scrub::ScrubExtent;
use crate::replica::{Config, Fatal, WritableStore};
use crate::types::Seq;

/// The first pass begins this long after the start, unless the interval is shorter. A member that restarts
/// more often than the interval would otherwise never be scrubbed.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(300);

/// The delay of the first pass after an import from etcd, whose store may have been prepared long before. It keeps the
/// pass out of the pause of the switch.
const IMPORT_PASS_DELAY: Duration = Duration::from_secs(5);

/// The scrub reads at reclaim's base rate divided by this, which is 8 MiB per second by default.
const RATE_DIVISOR: u64 = 8;

/// The shortest timer that a pass requests. A read may be overdue because the previous one is in flight.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The delay before a read is repeated that failed for a reason other than damage.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The progress of the scrub since the replica was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubStatus {
    /// The number of bytes that all passes have verified.
    pub verified_bytes: u64,
    /// The estimated part of the current pass that is done, from 0 to 1000, or `None` between passes.
    pub progress_permille: Option<u16>,
}

/// The place at which a pass continues.
#[derive(Clone, Copy, Debug)]
enum Cursor {
    /// The history chunks that start after this record.
    History(Seq),
    /// The index pages from this slot on.
    Index(u32),
}

#[derive(Debug)]
enum Target {
    History(ScrubExtent),
    Index(ScrubWindow),
}

/// The state machine of the scrub.
#[derive(Debug)]
pub(crate) struct Scrubber {
    interval: Duration,
    bytes_per_second: u64,
    /// When the next pass or the next read of the current pass is due. `None` if the scrub is disabled.
    due_at: Option<Instant>,
    /// `None` between passes.
    cursor: Option<Cursor>,
    /// The data of the read that is queued or in flight.
    target: Option<Target>,
    queued: Option<Op>,
    last_token_id: u64,
    passes: u64,
    verified_bytes: u64,
    /// The value of `verified_bytes` when the current pass began.
    verified_before_pass: u64,
}

impl Scrubber {
    pub(crate) fn new(config: &Config, now: Instant) -> Scrubber {
        Scrubber {
            interval: config.scrub_interval.unwrap_or_default(),
            bytes_per_second: (config.reclaim_bytes_per_second / RATE_DIVISOR).max(1),
            due_at: config.scrub_interval.map(|interval| now + interval.min(FIRST_PASS_DELAY)),
            cursor: None,
            target: None,
            queued: None,
            last_token_id: 0,
            passes: 0,
            verified_bytes: 0,
            verified_before_pass: 0,
        }
    }

    /// Brings the first pass forward for a store that was imported from etcd and opened at `now`.
    pub(crate) fn expedite_after_import(&mut self, now: Instant) {
        self.due_at = self.due_at.map(|due_at| due_at.min(now + IMPORT_PASS_DELAY));
    }

    pub(crate) fn passes(&self) -> u64 {
        self.passes
    }

    pub(crate) fn status(&self, store: &WritableStore) -> ScrubStatus {
        let progress_permille = self.cursor.map(|_| {
            let total = store.history().size() + u64::from(store.pages().usage().file) * PAGE_SIZE as u64;
            ((self.verified_bytes - self.verified_before_pass) * 1000 / total.max(1)).min(1000) as u16
        });
        ScrubStatus { verified_bytes: self.verified_bytes, progress_permille }
    }

    /// Returns when the next read of the current pass is due. Raft's ticks are frequent enough to begin a pass.
    pub(crate) fn next_timeout(&self, now: Instant) -> Option<Instant> {
        self.cursor.and(self.due_at).map(|due_at| due_at.max(now + POLL_INTERVAL))
    }

    /// Queues the next read if it is due. Index pages are chosen only while no checkpoint is in progress.
    pub(crate) fn poll(
        &mut self,
        now: Instant,
        scheduler: &mut Scheduler,
        store: &WritableStore,
        is_checkpointing: bool,
    ) {
        if self.target.is_some() || self.due_at.is_none_or(|due_at| now < due_at) {
            return;
        }
        let awaits_checkpoint = is_checkpointing && matches!(self.cursor, Some(Cursor::Index(_)));
        if awaits_checkpoint || !scheduler.try_run(Task::Scrub) {
            return;
        }
        if self.cursor.is_none() {
            self.verified_before_pass = self.verified_bytes;
        }
        let (op, target) = match *self.cursor.get_or_insert(Cursor::History(Seq(0))) {
            Cursor::History(after) => match store.history().next_scrub_extent(after) {
                Some(extent) => (extent.read(), Target::History(extent)),
                None => {
                    self.cursor = Some(Cursor::Index(0));
                    return scheduler.set_backlog(Task::Scrub, true);
                }
            },
            Cursor::Index(from) => match store.pages().next_scrub_window(from) {
                Some(window) => (window.read(), Target::Index(window)),
                None => {
                    self.passes += 1;
                    self.cursor = None;
                    self.due_at = now.checked_add(self.interval);
                    return;
                }
            },
        };
        if let Op::Read { len, .. } = op {
            self.due_at = Some(now + Duration::from_micros(len as u64 * 1_000_000 / self.bytes_per_second));
        }
        assert!(self.queued.is_none(), "the read of {target:?} would replace another");
        self.queued = Some(op);
        self.target = Some(target);
    }

    pub(crate) fn poll_disk(&mut self) -> Option<(Token, Op)> {
        let op = self.queued.take()?;
        assert!(self.target.is_some(), "a read at {:?} has no target", self.cursor);
        self.last_token_id += 1;
        Some((Token { owner: Owner::Scrub, id: self.last_token_id }, op))
    }

    /// Verifies the result of the read in flight. If the data has moved in the meantime, the result is
    /// ignored and the pass continues from the same place.
    pub(crate) fn on_disk(&mut self, outcome: Outcome, store: &WritableStore) -> Result<(), Fatal> {
        assert!(self.queued.is_none(), "a read of {:?} completed before it was started", self.target);
        assert!(self.cursor.is_some(), "a read of {:?} completed between two passes", self.target);
        let target = self.target.take().expect("a read of the scrub was in flight");
        let is_current = match &target {
            Target::History(extent) => store.history().contains_extent(extent),
            Target::Index(window) => window.is_current(store.pages()),
        };
        let data = match (outcome, &target) {
            _ if !is_current => return Ok(()),
            (Ok(Output::Data(data)), _) => data,
            (Ok(Output::Done), _) => unreachable!("a read returned no data"),
            (Err(error), _) if !error.is_damage() => {
                self.due_at = self.due_at.map(|due_at| due_at + RETRY_DELAY);
                return Ok(());
            }
            (Err(error), Target::History(_)) => return Err(Fatal::History(HistoryError::Disk(error))),
            (Err(error), Target::Index(_)) => return Err(Fatal::Index(PagerError::Disk(error))),
        };
        self.cursor = Some(match target {
            Target::History(extent) => {
                store.history().verify_extent(&extent, &data).map_err(Fatal::History)?;
                match extent {
                    ScrubExtent::Finished(info) => Cursor::History(info.first_seq),
                    ScrubExtent::Active { .. } => Cursor::Index(0),
                }
            }
            Target::Index(window) => {
                window.verify(&data).map_err(Fatal::Index)?;
                Cursor::Index(window.end())
            }
        });
        self.verified_bytes += data.len() as u64;
        Ok(())
    }
}
