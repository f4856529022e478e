//! Random writes for the `backup` check, and the hashes of the source that restores are compared with.

use std::net::SocketAddr;

use crate::{Failure, expect_ok};
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{del, del_range, op, put, txn};

/// The TTL in seconds of the leases of the workload. They end only by being revoked.
pub(super) const LEASE_TTL: i64 = 3600;

/// The state of the source at one revision.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub revision: i64,
    pub compact_revision: i64,
    pub hash: u32,
}

pub(super) struct Workload {
    pub client: Client,
    pub random: Random,
    /// The revision of the last write.
    pub revision: i64,
    pub samples: Vec<Sample>,
    leases: Vec<i64>,
    compacted: i64,
}

impl Workload {
    pub fn new(address: SocketAddr, seed: u64) -> Result<Workload> {
        let (client, random) = (Client::open(address)?, Random::new(seed));
        Ok(Workload { client, random, revision: 1, samples: Vec::new(), leases: Vec::new(), compacted: 0 })
    }

    pub fn put(&mut self, key: &str, value: &[u8]) -> Result<()> {
        self.revision =
            expect_ok(self.client.put(key.as_bytes(), value))?.header.unwrap_or_default().revision;
        Ok(())
    }

    /// Makes `count` random requests, and takes samples at random revisions and at the end.
    pub fn write(&mut self, count: u64) -> Result<()> {
        for _ in 0..count {
            self.step()?;
            if self.random.percent(10) {
                self.sample()?;
            }
        }
        self.sample().map(drop)
    }

    fn key(&mut self) -> String {
        format!("{}/{}", self.random.below(5), self.random.below(10))
    }

    fn step(&mut self) -> Result<()> {
        let (key, other, value) = (self.key(), self.key(), self.random.bits().to_string());
        let request = match self.random.weighted([8, 2, 1, 3, 1, 3, 1]) {
            0 => txn([], [op(put(key, value))], []),
            1 => txn([], [op(del(key))], []),
            2 => txn([], [op(del_range(key, other))], []),
            3 => txn(
                [],
                [op(put(format!("b/{key}"), "")), op(del(other)), op(put(format!("a/{key}"), value))],
                [],
            ),
            // This revision has two events for one key.
            4 => txn([], [op(put("z", value)), op(del_range("z", "\0"))], []),
            5 => {
                if self.leases.is_empty() || self.random.percent(50) {
                    let lease = self.grant()?;
                    self.leases.push(lease);
                }
                let lease = *self.random.pick(&self.leases);
                txn([], [op(pb::PutRequest { lease, ..put(key, value) })], [])
            }
            _ => {
                let Some(id) = self.leases.pop() else { return Ok(()) };
                let revoked =
                    self.client.call("/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id });
                return expect_ok::<pb::LeaseRevokeResponse>(revoked).map(drop);
            }
        };
        expect_ok(self.client.txn(&request)).map(drop)
    }

    pub fn grant(&mut self) -> Result<i64> {
        let request = pb::LeaseGrantRequest { ttl: LEASE_TTL, id: 0 };
        Ok(expect_ok::<pb::LeaseGrantResponse>(self.client.call("/etcdserverpb.Lease/LeaseGrant", &request))?
            .id)
    }

    /// Records the hash of the current revision. A write follows, so that no snapshot of that revision can have a
    /// later compaction than the sample.
    pub fn sample(&mut self) -> Result<Sample> {
        let pb::HashKvResponse { header, hash, compact_revision, .. } = expect_ok(self.client.hash_kv(0))?;
        let sample = Sample { revision: header.unwrap_or_default().revision, compact_revision, hash };
        if sample.revision > compact_revision {
            self.samples.push(sample);
        }
        self.put("sampled", b"")?;
        Ok(sample)
    }

    /// Compacts at `revision`, unless that is compacted already.
    pub fn compact(&mut self, revision: i64) -> Result<()> {
        if revision > self.compacted {
            expect_ok(self.client.compact(revision, true))?;
            self.compacted = revision;
        }
        Ok(())
    }
}
