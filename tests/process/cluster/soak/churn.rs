//! The load that keeps checkpoints and reclaim busy, and the metrics that show that they have run.
//!
//! It overwrites random keys with large random values. Some old values stay live, so reclaim must rewrite files, and
//! cannot merely delete them.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::BRIDGE_IP;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::secure::{HttpsConn, connect_from};

use super::caller::Caller;

/// The keys together hold twice as much as a member caches in its own memory.
const KEYS: u64 = 512;
const VALUE_BYTES: usize = 64 << 10;
/// The number of puts in each round. It does not depend on the speed of the host, so that rounds are comparable.
const PUTS: u32 = 768;

/// Writes every key once.
pub(super) fn fill(caller: &mut Caller, random: &mut Random) -> Result<()> {
    (0..KEYS).try_for_each(|key| put(caller, key, random))
}

/// Makes the puts of one round, spread over at least `duration`.
pub(super) fn overwrite(caller: &mut Caller, random: &mut Random, duration: Duration) -> Result<()> {
    let started = Instant::now();
    (0..PUTS).try_for_each(|number| {
        thread::sleep((duration * number / PUTS).saturating_sub(started.elapsed()));
        put(caller, random.below(KEYS), random)
    })
}

fn put(caller: &mut Caller, key: u64, random: &mut Random) -> Result<()> {
    let (key, value) = (format!("app/large/{key}"), random.bytes(VALUE_BYTES));
    caller.call(|client| client.put(key.as_bytes(), &value)).map(drop)
}

/// The background work that the first member has done since it started.
#[derive(Debug)]
pub(super) struct BackgroundWork {
    checkpoints: u64,
    /// The number of compactions whose space has been reclaimed.
    reclaims: u64,
    reclaimed_versions: u64,
}

impl BackgroundWork {
    pub(super) fn read(cluster: &Cluster) -> Result<BackgroundWork> {
        let tls = cluster.tls_client(&["http/1.1"]).expect("the cluster uses TLS");
        let socket = connect_from(BRIDGE_IP.into(), cluster.clients()[0])?;
        let (_, metrics) = HttpsConn::handshake(socket, &tls)?.get("/metrics")?;
        let metric = |name: &str| {
            let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
            value.map(|value| value as u64).with_context(|| format!("the metric {name} is missing"))
        };
        Ok(BackgroundWork {
            checkpoints: metric("kontiki_checkpoints_total")?,
            reclaims: metric("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count")?,
            reclaimed_versions: metric("etcd_debugging_mvcc_db_compaction_keys_total")?,
        })
    }

    /// Fails unless the work matches `rounds` rounds. Half is enough, because a Raft snapshot replaces some of it.
    pub(super) fn verify(&self, rounds: u64) -> Result<()> {
        let is_busy = self.checkpoints >= rounds / 2
            && self.reclaims >= rounds / 2
            && self.reclaimed_versions >= rounds / 2 * u64::from(PUTS);
        ensure!(is_busy, "checkpoints or reclaim have hardly run in {rounds} rounds: {self:?}");
        Ok(())
    }
}
