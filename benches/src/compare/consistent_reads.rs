//! The `consistent-reads` part: the latency of a consistent list through a real kube-apiserver.
//!
//! The API server answers such a list from its cache, once its watch has reached the store's current revision. The last
//! write was to another resource, so only a progress notification gets it there, and the API server requests at most one
//! in 100 ms. Lists in a burst therefore wait for each other's notifications, and lists that are further apart do not.

use std::error::Error;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::certificates::{self, CertificateAuthority};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::secure::HttpsConn;
use kontiki_tests::harness::server::{Binary, Process};
use kontiki_tests::harness::wait::wait_until;
use load::Latencies;

use super::cluster;
use super::contender::Contender;
use super::results::{Results, Sample};
use super::scenario::Options;

/// The name of each scenario in reports, and the pause before each of its lists.
const SCENARIOS: [(&str, Duration); 2] = [
    ("kube-apiserver: consistent lists in a burst", Duration::ZERO),
    ("kube-apiserver: consistent lists 200 ms apart", Duration::from_millis(200)),
];

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Starts three members and an API server that uses all of them, and runs one round of both scenarios.
pub(super) fn run_consistent_reads(
    contender: &Contender,
    options: &Options,
    _round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let Some(program) = &options.kube_apiserver else {
        results.add_outcome("consistent lists", Err("the option --kube-apiserver is missing"));
        return Ok(());
    };
    let scratch = Scratch::new(&contender.binary.name)?;
    let cluster = cluster::start(contender, &scratch, 3)?;
    let (_process, mut api) = start_api_server(program, &cluster.clients(), scratch.path())?;
    let mut writer = Client::open(cluster.clients()[0])?;
    for (name, pause) in SCENARIOS {
        let (mut latencies, end) = (Latencies::default(), Instant::now() + options.duration);
        while Instant::now() < end {
            thread::sleep(pause);
            let written = expect_ok(writer.put(b"/other", b""))?.header.unwrap_or_default().revision;
            let started = Instant::now();
            let (_, list) = api.get(CONFIG_MAPS)?;
            latencies.add(started.elapsed());
            if resource_version(&list).is_none_or(|version| version < written) {
                return Err(format!("a list does not reflect revision {written}: {list}").into());
            }
        }
        let rate = latencies.len() as f64 / options.duration.as_secs_f64();
        results.add(name, Sample { rate, ..Sample::default() }.with_latencies(&latencies));
    }
    Ok(())
}

/// Starts kube-apiserver with its files in `dir`, and returns it with a connection once it is ready.
fn start_api_server(
    program: &Path,
    members: &[SocketAddr],
    dir: &Path,
) -> Result<(Process, HttpsConn), Box<dyn Error>> {
    let authority = CertificateAuthority::new("kubernetes");
    let identity = authority.issue("admin", &["localhost"]);
    let (files, ca, [port]) = (identity.write(dir, "api")?, dir.join("api-ca.crt"), free_ports()?);
    fs::write(&ca, authority.pem())?;
    let (certificate, key) = (files.certificate.display(), files.key.display());
    let urls: Vec<_> = members.iter().map(|member| format!("http://{member}")).collect();
    let binary = Binary::at("kube-apiserver", program, "check the path given to --kube-apiserver")?;
    let mut process = binary.spawn([
        format!("--etcd-servers={}", urls.join(",")),
        format!("--secure-port={port}"),
        format!("--client-ca-file={}", ca.display()),
        format!("--tls-cert-file={certificate}"),
        format!("--tls-private-key-file={key}"),
        format!("--service-account-key-file={certificate}"),
        format!("--service-account-signing-key-file={key}"),
        "--service-account-issuer=benchmark".to_owned(),
        "--service-cluster-ip-range=10.0.0.0/24".to_owned(),
        "--bind-address=127.0.0.1".to_owned(),
        "--advertise-address=127.0.0.1".to_owned(),
        "--endpoint-reconciler-type=none".to_owned(),
    ])?;
    let config = certificates::client(&authority, Some(&identity), &["http/1.1"]);
    let connect = || HttpsConn::open(([127, 0, 0, 1], port).into(), &config);
    let is_ready = || matches!(connect().and_then(|mut api| api.get("/readyz")), Ok((200, _)));
    if wait_until(START_TIMEOUT, || !process.is_running() || is_ready()).is_none() || !process.is_running() {
        return Err(format!("kube-apiserver has not become ready: {:?}", process.lines().last()).into());
    }
    Ok((process, connect()?))
}

/// Returns the resource version of a list in JSON, which precedes those of its items.
fn resource_version(list: &str) -> Option<i64> {
    list.split_once(r#""resourceVersion":""#)?.1.split('"').next()?.parse().ok()
}
