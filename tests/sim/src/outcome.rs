//! The outcome of a single test case, and summaries of many cases.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::trace::brief;
use crate::world::Stop;

/// The result of running one test case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All checks passed.
    Right,
    /// The process detected a fault, and exited or failed to start with this error message.
    Detected(String),
    /// Data was lost or wrong because of a fault that a single member cannot detect. See "Undetectable
    /// faults" in `docs/internals/testing/simulator.md`.
    Blind,
    /// An invariant was violated, or the code panicked.
    Wrong(String),
}

impl Outcome {
    /// Runs a case and classifies its result. A panic, whether in the server code or in the simulator, counts
    /// as a failure.
    pub fn of(case: impl FnOnce() -> Result<(), Stop>) -> Outcome {
        match catch_unwind(AssertUnwindSafe(case)) {
            Ok(Ok(())) => Outcome::Right,
            Ok(Err(Stop::Violation(what))) => Outcome::Wrong(brief(&what)),
            Ok(Err(detected)) => Outcome::Detected(brief(&detected.to_string())),
            Err(panic) => {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text =
                    text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("(the panic has no message)");
                Outcome::Wrong(brief(&format!("panicked: {text}")))
            }
        }
    }

    /// Runs a case in which the process has no reason to exit with an error or to fail to start. Unlike
    /// [`Outcome::run`], this treats such an error as a failure.
    pub fn of_sound(case: impl FnOnce() -> Result<(), Stop>) -> Outcome {
        match Outcome::of(case) {
            Outcome::Detected(what) => Outcome::Wrong(what),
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
            Outcome::Right => Ok(()),
            Outcome::Detected(what) | Outcome::Wrong(what) => Err(what),
            Outcome::Blind => {
                unreachable!("an undetectable fault was reported, but no corruption was injected")
            }
        }
    }
}

/// The outcomes of all cases of one fault scenario. It is printed as one line of the report.
#[derive(Clone, Debug, Default)]
pub struct Row {
    /// The name of the scenario.
    pub name: &'static str,
    /// The number of cases that were run.
    pub cases: u64,
    /// The number of cases in which the process detected the fault and reported an error.
    pub detected: u64,
    /// The number of cases in which the fault was undetectable.
    pub blind: u64,
    /// One message for each failed case, starting with the parameters needed to reproduce it.
    pub wrong: Vec<String>,
}

impl Row {
    /// Creates an empty summary for the scenario `name`.
    pub fn new(name: &'static str) -> Row {
        Row { name, ..Row::default() }
    }

    /// Adds the cases of another summary of the same scenario.
    pub fn merge(&mut self, other: Row) {
        self.cases += other.cases;
        self.detected += other.detected;
        self.blind += other.blind;
        self.wrong.extend(other.wrong);
    }

    /// Adds one outcome. `case` identifies the case in a failure message.
    pub fn add(&mut self, case: impl fmt::Display, outcome: Outcome) {
        self.cases += 1;
        match outcome {
            Outcome::Right => {}
            Outcome::Detected(_) => self.detected += 1,
            Outcome::Blind => self.blind += 1,
            Outcome::Wrong(what) => self.wrong.push(format!("{case}: {what}")),
        }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Row { name, cases, detected, blind, wrong } = self;
        write!(f, "{name:52} {cases:6} cases, {detected:5} detected, {blind:3} undetectable, ")?;
        write!(f, "{} failed", wrong.len())
    }
}
