//! The disk benchmark behind `kontiki tune disk`, which rates whether a disk is fast enough for a cluster
//! member.
//!
//! It writes in the same way as the WAL: 4 KiB at a time, with direct I/O. It makes each write durable with
//! `O_DSYNC` on the file systems where the WAL may do so, and with `fdatasync` on all others.

use std::fmt;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::probe::direct::AlignedBuf;
use crate::probe::file_system::FileSystem;
use crate::probe::flush::{BLOCK_BYTES, BLOCKS, open_both};

/// The number of writer threads in the second half of the benchmark.
const CONCURRENT_WRITERS: usize = 8;

/// etcd's recommended maximum for the 99th percentile of write latency. A slower disk can cause leader
/// elections by itself.
const FAIR_P99_MAX: Duration = Duration::from_millis(10);

/// The highest 99th percentile that is rated as good. Server-grade disks are faster than this.
const GOOD_P99_MAX: Duration = Duration::from_millis(2);

/// The latencies of a series of durable writes, and the duration of the series.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteLatencies {
    sorted: Vec<Duration>,
    elapsed: Duration,
}

impl WriteLatencies {
    fn new(mut times: Vec<Duration>, elapsed: Duration) -> WriteLatencies {
        times.sort_unstable();
        WriteLatencies { sorted: times, elapsed }
    }

    /// Returns the latency percentile given in thousandths: 990 is the 99th percentile, and 1000 is the
    /// maximum. It returns zero if there were no writes.
    ///
    /// # Panics
    ///
    /// Panics if `rank` is greater than 1000.
    pub fn per_mille(&self, rank: usize) -> Duration {
        assert!(rank <= 1000, "a per-mille rank must be at most 1000, not {rank}");
        let at = (self.sorted.len() * rank).div_ceil(1000).saturating_sub(1);
        self.sorted.get(at).copied().unwrap_or_default()
    }

    /// Returns the throughput in writes per second.
    pub fn rate(&self) -> f64 {
        self.sorted.len() as f64 / self.elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
    }
}

/// The results of [`measure`]. Its `Display` output is a table followed by the rating.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The latencies with one write at a time, which is what a single client experiences.
    pub sequential: WriteLatencies,
    /// The latencies with eight concurrent writers.
    pub concurrent: WriteLatencies,
}

/// A rating of a disk's write latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grade {
    /// The 99th percentile is at most 2 ms, which suits any cluster.
    Good,
    /// The 99th percentile is at most 10 ms. A cluster is stable, but clients notice the latency.
    Fair,
    /// The 99th percentile is above 10 ms, which can cause leader elections.
    Poor,
}

impl Report {
    /// Rates the disk by the 99th percentile of its sequential writes.
    pub fn grade(&self) -> Grade {
        let p99 = self.sequential.per_mille(990);
        if p99 <= GOOD_P99_MAX {
            Grade::Good
        } else if p99 <= FAIR_P99_MAX {
            Grade::Fair
        } else {
            Grade::Poor
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{:16} {:>10} {:>9} {:>9} {:>9} {:>9}",
            "durable writes", "per second", "p50", "p99", "p99.9", "max"
        )?;
        for (name, times) in [("1 writer", &self.sequential), ("8 writers", &self.concurrent)] {
            write!(f, "{name:16} {:>10.0}", times.rate())?;
            for rank in [500, 990, 999, 1000] {
                write!(f, " {:>9}", format_duration(times.per_mille(rank)))?;
            }
            writeln!(f)?;
        }
        let p99 = format_duration(self.sequential.per_mille(990));
        match self.grade() {
            Grade::Good => writeln!(f, "good: 99% of writes are durable within {p99}."),
            Grade::Fair => writeln!(
                f,
                "fair: 99% of writes are durable within {p99}. That is enough for a cluster, but clients \
                 will notice the latency."
            ),
            Grade::Poor => writeln!(
                f,
                "poor: 1% of writes take {p99} or longer, and etcd recommends at most {}. Use a dedicated \
                 local SSD or a volume with provisioned IOPS, or increase --heartbeat-interval and \
                 --election-timeout.",
                format_duration(FAIR_P99_MAX)
            ),
        }
    }
}

