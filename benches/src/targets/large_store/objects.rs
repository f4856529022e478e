//! The keys and values of the large store, which resemble the objects of a Kubernetes cluster.

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::background::on_threads;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{op, put, txn};

use super::members::Endpoint;

/// The number of resources, each of which has its own key prefix.
pub(super) const RESOURCES: u64 = 40;

/// The range of the lengths of values, in bytes. A pod with its managed fields is in the middle of it.
const VALUE_BYTES: (usize, usize) = (2 << 10, 14 << 10);

/// The average length of a value, in bytes.
pub(super) const AVERAGE_VALUE_BYTES: u64 = (VALUE_BYTES.0 + VALUE_BYTES.1) as u64 / 2;

/// The number of clients that write in bulk, and of the puts in each of their transactions.
const BULK_CLIENTS: u64 = 8;
const BULK_PUTS: u64 = 16;

/// A numbered set of objects.
#[derive(Debug)]
pub(super) struct Objects {
    count: u64,
    /// Random bytes from which the values are cut.
    material: Vec<u8>,
}

impl Objects {
    /// Returns as many objects as have `bytes` of values.
    pub(super) fn of_size(bytes: u64) -> Objects {
        let mut random = Random::new(0);
        let material = (0..1 << 17).flat_map(|_| random.bits().to_le_bytes()).collect();
        Objects { count: bytes / AVERAGE_VALUE_BYTES, material }
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Returns the total length of the values.
    pub(super) fn bytes(&self) -> u64 {
        self.count * AVERAGE_VALUE_BYTES
    }

    /// Returns the key of an object. The order of the keys is unrelated to that of the numbers, so the objects of
    /// a list are scattered over the disk.
    pub(super) fn key(number: u64) -> String {
        let name = load::splitmix64(number);
        format!("/registry/resource-{:02}/namespace-{:03}/{name:016x}", number % RESOURCES, name % 500)
    }

    /// Returns the range of the keys of one resource.
    pub(super) fn resource_range(resource: u64) -> (String, String) {
        (format!("/registry/resource-{resource:02}/"), format!("/registry/resource-{resource:02}0"))
    }

    /// Returns an incompressible value of a random length.
    pub(super) fn value(&self, random: &mut Random) -> Vec<u8> {
        let len = random.between(VALUE_BYTES.0 as i64, VALUE_BYTES.1 as i64) as usize;
        self.material[random.below((self.material.len() - len) as u64) as usize..][..len].to_vec()
    }

    /// Creates all objects.
    pub(super) fn fill(&self, endpoint: &Endpoint) -> Result<()> {
        self.write(endpoint, self.count, |nth| nth)
    }

    /// Overwrites a sixth of the objects and compacts the store physically. That is more obsolete data than
    /// reclaim tolerates, so the directory of a member that keeps up does not grow afterwards.
    pub(super) fn age(&self, endpoint: &Endpoint) -> Result<()> {
        let number = |nth| 6 * nth + load::splitmix64(nth) % 6;
        self.write(endpoint, self.count / 6, number)?;
        let mut client = Client::from(endpoint.connect()?);
        let revision = expect_ok(client.status())?.header.context("a response has no header")?.revision;
        client.conn().set_read_timeout(super::STEP_TIMEOUT)?;
        Ok(expect_ok(client.compact(revision, true)).map(drop)?)
    }

    /// Writes the objects `number(0)` to `number(count - 1)` as fast as the server takes them.
    fn write(&self, endpoint: &Endpoint, count: u64, number: impl Fn(u64) -> u64 + Sync) -> Result<()> {
        let next = AtomicU64::new(0);
        let outcome = on_threads(BULK_CLIENTS, |seed| {
            let (mut client, mut random) = (Client::from(endpoint.connect()?), Random::new(seed));
            while let first = next.fetch_add(BULK_PUTS, Ordering::Relaxed)
                && first < count
            {
                let mut request = txn([], [], []);
                let keys = (first..count.min(first + BULK_PUTS)).map(|nth| Objects::key(number(nth)));
                request.success.extend(keys.map(|key| op(put(key, self.value(&mut random)))));
                // A server that is short of memory may time out or refuse a request, and then recover.
                while let Err(status) = client.txn(&request)? {
                    let is_transient = status.code == 14 || status.message.contains("too many requests");
                    ensure!(is_transient, "a write failed: {status:?}");
                }
            }
            Ok(())
        });
        outcome.map(drop).with_context(|| format!("{} objects were written", next.into_inner().min(count)))
    }
}
