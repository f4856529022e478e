//! The checks behind `/livez` and `/readyz`. Every selected check runs, even after one has failed, and each
//! result is reported.

use engine::request::AlarmKind;
use net::gocompat::query;

use super::endpoints::{Probe, Response};

/// One check of `/livez` or `/readyz`. The variants are in the order in which they run; etcd runs them in
/// random order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    DataCorruption,
    /// The `serializable_read` of `/livez`. It passes on a member that refuses reads, which a restart would not help.
    Responsive,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const LIVEZ: &[Check] = &[Check::Responsive];
const READYZ: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

/// The reason why a check has failed. The response shows the text, which is etcd's.
#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("alarm activated: CORRUPT")]
    Corrupt,
    #[error("not supported for learner")]
    Learner,
    #[error("{0}")]
    Read(String),
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::Responsive | Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    /// Runs a synchronous check.
    fn run(self, probe: &impl Probe) -> Result<(), CheckError> {
        match self {
            Check::DataCorruption if probe.alarms().contains(&AlarmKind::Corrupt) => Err(CheckError::Corrupt),
            Check::NonLearner if probe.is_learner() => Err(CheckError::Learner),
            Check::DataCorruption | Check::NonLearner => Ok(()),
            Check::SerializableRead if let Some(error) = probe.read_refusal() => {
                Err(CheckError::Read(error.to_string()))
            }
            Check::Responsive | Check::SerializableRead => {
                probe.serializable_read().map_err(|error| CheckError::Read(error.to_string()))
            }
            Check::LinearizableRead => {
                unreachable!("the linearizable read check is asynchronous and is completed by the caller")
            }
        }
    }
}

/// The checks that a request path selects. `kind` is `livez` or `readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Checks {
    kind: &'static str,
    selection: Selection,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Selection {
    /// All checks in the list, except those named by an `exclude` query parameter.
    All(&'static [Check]),
    /// A single check, as in `/readyz/non_learner`.
    One(Check),
}

impl Checks {
    /// Returns the checks that `path` selects, or `None` if it is not a health check path.
    pub(super) fn find(path: &str) -> Option<Checks> {
        let (kind, name) = match path.strip_prefix('/')?.split_once('/') {
            Some((kind, name)) => (kind, Some(name)),
            None => (&path[1..], None),
        };
        let (kind, list) = match kind {
            "livez" => ("livez", LIVEZ),
            "readyz" => ("readyz", READYZ),
            _ => return None,
        };
        let selection = match name {
            None => Selection::All(list),
            Some(name) => Selection::One(list.iter().copied().find(|check| check.name() == name)?),
        };
        Some(Checks { kind, selection })
    }

    /// Runs all selected checks except the linearizable read.
    pub(super) fn run(self, query: &str, probe: &impl Probe) -> ChecksOutcome {
        let checks: Vec<Check> = match self.selection {
            Selection::All(list) => {
                list.iter().copied().filter(|check| !is_excluded(*check, query)).collect()
            }
            Selection::One(check) => vec![check],
        };
        let verbose = query::values(query, "verbose").next().is_some();
        match checks.iter().position(|check| *check == Check::LinearizableRead) {
            None => ChecksOutcome::Done(Report::run(self.kind, &checks, probe).response(verbose)),
            Some(at) => {
                let before = Report::run(self.kind, &checks[..at], probe);
                let after = Report::run(self.kind, &checks[at + 1..], probe);
                ChecksOutcome::NeedsRead(PendingChecks { before, after, verbose })
            }
        }
    }
}

fn is_excluded(check: Check, query: &str) -> bool {
    query::values(query, "exclude").any(|excluded| excluded == check.name())
}

/// The result of [`Checks::run`].
pub(super) enum ChecksOutcome {
    /// All selected checks have run.
    Done(Response),
    /// The caller must perform a linearizable read to complete the checks.
    NeedsRead(PendingChecks),
}

/// The results of the checks before and after the linearizable read, which is still pending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PendingChecks {
    before: Report,
    after: Report,
    verbose: bool,
}

impl PendingChecks {
    /// Builds the response from the stored results and the result of the linearizable read, whose error is the
    /// text to show.
    pub(super) fn resume(self, read: Result<(), String>, probe: &impl Probe) -> Response {
        let PendingChecks { before: mut report, after, verbose } = self;
        report.add(Check::LinearizableRead, read.map_err(CheckError::Read), probe);
        report.lines.push_str(&after.lines);
        report.failed |= after.failed;
        report.response(verbose)
    }
}

/// The results of a sequence of checks, one line for each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Report {
    kind: &'static str,
    lines: String,
    failed: bool,
}

impl Report {
    fn run(kind: &'static str, checks: &[Check], probe: &impl Probe) -> Report {
        let mut report = Report { kind, ..Report::default() };
        for check in checks {
            report.add(*check, check.run(probe), probe);
        }
        report
    }

    fn add(&mut self, check: Check, outcome: Result<(), CheckError>, probe: &impl Probe) {
        let name = check.name();
        probe.on_checked(self.kind, name, outcome.is_ok());
        match outcome {
            Ok(()) => self.lines.push_str(&format!("[+]{name} ok\n")),
            Err(error) => {
                self.failed = true;
                self.lines.push_str(&format!("[-]{name} failed: {error}\n"));
            }
        }
    }

    fn response(self, verbose: bool) -> Response {
        if self.failed {
            return Response::text(503, &self.lines);
        }
        let lines = if verbose { self.lines } else { String::new() };
        Response::text(200, &format!("{lines}ok"))
    }
}
