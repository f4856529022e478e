//! Puts at half of the rate that a server can take, minute after minute: whether memory, descriptors and latency stay as they are.

use std::error::Error;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use kontiki_tests::harness::client::Client;
use load::Plan;

use super::contender::Contender;
use super::restart::{files_mb, resident_mb};
use super::results::Results;
use super::scenario::{Options, beside, fill};

/// At such rates a gigabyte is written in less than a minute.
const COMPACTIONS_PER_MINUTE: u32 = 4;

/// The greatest rate that lasts: without compactions the store would be full in a minute.
const MOST: &str = "soak: put 10x100 for a minute, with compactions";

/// What reports call the numbers of a stretch of minutes.
pub(super) struct Stretch {
    pub puts: &'static str,
    pub memory: &'static str,
    pub descriptors: &'static str,
    pub disk: &'static str,
}

/// In the first the store grows to its size; the other two are compared.
pub(super) const THIRDS: [Stretch; 3] = [
    Stretch {
        puts: "soak, first third",
        memory: "memory, first third",
        descriptors: "descriptors, first third",
        disk: "disk, first third",
    },
    Stretch {
        puts: "soak, second third",
        memory: "memory, second third",
        descriptors: "descriptors, second third",
        disk: "disk, second third",
    },
    Stretch {
        puts: "soak, last third",
        memory: "memory, last third",
        descriptors: "descriptors, last third",
        disk: "disk, last third",
    },
];

/// One long life of a store; each minute is a round.
pub fn run_soak(
    contender: &Contender,
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let running = contender.start()?;
    fill(&running, options)?;
    let (server, id) = (&running.server, running.server.id());
    let address = server.client();
    let one_minute = |name, plan| {
        let (measured, compacted) =
            beside(&[id], name, &running.target(), plan, || compact_for_a_minute(address))?;
        compacted.map(|()| measured)
    };
    let most = one_minute(MOST, Plan { requests: None, ..options.filling() })??;
    results.add(MOST, most);
    for minute in 0..options.minutes {
        results.turn(minute as usize + 1, &contender.binary.name);
        let stretch = &THIRDS[(minute * 3 / options.minutes) as usize];
        results.take(stretch.puts, one_minute(stretch.puts, options.steady(most.rate / 2.0, minute + 1))?);
        results.note(stretch.memory, "MB", resident_mb(id)?);
        results.note(stretch.descriptors, "open", fs::read_dir(format!("/proc/{id}/fd"))?.count() as f64);
        results.note(stretch.disk, "MB", files_mb(&server.site().data_dir())?);
    }
    Ok(())
}

fn compact_for_a_minute(address: SocketAddr) -> io::Result<()> {
    let mut client = Client::open(address)?;
    let failed = |status| io::Error::other(format!("{status:?}"));
    for _ in 0..COMPACTIONS_PER_MINUTE {
        let revision = client.put(b"compaction", b"")?.map_err(failed)?.header.unwrap_or_default().revision;
        client.compact(revision, false)?.map_err(failed)?;
        thread::sleep(Duration::from_secs(60) / COMPACTIONS_PER_MINUTE);
    }
    Ok(())
}
