//! Lets the unsynced watchers of key ranges share their passes over the history.
//!
//! A watcher of a range must examine every record since its position. When hundreds of clients reconnect, each at its
//! own revision, reading the history once for each would take quadratic time. A *pass* therefore reads for all
//! watchers at its position, and merges with every pass that it reaches.
//!
//! Passes that move at the same speed never meet, and moving only the oldest would make every watcher wait for it. The
//! history is therefore divided into *bands*, each of which is twice as far from the end as the next. A watcher spends
//! its budget on the band that it is in, which is swept from old to new by one pass at a time. As a result:
//!
//! - A watcher waits only for records that are less than twice as old as its own position.
//! - Watchers that resume together cost a small multiple of one pass, however many they are.
//! - A watcher that arrives behind the sweep waits for the next one, so that arrivals cannot starve those ahead.
//!
//! A watcher leaves its pass when it has a full response, so a client that does not read delays no other watcher.

use std::collections::{BTreeMap, BTreeSet};

use foldhash::HashMap;
use storage::pager::page::ReadPages;
use storage::sched::Budget;

use super::keys::Keys;
use super::search::{self, GapPolicy, SearchResult};
use super::watcher::BatchLimits;
use super::{WATCHERS_PER_BUDGET_UNIT, Watchers};
use crate::mvcc::CacheMiss;
use crate::mvcc::view::View;
use crate::types::{Revision, Seq};

/// The fewest and the most [skips](super::watcher::PendingEvents::skips) of 16 bytes that a response may have.
const SKIPS: (usize, usize) = (8, 512);

/// The unsynced watchers divide this many skips for each item of
/// [`WatchConfig::total_queued_max`](super::WatchConfig::total_queued_max) among them, within the bounds of [`SKIPS`].
const SKIPS_PER_QUEUE_ITEM: usize = 4;

/// The watchers that continue at the same record.
#[derive(Debug)]
struct Pass {
    id: u64,
    /// The group in the key index and the slot of each watcher.
    watchers: BTreeSet<(u32, u32)>,
    /// A lower bound of the watchers' [first revisions](super::watcher::UnsyncedWatcher::from).
    from: Revision,
    /// A range that covers the keys of all watchers. Records outside it need no lookup in the key index.
    keys: Keys,
}

/// All passes of one thread.
#[derive(Debug, Default)]
pub(super) struct Passes {
    /// The passes by the next record that they examine.
    by_position: BTreeMap<Seq, Pass>,
    /// The position of each pass, by its ID. Moving a pass does not visit its watchers.
    positions: HashMap<u64, Seq>,
    /// The ID of each watcher's pass, by the watcher's slot.
    ids: HashMap<u32, u64>,
    next_id: u64,
    /// The record that the sweep of each band has reached.
    sweeps: BTreeMap<u32, Seq>,
}

impl Passes {
    /// Returns the position of the watcher in `slot`, or `None` if it is in no pass.
    pub(super) fn position(&self, slot: u32) -> Option<Seq> {
        self.ids.get(&slot).map(|id| self.positions[id])
    }

    /// Adds a watcher of the range `keys` that continues at record `at` and has not been sent revision `from`.
    pub(super) fn join(&mut self, (group, slot): (u32, u32), keys: Keys, at: Seq, from: Revision) {
        self.next_id += 1;
        let replaced = self.ids.insert(slot, self.next_id);
        assert_eq!(replaced, None, "the watcher in slot {slot} joined two passes");
        self.insert(at, Pass { id: self.next_id, watchers: BTreeSet::from([(group, slot)]), from, keys });
    }

    /// Removes a watcher from its pass, if it is in one.
    pub(super) fn leave(&mut self, (group, slot): (u32, u32)) {
        let Some(at) = self.position(slot) else { return };
        let mut pass = self.take(at);
        pass.watchers.remove(&(group, slot));
        self.ids.remove(&slot);
        self.insert(at, pass);
    }

    /// Makes the sweep of the band of record `at` return to it, if it has gone further. `end` is the end of the history.
    pub(super) fn rewind(&mut self, at: Seq, end: Seq) {
        self.sweeps.entry(band(at, end)).and_modify(|reached| *reached = at.min(*reached));
    }

    /// Returns the band of the pass at `at`, and the position of the pass that the sweep of this band moves next. `end`
    /// is the end of the history, and must be greater than `at`.
    fn next_in_band(&self, at: Seq, end: Seq) -> (u32, Seq) {
        let band = band(at, end);
        let newest = Seq(end.0 - (1 << band));
        let oldest = Seq(newest.0.saturating_sub((1 << band) - 1));
        let first_from = |from: Seq| self.by_position.range(from..).map(|(at, _)| *at).next();
        let ahead = self.sweeps.get(&band).and_then(|reached| first_from(oldest.max(*reached)));
        let next = ahead.filter(|ahead| *ahead <= newest).or_else(|| first_from(oldest));
        (band, next.expect("the band has a pass"))
    }

