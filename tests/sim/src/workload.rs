//! Generates the random requests of the simulated clients.
//!
//! The key space is small, so that requests often conflict. Every value is unique, so that the checker can
//! tell from a stored value which call wrote it.

use bytes::Bytes;
use engine::request::{AlarmAction, AlarmKind, CompareResult, SortOrder, SortTarget};
use engine::validate;
use storage::disk::pcg::Pcg;

use crate::call::{Compare, CompareTarget, Keys, Op, Range, Request, Txn};

/// The request generator of one run.
#[derive(Clone, Debug)]
pub struct Workload {
    /// The number of distinct keys.
    keys: u64,
    /// The maximum length of a value, in bytes.
    value_bytes_max: u64,
    /// The number of values generated so far.
    written: u64,
    /// The number of grant requests so far. Lease IDs are consecutive, starting at `first_lease`.
    leases: i64,
    first_lease: i64,
    /// The lease that the request being generated may refer to, or 0 for none.
    lease: i64,
}

/// The maximum number of operations in a transaction. This is etcd's default for `--max-txn-ops`.
pub const OPS_MAX: usize = 128;

impl Workload {
    /// Creates a generator with a random key count and value size.
    pub fn new(rng: &mut Pcg) -> Workload {
        let keys = [3, 8, 40, 150][rng.below(4) as usize];
        let value_bytes_max = [16, 64, 600, 6000][rng.below(4) as usize];
        // A run that continues from the disk of another run must not reuse its lease IDs.
        let first_lease = 1 + (rng.below(1 << 40) as i64) * 1000;
        Workload { keys, value_bytes_max, written: 0, leases: 0, first_lease, lease: 0 }
    }

    /// Returns the expected total size of the values when all keys exist, in bytes.
    pub fn data_bytes(&self) -> usize {
        (self.keys * self.value_bytes_max / 2) as usize
    }

    /// Returns the next request. Revisions in the request are chosen relative to `revision`, which should be
    /// close to the store's current revision.
    pub fn next(&mut self, rng: &mut Pcg, revision: i64) -> Request {
        self.lease = if rng.one_in(4) { self.recent_lease(rng) } else { 0 };
        if rng.one_in(8) {
            return self.lease_request(rng);
        }
        match rng.below(100) {
            0..=39 => Request::Op(self.put(rng)),
            40..=49 => Request::Op(self.delete(rng)),
            50..=69 => Request::Op(Op::Range(self.range(rng, revision))),
            70..=91 => Request::Op(self.txn(rng, revision)),
            92..=95 => Request::Op(self.create_if_absent(rng)),
            96..=98 => Request::Compact(self.revision(rng, revision)),
            _ => self.alarm(rng),
        }
    }

    /// Returns one of the three newest lease IDs, or 0 if there is none. The lease may no longer exist.
    fn recent_lease(&self, rng: &mut Pcg) -> i64 {
        match self.leases {
            0 => 0,
            leases => self.first_lease + leases - 1 - rng.below(leases.min(3) as u64) as i64,
        }
    }

    fn lease_request(&mut self, rng: &mut Pcg) -> Request {
        let id = self.recent_lease(rng);
        match rng.below(10) {
            0 | 1 if id != 0 => Request::Revoke(id),
            2..=7 if id != 0 => Request::Renew(id),
            _ => {
                self.leases += 1;
                let ttl = [2, 3, 30][rng.below(3) as usize];
                Request::Grant { id: self.first_lease + self.leases - 1, ttl }
            }
        }
    }

    fn key(&self, rng: &mut Pcg) -> Bytes {
        let number = rng.below(self.keys);
        // Some keys are too long to be stored inline in a tree page.
        let tail = if number.is_multiple_of(11) { "x".repeat(700) } else { String::new() };
        Bytes::from(format!("k{number:03}{tail}"))
    }

    fn keys(&self, rng: &mut Pcg) -> Keys {
        match rng.below(6) {
            0 => Keys::all(),
            1 => Keys { key: self.key(rng), end: Bytes::from_static(b"\0") },
            2 | 3 => Keys { key: self.key(rng), end: self.key(rng) },
            _ => Keys::one(self.key(rng)),
        }
    }

    fn value(&mut self, rng: &mut Pcg) -> Bytes {
        self.written += 1;
        let mut value = format!("v{}.", self.written).into_bytes();
        let len = rng.below(self.value_bytes_max) as usize;
        value.resize(len.max(value.len()), b'a' + (self.written % 26) as u8);
        Bytes::from(value)
    }

    fn put(&mut self, rng: &mut Pcg) -> Op {
        let ignore_value = rng.one_in(20);
        let value = if ignore_value { Bytes::new() } else { self.value(rng) };
        let lease = if rng.one_in(2) { self.lease } else { 0 };
        Op::Put { key: self.key(rng), value, prev_kv: rng.one_in(2), ignore_value, lease }
    }

