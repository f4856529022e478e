//! The `scaling` part: how the rate of writes grows with the threads of each member.
//!
//! Three members with mutual TLS get the load of the `updates` part, with two sizes of objects. Each number of threads is
//! measured twice: on the host's own CPUs, and on [imitated slow cores](super::slow_cores), of which even a small host has
//! enough. etcd does not take part, because the work of a Go program does not stay on one thread.

use std::error::Error;

use kontiki_tests::harness::scratch::Scratch;

use crate::streams::{Pace, UpdatePlan, Updates};

use super::cluster;
use super::contender::Contender;
use super::results::Results;
use super::scenario::{Options, Outcome, measure_usage};
use super::slow_cores::{NO_SLOW_CORES, SlowCores};
use super::updates::PLAN;

/// The numbers of threads, each with the value of `--kontiki-threads` that results in it. The peer thread counts, although
/// the flag does not include it.
const THREADS: [(usize, usize); 4] = [(1, 1), (2, 2), (4, 3), (8, 7)];

/// The sizes of the objects in bytes, each with its name.
const SIZES: [(&str, usize); 2] = [("4 KiB", 4096), ("256 bytes", 256)];

const MEMBERS: usize = 3;

/// The CPUs on which the members run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cores {
    Slow,
    Real,
}

/// Runs one round of the selected scenarios.
pub(super) fn run_scaling(
    contender: &Contender,
    options: &Options,
    _round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    for (cores_name, cores) in [("slow cores", Cores::Slow), ("real cores", Cores::Real)] {
        for (size_name, value_len) in SIZES {
            for (threads, flag) in THREADS {
                let name = format!("{cores_name}: compare-and-swap {size_name}, threads: {threads}");
                if options.is_selected(&name) {
                    let contender =
                        contender.with_flag(&contender.binary.name, &format!("--kontiki-threads={flag}"));
                    let plan = UpdatePlan { value_len, ..PLAN };
                    results.add_outcome(&name, saturate(&contender, &plan, cores, options)?);
                }
            }
        }
    }
    Ok(())
}

fn saturate(
    contender: &Contender,
    plan: &UpdatePlan,
    cores: Cores,
    options: &Options,
) -> Result<Outcome, Box<dyn Error>> {
    // The groups are declared before the cluster, because they can be removed only after its threads have ended.
    let mut slow_cores = match cores {
        Cores::Slow if let Ok(slow_cores) = SlowCores::create() => Some(slow_cores),
        Cores::Slow => return Ok(Err(NO_SLOW_CORES)),
        Cores::Real => None,
    };
    let scratch = Scratch::new(&contender.binary.name)?;
    let (mut cluster, leader) = cluster::start_with_tls(contender, scratch.path(), MEMBERS)?;
    let processes = cluster::processes(&mut cluster);
    let mut updates = Updates::open(&leader, plan)?;
    // The first warm-up makes the members start their blocking threads, and the second lets the limited rate settle.
    for _ in 0..2 {
        updates.run(Pace::Saturate, options.duration / 2)?;
        slow_cores.iter_mut().try_for_each(|slow_cores| slow_cores.limit_threads(&processes))?;
    }
    Ok(measure_usage(&processes, "the updates", || updates.run(Pace::Saturate, options.duration))?)
}
