//! How long a server with many keys needs to answer again, and how much memory it keeps: after an orderly stop, and after
//! kill -9 with as much log to apply again as there can be. The file caches are dropped between two processes.

use std::error::Error;
use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wire::{Conn, Request};
use load::{Method, Pace, Plan, key_bytes};

use super::contender::{Contender, FLAGS};
use super::results::Results;
use super::scenario::{Options, fill};

/// How long random keys are read after the restart, so that what a restart leaves for later is brought in.
const READING: Duration = Duration::from_secs(2);
/// How long a first answer may take.
const ANSWER_WITHIN: Duration = Duration::from_secs(120);
/// How often a server that does not answer yet is asked.
const ASK_EVERY: Duration = Duration::from_millis(1);

/// What reports call the two starts.
pub(super) const AFTER_SIGTERM: &str = "first read after SIGTERM";
pub(super) const AFTER_KILL: &str = "first read after kill -9";

/// One life of a store, with two restarts in each round.
pub fn run_restarts(
    contender: &Contender,
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let running = contender.start()?;
    fill(&running, options)?;
    let mut server = running.server;
    for round in 1..=options.rounds {
        results.turn(round, &contender.binary.name);
        server = restart_twice(&contender.binary, server, options, results)?;
    }
    Ok(())
}

fn restart_twice(
    binary: &Binary,
    server: Server,
    options: &Options,
    results: &mut Results,
) -> Result<Server, Box<dyn Error>> {
    let begun = Instant::now();
    let (status, site) = server.terminate()?;
    status.ok_or_else(|| io::Error::other(format!("{} did not end after SIGTERM", binary.name)))?;
    results.note("SIGTERM to its end", "ms", ms(begun.elapsed()));
    results.note("data directory", "MB", files_mb(&site.data_dir())?);
    let mut is_cold = drop_caches();
    let (server, first) = first_read(binary, site, options)?;
    results.note(AFTER_SIGTERM, "ms", ms(first));
    results.note("memory at that read", "MB", resident_mb(server.id())?);
    read_all_over(&server, options)?;
    results.note("memory after 2 s of random gets", "MB", resident_mb(server.id())?);

    let summary = load::run(&server.client().into(), &options.puts(options.tail))?;
    if summary.failures > 0 {
        return Err(format!("puts before the kill: {:?}", summary.failure).into());
    }
    let site = server.kill()?;
    is_cold &= drop_caches();
    let (server, first) = first_read(binary, site, options)?;
    results.note(AFTER_KILL, "ms", ms(first));
    if let Some(replayed) = replayed(&server.log()) {
        results.note("entries applied again", "entries", replayed);
    }
    if !is_cold {
        results.say("restarts", "from warm caches: it takes root to drop them");
    }
    Ok(server)
}

/// Starts `binary` and asks for one key until it is there: the time from the start of the process.
fn first_read(binary: &Binary, site: Site, options: &Options) -> Result<(Server, Duration), Box<dyn Error>> {
    let workload = options.workload(Method::Get);
    let request = Request::grpc(workload.path(), &workload.message(&key_bytes(options.keys / 2)));
    let begun = Instant::now();
    let server = Server::launch(binary, site, &FLAGS)?;
    while begun.elapsed() < ANSWER_WITHIN {
        let answer = Conn::open(server.client()).and_then(|mut conn| conn.exchange(&request));
        let is_there = answer.as_ref().is_ok_and(|answer| {
            answer.status().is_some_and(|status| status.code == 0) && answer.body.len() > options.value_len
        });
        if is_there {
            return Ok((server, begun.elapsed()));
        }
        thread::sleep(ASK_EVERY);
    }
    Err(format!("no answer within {ANSWER_WITHIN:?}: {:?}", server.log()).into())
}

fn read_all_over(server: &Server, options: &Options) -> io::Result<()> {
    let plan = Plan {
        workload: options.workload(Method::Get),
        connections: 10,
        pace: Pace::Closed { streams: 100 },
        duration: READING,
        requests: None,
        seed: 1,
    };
    let summary = load::run(&server.client().into(), &plan)?;
    if summary.failures > 0 {
        return Err(io::Error::other(format!("gets: {:?}", summary.failure)));
    }
    Ok(())
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Writes back what is dirty and empties the page cache, if we may.
fn drop_caches() -> bool {
    let synced = Command::new("sync").status().is_ok_and(|status| status.success());
    synced && fs::write("/proc/sys/vm/drop_caches", "3").is_ok()
}

pub(super) fn resident_mb(id: u32) -> io::Result<f64> {
    let status = fs::read_to_string(format!("/proc/{id}/status"))?;
    resident_kib(&status)
        .map(|kib| kib as f64 * 1024.0 / 1e6)
        .ok_or_else(|| io::Error::other(format!("no VmRSS in {status}")))
}

fn resident_kib(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.trim().strip_suffix(" kB")?.parse().ok()
}

/// All files below `folder`, by length; those that go meanwhile have none.
pub(super) fn files_mb(folder: &Path) -> io::Result<f64> {
    let mut bytes = 0.0;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let Ok(meta) = entry.metadata() else { continue };
        bytes += if meta.is_dir() { files_mb(&entry.path())? * 1e6 } else { meta.len() as f64 };
    }
    Ok(bytes / 1e6)
}

/// What the server says about its log, if it says it.
fn replayed(log: &[String]) -> Option<f64> {
    let line = log.iter().find(|line| line.contains("\"replayed-entries\":"))?;
    let number = line.split("\"replayed-entries\":").nth(1)?;
    number.trim_start_matches('"').split(['"', ',', '}']).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use kontiki_tests::harness::scratch::Scratch;

    use super::*;

    #[test]
    fn memory_and_log_are_read() {
        assert_eq!(resident_kib("Name:\tx\nVmHWM:\t 9 kB\nVmRSS:\t  1234 kB\n"), Some(1234));
        assert!(resident_mb(std::process::id()).unwrap() > 0.0);
        let log = ["x".to_owned(), r#"{"msg":"starting etcd server","replayed-entries":7}"#.to_owned()];
        assert_eq!(replayed(&log), Some(7.0));
        assert_eq!(replayed(&[r#"{"replayed-entries":"12","x":1}"#.to_owned()]), Some(12.0));
        assert_eq!(replayed(&[]), None);
    }

    #[test]
    fn files_are_summed_through_folders() {
        let scratch = Scratch::new("files").unwrap();
        fs::create_dir(scratch.path().join("inner")).unwrap();
        fs::write(scratch.path().join("inner/a"), vec![0; 1_000_000]).unwrap();
        fs::write(scratch.path().join("b"), vec![0; 500_000]).unwrap();
        assert!((files_mb(scratch.path()).unwrap() - 1.5).abs() < 1e-9);
    }
}
