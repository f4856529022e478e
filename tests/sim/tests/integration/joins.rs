//! Runs the first seeds in which hosts join by themselves.

use std::collections::BTreeSet;

use sim::joins::{self, Situation};
use sim::trace::Trace;

#[test]
fn joins_end_after_faults_and_remove_no_voter_that_is_heard() {
    use Situation::*;
    let run =
        |seed| joins::run(seed, &mut Trace::default()).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    let situations: BTreeSet<Situation> = (0..8).flat_map(run).collect();
    assert_eq!(situations, [Promoted, Replaced, Yielded, Conflict, Repaired].into());
}
