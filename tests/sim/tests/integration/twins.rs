//! A few runs of the twin scenario. `cargo xtask sim --twins` runs many more.

use sim::links::twins;
use sim::trace::Trace;

#[test]
fn twin_runs_pass_and_are_deterministic() {
    for seed in 0..4 {
        let [first, second] = [(); 2].map(|()| {
            let mut trace = Trace::default();
            assert_eq!(twins::run(seed, &mut trace), Ok(()), "seed {seed}");
            trace.hash()
        });
        assert_eq!(first, second, "seed {seed}");
    }
}
