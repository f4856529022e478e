//! The `node-leases` part: the heartbeats of a very large Kubernetes cluster.
//!
//! Every kubelet renews its Lease object every ten seconds. These are ordinary keys, not etcd leases, and
//! kube-apiserver updates them by compare-and-swap and follows them with one watch. The part searches for the
//! highest rate of renewals at which the 99th percentile of the latency stays below 50 ms. Short probes
//! estimate that rate, and only a run of the full duration produces a result.

use std::error::Error;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use kontiki_tests::harness::certificates::CertificateAuthority;
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::server::{READY, SERVER_START_TIMEOUT, Server, Site};
use load::Target;

use crate::streams::{Pace, UpdatePlan, Updates};

use super::contender::{Contender, ETCD_FLAGS};
use super::restart::{anonymous_mb, directory_size_mb};
use super::results::Results;
use super::scenario::{OVERLOADED, Options, measure_usage};

/// The names of the two scenarios in reports.
pub(super) const NODE_LEASES: &str = "1 member: node leases";
pub(super) const CLUSTER_NODE_LEASES: &str = "3 members: node leases";

/// The size in bytes of an encoded Lease object.
pub(super) const LEASE_LEN: usize = 400;
/// The number of seconds between two renewals by the same kubelet.
const RENEWAL_PERIOD_SECONDS: f64 = 10.0;
const P99_MAX: Duration = Duration::from_millis(50);
/// The number of compactions in a run of the full duration. A probe lasts from one compaction to the next, so
/// compactions affect the same share of its renewals.
pub(super) const COMPACTIONS: u32 = 10;
/// The number of probes. Each halves the range in which the rate can lie.
const PROBES: usize = 5;
/// A full run that misses the latency limit is repeated at this fraction of its rate.
const BACKOFF: f64 = 0.8;
const FULL_RUNS_MAX: usize = 5;

/// Runs the selected scenarios, one contender after the other.
pub fn run_node_leases(
    contenders: &[&Contender],
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    for (name, members) in [(NODE_LEASES, 1), (CLUSTER_NODE_LEASES, 3)] {
        for contender in contenders.iter().filter(|_| options.is_selected(name)) {
            results.begin_round(1, &contender.binary.name);
            run_scenario(name, &TlsCluster::start(contender, members)?, options, results)?;
        }
    }
    Ok(())
}

fn run_scenario(
    name: &str,
    cluster: &TlsCluster,
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let interval = options.sustain / COMPACTIONS;
    let plan = UpdatePlan {
        prefix: "/registry/leases/kube-node-lease/",
        objects: u32::try_from(options.keys)?,
        value_len: LEASE_LEN,
        connections: 4,
        // etcd rejects writes when 5,000 entries are waiting to be applied, so the total stays below that.
        streams: 1_000,
        watch: true,
        compaction_interval: interval,
    };
    let mut updates = Updates::open(&cluster.leader, &plan)?;
    let fixed = |rate| Pace::Fixed { rate, p99_max: P99_MAX };

    let processes: Vec<u32> = cluster.servers.iter().map(Server::id).collect();

    // A server batches less at a lower rate, so the report also shows its CPU time where it is most efficient.
    let peak = measure_usage(&processes, name, || updates.run(Pace::Saturate, interval))??;
    results.add(&format!("{name}, short run without a latency limit"), peak);
    let mut rate = bisect(peak.rate, |rate| {
        let probe = updates.run(fixed(rate), interval)?;
        let p99 = probe.latencies.quantile(0.99);
        results.log(name, &format!("probe at {rate:.0}/s had a p99 of {p99:.1?}: {}", verdict(&updates)));
        Ok(probe.kept_up)
    })?;

    for _ in 0..FULL_RUNS_MAX {
        let Ok(sample) = measure_usage(&processes, name, || updates.run(fixed(rate), options.sustain))?
        else {
            results.log(name, &format!("{rate:.0}/s was not sustained: {}", verdict(&updates)));
            rate *= BACKOFF;
            continue;
        };
        results.add(name, sample);
        let nodes = (sample.rate * RENEWAL_PERIOD_SECONDS).floor();
        results.add_value(&format!("{name}, nodes at one renewal per 10 s"), "nodes", nodes);
        let (mut memory, mut disk) = (0f64, 0f64);
        for server in &cluster.servers {
            memory = memory.max(anonymous_mb(server.id())?);
            disk = disk.max(directory_size_mb(&server.site().data_dir())?);
        }
        results.add_value(&format!("{name}, anonymous memory per member"), "MB", memory);
        results.add_value(&format!("{name}, data directory per member"), "MB", disk);
        return Ok(());
    }
    results.add_outcome(name, Err(OVERLOADED));
    Ok(())
}

