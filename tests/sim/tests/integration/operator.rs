//! A few runs of the operator scenario. `cargo xtask sim --operator` runs many more.

use sim::operator::{self, Site};

#[test]
fn operator_runs_pass_and_are_deterministic() {
    for seed in 0..20 {
        let [first, second] = [(); 2].map(|()| {
            let mut site = Site::new(seed);
            let episodes = operator::run_in(&mut site).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            (episodes, site.trace.hash())
        });
        assert_eq!(first, second, "seed {seed}");
    }
}
