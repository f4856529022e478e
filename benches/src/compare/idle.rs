//! The `idle` part: the CPU time and memory of a server that receives no requests, first with an empty store
//! and then with many small keys.

use std::error::Error;
use std::io;
use std::thread;
use std::time::Duration;

use load::{Plan, Workload};

use super::contender::Contender;
use super::counters::Counters;
use super::restart::resident_mb;
use super::results::Results;
use super::scenario::Options;

/// The pause after startup, in which the server finishes its initialization.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The interval over which idle CPU time is measured.
const IDLE_TIME: Duration = Duration::from_secs(20);
/// The pause after the load. It is long because etcd releases memory slowly.
const PAUSE_AFTER_LOAD: Duration = Duration::from_secs(60);
/// With this prefix and 16 hexadecimal digits, a key has 24 bytes, similar to `/registry/leases/...`.
const PREFIX: &str = "objects/";
const VALUE_LEN: usize = 64;

/// A server has finished its background work when it uses less than [`SETTLED_CPU_PERCENT`] for one interval.
const SETTLE_INTERVAL: Duration = Duration::from_millis(300);
const SETTLE_INTERVALS_MAX: usize = 30;
const SETTLED_CPU_PERCENT: f64 = 3.0;

/// The names of the three measurements in reports.
const IDLE_CPU: &str = "idle CPU, empty store";
const IDLE_MEMORY: &str = "idle memory, empty store";
const LOADED_MEMORY: &str = "idle memory, 60 s after loading small keys";

/// Starts a server and runs one round. Both measurements of the empty store are always taken, whereas the
/// slow measurement of the filled store is taken only if it is selected.
pub(super) fn run_idle(
    contender: &Contender,
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let running = contender.start()?;
    let id = running.server.id();
    thread::sleep(SETTLE_TIME);
    results.add_value(IDLE_CPU, "% of a core", cpu_percent(&[id], IDLE_TIME)?);
    results.add_value(IDLE_MEMORY, "MB", resident_mb(id)?);
    if !options.is_selected(LOADED_MEMORY) {
        return Ok(());
    }

    let plan = options.fill_plan();
    let workload = Workload { prefix: PREFIX, value_len: VALUE_LEN, ..plan.workload };
    let summary = running.prepare(Plan { workload, ..plan })?()?;
    if summary.failures > 0 {
        return Err(format!("puts failed while loading the small keys: {:?}", summary.first_failure).into());
    }
    thread::sleep(PAUSE_AFTER_LOAD);
    results.add_value(LOADED_MEMORY, "MB", resident_mb(id)?);
    Ok(())
}

/// Waits for `duration`, and returns the percentage of one core that `processes` have used in that time.
pub(super) fn cpu_percent(processes: &[u32], duration: Duration) -> io::Result<f64> {
    let before = Counters::read(processes)?;
    thread::sleep(duration);
    let usage = Counters::read(processes)?.since(&before);
    Ok(usage.cpu_us / duration.as_micros() as f64 * 100.0)
}

/// Waits until `processes` have done the work that earlier requests have caused, so that a measurement does not include
/// it.
pub(super) fn settle(processes: &[u32]) -> io::Result<()> {
    for _ in 0..SETTLE_INTERVALS_MAX {
        if cpu_percent(processes, SETTLE_INTERVAL)? < SETTLED_CPU_PERCENT * processes.len() as f64 {
            break;
        }
    }
    Ok(())
}
