//! Prints the results of a differential run and decides whether it has passed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::pair::Finding;
use super::rows::Rows;

/// The results of the hand-written cases.
#[derive(Debug, Default)]
pub struct CaseReport {
    cases: usize,
    covered: BTreeSet<&'static str>,
    findings: Vec<Finding>,
}

impl CaseReport {
    /// Adds the rows and findings of one case.
    pub(super) fn add(&mut self, rows: &'static [&'static str], findings: Vec<Finding>) {
        self.cases += 1;
        self.covered.extend(rows);
        self.findings.extend(findings);
    }

    /// Returns all findings, including the known differences.
    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }

    /// Prints the results and returns whether the run has passed.
    ///
    /// A run passes if all findings are known differences and all row IDs exist. If `complete` is set, every
    /// row in scope must also have been covered by a case.
    pub fn print(&self, rows: &Rows, complete: bool) -> bool {
        let (known, new): (Vec<_>, Vec<_>) =
            self.findings.iter().partition(|finding| rows.reason(&finding.rows).is_some());
        for finding in &new {
            println!("{finding}\n");
        }
        for finding in &known {
            let reason = rows.reason(&finding.rows).expect("the finding was classified as known above");
            println!("known difference: {} ({reason})", finding.rows.join(" "));
        }
        let missing = if complete { rows.without_case(&self.covered) } else { Vec::new() };
        for row in &missing {
            println!("row without a case: {} ({})", row.id, row.text);
        }
        let unknown = rows.unknown(&self.covered);
        for id in &unknown {
            println!("row missing from rows.toml: {id}");
        }
        println!(
            "cases: {} run, covering {} rows ({} in scope), {} new and {} known differences; rows out of \
             scope: {:?}",
            self.cases,
            self.covered.len() - unknown.len(),
            rows.in_scope(),
            new.len(),
            known.len(),
            rows.out_of_scope(),
        );
        new.is_empty() && missing.is_empty() && unknown.is_empty()
    }
}

/// The results of the generated calls.
#[derive(Debug)]
pub struct GeneratedReport {
    /// The seed, which reproduces the same calls.
    pub seed: u64,
    /// The number of calls in each category.
    pub kinds: BTreeMap<&'static str, usize>,
    /// The number of errors that the reference returned, by status code and message.
    pub errors: BTreeMap<String, usize>,
    /// The first difference, with the shortest sequence of calls that was found to reproduce it.
    pub difference: Option<(Finding, Vec<String>)>,
}

impl GeneratedReport {
    /// Prints the results and returns whether the servers agreed on every call.
    pub fn print(&self) -> bool {
        if let Some((finding, calls)) = &self.difference {
            println!("{finding}\nCalls that reproduce it on an empty store:");
            for call in calls {
                println!("  {call}");
            }
        }
        let total = self.kinds.values().sum::<usize>();
        println!("calls by category:");
        for (kind, count) in &self.kinds {
            println!("  {kind:20} {count:6}  {:5.1} %", *count as f64 * 100.0 / total as f64);
        }
        println!("errors returned by the reference:");
        for (text, count) in &self.errors {
            println!("  {count:6}  {text}");
        }
        let differences = usize::from(self.difference.is_some());
        println!(
            "generated: {total} calls to both servers with --seed {}, {differences} differences",
            self.seed
        );
        self.difference.is_none()
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "DIFFERENCE {} call {}", self.rows.join(" "), self.step)?;
        writeln!(f, "  {}", self.call)?;
        for line in self.difference.lines() {
            writeln!(f, "    {line}")?;
        }
        Ok(())
    }
}
