//! The stores on which the operations are measured, and their targets.

use std::fmt;
use std::net::SocketAddr;

use anyhow::Result;
use kontiki_tests::harness::bulk;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{del, op, put};

/// The number of leases in a store with history, and their TTL, which outlasts the measurement.
const LEASES: i64 = 1000;
const LEASE_TTL_SECONDS: i64 = 86_400;

/// The contents of a store, and the times that it may take as fractions of the baseline's.
#[derive(Clone, Copy, Debug)]
pub(super) struct Store {
    pub name: &'static str,
    pub keys: u64,
    value_bytes: usize,
    /// The number of changes of each key. If there are several, some are deletions, and some keys have leases.
    changes: u64,
    pub restore_ratio_max: f64,
    pub switch_ratio_max: f64,
}

pub(super) const STORES: [Store; 3] = [
    Store {
        name: "large values",
        keys: 350_000,
        value_bytes: 3000,
        changes: 1,
        restore_ratio_max: 0.5,
        switch_ratio_max: 0.55,
    },
    Store {
        name: "small values",
        keys: 1_500_000,
        value_bytes: 200,
        changes: 1,
        restore_ratio_max: 0.35,
        switch_ratio_max: 0.35,
    },
    Store {
        name: "history",
        keys: 250_000,
        value_bytes: 400,
        changes: 4,
        restore_ratio_max: 0.5,
        switch_ratio_max: 0.55,
    },
];

impl Store {
    /// Writes the keys, which have 48 bytes, in random order to the empty server at `address`.
    pub(super) fn fill(&self, address: SocketAddr) -> Result<()> {
        let has_history = self.changes > 1;
        if has_history {
            let mut client = Client::open(address)?;
            for id in 1..=LEASES {
                let request = pb::LeaseGrantRequest { id, ttl: LEASE_TTL_SECONDS };
                let _: pb::LeaseGrantResponse =
                    expect_ok(client.call("/etcdserverpb.Lease/LeaseGrant", &request))?;
            }
        }
        let mut random = Random::new(1);
        let value = random.bytes(self.value_bytes);
        for change in 0..self.changes {
            let operation = |number| {
                let bits = Random::new(number).bits();
                let key = format!("/registry/pods/namespace-{:02}/pod-{bits:016x}", bits % 100);
                if change > 0 && random.percent(15) {
                    return op(del(key));
                }
                let lease = if has_history && number % 3 == 0 { random.between(1, LEASES) } else { 0 };
                op(pb::PutRequest { lease, ..put(key, value.clone()) })
            };
            bulk::apply(address, (0..self.keys).map(operation))?;
        }
        Ok(())
    }
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} keys of {} bytes", self.name, self.keys, self.value_bytes)?;
        if self.changes > 1 {
            write!(f, ", each changed {} times, with deletions and leases", self.changes)?;
        }
        Ok(())
    }
}
