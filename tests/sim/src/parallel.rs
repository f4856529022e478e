//! Runs independent simulations on all CPUs and reports their results in order.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;

/// Calls `run` for each of `numbers` on a pool of threads, and passes each result to `report` on the calling
/// thread, in ascending order.
///
/// # Panics
///
/// Panics if `run` or `report` panics.
pub fn run_all<T: Send>(numbers: Range<u64>, run: impl Fn(u64) -> T + Sync, mut tell: impl FnMut(u64, T)) {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let (next, (done, outcomes)) = (AtomicU64::new(numbers.start), mpsc::channel());
    thread::scope(|scope| {
        for _ in 0..threads {
            let (done, next, run) = (done.clone(), &next, &run);
            scope.spawn(move || {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= numbers.end || done.send((number, run(number))).is_err() {
                        break;
                    }
                }
            });
        }
        drop(done);
        let (mut early, mut due) = (BTreeMap::new(), numbers.start);
        for (number, outcome) in outcomes {
            early.insert(number, outcome);
            while let Some(outcome) = early.remove(&due) {
                tell(due, outcome);
                due += 1;
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_reported_in_order() {
        let mut told = Vec::new();
        run_all(3..50, |number| number * 2, |number, outcome| told.push((number, outcome)));
        assert_eq!(told, (3..50).map(|number| (number, number * 2)).collect::<Vec<_>>());
    }
}
