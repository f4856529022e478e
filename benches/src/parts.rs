//! The list of all parts, with the question that each answers and the function that runs it.
//!
//! The help text is generated from this list, and a test compares the tables in `benches/README.md` with it. The method of a
//! part is explained in the comment of its module.

use anyhow::{Context, Result};

use crate::compare::{self, Comparison, Results};
use crate::options::Common;
use crate::report::Report;
use crate::targets::{
    catch_up, distant_renewals, interference, large_store, neighbours, outages, overload, rehearsal,
    round_trips, switch_outage,
};

/// A group of measurements that answers one question.
#[derive(Debug)]
pub(crate) struct Part {
    /// The name on the command line, which is also the default name of the report.
    pub(crate) name: &'static str,
    question: &'static str,
    /// A rough duration with the default options on two CPUs, and what the part needs besides etcd.
    cost: &'static str,
    kind: Kind,
}

/// The way in which a part runs.
#[derive(Debug)]
enum Kind {
    /// The servers alternate in rounds, and the report shows their medians.
    Comparison(Comparison),
    /// This function takes the measurements, and checks them against fixed targets.
    Targets(fn(&PartOptions, &mut Report) -> Result<()>),
}

/// All parts, with the comparisons first.
static PARTS: [Part; 24] = [
    Part {
        name: "throughput",
        question: "How fast is one member for each kind of request?",
        cost: "1 h",
        kind: Kind::Comparison(Comparison::Throughput),
    },
    Part {
        name: "cluster",
        question: "How fast are three members, also through a follower or with one down?",
        cost: "30 min",
        kind: Kind::Comparison(Comparison::Cluster),
    },
    Part {
        name: "updates",
        question: "How many of Kubernetes' updates of 4 KiB are served per second?",
        cost: "10 min; root for one scenario",
        kind: Kind::Comparison(Comparison::Updates),
    },
    Part {
        name: "scaling",
        question: "How does the rate of writes grow from one thread to eight?",
        cost: "17 min; root and cgroup v1 for the slow cores",
        kind: Kind::Comparison(Comparison::Scaling),
    },
    Part {
        name: "node-leases",
        question: "How many Kubernetes nodes can renew their leases?",
        cost: "1 h",
        kind: Kind::Comparison(Comparison::NodeLeases),
    },
    Part {
        name: "rates",
        question: "How does latency grow from a light load to overload?",
        cost: "20 min",
        kind: Kind::Comparison(Comparison::Rates),
    },
    Part {
        name: "tail",
        question: "What do compactions, snapshots and other maintenance add to latency?",
        cost: "4 h",
        kind: Kind::Comparison(Comparison::Tail),
    },
    Part {
        name: "stalls",
        question: "Do slow syncs come from the server or from the host?",
        cost: "80 min",
        kind: Kind::Comparison(Comparison::Stalls),
    },
    Part {
        name: "consistent-reads",
        question: "How long does a consistent list through kube-apiserver take?",
        cost: "5 min; --kube-apiserver",
        kind: Kind::Comparison(Comparison::ConsistentReads),
    },
    Part {
        name: "idle",
        question: "How much CPU time and memory does an idle member use, empty and with many keys?",
        cost: "25 min",
        kind: Kind::Comparison(Comparison::Idle),
    },
    Part {
        name: "restart",
        question: "How soon does a restarted member serve?",
        cost: "10 min; root for a cold cache",
        kind: Kind::Comparison(Comparison::Restart),
    },
    Part {
        name: "failover",
        question: "How long do writes pause when the leader dies or freezes?",
        cost: "2 min",
        kind: Kind::Comparison(Comparison::Failover),
    },
    Part {
        name: "worst-cases",
        question: "Does an unusual workload cost more than on etcd?",
        cost: "15 min; root for two scenarios",
        kind: Kind::Comparison(Comparison::WorstCases),
    },
    Part {
        name: "outages",
        question: "What do clients see of a fault in one member's disk, network or process?",
        cost: "2 h; root, Go, HAProxy, nftables",
        kind: Kind::Targets(|options, report| outages::run(&options.common, &options.outages, report)),
    },
    Part {
        name: "interference",
        question: "Do other clients' lists, floods or stalled disk reads delay small requests?",
        cost: "2 min; --subject must have test-only flags",
        kind: Kind::Targets(|options, report| {
            interference::run(&options.common, &options.interference, report)
        }),
    },
    Part {
        name: "neighbours",
        question: "Does a client's greedy load starve its own modest calls?",
        cost: "11 min; root, Go",
        kind: Kind::Targets(|options, report| neighbours::run(&options.common, report)),
    },
    Part {
        name: "overload",
        question: "Does a member with a memory limit survive large uploads and unread responses?",
        cost: "4 min; root, Go, Caddy, HAProxy",
        kind: Kind::Targets(|options, report| overload::run(&options.common, report)),
    },
    Part {
        name: "large-store",
        question: "Does a store work that is far larger than memory?",
        cost: "45 min; root, 80 GB of disk",
        kind: Kind::Targets(|options, report| {
            large_store::run(&options.common, &options.large_store, report)
        }),
    },
    Part {
        name: "round-trips",
        question: "How many round trips between distant members does a request take?",
        cost: "2 min",
        kind: Kind::Targets(|options, report| round_trips::run(&options.common, report)),
    },
    Part {
        name: "distant-renewals",
        question: "How many leases can one stream renew through a distant follower?",
        cost: "2 min",
        kind: Kind::Targets(|options, report| distant_renewals::run(&options.common, report)),
    },
    Part {
        name: "catch-up",
        question: "How many snapshots, bytes and memory does a returning member cost?",
        cost: "10 min; 20 GB of disk",
        kind: Kind::Targets(|options, report| catch_up::run(&options.common, report)),
    },
    Part {
        name: "switch-outage",
        question: "How long do writes pause in a switch from etcd, and in a rollback?",
        cost: "15 min; 20 GB of disk",
        kind: Kind::Targets(|options, report| {
            switch_outage::run(&options.common, &options.switch_outage, report)
        }),
    },
    Part {
        name: "rehearsal-lag",
        question: "Does a rehearsal of the switch keep up with etcd?",
        cost: "20 min",
        kind: Kind::Targets(|options, report| {
            rehearsal::lag::run(&options.common, &options.rehearsal_lag, report)
        }),
    },
    Part {
        name: "rehearsal-impact",
        question: "Does a rehearsal slow etcd down?",
        cost: "10 min",
        kind: Kind::Targets(|options, report| rehearsal::impact::run(&options.common, report)),
    },
];

