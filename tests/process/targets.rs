//! Timing targets: the one place where a check compares a latency or an elapsed time with a limit.
//!
//! Timings depend on the machine and on its other load, so a missed target must not fail an ordinary run. A
//! check reports each measurement to [`Targets`], which prints it next to its target and remembers the
//! misses. The `process` program turns them into a failure only with `--benchmark`.

use std::fmt::Debug;

use super::{Failure, ensure};

/// The timing targets that a check has missed so far.
#[derive(Debug, Default)]
pub struct Targets {
    missed: Vec<String>,
}

impl Targets {
    /// Prints the figure called `name` next to its target, and records a miss if it is above the target.
    ///
    /// Returns whether the target was met, so that the caller can print further diagnostics.
    pub fn at_most<T: PartialOrd + Debug>(&mut self, name: &str, measured: T, target: T) -> bool {
        let is_met = measured <= target;
        let figure = format!("{name}: {measured:.2?} (target: at most {target:.2?})");
        println!("target {}: {figure}", if is_met { "met" } else { "missed" });
        if !is_met {
            self.missed.push(figure);
        }
        is_met
    }

    /// Requires that every target was met.
    ///
    /// # Errors
    ///
    /// Fails with a list of the missed targets.
    pub fn enforce(&self) -> Result<(), Failure> {
        ensure(self.missed.is_empty(), || format!("missed timing targets: {}", self.missed.join("; ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_figures_above_their_target_fail_enforcement() {
        let mut targets = Targets::default();
        assert!(targets.at_most("below", 1, 2));
        assert!(targets.at_most("equal", 2, 2));
        assert!(targets.enforce().is_ok());

        assert!(!targets.at_most("above", 3, 2));
        let message = targets.enforce().unwrap_err().to_string();
        assert!(message.ends_with("missed timing targets: above: 3 (target: at most 2)"), "{message}");
    }
}
