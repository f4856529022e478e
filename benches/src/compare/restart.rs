//! The `restart` part: how long a server with many keys takes to serve its first read, and how much memory it
//! then uses.
//!
//! Each round restarts the server twice: after a graceful shutdown, and after `kill -9` with a long WAL to
//! replay. The page cache is dropped before each start.

use std::error::Error;
use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::memory::{anonymous_bytes, resident_bytes};
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wire::{Conn, Request};
use load::{LoadMode, Method, Plan, key_bytes};

use super::contender::{Contender, ETCD_FLAGS};
use super::results::Results;
use super::scenario::{Options, fill};

/// How long random keys are read after a restart, so that data that is loaded lazily counts towards memory
/// use.
const READ_DURATION: Duration = Duration::from_secs(2);
/// How long a server may take to serve its first read.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause between attempts to read from a server that is still starting.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// The names of the two restart times in reports.
const AFTER_SIGTERM: &str = "restart to first read, after SIGTERM";
const AFTER_KILL: &str = "restart to first read, after kill -9";

/// Fills one store for each contender, and then runs all rounds on these stores. Only one server runs at a
/// time.
pub(super) fn run_restarts(
    contenders: &[&Contender],
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let mut sites = Vec::new();
    for contender in contenders {
        let running = contender.start()?;
        fill(&running, options)?;
        sites.push(terminate(&contender.binary, running.server)?);
    }
    for round in 1..=options.rounds {
        let run_round = |(contender, site): (&&Contender, Site)| {
            results.begin_round(round, &contender.binary.name);
            restart_twice(&contender.binary, site, options, results)
        };
        sites = contenders.iter().zip(sites).map(run_round).collect::<Result<_, _>>()?;
    }
    Ok(())
}

/// Stops a server gracefully, and returns its site.
pub(super) fn terminate(binary: &Binary, server: Server) -> io::Result<Site> {
    let (status, site) = server.terminate()?;
    status
        .map(|_| site)
        .ok_or_else(|| io::Error::other(format!("{} did not exit after SIGTERM", binary.name)))
}

/// Runs one round on a store that was shut down gracefully, and leaves it in that state again.
fn restart_twice(
    binary: &Binary,
    site: Site,
    options: &Options,
    results: &mut Results,
) -> Result<Site, Box<dyn Error>> {
    results.add_value("data directory size", "MB", directory_size_mb(&site.data_dir())?);
    let mut is_cold = drop_caches();
    let (server, first) = first_read(binary, site, options)?;
    results.add_value(AFTER_SIGTERM, "ms", ms(first));
    results.add_value("memory at the first read", "MB", resident_mb(server.id())?);
    read_random_keys(&server, options)?;
    results.add_value("memory after 2 s of random gets", "MB", resident_mb(server.id())?);

    let summary = load::run(&server.client().into(), &options.put_plan(options.puts_before_kill))?;
    if summary.failures > 0 {
        return Err(format!("puts failed before the server was killed: {:?}", summary.first_failure).into());
    }
    let site = server.kill()?;
    is_cold &= drop_caches();
    let (server, first) = first_read(binary, site, options)?;
    results.add_value(AFTER_KILL, "ms", ms(first));
    if let Some(replayed) = replayed(&server.log()) {
        results.add_value("WAL entries replayed after kill -9", "entries", replayed);
    }
    if !is_cold {
        results.log("restarts", "measured with a warm page cache, because only root can drop it");
    }
    let started = Instant::now();
    let site = terminate(binary, server)?;
    results.add_value("shutdown time after SIGTERM", "ms", ms(started.elapsed()));
    Ok(site)
}

/// Starts `binary` and reads one key until that succeeds. Returns the server and the time since its launch.
pub(super) fn first_read(
    binary: &Binary,
    site: Site,
    options: &Options,
) -> Result<(Server, Duration), Box<dyn Error>> {
    let workload = options.workload(Method::Get);
    let request = Request::grpc(workload.path(), &workload.message(&key_bytes(options.keys / 2)));
    let started = Instant::now();
    let server = Server::launch(binary, site, &ETCD_FLAGS)?;
    while started.elapsed() < FIRST_READ_TIMEOUT {
        let response = Conn::open(server.client()).and_then(|mut conn| conn.exchange(&request));
        let has_value = response.as_ref().is_ok_and(|response| {
            response.status().is_some_and(|status| status.code == 0)
                && response.body.len() > options.value_len
        });
        if has_value {
            return Ok((server, started.elapsed()));
        }
        thread::sleep(RETRY_INTERVAL);
    }
    Err(format!(
        "the restarted server served no read within {FIRST_READ_TIMEOUT:?}; its log: {:?}",
        server.log()
    )
    .into())
}

fn read_random_keys(server: &Server, options: &Options) -> io::Result<()> {
    let plan = Plan {
        workload: options.workload(Method::Get),
        connections: 10,
        mode: LoadMode::ClosedLoop { streams: 100 },
        duration: READ_DURATION,
        requests: None,
        seed: 1,
    };
    let summary = load::run(&server.client().into(), &plan)?;
    if summary.failures > 0 {
        return Err(io::Error::other(format!("gets failed after the restart: {:?}", summary.first_failure)));
    }
    Ok(())
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Writes back the dirty pages of all file systems.
pub(super) fn sync_disks() -> io::Result<()> {
    let status = Command::new("sync").status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("sync failed with {status}"))) }
}

/// Writes back dirty pages and drops the page cache. Returns false if that fails, as it does without root.
fn drop_caches() -> bool {
    sync_disks().is_ok() && fs::write("/proc/sys/vm/drop_caches", "3").is_ok()
}

/// Returns the resident set size of a process in megabytes.
pub(super) fn resident_mb(id: u32) -> io::Result<f64> {
    Ok(resident_bytes(id)? as f64 / 1e6)
}

/// Returns the resident anonymous memory of a process in megabytes. Unlike mapped files, the kernel cannot
/// reclaim it without swap.
pub(super) fn anonymous_mb(id: u32) -> io::Result<f64> {
    Ok(anonymous_bytes(id)? as f64 / 1e6)
}

/// Returns the total length of the files under `folder` in megabytes. Files that are deleted during the scan
/// are ignored.
pub(super) fn directory_size_mb(folder: &Path) -> io::Result<f64> {
    let mut bytes = 0.0;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let Ok(meta) = entry.metadata() else { continue };
        bytes += if meta.is_dir() { directory_size_mb(&entry.path())? * 1e6 } else { meta.len() as f64 };
    }
    Ok(bytes / 1e6)
}

/// Returns the number of replayed WAL entries from the server's log. Only Kontiki logs it.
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
    fn resident_size_and_replayed_entries_are_parsed() {
        assert!(resident_mb(std::process::id()).unwrap() > 0.0);
        let log = ["x".to_owned(), r#"{"msg":"starting etcd server","replayed-entries":7}"#.to_owned()];
        assert_eq!(replayed(&log), Some(7.0));
        assert_eq!(replayed(&[r#"{"replayed-entries":"12","x":1}"#.to_owned()]), Some(12.0));
        assert_eq!(replayed(&[]), None);
    }

    #[test]
    fn directory_size_includes_subdirectories() {
        let scratch = Scratch::new("files").unwrap();
        fs::create_dir(scratch.path().join("inner")).unwrap();
        fs::write(scratch.path().join("inner/a"), vec![0; 1_000_000]).unwrap();
        fs::write(scratch.path().join("b"), vec![0; 500_000]).unwrap();
        assert!((directory_size_mb(scratch.path()).unwrap() - 1.5).abs() < 1e-9);
    }
}