/// Describes the outcome of the latest run.
fn verdict(updates: &Updates) -> String {
    updates.overload().map_or("passed".into(), |overload| overload.to_string())
}

/// Returns the highest rate below `peak` that passed a probe, or the lowest rate tried if none did.
fn bisect(peak: f64, mut passes: impl FnMut(f64) -> io::Result<bool>) -> io::Result<f64> {
    let (mut passed, mut failed) = (None, peak);
    for _ in 0..PROBES {
        let rate = f64::midpoint(passed.unwrap_or(0.0), failed);
        if passes(rate)? {
            passed = Some(rate);
        } else {
            failed = rate;
        }
    }
    Ok(passed.unwrap_or(failed))
}

/// Members that use mutual TLS with each other and with the load generator.
struct TlsCluster {
    servers: Vec<Server>,
    /// The TLS client port of the member that was elected first.
    leader: Target,
    _certificates: Scratch,
}

impl TlsCluster {
    fn start(contender: &Contender, members: usize) -> Result<TlsCluster, Box<dyn Error>> {
        let certificates = Scratch::new("certificates")?;
        let authority = CertificateAuthority::new("benches");
        let files =
            authority.issue("member", &["localhost", "127.0.0.1"]).write(certificates.path(), "member")?;
        let ca_file = certificates.path().join("ca.crt");
        fs::write(&ca_file, authority.pem())?;

        let sites =
            (0..members).map(|_| Site::new(&contender.binary.name)).collect::<io::Result<Vec<_>>>()?;
        let peers = sites.iter().enumerate().map(|(index, site)| format!("m{index}=https://{}", site.peer()));
        let mut common = vec![format!("--initial-cluster={}", peers.collect::<Vec<_>>().join(","))];
        for side in ["", "peer-"] {
            common.extend([
                format!("--{side}cert-file={}", files.certificate.display()),
                format!("--{side}key-file={}", files.key.display()),
                format!("--{side}trusted-ca-file={}", ca_file.display()),
                format!("--{side}client-cert-auth=true"),
            ]);
        }
        let (mut servers, mut tls_addresses) = (Vec::new(), Vec::new());
        for (index, site) in sites.into_iter().enumerate() {
            let [port] = free_ports()?;
            let address = SocketAddr::new(site.client().ip(), port);
            // The plaintext port is used only to find the leader.
            let own = [
                format!("--name=m{index}"),
                format!("--listen-client-urls=http://{},https://{address}", site.client()),
                format!("--listen-peer-urls=https://{}", site.peer()),
                format!("--initial-advertise-peer-urls=https://{}", site.peer()),
            ];
            let flags: Vec<_> = own.iter().chain(&common).map(String::as_str).chain(ETCD_FLAGS).collect();
            servers.push(Server::launch(&contender.binary, site, &flags)?);
            tls_addresses.push(address);
        }
        if let Some(server) = servers.iter().find(|server| !server.wait_for_line(READY, SERVER_START_TIMEOUT))
        {
            return Err(format!("a member did not become ready; its log: {:?}", server.log()).into());
        }
        let leader =
            servers.iter().position(is_leader).ok_or("the members are ready, but none is the leader")?;
        let identity = (fs::read(&files.certificate)?, fs::read(&files.key)?);
        let leader = Target::from(tls_addresses[leader]);
        let leader = leader.with_tls("localhost", authority.pem().as_bytes(), Some(identity))?;
        Ok(TlsCluster { servers, leader, _certificates: certificates })
    }
}

fn is_leader(server: &Server) -> bool {
    let status = Client::open(server.client()).ok().and_then(|mut client| client.status().ok()?.ok());
    status.is_some_and(|status| status.header.is_some_and(|header| header.member_id == status.leader))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bisection_returns_a_rate_that_passed_or_else_the_lowest_one() {
        for (capacity, found) in [(3_200.0, 3_100.0), (2_050.0, 2_000.0), (150.0, 100.0), (0.0, 100.0)] {
            assert_eq!(bisect(3_200.0, |rate| Ok(rate <= capacity)).unwrap(), found, "{capacity}");
        }
    }
}
