//! Counts the system calls of a real server under strace, with one request in flight.
//!
//! Timers and background work add system calls in proportion to the time that a run takes. The requests are
//! therefore counted in many short series, and the result is that of the cheapest series.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::time::Duration;

use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wire::{self, Conn};
use load::{LoadMode, Method, Plan, Workload};

use crate::request::{KEYS, Request, VALUE_LEN};

const SERIES: u64 = 20;
const SERIES_LEN: u64 = 5;

/// Returns the system calls that all threads of `binary` make for one request on the I/O backend `backend`.
pub(crate) fn measure(binary: &Binary, backend: &str, request: Request) -> Result<f64, Box<dyn Error>> {
    let scratch = Scratch::new("strace")?;
    let trace = scratch.path().join("trace");
    // With `-D`, the server is the child of this process, and strace ends when the server is killed.
    let launcher = ["strace", "-D", "-f", "-qq", "-e", "raw=all", "-o", &trace.display().to_string()];
    let binary = Binary { launcher: launcher.map(str::to_owned).to_vec(), ..binary.clone() };
    let server = Server::start(&binary, &["--kontiki-threads=1", &format!("--kontiki-io-backend={backend}")])
        .map_err(|error| {
            format!("cannot start the server under strace (Debian: apt-get install strace): {error}")
        })?;
    fill(&server)?;

    let mut conn = Conn::open(server.client())?;
    let mut fewest = usize::MAX;
    for series in 0..SERIES {
        let before = calls_in(&trace)?;
        for number in series * SERIES_LEN..(series + 1) * SERIES_LEN {
            let response = conn.exchange(&wire::Request::grpc(request.path(), &request.message(number)))?;
            let is_ok = response.status().is_some_and(|status| status.code == 0);
            if !is_ok || response.body.len() < request.response_len_min() {
                return Err(
                    format!("a {} failed or is incomplete: {:?}", request.name(), response.status()).into()
                );
            }
        }
        fewest = fewest.min(calls_in(&trace)? - before);
    }
    if fewest == 0 {
        return Err("strace recorded no system calls during a series of requests".into());
    }
    Ok(fewest as f64 / SERIES_LEN as f64)
}

fn fill(server: &Server) -> Result<(), Box<dyn Error>> {
    let plan = Plan {
        workload: Workload { method: Method::Put, prefix: "", keys: KEYS, value_len: VALUE_LEN },
        connections: 1,
        mode: LoadMode::ClosedLoop { streams: 100 },
        duration: Duration::from_secs(600),
        requests: Some(KEYS),
        seed: 0,
    };
    match load::run(&server.client().into(), &plan)? {
        summary if summary.failures == 0 => Ok(()),
        summary => Err(format!("cannot fill the store: {:?}", summary.first_failure).into()),
    }
}

/// Returns the number of system calls in a trace. A call that another thread interrupts takes two lines.
fn calls_in(trace: &Path) -> std::io::Result<usize> {
    Ok(fs::read_to_string(trace)?.lines().filter(|line| !line.contains(" resumed>")).count())
}
