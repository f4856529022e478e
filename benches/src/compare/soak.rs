//! The `soak` part: a long run of puts at half of the server's maximum rate, with regular compactions.
//!
//! It shows whether memory, file descriptors, disk usage and latency stay stable over time.

use std::error::Error;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use kontiki_tests::harness::client::Client;
use load::Plan;

use super::contender::Contender;
use super::restart::{directory_size_mb, resident_mb};
use super::results::Results;
use super::scenario::{Options, fill, measure_during};

/// Compactions must be frequent, because the load writes a gigabyte in less than a minute.
const COMPACTIONS_PER_MINUTE: u32 = 4;

/// The name of the measurement of the maximum sustainable rate. It includes compactions, because the store
/// would otherwise be full within a minute.
const PEAK: &str = "soak: put 10x100 for one minute, with compactions";

/// The names under which the measurements of one period of the run are reported.
pub(super) struct Period {
    pub puts: &'static str,
    pub memory: &'static str,
    pub descriptors: &'static str,
    pub disk: &'static str,
}

/// The three periods of a run. The store grows to its steady size in the first, and the goals compare the
/// other two.
pub(super) const THIRDS: [Period; 3] = [
    Period {
        puts: "soak: put at half rate, first third",
        memory: "soak: memory, first third",
        descriptors: "soak: file descriptors, first third",
        disk: "soak: data directory size, first third",
    },
    Period {
        puts: "soak: put at half rate, second third",
        memory: "soak: memory, second third",
        descriptors: "soak: file descriptors, second third",
        disk: "soak: data directory size, second third",
    },
    Period {
        puts: "soak: put at half rate, last third",
        memory: "soak: memory, last third",
        descriptors: "soak: file descriptors, last third",
        disk: "soak: data directory size, last third",
    },
];

/// Fills one store, measures its maximum rate, and then runs at half of that rate. Each minute is recorded as
/// a round.
pub(super) fn run_soak(
    contender: &Contender,
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let running = contender.start()?;
    fill(&running, options)?;
    let (server, id) = (&running.server, running.server.id());
    let address = server.client();
    let one_minute = |name, plan| {
        let (outcome, compacted) =
            measure_during(&[id], name, &running.target(), plan, || compact_for_a_minute(address))?;
        compacted.map(|()| outcome)
    };
    let peak = one_minute(PEAK, Plan { requests: None, ..options.fill_plan() })??;
    results.add(PEAK, peak);
    for minute in 0..options.soak_minutes {
        results.begin_round(minute as usize + 1, &contender.binary.name);
        let period = &THIRDS[(minute * 3 / options.soak_minutes) as usize];
        results.add_outcome(
            period.puts,
            one_minute(period.puts, options.constant_rate_plan(peak.rate / 2.0, minute + 1))?,
        );
        results.add_value(period.memory, "MB", resident_mb(id)?);
        results.add_value(period.descriptors, "open", fs::read_dir(format!("/proc/{id}/fd"))?.count() as f64);
        results.add_value(period.disk, "MB", directory_size_mb(&server.site().data_dir())?);
    }
    Ok(())
}

fn compact_for_a_minute(address: SocketAddr) -> io::Result<()> {
    let mut client = Client::open(address)?;
    let failed = |status| io::Error::other(format!("a put or a compaction failed: {status:?}"));
    for _ in 0..COMPACTIONS_PER_MINUTE {
        let revision = client.put(b"compaction", b"")?.map_err(failed)?.header.unwrap_or_default().revision;
        client.compact(revision, false)?.map_err(failed)?;
        thread::sleep(Duration::from_secs(60) / COMPACTIONS_PER_MINUTE);
    }
    Ok(())
}
