//! The `slow-disk` part: what clients of a three-member cluster observe when the leader's disk is suddenly
//! throttled to six writes per second.

use std::error::Error;
use std::thread;

use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::scratch::Scratch;
use load::{Method, Plan, Summary, run};

use super::cluster;
use super::contender::Contender;
use super::results::{Results, Sample};
use super::scenario::{OVERLOADED, Options};

const WRITES_PER_SECOND: u32 = 6;

/// The request rates per second. The first phase sends gets together with a few puts, which are still more
/// than the disk can write. The second phase sends enough puts to keep two CPUs busy.
const FEW_PUTS_RATE: f64 = 100.0;
const PUT_RATE: f64 = 9_000.0;
const GET_RATE: f64 = 500.0;

/// The store is small because it must fit on a small loop device.
const KEYS: u64 = 10_000;

/// The names of the two scenarios in reports.
pub(super) const SLOW_PUTS: &str = "3 members: put at 9000/s, slow leader disk";
pub(super) const SLOW_GETS: &str = "3 members: get at 500/s with 100 puts/s, slow leader disk";

/// Starts a cluster and runs one round. Throttling the disk requires root.
pub(super) fn run_slow_disk(
    contender: &Contender,
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let options = Options { keys: KEYS, ..options.clone() };
    let scratch = Scratch::new("slow")?;
    // `m0` is the data directory of the first member, which is made the leader below.
    let Some(disk) = Disk::mount(&scratch.path().join("m0")).ok().filter(Disk::can_slow) else {
        results.add_outcome(
            SLOW_PUTS,
            Err("throttling a disk requires root, loop devices and cgroup I/O limits"),
        );
        return Ok(());
    };
    let mut cluster = cluster::start(contender, &scratch, 3)?;
    match cluster.wait_leader()? {
        0 => {}
        leader => cluster.move_leader(leader, 0)?,
    }
    let target = cluster.clients()[0].into();
    run(&target, &options.fill_plan())?;
    let leader =
        cluster.members()[0].process().ok_or("the leader exited before its disk was throttled")?.id();
    disk.slow(leader, WRITES_PER_SECOND)?;
    let gets = Plan { workload: options.workload(Method::Get), ..options.constant_rate_plan(GET_RATE, 1) };
    let (first_phase, gets) = thread::scope(|scope| {
        let gets = scope.spawn(|| run(&target, &gets));
        (
            run(&target, &options.constant_rate_plan(FEW_PUTS_RATE, 2)),
            gets.join().expect("the thread that sends gets does not panic"),
        )
    });
    let puts = first_phase.and_then(|_| run(&target, &options.constant_rate_plan(PUT_RATE, 3)));
    disk.slow(leader, 0)?;
    for (name, summary) in [(SLOW_PUTS, puts?), (SLOW_GETS, gets?)] {
        match summary {
            Summary { kept_up: true, failures: 0, .. } => {
                results.add(name, Sample::default().with_timing(&summary))
            }
            _ => results.add_outcome(name, Err(OVERLOADED)),
        }
    }
    Ok(())
}
