//! Measures the operations that move a whole store: a restore, the switch from etcd, and the addition of a member.
//!
//! The server under test and a baseline alternate on the same files, which are in the page cache. The targets are
//! ratios to a baseline that inserts each key into the index separately and on one thread, as release 0.1.0 does.
//! They were set against commit `467f4827`.

mod source;
mod stores;

use std::time::Duration;

use anyhow::{Context, Result};
use kontiki_tests::harness::server::Binary;

use super::{list_seconds, median};
use crate::options::Common;
use crate::report::Report;
use source::{Sample, Source};
use stores::{STORES, Store};

/// The multiple of the time for copying the snapshot file that a restore or a switch may always take.
const COPY_RATIO_MAX: f64 = 1.5;
/// The amount by which the peak memory may exceed the baseline's.
const EXTRA_MEMORY_MIB_MAX: u64 = 64;

/// Measures the selected stores.
pub(crate) fn run(common: &Common, report: &mut Report) -> Result<()> {
    let baseline = common.baseline()?.context("whole-stores needs --baseline")?;
    let (subject, etcd) = (common.subject()?, common.etcd()?);
    report.describe_servers([&subject, &baseline, &etcd]);
    for mut store in common.selection.filter(STORES.to_vec())? {
        store.keys = store.keys * common.size_percent() / 100;
        println!("  {store}");
        let text = measure([&baseline, &subject], &etcd, &store, common.rounds(3), report)?;
        report.append(&text);
    }
    Ok(())
}

/// Measures one store with the baseline and the server under test, and returns its section of the report.
fn measure(
    binaries: [&Binary; 2],
    etcd: &Binary,
    store: &Store,
    rounds: usize,
    report: &mut Report,
) -> Result<String> {
    let source = Source::prepare(binaries[0], etcd, store)?;
    let mut copies = Vec::new();
    let mut samples = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        copies.push(source.copy()?);
        for side in [round % 2, (round + 1) % 2] {
            samples[side].push(source.measure(binaries[side])?);
        }
    }
    let mut text = format!(
        "\n## With {store}\n\nCopying and syncing the snapshot file took {}. The table lists the time of each round.\n\
         Ratios and limits use the medians. Memory and sizes are the largest of all rounds, with the baseline's in \
         parentheses.\n\n\
         | Operation | Baseline | Kontiki | Ratio | Target | Limit | Peak memory, MiB | Store, MiB | Hash |\n\
         |---|---:|---:|---:|---:|---:|---:|---:|---|\n",
        list_seconds(&copies)
    );
    let disk_limit = median(copies.iter().copied()).mul_f64(COPY_RATIO_MAX);
    let targets = [
        ("Restore and start", store.restore_ratio_max, disk_limit),
        ("The switch from etcd, until the first write", store.switch_ratio_max, disk_limit),
        ("A new member, until it serves", 1.0, Duration::ZERO),
    ];
    for (operation, (name, ratio_max, limit_min)) in targets.into_iter().enumerate() {
        let [old, new] =
            samples.each_ref().map(|rounds| Summary::of(rounds.iter().map(|round| round[operation])));
        let limit = median(old.times.iter().copied()).mul_f64(ratio_max).max(limit_min);
        let label = format!("{name} ({})", store.name);
        report.at_most(&label, median(new.times.iter().copied()), limit);
        report.at_most(&format!("{label}, peak MiB"), new.peak_mib, old.peak_mib + EXTRA_MEMORY_MIB_MAX);
        report.at_most(&format!("{label}, bytes of the store"), new.store_bytes, old.store_bytes);
        let wrong_hashes = old.wrong_hashes + new.wrong_hashes;
        report.at_most(&format!("{label}, hashes that differ from the source's"), wrong_hashes, 0);
        text += &format!(
            "| {name} | {} | {} | {:.2} | {ratio_max:.2} | {} | {} ({}) | {} ({}) | {} |\n",
            list_seconds(&old.times),
            list_seconds(&new.times),
            median(new.times.iter().copied()).div_duration_f64(median(old.times.iter().copied())),
            list_seconds(&[limit]),
            new.peak_mib,
            old.peak_mib,
            new.store_bytes >> 20,
            old.store_bytes >> 20,
            if wrong_hashes == 0 { "same" } else { "**different**" },
        );
    }
    Ok(text)
}

/// All rounds of one operation with one binary.
#[derive(Default)]
struct Summary {
    times: Vec<Duration>,
    peak_mib: u64,
    store_bytes: u64,
    wrong_hashes: u32,
}

impl Summary {
    fn of(samples: impl Iterator<Item = Sample>) -> Summary {
        let mut summary = Summary::default();
        for sample in samples {
            summary.times.push(sample.elapsed);
            summary.peak_mib = summary.peak_mib.max(sample.peak_bytes >> 20);
            summary.store_bytes = summary.store_bytes.max(sample.store_bytes);
            summary.wrong_hashes += u32::from(!sample.has_same_hash);
        }
        summary
    }
}
