//! The size of a store, as the quota counts it, for keys and values of several shapes.
//!
//! Kontiki's quota also covers its index, which etcd keeps only in memory, so the ratio depends on the size of the values
//! relative to their keys. The keys are written in random order, and the store is defragmented but not compacted.

use std::io;
use std::ops::RangeInclusive;

use kontiki_tests::harness::bulk;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{op, put};
use kontiki_tests::harness::server::Server;
use load::{KEY_LEN, key_bytes};

use super::{check, count_and_revision, settle};

/// The contents of a store. All lengths are in bytes.
pub(super) struct Shape {
    /// The name of the measurement in reports.
    pub name: &'static str,
    keys: u64,
    /// The length of each key, of which all but the last [`KEY_LEN`] bytes are a common prefix.
    key_len: usize,
    value_len: RangeInclusive<i64>,
    has_lease: bool,
}

/// The stores that are measured.
pub(super) const SHAPES: [Shape; 5] = [
    Shape {
        name: "store of 20000 objects like Kubernetes' pods",
        keys: 20_000,
        key_len: 55,
        value_len: 500..=8_000,
        has_lease: false,
    },
    Shape {
        name: "store of 100000 values of 256 bytes",
        keys: 100_000,
        key_len: 40,
        value_len: 256..=256,
        has_lease: false,
    },
    Shape {
        name: "store of 100000 values of 15 bytes",
        keys: 100_000,
        key_len: 91,
        value_len: 15..=15,
        has_lease: false,
    },
    Shape {
        name: "store of 100000 values of 15 bytes, with a lease",
        keys: 100_000,
        key_len: 91,
        value_len: 15..=15,
        has_lease: true,
    },
    Shape {
        name: "store of 10000 keys of 1100 bytes, with a lease",
        keys: 10_000,
        key_len: 1_100,
        value_len: 16..=16,
        has_lease: true,
    },
];

/// The lease of the keys that have one. It outlasts the measurement.
const LEASE: pb::LeaseGrantRequest = pb::LeaseGrantRequest { id: 1, ttl: 3_600 };

/// Fills an empty server with keys of `shape`, and returns the `dbSize` of its status in megabytes.
pub(super) fn store_mb(server: &Server, shape: &Shape) -> io::Result<f64> {
    let mut client = Client::open(server.client())?;
    expect_ok::<pb::LeaseGrantResponse>(client.call("/etcdserverpb.Lease/LeaseGrant", &LEASE))?;
    let lease = if shape.has_lease { LEASE.id } else { 0 };
    let (prefix, mut random) = (vec![b'k'; shape.key_len - KEY_LEN], Random::new(1));
    let puts = (0..shape.keys).map(|number| {
        let value_len = random.between(*shape.value_len.start(), *shape.value_len.end());
        let key = [&prefix[..], &key_bytes(number)].concat();
        op(pb::PutRequest { lease, ..put(key, random.bytes(value_len as usize)) })
    });
    bulk::apply(server.client(), puts)?;
    check(count_and_revision(&mut client)?.0 == shape.keys as i64, "some keys are missing")?;
    let defragment = client.call("/etcdserverpb.Maintenance/Defragment", &pb::DefragmentRequest::default());
    expect_ok::<pb::DefragmentResponse>(defragment)?;
    settle(&[server.id()])?;
    Ok(expect_ok(client.status())?.db_size as f64 / 1e6)
}