impl Part {
    /// Returns the part called `name`.
    pub(crate) fn named(name: &str) -> Result<&'static Part> {
        PARTS.iter().find(|part| part.name == name).context("there is no such part")
    }

    /// Takes the measurements. A comparison adds its values to `results`, which all comparisons of one report share.
    pub(crate) fn run(
        &self,
        options: &PartOptions,
        results: &mut Results,
        report: &mut Report,
    ) -> Result<()> {
        match self.kind {
            Kind::Comparison(comparison) => {
                comparison.run(&options.common, &options.compare, results, report)
            }
            Kind::Targets(run) => run(options, report),
        }
    }

    fn has_targets(&self) -> bool {
        matches!(self.kind, Kind::Targets(_))
    }
}

/// Returns the list of the parts for `--help`.
pub(crate) fn help() -> String {
    let list = |has_targets| -> String {
        let parts = PARTS.iter().filter(|part| part.has_targets() == has_targets);
        parts.map(|part| format!("  {:18}{} ({})\n", part.name, part.question, part.cost)).collect()
    };
    format!(
        "Parts that compare servers, with their rough durations and what they need:\n{}\nParts that check targets:\n{}",
        list(false),
        list(true)
    )
}

/// The command-line options of all parts.
#[derive(Debug, clap::Args)]
pub(crate) struct PartOptions {
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(flatten, next_help_heading = "Options of the comparisons")]
    pub(crate) compare: compare::Args,
    #[command(flatten, next_help_heading = "Options of outages")]
    outages: outages::Options,
    #[command(flatten, next_help_heading = "Options of interference")]
    interference: interference::Options,
    #[command(flatten, next_help_heading = "Options of large-store")]
    large_store: large_store::Options,
    #[command(flatten, next_help_heading = "Options of switch-outage")]
    switch_outage: switch_outage::Options,
    #[command(flatten, next_help_heading = "Options of rehearsal-lag")]
    rehearsal_lag: rehearsal::lag::Options,
}

impl PartOptions {
    /// Does the work of a child process if a part has started this program as one, and returns `None` otherwise.
    pub(crate) fn run_as_child(&self) -> Option<Result<()>> {
        outages::run_as_child(&self.common, &self.outages)
            .or_else(|| interference::run_as_child(&self.interference))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readme_has_the_same_parts_as_the_help() {
        let readme = include_str!("../README.md");
        for parts in PARTS.chunk_by(|a, b| a.has_targets() == b.has_targets()) {
            let row = |part: &Part| format!("| {} | `{}` | {} |\n", part.question, part.name, part.cost);
            let table = format!("|---|---|---|\n{}\n", parts.iter().map(row).collect::<String>());
            assert!(readme.contains(&table), "benches/README.md must have this table:\n{table}");
        }
    }
}
