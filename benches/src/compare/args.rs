//! The command line of `compare`, and its translation into contenders, options and reports.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Parser, ValueEnum};
use kontiki_tests::harness::scratch::workspace;
use kontiki_tests::harness::server::Binary;

use super::Part;
use super::contender::{BASELINE, Contender, ETCD, ETCD_36, KONTIKI, NO_FSYNC, TWO_EXECUTORS};
use super::cpus::Cpus;
use super::scenario::Options;
use super::updates::{CLUSTER_UPDATES, VOLUME_UPDATES};

/// The parts that `--readme` runs, and the scenarios that it selects among the updates.
const README_PARTS: [Part; 4] = [Part::Rates, Part::Failover, Part::Updates, Part::ConsistentReads];
const README_UPDATES: [&str; 2] = [CLUSTER_UPDATES, VOLUME_UPDATES];

const AFTER_HELP: &str = "\
Examples:
  cargo xtask bench --readme --reference /usr/local/bin/etcd
  cargo xtask bench --quick --no-report
  cargo xtask bench --part throughput --against etcd,redis --only 'put 10x100' --exact

Data directories are created in $KONTIKI_TEST_DIR, or in target/tmp if that is not set. Choose a
directory on the disk that you want to measure. Restarts use a cold page cache only when run as root.";

/// Benchmarks Kontiki, etcd and other stores in alternating rounds, and writes reports to benches/results.
#[derive(Debug, Parser)]
#[command(name = "compare", bin_name = "cargo xtask bench", after_help = AFTER_HELP)]
pub struct Args {
    /// Run only this part; can be repeated (default: all parts except node-leases, tail, stalls and
    /// worst-cases)
    #[arg(long = "part", value_name = "PART", value_delimiter = ',')]
    parts: Vec<Part>,

    /// Repeat the chart and the table of the README against etcd, in 15 to 20 minutes; one row needs root, and one
    /// needs --kube-apiserver
    #[arg(long, conflicts_with_all = ["parts", "only", "label", "servers", "quick"])]
    readme: bool,

    /// Run only scenarios whose name contains this text; can be repeated
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,

    /// Make --only match whole scenario names
    #[arg(long, requires = "only")]
    exact: bool,

    /// Compare with only these servers (default: all that are installed)
    #[arg(long, value_name = "SERVER", value_delimiter = ',', group = "servers")]
    against: Vec<OtherServer>,

    /// Compare only with etcd 3.7; short for --against etcd
    #[arg(long, group = "servers")]
    etcd_only: bool,

    /// Run no servers other than Kontiki and the baseline
    #[arg(long, group = "servers")]
    kontiki_only: bool,

    /// Kontiki binary to measure (default: $KONTIKI_BIN, or the newest build in target)
    #[arg(long, value_name = "PATH")]
    subject: Option<PathBuf>,

    /// Another Kontiki binary to run in the same rounds, such as a build of an older commit
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,

    /// etcd binary (default: etcd in $ETCD37_DIR or in tests/borrowed/bin/etcd37)
    #[arg(long, value_name = "PATH")]
    reference: Option<PathBuf>,

    /// kube-apiserver binary, version 1.31 or later, for the consistent-reads part
    #[arg(long, value_name = "PATH")]
    kube_apiserver: Option<PathBuf>,

    /// Value of --kontiki-threads for Kontiki and the baseline (default: the server chooses)
    #[arg(long, value_name = "N", value_parser = positive::<usize>())]
    threads: Option<usize>,

    /// Use small defaults for a short trial run
    #[arg(long)]
    quick: bool,

    /// Number of rounds (default: 5, or 1 with --quick)
    #[arg(long, value_name = "N", value_parser = positive::<usize>())]
    rounds: Option<usize>,

    /// Number of rounds of the idle part (default: the value of --rounds)
    #[arg(long, value_name = "N", value_parser = positive::<usize>())]
    idle_rounds: Option<usize>,

    /// Duration of each scenario in seconds (default: 5, or 2 with --quick, or 4 with --readme)
    #[arg(long, value_name = "N", value_parser = positive::<u64>())]
    seconds: Option<u64>,

