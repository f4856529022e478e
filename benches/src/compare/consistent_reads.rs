//! The `consistent-reads` part: how long kube-apiserver's cache takes to catch up for a consistent read.
//!
//! The client imitates the API server. It reads the current revision, and waits until its watch has reached it. The
//! last write was to another resource, so only a progress notification gets it there, and it requests at most one in
//! [`REQUEST_INTERVAL`]. A real API server adds 2 to 3 ms of its own to each read.

use std::error::Error;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::wait::HANG_TIMEOUT;
use kontiki_tests::harness::watch::{Watch, watch_range};
use load::Latencies;

use super::cluster;
use super::contender::Contender;
use super::results::{Results, Sample};
use super::scenario::Options;

/// The names of the two scenarios in reports.
const ONE_ENDPOINT: &str = "consistent read, one endpoint";
const THREE_ENDPOINTS: &str = "consistent read, three endpoints";

/// The API server's shortest interval between two progress requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// Starts three members, and runs one round of both scenarios.
pub(super) fn run_consistent_reads(
    contender: &Contender,
    options: &Options,
    _round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let scratch = Scratch::new(&contender.binary.name)?;
    let cluster = cluster::start(contender, &scratch, 3)?;
    for (name, count) in [(ONE_ENDPOINT, 1), (THREE_ENDPOINTS, 3)] {
        let latencies = read_for(&cluster.clients()[..count], options.duration)?;
        let rate = latencies.len() as f64 / options.duration.as_secs_f64();
        results.add(name, Sample { rate, ..Sample::default() }.with_latencies(&latencies));
    }
    Ok(())
}

/// Reads back to back, each time after a write. The calls rotate over the `endpoints`, and the watch stays on the first.
fn read_for(endpoints: &[SocketAddr], duration: Duration) -> Result<Latencies, Box<dyn Error>> {
    let mut clients =
        endpoints.iter().map(|address| Client::open(*address)).collect::<Result<Vec<_>, _>>()?;
    let mut watch = Watch::open(endpoints[0])?;
    let keys = watch_range("/registry/configmaps/", "/registry/configmaps0");
    watch.create(pb::WatchCreateRequest { progress_notify: true, prev_kv: true, ..keys })?;
    let revision_of = |header: Option<pb::ResponseHeader>| header.unwrap_or_default().revision;
    let mut cached = revision_of(watch.recv(HANG_TIMEOUT)?.ok_or("the watch was not created")?.header);
    let request = pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    let request = pb::WatchRequest { request_union: Some(request) };

    let (mut latencies, mut next_request, end) =
        (Latencies::default(), Instant::now(), Instant::now() + duration);
    for turn in (0..clients.len()).cycle().take_while(|_| Instant::now() < end) {
        expect_ok(clients[turn].put(b"/registry/leases/other", b""))?;
        let (started, reader) = (Instant::now(), (turn + 1) % clients.len());
        let current = revision_of(expect_ok(clients[reader].range(&get("/registry/configmaps")))?.header);
        while cached < current {
            if Instant::now() >= next_request {
                watch.send(&request)?;
                next_request = Instant::now() + REQUEST_INTERVAL;
            }
            let wait = next_request.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
            cached = watch.recv(wait)?.map_or(cached, |response| revision_of(response.header));
            if started.elapsed() > HANG_TIMEOUT {
                return Err(format!("the watch stays at revision {cached} of {current}").into());
            }
        }
        latencies.add(started.elapsed());
    }
    Ok(latencies)
}
