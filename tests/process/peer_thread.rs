//! Checks that the bulk connections move to the peer thread under write load and back afterwards, and lose nothing.

use std::time::Instant;

use anyhow::{Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::HANG_TIMEOUT;

const MEMBERS: usize = 3;
const LOANS: &str = "kontiki_network_peer_connection_loans_total";

/// The puts of one burst, and the size of their values. Together they fit into HTTP/2's initial window.
const BURST_PUTS: usize = 32;
const VALUE_LEN: usize = 1500;

/// Single puts after which every connection has moved back to the replica thread.
const SINGLE_PUTS: usize = 60;

/// The puts through one member.
struct Writer {
    member: usize,
    client: Client,
    count: usize,
    revision: i64,
}

impl Writer {
    fn open(cluster: &Cluster, member: usize) -> Result<Writer> {
        Ok(Writer { member, client: Client::open(cluster.clients()[member])?, count: 0, revision: 0 })
    }

    /// Sends `count` puts, which the member finds together because it is paused in the meantime.
    fn put_together(&mut self, cluster: &Cluster, count: usize) -> Result<()> {
        let mut streams = Vec::new();
        cluster.pause(self.member, true)?;
        for n in self.count..self.count + count {
            let (key, value) = (format!("{}/{n}", self.member).into_bytes(), vec![n as u8; VALUE_LEN]);
            streams.push(self.client.start(
                "/etcdserverpb.KV/Put",
                &pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() },
            )?);
        }
        cluster.pause(self.member, false)?;
        self.count += count;
        for stream in streams {
            let header = expect_ok(self.client.finish::<pb::PutResponse>(stream))?.header;
            self.revision = self.revision.max(header.unwrap_or_default().revision);
        }
        Ok(())
    }

    fn put_singly(&mut self, cluster: &Cluster) -> Result<()> {
        (0..SINGLE_PUTS).try_for_each(|_| self.put_together(cluster, 1))
    }

    /// Sends bursts until each of `members` has lent another connection.
    fn put_until_lent(&mut self, cluster: &Cluster, members: &[usize]) -> Result<()> {
        let (before, deadline) = (loans(cluster, members)?, Instant::now() + HANG_TIMEOUT);
        while loans(cluster, members)?.iter().zip(&before).any(|(now, before)| now == before) {
            ensure!(
                Instant::now() < deadline,
                "{} puts have not moved a connection of each of {members:?}",
                self.count
            );
            (0..16).try_for_each(|_| self.put_together(cluster, BURST_PUTS))?;
        }
        Ok(())
    }
}

/// Returns the sum of all series of the metric `name`.
fn metric(cluster: &Cluster, member: usize, name: &str) -> Result<f64> {
    let metrics = http_get(cluster.clients()[member], "/metrics")?;
    let values = metrics.lines().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' '));
    Ok(values.map(|(_, value)| value.parse::<f64>()).sum::<Result<f64, _>>()?)
}

fn loans(cluster: &Cluster, members: &[usize]) -> Result<Vec<f64>> {
    members.iter().map(|member| metric(cluster, *member, LOANS)).collect()
}

test_with!(connections_move_with_the_load_and_survive_a_restart: io_uring, epoll);
fn connections_move_with_the_load_and_survive_a_restart(binary: &Binary) -> Result<()> {
    let binary = binary.clone().with_flags(&["--kontiki-threads=3", "--peer-auto-tls"]);
    let scratch = Scratch::new("peer-thread")?;
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), MEMBERS)?;
    let leader = cluster.wait_leader()?;
    let [follower, other] = [1, 2].map(|distance| (leader + distance) % MEMBERS);
    let all = [leader, follower, other];

    let mut writers = [Writer::open(&cluster, leader)?, Writer::open(&cluster, follower)?];
    writers[0].put_singly(&cluster)?;
    assert_eq!(loans(&cluster, &all)?, [0.0; MEMBERS], "single puts must stay on the replica thread");
    // A connection can be lent again only if it has come back.
    for writer in &mut writers {
        writer.put_until_lent(&cluster, &all)?;
        writer.put_singly(&cluster)?;
    }

    let [writer, forwarder] = &mut writers;
    writer.put_until_lent(&cluster, &all)?;
    cluster.kill(other)?;
    (0..16).try_for_each(|_| writer.put_together(&cluster, BURST_PUTS))?;
    cluster.launch(other)?;
    cluster.wait_ready(other)?;
    writer.put_until_lent(&cluster, &[other])?;

    let count = writer.count + forwarder.count;
    assert_eq!(writer.revision, 1 + count as i64, "each put must take effect once");
    cluster.wait_applied(writer.revision)?;
    let hash = |member: usize| {
        Ok(expect_ok(Client::open(cluster.clients()[member])?.hash_kv(writer.revision))?.hash)
    };
    let hashes = all.into_iter().map(hash).collect::<Result<Vec<u32>>>()?;
    assert_eq!(hashes, [hashes[0]; MEMBERS]);
    for member in all {
        assert_eq!(metric(&cluster, member, "etcd_network_peer_received_failures_total")?, 0.0);
    }
    let received_bytes = metric(&cluster, follower, "etcd_network_peer_received_bytes_total")?;
    ensure!(
        received_bytes >= (count * VALUE_LEN) as f64,
        "{count} puts were counted as {received_bytes} bytes"
    );
    Ok(())
}
