//! Runs generated calls and, if the servers differ, shrinks the sequence to a short reproduction.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::harness::server::StartError;

use super::call::{Call, Outcome};
use super::generate::Generator;
use super::pair::{Finding, Pair, Servers};
use super::report::GeneratedReport;
use super::terse::terse;

/// Time limit for shrinking, which starts two new servers per attempt. After it, the shortest sequence found
/// so far is reported.
const SHRINK_TIME_LIMIT: Duration = Duration::from_secs(90);

/// Sends `cases` calls generated from `seed` to both servers. Stops at the first difference and shrinks it.
///
/// # Errors
///
/// Fails if a server does not start.
pub fn run_generated(servers: &Servers, seed: u64, cases: usize) -> Result<GeneratedReport, StartError> {
    let mut pair = Pair::start(servers, &[])?;
    let mut generator = Generator::new(seed);
    let mut report =
        GeneratedReport { seed, kinds: BTreeMap::new(), errors: BTreeMap::new(), difference: None };
    let mut calls = Vec::new();
    for _ in 0..cases {
        let (kind, call) = generator.call();
        *report.kinds.entry(kind.name()).or_default() += 1;
        let outcome = pair.call(call.clone());
        generator.observe(&call, &outcome);
        if let Outcome::Error(status) = &outcome {
            *report.errors.entry(format!("{} {}", status.code, status.message)).or_default() += 1;
        }
        calls.push(call);
        if !pair.is_clean() {
            pair.restart_exited();
        }
        let findings = pair.take_findings();
        if let Some(finding) = findings.into_iter().reduce(Finding::and) {
            drop(pair);
            println!("difference at call {} of seed {seed}; shrinking the sequence: {finding}", calls.len());
            let (finding, calls) = shrink(servers, finding, calls)?;
            report.difference = Some((finding, calls.iter().map(terse).collect()));
            break;
        }
    }
    Ok(report)
}

fn shrink(servers: &Servers, finding: Finding, calls: Vec<Call>) -> Result<(Finding, Vec<Call>), StartError> {
    let deadline = Instant::now() + SHRINK_TIME_LIMIT;
    reduce(finding, calls, |candidate| {
        if Instant::now() > deadline { Ok(ReplayResult::GiveUp) } else { replay(servers, candidate) }
    })
}

/// The result of replaying a shorter sequence.
enum ReplayResult<F> {
    /// The sequence still fails. The fields are the failure and the number of items needed to reach it.
    Fails(F, usize),
    Passes,
    GiveUp,
}

/// Removes ever smaller chunks of `items` for as long as the failure persists (delta debugging, Zeller 1999).
fn reduce<F, T: Clone, E>(
    mut failure: F,
    mut items: Vec<T>,
    mut attempt: impl FnMut(&[T]) -> Result<ReplayResult<F>, E>,
) -> Result<(F, Vec<T>), E> {
    // Try short suffixes first. They are often sufficient and are quick to replay.
    let mut tail = 1;
    while tail < items.len() {
        let suffix = &items[items.len() - tail..];
        match attempt(suffix)? {
            ReplayResult::Fails(found, length) => {
                failure = found;
                items = suffix[..length].to_vec();
                break;
            }
            ReplayResult::Passes => tail *= 2,
            ReplayResult::GiveUp => return Ok((failure, items)),
        }
    }
    let mut chunk = items.len() / 2;
    while chunk > 0 {
        let mut start = 0;
        while start < items.len() {
            let end = (start + chunk).min(items.len());
            let mut candidate = [&items[..start], &items[end..]].concat();
            match attempt(&candidate)? {
                ReplayResult::Fails(found, length) => {
                    failure = found;
                    candidate.truncate(length);
                    items = candidate;
                }
                ReplayResult::Passes => start += chunk,
                ReplayResult::GiveUp => return Ok((failure, items)),
            }
        }
        chunk /= 2;
    }
    Ok((failure, items))
}

/// Sends `calls` to two new servers and stops at the first difference.
fn replay(servers: &Servers, calls: &[Call]) -> Result<ReplayResult<Finding>, StartError> {
    let mut pair = Pair::start(servers, &[])?;
    for (index, call) in calls.iter().enumerate() {
        pair.call(call.clone());
        if let Some(finding) = pair.take_findings().into_iter().next() {
            return Ok(ReplayResult::Fails(finding, index + 1));
        }
    }
    Ok(ReplayResult::Passes)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    #[test]
    fn reduce_keeps_exactly_the_items_that_cause_the_failure() {
        let check = |needed: &[u32]| {
            let result = reduce((), (0..100).collect(), |candidate| {
                let last = needed.last().expect("at least one item is needed");
                let fails = needed.iter().all(|item| candidate.contains(item));
                let length = candidate.iter().position(|item| item == last).map_or(0, |at| at + 1);
                Ok::<_, Infallible>(if fails {
                    ReplayResult::Fails((), length)
                } else {
                    ReplayResult::Passes
                })
            });
            assert_eq!(result, Ok(((), needed.to_vec())));
        };
        check(&[0]);
        check(&[99]);
        check(&[3, 50, 51, 98]);
    }
}
