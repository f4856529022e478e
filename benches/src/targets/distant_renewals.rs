//! Measures how many leases one stream can renew through a follower, when the members are 20 ms apart.
//!
//! The client is next to its member, and always has one renewal of each lease in flight. It checks the lease and the TTL
//! of every response.

use std::fmt::Write;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::HANG_TIMEOUT;
use prost::Message;

use crate::options::Common;
use crate::report::Report;

const ROUND_TRIP: Duration = Duration::from_millis(20);
const LEASES: i64 = 1_000;
const TTL_SECONDS: i64 = 3_600;
const ROUND_TIME: Duration = Duration::from_secs(4);
/// The lowest accepted ratio of the subject's rate to etcd's.
const RATIO_MIN: f64 = 20.0;

/// Takes the measurements.
pub(crate) fn run(common: &Common, report: &mut Report) -> Result<()> {
    let (servers, rounds) = ([common.subject()?, common.etcd()?], common.rounds(3));
    report.describe_servers(&servers);
    let mut text = format!(
        "\n## Lease renewals between distant members\n\n\
         One stream renews {LEASES} leases through a follower. A round trip between members takes {ROUND_TRIP:?}. The servers \
         alternate in\n{rounds} rounds of {ROUND_TIME:?}. The table gives the median of the renewals per second, and their \
         range.\n\n\
         | Members | Kontiki | etcd | Ratio | Target |\n|---:|---:|---:|---:|---:|\n"
    );
    for members in [3, 5] {
        let mut rates = [Vec::new(), Vec::new()];
        for _ in 0..rounds {
            for (server, rates) in servers.iter().zip(&mut rates) {
                rates.push(measure(server, members)?);
            }
        }
        write!(text, "| {members} ")?;
        for rates in &mut rates {
            rates.sort_by(f64::total_cmp);
            write!(text, "| {:.0} ({:.0} to {:.0}) ", rates[rounds / 2], rates[0], rates[rounds - 1])?;
        }
        let [subject_rate, etcd_rate] = rates.map(|rates| rates[rounds / 2]);
        let ratio = subject_rate / etcd_rate;
        writeln!(text, "| {ratio:.0} | {RATIO_MIN} |")?;
        if ratio < RATIO_MIN {
            report.miss(&format!(
                "{members} members: {ratio:.1} times etcd's rate (target: at least {RATIO_MIN})"
            ));
        }
    }
    report.append(&text);
    Ok(())
}

/// Starts a cluster of `members`, and returns its renewals per second.
fn measure(binary: &Binary, members: usize) -> Result<f64> {
    let scratch = Scratch::new("distant-renewals")?;
    let cluster = Cluster::start(binary, Network::Delayed(ROUND_TRIP / 2), scratch.path(), members)?;
    let leader = cluster.wait_leader()?;
    let mut client = Client::open(cluster.clients()[(leader + 1) % members])?;
    let grant =
        |id| client.start("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { id, ttl: TTL_SECONDS });
    for stream in (1..=LEASES).map(grant).collect::<Result<Vec<_>, _>>()? {
        expect_ok(client.finish::<pb::LeaseGrantResponse>(stream))?;
    }

    let conn = client.conn();
    let stream = conn.open_stream("/etcdserverpb.Lease/LeaseKeepAlive")?;
    let request = |id| pb::LeaseKeepAliveRequest { id }.encode_to_vec();
    let start = Instant::now();
    (1..=LEASES).try_for_each(|id| conn.send_message(stream, &request(id)))?;
    let mut count = 0;
    while start.elapsed() < ROUND_TIME {
        let id = 1 + count % LEASES;
        let message =
            conn.recv_message(stream, HANG_TIMEOUT)?.context("the renewal stream has ended or is silent")?;
        let response = pb::LeaseKeepAliveResponse::decode(&message[..])?;
        ensure!(
            response.id == id && response.ttl == TTL_SECONDS,
            "the renewal of lease {id} got {response:?}"
        );
        conn.send_message(stream, &request(id))?;
        count += 1;
    }
    let rate = count as f64 / start.elapsed().as_secs_f64();
    ensure!(cluster.wait_leader()? == leader, "the leader has changed during the measurement");
    Ok(rate)
}