    fn delete(&mut self, rng: &mut Pcg) -> Op {
        // Most deletes remove a single key, because a store that is usually empty tests little.
        let keys = if rng.one_in(4) { self.keys(rng) } else { Keys::one(self.key(rng)) };
        Op::Delete { keys, prev_kv: rng.one_in(2) }
    }

    /// Returns a revision that is usually recent, but sometimes old or slightly in the future.
    fn revision(&self, rng: &mut Pcg, revision: i64) -> i64 {
        match rng.below(8) {
            0 => revision + 1 + rng.below(3) as i64,
            1 | 2 => 1 + rng.below(revision as u64) as i64,
            _ => (revision - rng.below(30) as i64).max(1),
        }
    }

    fn range(&self, rng: &mut Pcg, revision: i64) -> Range {
        let read_revision = if rng.one_in(2) { 0 } else { self.revision(rng, revision) };
        let mut range = Range::new(self.keys(rng), read_revision);
        if rng.one_in(3) {
            range.limit = 1 + rng.below(6) as i64;
        }
        if rng.one_in(4) {
            range.order = [SortOrder::None, SortOrder::Ascend, SortOrder::Descend][rng.below(3) as usize];
            range.target = [
                SortTarget::Key,
                SortTarget::Version,
                SortTarget::Create,
                SortTarget::Mod,
                SortTarget::Value,
            ][rng.below(5) as usize];
        }
        range.keys_only = rng.one_in(6);
        range.count_only = rng.one_in(6);
        if rng.one_in(10) {
            range.min_mod = self.revision(rng, revision);
        }
        // Only reads of the current revision are serializable. Reads of past revisions depend on when
        // compactions took effect, which is checked only for linearizable reads.
        range.serializable = read_revision == 0 && rng.one_in(3);
        range
    }

    fn compare(&self, rng: &mut Pcg, revision: i64) -> Compare {
        let result =
            [CompareResult::Equal, CompareResult::Greater, CompareResult::Less, CompareResult::NotEqual]
                [rng.below(4) as usize];
        let target = match rng.below(4) {
            0 => CompareTarget::Version(rng.below(4) as i64),
            1 => CompareTarget::Create(if rng.one_in(2) { 0 } else { self.revision(rng, revision) }),
            2 => CompareTarget::Mod(self.revision(rng, revision)),
            _ => CompareTarget::Value(Bytes::from(format!("v{}", rng.below(self.written + 1)))),
        };
        Compare { keys: self.keys(rng), result, target }
    }

    fn txn(&mut self, rng: &mut Pcg, revision: i64) -> Op {
        loop {
            let txn = self.unchecked_txn(rng, revision, 0);
            // Generate only transactions that pass etcd's request validation.
            if validate::check_txn(&txn.to_engine(), OPS_MAX).is_ok() {
                return Op::Txn(txn);
            }
        }
    }

    fn unchecked_txn(&mut self, rng: &mut Pcg, revision: i64, depth: u32) -> Txn {
        let compares = rng.below(3);
        let compare = (0..compares).map(|_| self.compare(rng, revision)).collect();
        let (success, failure) = (self.ops(rng, revision, depth), self.ops(rng, revision, depth));
        Txn { compare, success, failure }
    }

    fn ops(&mut self, rng: &mut Pcg, revision: i64, depth: u32) -> Vec<Op> {
        let count = rng.below(4);
        let op = |_| match rng.below(10) {
            0..=4 => self.put(rng),
            5 | 6 => self.delete(rng),
            7 if depth < 2 => Op::Txn(self.unchecked_txn(rng, revision, depth + 1)),
            _ => Op::Range(self.range(rng, revision)),
        };
        (0..count).map(op).collect()
    }

    /// Returns a transaction that creates a key if it is absent and reads it otherwise. Only one of several
    /// competing clients may succeed.
    fn create_if_absent(&mut self, rng: &mut Pcg) -> Op {
        let key = self.key(rng);
        let absent = Compare {
            keys: Keys::one(key.clone()),
            result: CompareResult::Equal,
            target: CompareTarget::Create(0),
        };
        let create = Op::Put {
            key: key.clone(),
            value: self.value(rng),
            prev_kv: false,
            ignore_value: false,
            lease: self.lease,
        };
        Op::Txn(Txn {
            compare: vec![absent],
            success: vec![create],
            failure: vec![Op::Range(Range::new(Keys::one(key), 0))],
        })
    }

    fn alarm(&self, rng: &mut Pcg) -> Request {
        let action =
            [AlarmAction::Activate, AlarmAction::Deactivate, AlarmAction::Deactivate, AlarmAction::Get]
                [rng.below(4) as usize];
        Request::Alarm(action, AlarmKind::NoSpace)
    }
}
