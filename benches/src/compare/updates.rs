//! The `updates` part: compare-and-swap of objects of the size that Kubernetes stores.
//!
//! Each scenario gets new servers. Rate, CPU time and bytes written are measured in a steady state: after a
//! warm-up in which the files reach their size, and with compactions running. Clients and peers use mutual TLS.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use kontiki_tests::harness::scratch::Scratch;

use crate::streams::{Pace, UpdatePlan, Updates};

use super::cluster;
use super::contender::Contender;
use super::restart::{anonymous_mb, sync_disks};
use super::results::Results;
use super::scenario::{OVERLOADED, Options, Outcome, measure_usage};
use super::volume::{NO_VOLUME, Volume};

/// The names of the four measurements in reports.
pub(super) const UPDATES: &str = "compare-and-swap 4 KiB 70x4";
pub(crate) const CLUSTER_UPDATES: &str = "3 members: compare-and-swap 4 KiB 70x4";
pub(crate) const VOLUME_UPDATES: &str = "compare-and-swap 4 KiB 70x4, 500 IOPS";
const UPDATE_MEMORY: &str = "anonymous memory after 40 s of compare-and-swap at 4000/s";

/// The limit of a small cloud volume. With several thousand, a small host would limit etcd before the volume does.
const VOLUME_IOPS: u32 = 500;

/// Compactions are frequent, so that a measurement of a few seconds contains several.
pub(crate) const PLAN: UpdatePlan = UpdatePlan {
    prefix: "/registry/pods/default/",
    objects: 2_800,
    value_len: 4096,
    connections: 70,
    streams: 4,
    watch: false,
    compaction_interval: Some(Duration::from_secs(1)),
};

const MEMORY_DURATION: Duration = Duration::from_secs(40);
/// The latency limit only detects a server that cannot sustain the rate.
const MEMORY_PACE: Pace = Pace::Fixed { rate: 4_000.0, p99_max: Duration::from_secs(5) };
/// The default of kube-apiserver. No revision is discarded before the memory is measured.
const MEMORY_COMPACTION_INTERVAL: Duration = Duration::from_secs(300);

/// Runs one round of the selected scenarios. Memory varies little, so it is measured only in the first round.
pub(super) fn run_updates(
    contender: &Contender,
    options: &Options,
    round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    for (name, members) in [(UPDATES, 1), (CLUSTER_UPDATES, 3)] {
        if options.is_selected(name) {
            let scratch = Scratch::new(&contender.binary.name)?;
            results.add_outcome(name, saturate(contender, scratch.path(), members, options)?);
        }
    }
    if options.is_selected(VOLUME_UPDATES) {
        let scratch = Scratch::new("volume")?;
        let dir = scratch.path().join("mount");
        match Volume::mount(&dir) {
            Ok(volume) => {
                volume.limit(Some(VOLUME_IOPS));
                results.add_outcome(VOLUME_UPDATES, saturate(contender, &dir, 1, options)?);
            }
            Err(_) => results.add_outcome(VOLUME_UPDATES, Err(NO_VOLUME)),
        }
    }
    if round == 1 && options.is_selected(UPDATE_MEMORY) {
        let running = contender.start()?;
        let plan = UpdatePlan { compaction_interval: Some(MEMORY_COMPACTION_INTERVAL), ..PLAN };
        let mut updates = Updates::open(&running.target(), &plan)?;
        if updates.run(MEMORY_PACE, MEMORY_DURATION)?.kept_up {
            results.add_value(UPDATE_MEMORY, "MB", anonymous_mb(running.server.id())?);
        } else {
            results.add_outcome(UPDATE_MEMORY, Err(OVERLOADED));
        }
    }
    Ok(())
}

/// Starts `members` in `dir`, and measures the highest rate of updates.
fn saturate(
    contender: &Contender,
    dir: &Path,
    members: usize,
    options: &Options,
) -> Result<Outcome, Box<dyn Error>> {
    let (mut cluster, leader) = cluster::start_with_tls(contender, dir, members)?;
    let mut updates = Updates::open(&leader, &PLAN)?;
    updates.run(Pace::Saturate, options.duration)?;
    // Writes that are still in the page cache count towards the period in which they were made.
    sync_disks()?;
    let run = || {
        let summary = updates.run(Pace::Saturate, options.duration)?;
        sync_disks().map(|()| summary)
    };
    Ok(measure_usage(&cluster::processes(&mut cluster), "the updates", run)?)
}
