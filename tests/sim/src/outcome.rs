//! The outcome of a single test case, and summaries of many cases.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::trace::abbreviate;
use crate::world::RunError;

/// The result of running one test case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All checks passed.
    Passed,
    /// The process detected a fault, and exited or failed to start with this error message.
    Detected(String),
    /// Data was lost or wrong because of a fault that a single member cannot detect. See "Undetectable
    /// faults" in `docs/internals/testing/simulator.md`.
    Undetectable,
    /// An invariant was violated, or the code panicked.
    Failed(String),
}

impl Outcome {
    /// Runs a case and classifies its result. A panic, whether in the server code or in the simulator, counts
    /// as a failure.
    pub fn run(case: impl FnOnce() -> Result<(), RunError>) -> Outcome {
        match catch_unwind(AssertUnwindSafe(case)) {
            Ok(Ok(())) => Outcome::Passed,
            Ok(Err(RunError::Violation(message))) => Outcome::Failed(abbreviate(&message)),
            Ok(Err(detected)) => Outcome::Detected(abbreviate(&detected.to_string())),
            Err(panic) => {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text =
                    text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("(the panic has no message)");
                Outcome::Failed(abbreviate(&format!("panicked: {text}")))
            }
        }
    }

    /// Runs a case in which the process has no reason to exit with an error or to fail to start. Unlike
    /// [`Outcome::run`], this treats such an error as a failure.
    pub fn run_strict(case: impl FnOnce() -> Result<(), RunError>) -> Outcome {
        match Outcome::run(case) {
            Outcome::Detected(message) => Outcome::Failed(message),
            other => other,
        }
    }

    /// Converts the outcome of a case without injected corruption to a `Result`.
    ///
    /// # Errors
    ///
    /// Returns the message of a detected fault or of a failure.
    ///
    /// # Panics
    ///
    /// Panics if the outcome is [`Outcome::Undetectable`].
    pub fn into_result(self) -> Result<(), String> {
        match self {
            Outcome::Passed => Ok(()),
            Outcome::Detected(message) | Outcome::Failed(message) => Err(message),
            Outcome::Undetectable => {
                unreachable!("an undetectable fault was reported, but no corruption was injected")
            }
        }
    }
}

/// The outcomes of all cases of one fault scenario. It is printed as one line of the report.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The name of the scenario.
    pub name: &'static str,
    /// The number of cases that were run.
    pub cases: u64,
    /// The number of cases in which the process detected the fault and reported an error.
    pub detected: u64,
    /// The number of cases in which the fault was undetectable.
    pub undetectable: u64,
    /// One message for each failed case, starting with the parameters needed to reproduce it.
    pub failures: Vec<String>,
}

impl Summary {
    /// Creates an empty summary for the scenario `name`.
    pub fn new(name: &'static str) -> Summary {
        Summary { name, ..Summary::default() }
    }

    /// Adds the cases of another summary of the same scenario.
    pub fn merge(&mut self, other: Summary) {
        self.cases += other.cases;
        self.detected += other.detected;
        self.undetectable += other.undetectable;
        self.failures.extend(other.failures);
    }

    /// Adds one outcome. `case` identifies the case in a failure message.
    pub fn add(&mut self, case: impl fmt::Display, outcome: Outcome) {
        self.cases += 1;
        match outcome {
            Outcome::Passed => {}
            Outcome::Detected(_) => self.detected += 1,
            Outcome::Undetectable => self.undetectable += 1,
            Outcome::Failed(message) => self.failures.push(format!("{case}: {message}")),
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary { name, cases, detected, undetectable, failures } = self;
        write!(f, "{name:52} {cases:6} cases, {detected:5} detected, {undetectable:3} undetectable, ")?;
        write!(f, "{} failed", failures.len())
    }
}