    /// Number of keys in the store (default: 1000000, or 20000 with --quick, or 100000 with --readme)
    #[arg(long, value_name = "N", value_parser = positive::<u64>())]
    keys: Option<u64>,

    /// Puts that the restart part sends before kill -9; the default writes 64 MiB of WAL
    #[arg(long, value_name = "N", default_value_t = 200_000)]
    puts_before_kill: u64,

    /// Seconds for which the node-leases part must sustain a rate, for which the tail part is quiet, and for which
    /// the stalls part observes each server in a round (default: 300, or 10 with --quick)
    #[arg(long, value_name = "N", value_parser = positive::<u64>())]
    sustain_seconds: Option<u64>,

    /// Write one combined report with this name instead of one report per part
    #[arg(long, value_name = "NAME")]
    label: Option<String>,

    /// Print the measurements but write no report
    #[arg(long)]
    pub no_report: bool,
}

/// A server with which Kontiki can be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OtherServer {
    /// etcd 3.7
    Etcd,
    /// etcd 3.7 with --unsafe-no-fsync
    EtcdNoFsync,
    /// etcd 3.6
    #[value(name = "etcd-3.6")]
    Etcd36,
    /// Redis with appendfsync always
    Redis,
    /// A standalone ZooKeeper server
    Zookeeper,
    /// Kontiki with --kontiki-threads=2
    TwoExecutors,
}

fn positive<T: TryFrom<u64>>() -> RangedU64ValueParser<T> {
    RangedU64ValueParser::new().range(1..)
}

impl Args {
    /// Returns the options of the run, with defaults for those that were not given.
    pub fn options(&self) -> Options {
        let (rounds, sustain_seconds) = if self.quick { (1, 10) } else { (5, 300) };
        let (seconds, keys) = match self {
            Args { quick: true, .. } => (2, 20_000),
            Args { readme: true, .. } => (4, 100_000),
            _ => (5, 1_000_000),
        };
        let rounds = self.rounds.unwrap_or(rounds);
        Options {
            rounds,
            idle_rounds: self.idle_rounds.unwrap_or(rounds),
            duration: Duration::from_secs(self.seconds.unwrap_or(seconds)),
            keys: self.keys.unwrap_or(keys),
            value_len: 256,
            puts_before_kill: self.puts_before_kill,
            sustain: Duration::from_secs(self.sustain_seconds.unwrap_or(sustain_seconds)),
            kube_apiserver: self.kube_apiserver.clone(),
            only: if self.readme { README_UPDATES.map(str::to_owned).into() } else { self.only.clone() },
            exact: self.exact,
        }
    }

    /// Returns the name of each report to produce and the parts that it covers.
    pub fn reports(&self) -> Vec<(String, Vec<Part>)> {
        if self.readme {
            return vec![("readme".to_owned(), README_PARTS.into())];
        }
        let mut parts = self.parts.clone();
        if parts.is_empty() {
            parts.extend(Part::value_variants().iter().filter(|part| part.runs_by_default()));
        }
        match &self.label {
            Some(label) => vec![(label.clone(), parts)],
            None => parts.into_iter().map(|part| (part.name(), vec![part])).collect(),
        }
    }

    /// Returns the servers to run on their share of `cpus`, starting with Kontiki. A missing optional server is skipped
    /// with a message on standard output.
    ///
    /// # Errors
    ///
    /// Returns an error if a required binary is missing. Kontiki, the baseline, etcd (unless it is
    /// excluded) and every server named in `--against` are required.
    pub fn contenders(&self, cpus: &Cpus) -> Result<Vec<Contender>, Box<dyn Error>> {
        let path = match &self.subject {
            Some(path) => path.clone(),
            None => Binary::subject()?.path,
        };
        let kontiki = Contender::with_etcd_api(KONTIKI, &path, "check the path given to --subject")?;
        let mut contenders = vec![kontiki.clone()];
        if let Some(path) = &self.baseline {
            contenders.push(Contender::with_etcd_api(BASELINE, path, "check the path given to --baseline")?);
        }
        for contender in &mut contenders {
            contender.binary.flags.extend(self.threads.map(|threads| format!("--kontiki-threads={threads}")));
        }
        for &server in self.other_servers() {
            match self.contender(server, &kontiki) {
                Ok(contender) => contenders.push(contender),
                Err(error) if server == OtherServer::Etcd || !self.against.is_empty() => return Err(error),
                Err(error) => println!("Skipping an optional server: {error}"),
            }
        }
        contenders.iter_mut().for_each(|contender| contender.binary.launcher = cpus.launcher());
        Ok(contenders)
    }

