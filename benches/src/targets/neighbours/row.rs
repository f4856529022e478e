//! The rows of the measurement, each of which is one load in one setting.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;

/// The way in which the clients reach the server. The comment on each variant is its title in the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Setting {
    /// One connection on loopback
    Loopback,
    /// One connection at 4 Mbit/s
    Slow,
    /// One connection with mutual TLS at 4 Mbit/s
    Tls,
    /// Two connections from one address at 4 Mbit/s
    TwoConnections,
}

impl Setting {
    pub(super) fn title(self) -> String {
        let value = self.to_possible_value().expect("no variant is skipped");
        value.get_help().expect("each variant has a comment").to_string()
    }

    /// Returns the time for which the modest calls run. It is longer than the TTL of the lease.
    pub(super) fn duration(self) -> Duration {
        Duration::from_secs(if self == Setting::Loopback { 6 } else { 12 })
    }
}

/// The CPU time that a server and its clients use, which decides how many rows run at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CpuDemand {
    /// The link is full with little work.
    Low,
    /// The link carries thousands of calls per second.
    OneCpu,
    /// No link limits the load.
    AllCpus,
}

/// A greedy load, which `tests/clients/go/neighbours/loads.go` implements under the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Load {
    pub(super) name: &'static str,
    /// The number of calls in flight.
    pub(super) callers: u32,
    on_slow_link: CpuDemand,
}

const LOADS: [Load; 17] = [
    Load { name: "gets-20b", callers: 3000, on_slow_link: CpuDemand::OneCpu },
    Load { name: "gets-400b", callers: 3000, on_slow_link: CpuDemand::Low },
    Load { name: "gets-2kb", callers: 300, on_slow_link: CpuDemand::Low },
    Load { name: "puts-1b", callers: 3000, on_slow_link: CpuDemand::OneCpu },
    Load { name: "puts-with-deadline", callers: 3000, on_slow_link: CpuDemand::OneCpu },
    Load { name: "puts-8kb", callers: 100, on_slow_link: CpuDemand::Low },
    Load { name: "puts-100kb", callers: 30, on_slow_link: CpuDemand::Low },
    Load { name: "puts-1mb", callers: 30, on_slow_link: CpuDemand::Low },
    Load { name: "failed-swaps", callers: 1000, on_slow_link: CpuDemand::Low },
    Load { name: "lists-40kb", callers: 30, on_slow_link: CpuDemand::Low },
    Load { name: "lists-1mb", callers: 100, on_slow_link: CpuDemand::Low },
    Load { name: "range-streams", callers: 10, on_slow_link: CpuDemand::Low },
    Load { name: "snapshots", callers: 3, on_slow_link: CpuDemand::Low },
    Load { name: "renewals", callers: 1000, on_slow_link: CpuDemand::OneCpu },
    Load { name: "busy-watches", callers: 10, on_slow_link: CpuDemand::Low },
    Load { name: "shared-watch-stream", callers: 1, on_slow_link: CpuDemand::Low },
    Load { name: "catching-up-watches", callers: 10, on_slow_link: CpuDemand::Low },
];

/// One load in one setting. Its name is, for example, `slow/puts-100kb`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) setting: Setting,
    pub(super) load: Load,
}

impl Row {
    /// Returns every load in each setting, in the order of the report.
    pub(super) fn all() -> Vec<Row> {
        Setting::value_variants()
            .iter()
            .flat_map(|&setting| LOADS.map(|load| Row { setting, load }))
            .collect()
    }

    pub(super) fn cpu_demand(self) -> CpuDemand {
        if self.setting == Setting::Loopback { CpuDemand::AllCpus } else { self.load.on_slow_link }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let setting = self.setting.to_possible_value().expect("no variant is skipped");
        write!(f, "{}/{}", setting.get_name(), self.load.name)
    }
}
