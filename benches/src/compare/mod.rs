//! The comparisons, which are the parts that run the same scenarios against several servers and report their medians.
//!
//! This module and its reports use the following terms:
//!
//! - A *contender* is a server that takes part, such as Kontiki, etcd 3.7 or Redis ([`Contender`]).
//! - A *scenario* is one named measurement, such as `put 10x100`.
//! - A *round* runs a part once on each contender. Contenders thus alternate, and a change in the speed of
//!   the machine affects all of them alike. Reports show the median over the rounds ([`Results`]).
//!
//! Each part has its own module; that of the `throughput` part is `scenario`. The modules `etcd_benchmark`
//! and `clientv3` run external load generators. `pipeline`, `redis` and `zookeeper` implement the protocols
//! of the other stores. `counters` reads from the kernel, `cpus` divides the CPUs, `slow_cores` imitates many of
//! them, and `volume` a cloud volume. `tables` formats the results, with the help of `baseline` and `chart`. `fixed_load` is the load of the parts that run at
//! a fixed rate, and `args` defines the options of the comparisons.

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
mod idle;
mod node_leases;
mod pipeline;
mod plain_writer;
mod rates;
mod redis;
mod restart;
mod results;
mod scaling;
mod scenario;
mod slow_cores;
mod stalls;
mod tables;
mod tail;
mod updates;
mod volume;
mod worst_cases;
mod zookeeper;

use std::error::Error;

use anyhow::anyhow;

pub(crate) use args::Args;
pub use contender::{BASELINE, Contender, ETCD, KONTIKI, NO_FSYNC, NotInstalled, Protocol, RunningServer};
pub use cpus::Cpus;
pub use results::{Cost, Metric, Results, Sample};
pub use scenario::{Options, SCENARIOS, Scenario};
pub(crate) use tables::summarize;
pub(crate) use updates::{CLUSTER_UPDATES, PLAN as UPDATE_PLAN, VOLUME_UPDATES};

use crate::host;
use crate::options::Common;
use crate::report::Report;

/// A part that compares servers. It starts with empty stores. `crate::parts` has the question that each answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Throughput,
    Updates,
    Scaling,
    Idle,
    Restart,
    Cluster,
    Rates,
    Failover,
    NodeLeases,
    Tail,
    Stalls,
    ConsistentReads,
    WorstCases,
}

/// A function that runs one round of a part on one contender. Its third argument is the number of the round.
type RunRound = fn(&Contender, &Options, usize, &mut Results) -> Result<(), Box<dyn Error>>;

impl Comparison {
    /// Runs all rounds, adds the measurements to `results`, and describes the setup in `report`. The calling thread stays on
    /// the CPUs of the load generator.
    ///
    /// Fails if a server cannot be started or a measurement fails. `results` then holds everything that was measured before.
    pub(crate) fn run(
        self,
        common: &Common,
        args: &Args,
        results: &mut Results,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let (cpus, options) = (Cpus::claim()?, args.options(common));
        let mut contenders = args.contenders(common)?;
        contenders.retain(|contender| self == Comparison::Throughput || !contender.basic_only);
        contenders.retain(|contender| self != Comparison::Scaling || contender.is_kontiki());
        contenders.iter_mut().for_each(|contender| contender.binary.launcher = cpus.launcher());
        report.describe("Use of the CPUs", cpus);
        self.describe(&contenders, &options, report);
        self.run_rounds(&contenders.iter().collect::<Vec<_>>(), &options, results)
            .map_err(|error| anyhow!("{error}"))
    }

    fn run_rounds(
        self,
        contenders: &[&Contender],
        options: &Options,
        results: &mut Results,
    ) -> Result<(), Box<dyn Error>> {
        let (rounds, run_round): (usize, RunRound) = match self {
            Comparison::Throughput => (options.rounds, scenario::run_scenarios),
            Comparison::Updates => (options.rounds, updates::run_updates),
            Comparison::Scaling => (options.rounds, scaling::run_scaling),
            Comparison::Cluster => (options.rounds, cluster::run_cluster),
            Comparison::Rates => (options.rounds, rates::run_rates),
            Comparison::Failover => (options.rounds, failover::run_failover),
            Comparison::Tail => (options.rounds, tail::run_tail),
            Comparison::ConsistentReads => (options.rounds, consistent_reads::run_consistent_reads),
            Comparison::Idle => (options.idle_rounds, |contender, options, _, results| {
                idle::run_idle(contender, options, results)
            }),
            // The remaining parts run their rounds themselves, because they keep state between them.
            Comparison::Restart => return restart::run_restarts(contenders, options, results),
            Comparison::NodeLeases => return node_leases::run_node_leases(contenders, options, results),
            Comparison::Stalls => return stalls::run_stalls(contenders, options, results),
            Comparison::WorstCases => return worst_cases::run_worst_cases(contenders, options, results),
        };
        for round in 1..=rounds {
            for contender in contenders {
                results.begin_round(round, &contender.binary.name);
                run_round(contender, options, round, results)?;
            }
        }
        Ok(())
    }

    /// Adds the servers, the data and the durations to the setup of `report`.
    fn describe(self, contenders: &[Contender], options: &Options, report: &mut Report) {
        for Contender { binary, protocol, .. } in contenders {
            match protocol {
                Protocol::Etcd => report.describe_servers([binary]),
                Protocol::Redis => {
                    report
                        .describe(&binary.name, host::version(&binary.path) + ", with `appendfsync always`");
                }
                Protocol::ZooKeeper => {
                    report.describe(&binary.name, "the version of the installed Debian package")
                }
            }
        }
        if let Some(program) = &options.kube_apiserver {
            report.describe("kube-apiserver", host::version(program));
        }
        report.describe("Flags for Kontiki and etcd", format!("`{}`", contender::ETCD_FLAGS.join(" ")));

        let Options { rounds, idle_rounds, duration, keys, value_len, sustain, .. } = *options;
        let objects = format!("{keys} objects of {} bytes", node_leases::LEASE_LEN);
        match self {
            Comparison::NodeLeases => {
                let interval = sustain / node_leases::COMPACTIONS;
                let rate = format!(
                    "each rate was sustained once for {sustain:?}, with a compaction every {interval:?}"
                );
                report.describe("Node leases", format!("{objects}; {rate}"));
            }
            Comparison::Stalls => {
                report.describe("Rounds", format!("{rounds}, with {sustain:?} for each server"))
            }
            Comparison::Idle => report.describe("Rounds of the idle measurements", idle_rounds),
            _ => report.describe("Rounds", format!("{rounds}, with {duration:?} per scenario")),
        }
        if matches!(
            self,
            Comparison::Throughput | Comparison::Idle | Comparison::Restart | Comparison::Cluster
        ) {
            report.describe(
                "Data",
                format!("{keys} random keys of 16 bytes, with values of {value_len} bytes"),
            );
        }
        if matches!(self, Comparison::Rates | Comparison::Stalls | Comparison::Tail) {
            let priority = if host::allows_realtime_priority() { "real-time" } else { "normal" };
            report.describe("Fixed rates", format!("{objects}, and clients with {priority} priority"));
        }
    }
}
