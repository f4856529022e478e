//! Runs every fuzz target on its corpus and on a fixed sequence of mutations. No input may cause a panic, use
//! more than a few seconds of CPU time, or exhaust the address space limit.
#![allow(clippy::disallowed_methods, reason = "the tests read the corpus from files")]

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};
use targets::mutate::{Random, mutate};
use targets::{TARGETS, Target, corpus};

/// The CPU time allowed for one input. It is not elapsed time, so a busy machine cannot fail the test.
const CPU_TIME_MAX: Duration = Duration::from_secs(3);

/// The address space limit of the test process. A decoder that allocates gigabytes because of a corrupt
/// length field exceeds it and aborts the test.
const ADDRESS_SPACE_BYTES_MAX: u64 = 3 << 30;

fn folder(target: &Target) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../corpus").join(target.name)
}

fn inputs(target: &Target) -> Vec<Vec<u8>> {
    let mut paths: Vec<PathBuf> =
        std::fs::read_dir(folder(target)).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths.iter().map(|path| std::fs::read(path).unwrap()).collect()
}

fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Runs `target` on one input. If it panics or is too slow, the failure message includes the input bytes.
fn run(target: &Target, input: &[u8], description: &str) {
    let start = thread_cpu_time();
    let outcome = std::panic::catch_unwind(|| (target.run)(input));
    assert!(outcome.is_ok(), "{} panicked on {description}: b\"{}\"", target.name, input.escape_ascii());
    let time = thread_cpu_time() - start;
    assert!(
        time < CPU_TIME_MAX,
        "{} used {time:?} of CPU time on {description}: b\"{}\"",
        target.name,
        input.escape_ascii()
    );
}

fn fuzz(name: &str) {
    let limit = Rlimit { current: Some(ADDRESS_SPACE_BYTES_MAX), ..getrlimit(Resource::As) };
    setrlimit(Resource::As, limit).unwrap();
    let target = TARGETS.iter().find(|target| target.name == name).unwrap();
    let inputs = inputs(target);
    for (n, input) in inputs.iter().enumerate() {
        run(target, input, &format!("corpus file {n}"));
    }
    let mut random = Random::new(1);
    for round in 0..target.rounds {
        let input = mutate(&inputs[random.below(inputs.len())], &inputs, &mut random);
        run(target, &input, &format!("mutation {round}"));
    }
}

macro_rules! fuzzed {
    ($($name:ident)*) => {
        $(
            #[test]
            fn $name() {
                fuzz(stringify!($name));
            }
        )*

        #[test]
        fn every_target_has_a_test() {
            let names = TARGETS.map(|target| target.name);
            assert_eq!(names, [$(stringify!($name)),*]);
        }
    };
}

fuzzed!(grpc hpack pb command wal index history meta peer etcd_wal);

#[test]
fn checked_in_corpus_matches_the_generated_seeds() {
    for target in &TARGETS {
        for (name, bytes) in corpus(target) {
            let found = std::fs::read(folder(target).join(&name)).unwrap_or_default();
            assert!(
                found == bytes,
                "corpus file {}/{name} is out of date; run `cargo run -p kontiki-fuzz-targets`",
                target.name
            );
        }
    }
}
