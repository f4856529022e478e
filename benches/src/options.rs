//! The command-line options that the parts share: the servers, the selection of scenarios, and the size of a run.

use std::fmt::Display;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::builder::RangedU64ValueParser;
use kontiki_tests::harness::server::Binary;

/// The options that are not specific to one part or to the comparisons.
#[derive(Debug, clap::Args)]
pub(crate) struct Common {
    /// The server to measure [default: $KONTIKI_BIN, or a release build]
    #[arg(long, value_name = "PATH")]
    subject: Option<PathBuf>,

    /// An older Kontiki to compare with, built with the same profile
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,

    /// The etcd to compare with. The parts about the switch need etcdctl and etcdutl beside it [default: etcd in $ETCD_DIR
    /// or in tests/borrowed/bin/etcd37]
    #[arg(long, value_name = "PATH")]
    reference: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) selection: Selection,

    /// Make a trial with one round, and in most parts with smaller stores and shorter loads. It may miss targets
    #[arg(long)]
    pub(crate) quick: bool,

    /// The number of rounds, in the parts that repeat their measurements [default: 5 for the comparisons and for outages,
    /// and otherwise 3]
    #[arg(long, value_name = "N", value_parser = positive::<usize>())]
    rounds: Option<usize>,

    /// For large-store and rehearsal-lag: the duration of the load [default: 20, or 2 with --quick]
    #[arg(long, value_name = "N", value_parser = positive::<u64>())]
    minutes: Option<u64>,

    /// For outages: the number of tries that run at the same time [default: 1]. For neighbours: the number of rows on a
    /// slow link that do [default: 5 for each CPU]
    #[arg(long, value_name = "N", value_parser = positive::<u32>())]
    pub(crate) jobs: Option<u32>,

    /// Flags for the subject and the baseline, such as --kontiki-io-backend=epoll
    #[arg(last = true, value_name = "SERVER_FLAG")]
    server_flags: Vec<String>,
}

impl Common {
    /// Returns the server under test, with the flags from the command line.
    pub(crate) fn subject(&self) -> Result<Binary> {
        let binary = match &self.subject {
            Some(path) => Binary::at("kontiki", path, "check the path given to --subject")?,
            None => Binary::subject()?,
        };
        Ok(Binary { flags: self.server_flags.clone(), ..binary })
    }

    /// Returns the older Kontiki, if there is one, with the same flags as the subject.
    pub(crate) fn baseline(&self) -> Result<Option<Binary>> {
        let Some(path) = &self.baseline else { return Ok(None) };
        let binary = Binary::at("baseline", path, "check the path given to --baseline")?;
        Ok(Some(Binary { flags: self.server_flags.clone(), ..binary }))
    }

    /// Returns the etcd with which Kontiki is compared.
    pub(crate) fn etcd(&self) -> Result<Binary> {
        Ok(match &self.reference {
            Some(path) => Binary::at("etcd", path, "check the path given to --reference")?,
            None => Binary::etcd()?,
        })
    }

    /// Returns the number of rounds for a part that has `usual` of them at its full size.
    pub(crate) fn rounds(&self, usual: usize) -> usize {
        self.rounds.unwrap_or(if self.quick { 1 } else { usual })
    }

    /// Returns the sizes, rates and durations of this run, in percent of those for which the targets are set.
    pub(crate) fn size_percent(&self) -> u64 {
        if self.quick { 10 } else { 100 }
    }

    /// Returns the duration of a long load in minutes.
    pub(crate) fn minutes(&self) -> u64 {
        self.minutes.unwrap_or(20 * self.size_percent() / 100)
    }
}

/// The scenarios or rows that are measured within each part.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct Selection {
    /// Run only the scenarios or rows whose name contains this text, such as 'put 10x100' or kill-leader. It can be repeated.
    /// A part that is one measurement ignores it
    #[arg(long, value_name = "TEXT")]
    pub(crate) only: Vec<String>,

    /// Make --only match whole names
    #[arg(long, requires = "only")]
    exact: bool,
}

impl Selection {
    /// Returns the selection of the names that contain one of `texts`.
    pub(crate) fn containing(texts: &[&str]) -> Selection {
        Selection { only: texts.iter().map(|&text| text.to_owned()).collect(), exact: false }
    }

    /// Returns whether the scenario or row called `name` is selected.
    pub(crate) fn includes(&self, name: &str) -> bool {
        let matches = |text: &String| if self.exact { name == text } else { name.contains(text.as_str()) };
        self.only.is_empty() || self.only.iter().any(matches)
    }

    /// Returns the selected ones among `rows`, and fails if there are none.
    pub(crate) fn filter<R: Display>(&self, mut rows: Vec<R>) -> Result<Vec<R>> {
        let names: Vec<_> = rows.iter().map(R::to_string).collect();
        rows.retain(|row| self.includes(&row.to_string()));
        ensure!(!rows.is_empty(), "--only selects none of {}", names.join(", "));
        Ok(rows)
    }
}

/// Returns the parser for an option whose value is at least 1.
pub(crate) fn positive<T: TryFrom<u64>>() -> RangedU64ValueParser<T> {
    RangedU64ValueParser::new().range(1..)
}
