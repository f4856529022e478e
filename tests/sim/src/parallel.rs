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
pub fn run_all<T: Send>(numbers: Range<u64>, run: impl Fn(u64) -> T + Sync, mut report: impl FnMut(u64, T)) {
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
        let (mut out_of_order, mut next_to_report) = (BTreeMap::new(), numbers.start);
        for (number, outcome) in outcomes {
            out_of_order.insert(number, outcome);
            while let Some(outcome) = out_of_order.remove(&next_to_report) {
                report(next_to_report, outcome);
                next_to_report += 1;
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_reported_in_order() {
        let mut reported = Vec::new();
        run_all(3..50, |number| number * 2, |number, outcome| reported.push((number, outcome)));
        assert_eq!(reported, (3..50).map(|number| (number, number * 2)).collect::<Vec<_>>());
    }
}
