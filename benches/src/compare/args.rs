//! The command-line options of the comparisons, and their translation into contenders and sizes.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use kontiki_tests::harness::server::Binary;

use super::contender::{BASELINE, Contender, ETCD, ETCD_36, KONTIKI, NO_FSYNC, TWO_EXECUTORS};
use super::scenario::Options;
use crate::options::{Common, positive};

/// The options that only the comparisons have.
#[derive(Debug, clap::Args)]
#[group(id = "comparisons")]
pub(crate) struct Args {
    /// The servers to compare with. All but etcd run only the basic puts and gets of throughput
    #[arg(long, value_name = "SERVER", value_delimiter = ',', group = "servers", default_value = "etcd")]
    against: Vec<OtherServer>,

    /// Run no servers other than the subject and the baseline
    #[arg(long, group = "servers")]
    kontiki_only: bool,

    /// The duration of each scenario in seconds [default: 5, or 2 with --quick, or 4 with --readme]
    #[arg(long, value_name = "N", value_parser = positive::<u64>())]
    pub(crate) seconds: Option<u64>,

    /// The number of keys in the store [default: 1000000, or 20000 with --quick, or 100000 with --readme]
    #[arg(long, value_name = "N", value_parser = positive::<u64>())]
    pub(crate) keys: Option<u64>,

    /// The seconds for which node-leases must sustain a rate, for which tail is quiet, and for which stalls observes each
    /// server in a round [default: 300, or 10 with --quick]
    #[arg(long, value_name = "N", value_parser = positive::<u64>())]
    sustain_seconds: Option<u64>,

    /// For consistent-reads: the program kube-apiserver, in version 1.31 or later
    #[arg(long, value_name = "PATH")]
    kube_apiserver: Option<PathBuf>,

    /// For idle: the number of rounds [default: the value of --rounds]
    #[arg(long, value_name = "N", value_parser = positive::<usize>())]
    idle_rounds: Option<usize>,

    /// For restart: the puts before kill -9. The default writes 64 MiB of WAL
    #[arg(long, value_name = "N", default_value_t = 200_000)]
    puts_before_kill: u64,
}

/// A server with which Kontiki can be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OtherServer {
    /// etcd 3.7, or the program that --reference names
    Etcd,
    /// That etcd with --unsafe-no-fsync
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

impl Args {
    /// Returns the options of the run, with defaults for those that were not given.
    pub(crate) fn options(&self, common: &Common) -> Options {
        let (seconds, keys, sustain_seconds) =
            if common.quick { (2, 20_000, 10) } else { (5, 1_000_000, 300) };
        let rounds = common.rounds(5);
        Options {
            rounds,
            idle_rounds: self.idle_rounds.unwrap_or(rounds),
            duration: Duration::from_secs(self.seconds.unwrap_or(seconds)),
            keys: self.keys.unwrap_or(keys),
            value_len: 256,
            puts_before_kill: self.puts_before_kill,
            sustain: Duration::from_secs(self.sustain_seconds.unwrap_or(sustain_seconds)),
            kube_apiserver: self.kube_apiserver.clone(),
            selection: common.selection.clone(),
        }
    }

    /// Returns the servers to run, starting with Kontiki, and fails if one of them is not installed.
    pub(crate) fn contenders(&self, common: &Common) -> Result<Vec<Contender>> {
        let kontiki = Contender::with_etcd_api(KONTIKI, common.subject()?);
        let mut contenders = vec![kontiki.clone()];
        contenders.extend(common.baseline()?.map(|binary| Contender::with_etcd_api(BASELINE, binary)));
        let etcd = || common.etcd().map(|binary| Contender::with_etcd_api(ETCD, binary));
        for server in self.against.iter().filter(|_| !self.kontiki_only) {
            contenders.push(match server {
                OtherServer::Etcd => etcd()?,
                OtherServer::EtcdNoFsync => etcd()?.with_flag(NO_FSYNC, "--unsafe-no-fsync"),
                OtherServer::Etcd36 => {
                    Contender { basic_only: true, ..Contender::with_etcd_api(ETCD_36, Binary::etcd_3_6()?) }
                }
                OtherServer::Redis => Contender::redis()?,
                OtherServer::Zookeeper => Contender::zookeeper()?,
                OtherServer::TwoExecutors => kontiki.with_flag(TWO_EXECUTORS, "--kontiki-threads=2"),
            });
        }
        Ok(contenders)
    }
}
