//! The `stalls` part: whether long waits for the disk come from a server or from the host.
//!
//! A [`PlainWriter`] runs alone, and then beside three members of each server, which share its disk and serve a
//! [`FixedLoad`] with a compaction each minute. If its slow syncs are as frequent when it is alone, no server causes them.
//! The counts are sums over the rounds.

use std::error::Error;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::scratch::Scratch;

use super::cluster;
use super::contender::Contender;
use super::fixed_load::{FixedLoad, compact_and_wait};
use super::plain_writer::PlainWriter;
use super::results::Results;
use super::scenario::Options;

/// The name in reports of the column in which no server runs.
const ALONE: &str = "no server";
/// Updates per second, and gets per second.
const RATE: f64 = 500.0;
const COMPACTION_INTERVAL: Duration = Duration::from_secs(60);
/// The syncs that take at least these times are counted.
const THRESHOLDS_MS: [u64; 4] = [20, 50, 100, 200];

/// Runs all rounds. In each, the writer runs once alone and once beside each contender.
pub(super) fn run_stalls(
    contenders: &[&Contender],
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let neighbours = [None].into_iter().chain(contenders.iter().copied().map(Some));
    let mut columns: Vec<_> = neighbours.map(|neighbour| (neighbour, Vec::new())).collect();
    let name = |neighbour: Option<&Contender>| neighbour.map_or(ALONE, |it| &it.binary.name).to_owned();
    for round in 1..=options.rounds {
        for (neighbour, syncs) in &mut columns {
            results.begin_round(round, &name(*neighbour));
            let times = match neighbour {
                Some(contender) => sync_beside(contender, options, results)?,
                None => sync_for(options.sustain)?,
            };
            results.add_value("longest sync of a round", "ms", longest_ms(&times));
            syncs.extend(times);
        }
    }
    for (neighbour, syncs) in columns {
        results.begin_round(options.rounds, &name(neighbour));
        results.add_value("syncs in all rounds", "count", syncs.len() as f64);
        for ms in THRESHOLDS_MS {
            let count = syncs.iter().filter(|time| **time >= Duration::from_millis(ms)).count();
            results.add_value(&format!("syncs of {ms} ms or more"), "count", count as f64);
        }
    }
    Ok(())
}

/// Runs the writer beside a loaded cluster, records the latencies of the cluster, and returns the times of the syncs.
fn sync_beside(
    contender: &Contender,
    options: &Options,
    results: &mut Results,
) -> Result<Vec<Duration>, Box<dyn Error>> {
    let scratch = Scratch::new(&contender.binary.name)?;
    let mut cluster = cluster::start(contender, &scratch, 3)?;
    let leader = cluster.clients()[cluster.wait_leader()?];
    let mut load = FixedLoad::open(leader.into(), options.keys, true)?;
    let compactions = options.sustain.div_duration_f64(COMPACTION_INTERVAL).ceil() as u32;
    let end = Instant::now() + options.sustain;
    let phase = load.run(&cluster::processes(&mut cluster), RATE, || {
        // The pause comes first, because the store has just been compacted.
        for _ in 1..compactions {
            thread::sleep(COMPACTION_INTERVAL);
            compact_and_wait(leader, Duration::ZERO)?;
        }
        thread::sleep(end.saturating_duration_since(Instant::now()));
        Ok(())
    })?;
    phase.record(" at 500/s, beside the writer", results);
    results.add_value(
        "longest update of a round",
        "ms",
        longest_ms(&[phase.updates.latencies.quantile(1.0)]),
    );
    Ok(phase.syncs.durations().collect())
}

/// Runs the writer for `duration`, and returns the time of each write together with its sync.
fn sync_for(duration: Duration) -> io::Result<Vec<Duration>> {
    let writer = PlainWriter::create()?;
    let end = Instant::now() + duration;
    Ok(writer.run_until(|| Instant::now() >= end)?.durations().collect())
}

fn longest_ms(times: &[Duration]) -> f64 {
    times.iter().max().map_or(0.0, |time| time.as_secs_f64() * 1e3)
}