fn format_duration(time: Duration) -> String {
    match time.as_micros() {
        us @ ..1000 => format!("{us} us"),
        us => format!("{:.1} ms", us as f64 / 1000.0),
    }
}

/// Measures durable writes in `dir`, and blocks for about `budget`. The first half uses one writer, and the
/// second half uses eight. The temporary file is unlinked as soon as it is open.
///
/// # Errors
///
/// Returns an error if `dir` is not writable or does not support direct I/O, if a write fails, or if a
/// writer thread cannot be started.
pub fn measure(dir: &Path, budget: Duration) -> io::Result<Report> {
    let (dsync, plain) = open_both(dir)?;
    let uses_dsync = FileSystem::of(dir).has_durable_dsync;
    let write = |data: &[u8], offset| {
        if uses_dsync {
            dsync.write_all_at(data, offset)
        } else {
            plain.write_all_at(data, offset).and_then(|()| plain.sync_data())
        }
    };
    let sequential = write_for(write, budget / 2, 0, 1)?;
    let start = Instant::now();
    let outcomes: Vec<io::Result<Vec<Duration>>> = std::thread::scope(|scope| {
        let writer = |first| {
            let run = move || write_for(write, budget / 2, first, CONCURRENT_WRITERS as u64);
            std::thread::Builder::new().spawn_scoped(scope, run)
        };
        let writers: Vec<_> = (0..CONCURRENT_WRITERS as u64).map(writer).collect();
        writers.into_iter().map(|writer| writer?.join().expect("a writer thread panicked")).collect()
    });
    let elapsed = start.elapsed();
    let concurrent = outcomes.into_iter().collect::<io::Result<Vec<_>>>()?.concat();
    Ok(Report {
        sequential: WriteLatencies::new(sequential, budget / 2),
        concurrent: WriteLatencies::new(concurrent, elapsed),
    })
}

/// Writes every `step`th block with `write`, starting at block `first` and wrapping around, until `budget`
/// has passed. Returns the latency of each write, and always performs at least one.
fn write_for(
    write: impl Fn(&[u8], u64) -> io::Result<()>,
    budget: Duration,
    first: u64,
    step: u64,
) -> io::Result<Vec<Duration>> {
    let buf = AlignedBuf::new(BLOCK_BYTES, BLOCK_BYTES);
    let (start, mut times, mut block) = (Instant::now(), Vec::new(), first);
    while times.is_empty() || start.elapsed() < budget {
        let write_start = Instant::now();
        write(buf.as_slice(), block * BLOCK_BYTES as u64)?;
        times.push(write_start.elapsed());
        block = (block + step) % BLOCKS;
    }
    Ok(times)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(p99: Duration) -> Report {
        let times =
            WriteLatencies::new([vec![Duration::from_micros(100); 98], vec![p99; 2]].concat(), FAIR_P99_MAX);
        Report { sequential: times.clone(), concurrent: times }
    }

    #[test]
    fn percentiles_and_rate_are_computed_from_the_samples() {
        let times = WriteLatencies::new(
            (1..=1000).rev().map(Duration::from_micros).collect(),
            Duration::from_secs(2),
        );
        for rank in [1, 500, 990, 999, 1000] {
            assert_eq!(times.per_mille(rank), Duration::from_micros(rank as u64));
        }
        assert_eq!(times.rate(), 500.0);
        assert_eq!(WriteLatencies::default().per_mille(990), Duration::ZERO);
    }

    #[test]
    fn report_is_graded_by_p99_and_includes_advice() {
        for (p99, grade, expected) in
            [(1, Grade::Good, "good"), (9, Grade::Fair, "fair"), (80, Grade::Poor, "local SSD")]
        {
            let report = report(Duration::from_millis(p99));
            assert_eq!(report.grade(), grade);
            assert!(report.to_string().contains(expected), "{report}");
        }
    }

    #[test]
    fn measurement_reports_writes_and_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        // The measurement fails if the temporary directory does not support direct I/O.
        if let Ok(report) = measure(dir.path(), Duration::from_millis(4)) {
            assert!(report.sequential.rate() > 0.0 && report.concurrent.rate() > 0.0, "{report}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
