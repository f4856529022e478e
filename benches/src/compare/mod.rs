//! Runs the same benchmarks against several servers and writes a report.
//!
//! This module and its reports use the following terms:
//!
//! - A *contender* is a server that takes part, such as Kontiki, etcd 3.7 or Redis ([`Contender`]).
//! - A *scenario* is one named measurement, such as `put 10x100`.
//! - A *part* is a group of scenarios that share a setup, such as a three-member cluster ([`Part`]).
//! - A *round* runs a part once on each contender. Contenders thus alternate, and a change in the speed of
//!   the machine affects all of them alike. Reports show the median over the rounds ([`Results`]).
//!
//! Each part has its own module; that of the `throughput` part is `scenario`. The modules `etcd_benchmark`
//! and `clientv3` run external load generators. `pipeline`, `redis` and `zookeeper` implement the protocols
//! of the other stores. `counters` and `host` read from the kernel, `cpus` divides the CPUs, and `volume` imitates a
//! cloud volume. `report` writes the files, with the help of `baseline` and `chart`. `fixed_load` is the load of the
//! parts that run at a fixed rate, and `args` defines the command line.

mod args;
mod baseline;
mod chart;
mod clientv3;
mod cluster;
mod consistent_reads;
mod contender;
mod counters;
mod cpus;
mod etcd_benchmark;
mod failover;
mod fixed_load;
mod host;
mod idle;
mod node_leases;
mod pipeline;
mod rates;
mod redis;
mod report;
mod restart;
mod results;
mod scenario;
mod stalls;
mod tail;
mod updates;
mod volume;
mod worst_cases;
mod zookeeper;

use std::error::Error;

use clap::ValueEnum;

pub use args::Args;
pub use baseline::baseline_table;
pub use contender::{BASELINE, Contender, ETCD, KONTIKI, NO_FSYNC, NotInstalled, Protocol, RunningServer};
pub use cpus::Cpus;
pub use report::Report;
pub use results::{Cost, Metric, Results, Sample};
pub use scenario::{Options, SCENARIOS, Scenario};

/// A group of scenarios that share a setup. Each part starts with empty stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Request rate, latency and CPU time of a single member under many workloads.
    Throughput,
    /// Compare-and-swap of 4 KiB values on one member, on three, and on a limited volume, with compactions.
    Updates,
    /// CPU time and memory of a server that receives no requests.
    Idle,
    /// Time to the first read after a graceful shutdown and after kill -9.
    Restart,
    /// Three members on this host, including the loss of a follower.
    Cluster,
    /// Latency of three members from a light load to overload, with and without compactions.
    Rates,
    /// The pause in writes after the leader is killed or frozen.
    Failover,
    /// The highest sustained rate of Kubernetes node heartbeats over mutual TLS (runs only if named).
    NodeLeases,
    /// Latency of three members at a moderate rate, during each kind of maintenance (runs only if named).
    Tail,
    /// Slow syncs of a plain writer, alone and beside each server (runs only if named).
    Stalls,
    /// Latency of the consistent lists that kube-apiserver answers from its cache (requires --kube-apiserver).
    ConsistentReads,
    /// Cold starts, old revisions, resuming watches, small members and limited IOPS (runs only if named).
    WorstCases,
}

impl Part {
    /// Returns the name of this part on the command line, which is also the default name of its report.
    pub fn name(self) -> String {
        self.to_possible_value().expect("no part is hidden").get_name().to_owned()
    }

    /// Returns whether this part runs if the command line names no part.
    fn runs_by_default(self) -> bool {
        !matches!(self, Part::NodeLeases | Part::Tail | Part::Stalls | Part::WorstCases)
    }

    /// Returns whether `contender` takes part.
    fn includes(self, contender: &Contender) -> bool {
        self == Part::Throughput || !contender.basic_only
    }
}

/// A function that runs one round of a part on one contender. Its third argument is the number of the round.
type RunRound = fn(&Contender, &Options, usize, &mut Results) -> Result<(), Box<dyn Error>>;

/// Runs all rounds of `parts` and adds the measurements to `results`.
///
/// # Errors
///
/// Returns an error if a server cannot be started or a measurement fails. `results` then holds everything
/// that was measured before the error.
pub fn run_parts(
    contenders: &[Contender],
    parts: &[Part],
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    for &part in parts {
        let included: Vec<_> = contenders.iter().filter(|contender| part.includes(contender)).collect();
        let (rounds, run_round): (usize, RunRound) = match part {
            Part::Throughput => (options.rounds, scenario::run_scenarios),
            Part::Updates => (options.rounds, updates::run_updates),
            Part::Cluster => (options.rounds, cluster::run_cluster),
            Part::Rates => (options.rounds, rates::run_rates),
            Part::Failover => (options.rounds, failover::run_failover),
            Part::Tail => (options.rounds, tail::run_tail),
            Part::ConsistentReads => (options.rounds, consistent_reads::run_consistent_reads),
            Part::Idle => (options.idle_rounds, |contender, options, _, results| {
                idle::run_idle(contender, options, results)
            }),
            // The remaining parts run their rounds themselves, because they keep state between them.
            Part::Restart => {
                restart::run_restarts(&included, options, results)?;
                continue;
            }
            Part::NodeLeases => {
                node_leases::run_node_leases(&included, options, results)?;
                continue;
            }
            Part::Stalls => {
                stalls::run_stalls(&included, options, results)?;
                continue;
            }
            Part::WorstCases => {
                worst_cases::run_worst_cases(&included, options, results)?;
                continue;
            }
        };
        for round in 1..=rounds {
            for contender in &included {
                results.begin_round(round, &contender.binary.name);
                run_round(contender, options, round, results)?;
            }
        }
    }
    Ok(())
}
