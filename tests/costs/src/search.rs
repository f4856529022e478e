//! Climbs towards the highest ratios of one method.
//!
//! The search keeps the best candidate for each ratio, and tries mutations of those. Accepted and rejected requests
//! compete separately. Otherwise a costly way to be rejected, which is easy to find, would end the search for costly
//! valid requests.
//!
//! Counting instructions is slow, so the search first climbs the other ratios. Requests that allocate much or have
//! many fields for their charge are then the starting points for the instructions.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;

use prost_reflect::MessageDescriptor;
use service::route::Route;

use crate::grammar::{Message, Random};
use crate::trial::{ALLOCATIONS, Bench, Candidate, Cost, Credentials, FIELDS, INSTRUCTIONS, RATIOS};

/// The number of trials without callgrind, for each field that the request of a method can contain.
const TRIALS_PER_FIELD: u64 = 12;

/// The instructions that the climb under callgrind may use, for each field.
const INSTRUCTIONS_PER_FIELD: u64 = 500_000;

/// The instructions that stand for the overhead of one trial under callgrind.
const TRIAL_INSTRUCTIONS: u64 = 500_000;

/// A candidate with a high ratio.
#[derive(Clone)]
pub(crate) struct Finding {
    pub ratio: f64,
    candidate: Candidate,
    cost: Cost,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Candidate { messages, credentials, is_reading } = &self.candidate;
        write!(f, "{:?}, credentials: {credentials:?}, is_reading: {is_reading}", self.cost)?;
        messages.iter().try_for_each(|(message, copies)| write!(f, "\n    {copies} of {message}"))
    }
}

/// The search of one method.
pub(crate) struct Search {
    route: &'static Route,
    input: MessageDescriptor,
    random: Random,
    /// The best candidates, by their index in [`RATIOS`] and by whether they were accepted.
    best: BTreeMap<(usize, bool), Finding>,
}

impl Search {
    pub(crate) fn new(route: &'static Route, input: MessageDescriptor, seed: u64) -> Search {
        Search { route, input, random: Random::new(seed), best: BTreeMap::new() }
    }

    /// Searches for a duration that depends on the size of the method's grammar and on `effort`.
    pub(crate) fn run(&mut self, bench: &mut Bench, effort: u64) -> Result<(), Box<dyn Error>> {
        let size = effort * (1 + field_count(&self.input, 3));
        for _ in 0..size * TRIALS_PER_FIELD {
            let index = 1 + self.random.below(RATIOS.len() - 1);
            let candidate = self.next_candidate(index);
            self.try_out(bench, &candidate, false)?;
        }
        for index in [ALLOCATIONS, FIELDS] {
            let candidate = self.highest(index).candidate.clone();
            self.try_out(bench, &candidate, true)?;
        }
        let mut left = size * INSTRUCTIONS_PER_FIELD;
        while left >= 4 * TRIAL_INSTRUCTIONS {
            let candidate = self.next_candidate(INSTRUCTIONS);
            left = left.saturating_sub(self.try_out(bench, &candidate, true)? + TRIAL_INSTRUCTIONS);
        }
        Ok(())
    }

    /// Runs a trial, and keeps the candidate for the ratios in which it is the best. Returns its instructions.
    fn try_out(
        &mut self,
        bench: &mut Bench,
        candidate: &Candidate,
        counts_instructions: bool,
    ) -> Result<u64, Box<dyn Error>> {
        let cost = bench.run(self.route, candidate, counts_instructions)?;
        for index in if counts_instructions { 0..1 } else { 1..RATIOS.len() } {
            let (key, ratio) = ((index, cost.is_accepted), (RATIOS[index].of)(&cost));
            if self.best.get(&key).is_none_or(|best| ratio > best.ratio) {
                self.best.insert(key, Finding { ratio, candidate: candidate.clone(), cost });
            }
        }
        Ok(cost.instructions)
    }

    /// Returns the highest finding for the ratio at `index` of [`RATIOS`]. The search must have run.
    pub(crate) fn highest(&self, index: usize) -> &Finding {
        let findings = self.best.range((index, false)..=(index, true)).map(|(_, finding)| finding);
        findings.max_by(|a, b| a.ratio.total_cmp(&b.ratio)).expect("every search has a trial")
    }

    /// Returns a mutation of a best candidate for the ratio at `index`, or sometimes of a new candidate.
    fn next_candidate(&mut self, index: usize) -> Candidate {
        let Search { input, random, best, .. } = self;
        let parent = best.get(&(index, !random.one_in(3))).filter(|_| !random.one_in(5));
        let mut candidate = parent.map_or_else(
            || Candidate {
                messages: vec![(Message::new(input.clone(), random), random.pick(&[1, 1, 8]))],
                credentials: random.pick(&Credentials::CHOICES),
                is_reading: !random.one_in(4),
            },
            |parent| parent.candidate.clone(),
        );
        for _ in 0..=random.below(3) {
            let at = random.below(candidate.messages.len());
            match random.below(16) {
                0 => candidate.credentials = random.pick(&Credentials::CHOICES),
                1 => candidate.is_reading ^= true,
                2 | 3 => candidate.messages[at].1 = random.pick(&[1, 4, 16]),
                4 => {
                    candidate.messages.truncate(1);
                    candidate.messages.push((Message::new(input.clone(), random), random.pick(&[1, 16])));
                }
                _ => candidate.messages[at].0.mutate(random),
            }
        }
        candidate
    }
}

/// Returns the number of fields of a message, and of the messages in it down to `depth`.
fn field_count(descriptor: &MessageDescriptor, depth: usize) -> u64 {
    let inner_count = |inner: &MessageDescriptor| if depth > 1 { field_count(inner, depth - 1) } else { 0 };
    descriptor.fields().map(|field| 1 + field.kind().as_message().map_or(0, inner_count)).sum()
}