    fn take(&mut self, at: Seq) -> Pass {
        let pass = self.by_position.remove(&at).expect("a pass is at this position");
        self.positions.remove(&pass.id);
        pass
    }

    /// Puts `pass` at record `at`, unless it has no watchers. If another pass is there, the larger one absorbs the
    /// smaller one.
    fn insert(&mut self, at: Seq, mut pass: Pass) {
        if self.by_position.contains_key(&at) {
            let mut other = self.take(at);
            if other.watchers.len() > pass.watchers.len() {
                std::mem::swap(&mut pass, &mut other);
            }
            self.ids.extend(other.watchers.iter().map(|(_, slot)| (*slot, pass.id)));
            pass.watchers.extend(other.watchers);
            pass.from = pass.from.min(other.from);
            pass.keys = pass.keys.span(other.keys);
        }
        if !pass.watchers.is_empty() {
            self.positions.insert(pass.id, at);
            self.by_position.insert(at, pass);
        }
    }

    /// Returns whether no watcher is in a pass, and nothing is left of earlier ones.
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.by_position.is_empty() && self.positions.is_empty() && self.ids.is_empty()
    }
}

impl Watchers {
    /// Sweeps the band of the watcher in `slot`, until the budget is used up, or the watcher has left its pass or has
    /// reached the end of the completely matched revisions.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if part of the history must be loaded first. The passes keep their progress.
    pub(super) fn sweep<R: ReadPages>(
        &mut self,
        slot: u32,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<(), CacheMiss> {
        let end = self.matched_end().seq;
        while budget.0 > 0
            && let Some(own) = self.passes.position(slot).filter(|own| *own < end)
        {
            let (band, at) = self.passes.next_in_band(own, end);
            let mut pass = self.passes.take(at);
            if self.is_lost(at, pass.from, view) {
                // Moving on would hide the loss. The watchers that have lost nothing join again in their own turns.
                for (_, slot) in pass.watchers {
                    self.passes.ids.remove(&slot);
                    self.table.unsynced_mut(slot).at = Some(at);
                }
                continue;
            }
            let next_pass =
                self.passes.by_position.range(at..).next().map_or(end, |(next, _)| end.min(*next));
            let reached = self.read_for(&mut pass, (at, next_pass), view, budget);
            let position = *reached.as_ref().unwrap_or(&at);
            self.passes.insert(position, pass);
            self.passes.sweeps.insert(band, position);
            reached?;
        }
        Ok(())
    }

    /// Collects the events in the records `at..end` for the watchers of `pass`, and removes those whose responses are
    /// full. Returns the first record that was not examined.
    fn read_for<R: ReadPages>(
        &mut self,
        pass: &mut Pass,
        (at, end): (Seq, Seq),
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Seq, CacheMiss> {
        let skips_max =
            (SKIPS_PER_QUEUE_ITEM * self.config.total_queued_max / self.unsynced).clamp(SKIPS.0, SKIPS.1);
        let limits =
            BatchLimits { revisions_max: self.config.batch_revisions_max, skips_max: Some(skips_max) };
        let (records, mut full) = ((at, Seq(end.0 - 1)), Vec::new());
        let result =
            search::find_record(view.history, records, GapPolicy::Skip, budget, |record, budget| {
                let key = record.key();
                if !pass.keys.contains(key) {
                    return false;
                }
                self.index.stab_ranges(key, &mut self.groups);
                let mut visited = self.groups.len() as u32;
                for &group in &self.groups {
                    for &(_, slot) in pass.watchers.range((group, 0)..=(group, u32::MAX)) {
                        visited += 1;
                        let is_wanted = self.table.get_mut(slot).options.filter.keeps(record);
                        if is_wanted && !self.table.unsynced_mut(slot).collect(record, limits) {
                            full.push((group, slot));
                        }
                    }
                }
                budget.pay(visited / WATCHERS_PER_BUDGET_UNIT);
                for (group, slot) in full.drain(..) {
                    pass.watchers.remove(&(group, slot));
                    self.passes.ids.remove(&slot);
                }
                pass.watchers.is_empty()
            })?;
        Ok(match result {
            SearchResult::Found(last) => last.seq(),
            SearchResult::Stopped(stopped) => stopped,
            SearchResult::End => end,
            SearchResult::Gap => unreachable!("this search skips gaps"),
        })
    }
}

/// Returns the band of record `at`, which is before `end`. Band `n` begins fewer than 2<sup>n + 1</sup> records from there.
fn band(at: Seq, end: Seq) -> u32 {
    (end.0 - at.0).ilog2()
}
