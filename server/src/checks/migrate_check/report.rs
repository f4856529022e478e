//! The result of a single check before a switch from etcd.

use std::fmt::Display;

/// How a check has ended, in ascending order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckStatus {
    /// The check has found no problem.
    Passed,
    /// The operator must decide whether the finding matters.
    Warning,
    /// The check could not be made.
    Unchecked,
    /// The member must not be switched.
    Failed,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckResult {
    /// The name of the check, in one or two words.
    pub subject: &'static str,
    /// How the check has ended.
    pub status: CheckStatus,
    /// The finding and its remedy. The text can include names and URLs from etcd's files.
    pub detail: String,
}

impl CheckResult {
    pub(super) fn passed(subject: &'static str, detail: impl Display) -> CheckResult {
        CheckResult { subject, status: CheckStatus::Passed, detail: detail.to_string() }
    }

    pub(super) fn warning(subject: &'static str, detail: impl Display) -> CheckResult {
        CheckResult { subject, status: CheckStatus::Warning, detail: detail.to_string() }
    }

    pub(super) fn unchecked(subject: &'static str, detail: impl Display) -> CheckResult {
        CheckResult { subject, status: CheckStatus::Unchecked, detail: detail.to_string() }
    }

    /// Creates the result of a check that has failed.
    pub fn failed(subject: &'static str, detail: impl Display) -> CheckResult {
        CheckResult { subject, status: CheckStatus::Failed, detail: detail.to_string() }
    }
}

/// A function that receives each result as soon as it is known.
pub type ReportCheck<'a> = &'a mut dyn FnMut(CheckResult);
