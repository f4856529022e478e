//! Three members, whose leader's disk takes six writes a second from some moment on: what its clients notice.

use std::error::Error;
use std::thread;

use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::process::cluster::disk::Disk;
use load::{Method, Plan, Summary, run};

use super::cluster;
use super::contender::Contender;
use super::results::{Results, Sample};
use super::scenario::Options;

const WRITES_PER_SECOND: u32 = 6;

/// What is offered in a second: first gets beside more puts than the disk takes, then as many puts as keep two cores busy.
const FEW_PUTS_RATE: f64 = 100.0;
const PUT_RATE: f64 = 9_000.0;
const GET_RATE: f64 = 500.0;

/// Few: the disk is a small one.
const KEYS: u64 = 10_000;

/// What reports call both.
pub(super) const SLOW_PUTS: &str = "3 members: put at 9000/s, the leader's disk slow";
pub(super) const SLOW_GETS: &str = "3 members: get at 500/s beside 100 puts/s, the leader's disk slow";

/// One cluster's life. It takes root to make a disk slow.
pub fn run_slow(
    contender: &Contender,
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let options = Options { keys: KEYS, ..options.clone() };
    let scratch = Scratch::new("slow")?;
    // Where the first member has its data.
    let Some(disk) = Disk::mount(&scratch.path().join("m0")).ok().filter(Disk::can_slow) else {
        results.take(SLOW_PUTS, Err("needs root, loop devices, and control groups that limit writes"));
        return Ok(());
    };
    let mut cluster = cluster::start(contender, &scratch)?;
    match cluster.wait_leader()? {
        0 => {}
        leader => cluster.move_leader(leader, 0)?,
    }
    let target = cluster.clients()[0].into();
    run(&target, &options.filling())?;
    let leader = cluster.members()[0].process().ok_or("the leader has ended")?.id();
    disk.slow(leader, WRITES_PER_SECOND)?;
    let gets = Plan { workload: options.workload(Method::Get), ..options.steady(GET_RATE, 1) };
    let (few, gets) = thread::scope(|scope| {
        let gets = scope.spawn(|| run(&target, &gets));
        (run(&target, &options.steady(FEW_PUTS_RATE, 2)), gets.join().expect("it only asks"))
    });
    let puts = few.and_then(|_| run(&target, &options.steady(PUT_RATE, 3)));
    disk.slow(leader, 0)?;
    for (name, summary) in [(SLOW_PUTS, puts?), (SLOW_GETS, gets?)] {
        match summary {
            Summary { kept_up: true, failures: 0, .. } => {
                results.add(name, Sample::default().timed(&summary))
            }
            _ => results.take(name, Err("it does not keep up")),
        }
    }
    Ok(())
}
