//! Writes to the cluster that is backed up, and records the hashes that restores are compared with.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::workload::{ExpectedErrors, Kind, Mix, Session};

/// Writes whose revisions have one event, several in any order of keys, or two for the same key.
const MIX: Mix = Mix {
    weights: &[
        (Kind::Txn { puts: 1, deletes: 0 }, 8),
        (Kind::Txn { puts: 0, deletes: 1 }, 2),
        (Kind::Txn { puts: 2, deletes: 1 }, 3),
        (Kind::DeleteRange, 1),
        (Kind::PutAndDelete, 1),
        (Kind::GrantLease, 2),
        (Kind::PutWithLease, 3),
        (Kind::RevokeLease, 1),
    ],
    keys: 50,
    padding_bytes_max: 0,
    has_random_padding: false,
    pipeline_depth: 1,
    interval: Duration::ZERO,
    expected_errors: ExpectedErrors::Unavailable,
};

/// The state of the source at one revision.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub revision: i64,
    pub compact_revision: i64,
    pub hash: u32,
}

/// A client of the source. All of its requests must succeed.
pub(super) struct Source {
    pub client: Client,
    pub random: Random,
    /// The revision of the last write.
    pub revision: i64,
    pub samples: Vec<Sample>,
    session: Session,
    compacted: i64,
}

impl Source {
    pub(super) fn new(address: SocketAddr, seed: u64) -> Result<Source> {
        let (mut client, random) = (Client::open(address)?, Random::new(seed));
        let compacted = expect_ok(client.hash_kv(0))?.compact_revision.max(0);
        Ok(Source {
            client,
            random,
            revision: 1,
            samples: Vec::new(),
            session: Session::new(MIX, seed),
            compacted,
        })
    }

    pub(super) fn put(&mut self, key: &str, value: &[u8]) -> Result<()> {
        self.revision =
            expect_ok(self.client.put(key.as_bytes(), value))?.header.unwrap_or_default().revision;
        Ok(())
    }

    /// Makes `count` random requests, and takes samples at random revisions and at the end.
    pub(super) fn write(&mut self, count: u64) -> Result<()> {
        for _ in 0..count {
            self.session.run(&mut self.client, 1)?;
            if self.random.percent(10) {
                self.sample()?;
            }
        }
        self.sample().map(drop)
    }

    /// Records the hash of the current revision. A write follows, so that no snapshot of that revision can
    /// have a later compaction than the sample.
    pub(super) fn sample(&mut self) -> Result<Sample> {
        let pb::HashKvResponse { header, hash, compact_revision, .. } = expect_ok(self.client.hash_kv(0))?;
        let sample = Sample { revision: header.unwrap_or_default().revision, compact_revision, hash };
        if sample.revision > compact_revision {
            self.samples.push(sample);
        }
        self.put("sampled", b"")?;
        Ok(sample)
    }

    /// Compacts at `revision`, unless that is compacted already.
    pub(super) fn compact(&mut self, revision: i64) -> Result<()> {
        if revision > self.compacted {
            expect_ok(self.client.compact(revision, true))?;
            self.compacted = revision;
        }
        Ok(())
    }
}
