//! Divides the writes of a restore into transactions. It does no I/O.
//!
//! A server does not reveal its limits, and a failed transaction does not reveal which comparison has failed. A
//! batch that is not applied is therefore halved until it is applied or has only one key.

use super::plan::Step;

/// The number of keys in a transaction, which is the default of `--max-txn-ops`.
const KEYS_MAX: usize = 128;
/// The size of a transaction with several keys. It is well below the default of `--max-request-bytes`.
const BYTES_MAX: usize = 1 << 20;

/// The writes that remain.
pub(super) struct Batches<'a> {
    rest: &'a [Step],
    /// The maximum number of keys in the next batch.
    keys: usize,
}

impl<'a> Batches<'a> {
    pub(super) fn new(steps: &'a [Step]) -> Batches<'a> {
        Batches { rest: steps, keys: KEYS_MAX }
    }

    /// Returns the batch to send, which is empty at the end.
    pub(super) fn current(&self) -> &'a [Step] {
        let mut bytes = 0;
        let fits = |(index, step): &(usize, &Step)| {
            bytes += 2 * step.key.len() + step.saved.map_or(0, |saved| saved.value_bytes);
            *index == 0 || bytes <= BYTES_MAX
        };
        &self.rest[..self.rest.iter().take(self.keys).enumerate().take_while(fits).count()]
    }

    /// Limits the current batch to `keys` keys, which must not be 0.
    pub(super) fn shorten(&mut self, keys: usize) {
        if keys < self.current().len() {
            self.keys = keys;
        }
    }

    /// Moves past a batch that has been applied. Batches grow slowly, so that few exceed a lowered limit.
    pub(super) fn applied(&mut self) {
        self.rest = &self.rest[self.current().len()..];
        self.keys = (self.keys + 1).min(KEYS_MAX);
    }

    /// Halves a batch that has had no effect. If it has only one step, gives up on that step and returns it.
    pub(super) fn rejected(&mut self) -> Option<&'a Step> {
        let batch = self.current();
        self.keys = batch.len().div_ceil(2);
        let [step] = batch else { return None };
        self.rest = &self.rest[1..];
        Some(step)
    }
}

#[cfg(test)]
mod tests {
    use super::super::plan::Action;
    use super::*;

    fn step(mod_revision: i64, key_bytes: usize) -> Step {
        Step { action: Action::Delete, key: vec![0; key_bytes].into(), saved: None, mod_revision }
    }

    #[test]
    fn all_steps_but_the_conflicting_ones_are_applied_once_under_any_limit() {
        let steps: Vec<Step> = (0..500).map(|number| step(number, 1)).collect();
        for (limit, period) in [(1, 7), (5, 499), (128, 1), (128, 100)] {
            let (mut batches, mut applied, mut failed) = (Batches::new(&steps), Vec::new(), Vec::new());
            while let batch @ [_, ..] = batches.current() {
                if batch.len() <= limit && batch.iter().all(|step| step.mod_revision % period != 0) {
                    applied.extend(batch.iter().map(|step| step.mod_revision));
                    batches.applied();
                } else {
                    failed.extend(batches.rejected().map(|step| step.mod_revision));
                }
            }
            assert_eq!((applied, failed), (0..500).partition::<Vec<i64>, _>(|number| number % period != 0));
        }
    }

    #[test]
    fn batch_is_bounded_in_keys_and_bytes_but_never_empty() {
        for (key_bytes, expected) in [(1, KEYS_MAX), (BYTES_MAX / 8, 4), (BYTES_MAX, 1)] {
            assert_eq!(Batches::new(&vec![step(0, key_bytes); 200]).current().len(), expected);
        }
    }
}