    fn other_servers(&self) -> &[OtherServer] {
        if self.kontiki_only {
            &[]
        } else if self.etcd_only || self.readme {
            &[OtherServer::Etcd]
        } else if self.against.is_empty() {
            OtherServer::value_variants()
        } else {
            &self.against
        }
    }

    fn contender(&self, server: OtherServer, kontiki: &Contender) -> Result<Contender, Box<dyn Error>> {
        let remedy = "name an etcd binary with --reference, or run tests/borrowed/get-etcd.sh";
        let etcd = || Contender::with_etcd_api(ETCD, &self.etcd_path(), remedy);
        Ok(match server {
            OtherServer::Etcd => etcd()?,
            OtherServer::EtcdNoFsync => etcd()?.with_flag(NO_FSYNC, "--unsafe-no-fsync"),
            OtherServer::Etcd36 => {
                let remedy = "run tests/borrowed/get-etcd.sh, or set ETCD36_DIR";
                let etcd_36 = Contender::with_etcd_api(ETCD_36, &Binary::etcd_3_6()?.path, remedy)?;
                Contender { basic_only: true, ..etcd_36 }
            }
            OtherServer::Redis => Contender::redis()?,
            OtherServer::Zookeeper => Contender::zookeeper()?,
            OtherServer::TwoExecutors => kontiki.with_flag(TWO_EXECUTORS, "--kontiki-threads=2"),
        })
    }

    fn etcd_path(&self) -> PathBuf {
        match (&self.reference, std::env::var_os("ETCD37_DIR")) {
            (Some(path), _) => path.clone(),
            (None, Some(dir)) => Path::new(&dir).join("etcd"),
            (None, None) => workspace().join("tests/borrowed/bin/etcd37/etcd"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Args {
        Args::try_parse_from(std::iter::once("compare").chain(line.split_whitespace())).unwrap()
    }

    #[test]
    fn each_part_has_its_own_report_unless_a_label_combines_them() {
        let names: Vec<_> = parse("").reports().into_iter().map(|(name, _)| name).collect();
        assert_eq!(
            names,
            ["throughput", "updates", "idle", "restart", "cluster", "rates", "failover", "consistent-reads"]
        );
        assert_eq!(
            parse("--part throughput,idle --label overview").reports(),
            [("overview".to_owned(), vec![Part::Throughput, Part::Idle])]
        );
    }

    #[test]
    fn explicit_options_override_the_quick_defaults() {
        let options = parse("--rounds 3 --quick").options();
        assert_eq!((options.rounds, options.idle_rounds, options.keys), (3, 3, 20_000));
    }

    #[test]
    fn threads_apply_only_to_kontiki_and_the_baseline() {
        let args = parse("--threads 3 --etcd-only --subject /bin/sh --baseline /bin/sh --reference /bin/sh");
        let flags: Vec<_> = args
            .contenders(&Cpus::claim().unwrap())
            .unwrap()
            .iter()
            .map(|it| it.binary.flags.concat())
            .collect();
        assert_eq!(flags, ["--kontiki-threads=3", "--kontiki-threads=3", ""]);
    }

    #[test]
    fn exact_makes_only_match_whole_names() {
        assert!(parse("--only put").options().is_selected("put 1x1"));
        let options = parse("--only put --exact").options();
        assert!(options.is_selected("put") && !options.is_selected("put 1x1"));
    }
}
