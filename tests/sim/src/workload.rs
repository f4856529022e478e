//! Generates the random requests of the simulated clients.
//!
//! The key space is small, so that requests often conflict. Every value is unique, so that the checker can
//! tell from a stored value which call wrote it.

use bytes::Bytes;
use engine::disk::pcg::Pcg;
use engine::request::{AlarmAction, AlarmKind, CompareResult, SortOrder, SortTarget};
use engine::validate;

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
const OPS_MAX: usize = 128;

impl Workload {
    /// Creates a generator with a random key count and value size.
    pub fn new(pcg: &mut Pcg) -> Workload {
        let keys = [3, 8, 40, 150][pcg.below(4) as usize];
        let value_bytes_max = [16, 64, 600, 6000][pcg.below(4) as usize];
        // A run that continues from the disk of another run must not reuse its lease IDs.
        let first_lease = 1 + (pcg.below(1 << 40) as i64) * 1000;
        Workload { keys, value_bytes_max, written: 0, leases: 0, first_lease, lease: 0 }
    }

    /// Returns the next request. Revisions in the request are chosen relative to `revision`, which should be
    /// close to the store's current revision.
    pub fn next(&mut self, pcg: &mut Pcg, revision: i64) -> Request {
        self.lease = if pcg.one_in(4) { self.recent_lease(pcg) } else { 0 };
        if pcg.one_in(8) {
            return self.lease_request(pcg);
        }
        match pcg.below(100) {
            0..=39 => Request::Op(self.put(pcg)),
            40..=49 => Request::Op(self.delete(pcg)),
            50..=69 => Request::Op(Op::Range(self.range(pcg, revision))),
            70..=91 => Request::Op(self.txn(pcg, revision)),
            92..=95 => Request::Op(self.create_if_absent(pcg)),
            96..=98 => Request::Compact(self.revision(pcg, revision)),
            _ => self.alarm(pcg),
        }
    }

    /// Returns one of the three newest lease IDs, or 0 if there is none. The lease may no longer exist.
    fn recent_lease(&self, pcg: &mut Pcg) -> i64 {
        match self.leases {
            0 => 0,
            leases => self.first_lease + leases - 1 - pcg.below(leases.min(3) as u64) as i64,
        }
    }

    fn lease_request(&mut self, pcg: &mut Pcg) -> Request {
        let id = self.recent_lease(pcg);
        match pcg.below(10) {
            0 | 1 if id != 0 => Request::Revoke(id),
            2..=7 if id != 0 => Request::Renew(id),
            _ => {
                self.leases += 1;
                let ttl = [2, 3, 30][pcg.below(3) as usize];
                Request::Grant { id: self.first_lease + self.leases - 1, ttl }
            }
        }
    }

    fn key(&self, pcg: &mut Pcg) -> Bytes {
        let number = pcg.below(self.keys);
        // Some keys are too long to be stored inline in a tree page.
        let tail = if number.is_multiple_of(11) { "x".repeat(700) } else { String::new() };
        Bytes::from(format!("k{number:03}{tail}"))
    }

    fn keys(&self, pcg: &mut Pcg) -> Keys {
        match pcg.below(6) {
            0 => Keys::all(),
            1 => Keys { key: self.key(pcg), end: Bytes::from_static(b"\0") },
            2 | 3 => Keys { key: self.key(pcg), end: self.key(pcg) },
            _ => Keys::one(self.key(pcg)),
        }
    }

    fn value(&mut self, pcg: &mut Pcg) -> Bytes {
        self.written += 1;
        let mut value = format!("v{}.", self.written).into_bytes();
        let len = pcg.below(self.value_bytes_max) as usize;
        value.resize(len.max(value.len()), b'a' + (self.written % 26) as u8);
        Bytes::from(value)
    }

    fn put(&mut self, pcg: &mut Pcg) -> Op {
        let ignore_value = pcg.one_in(20);
        let value = if ignore_value { Bytes::new() } else { self.value(pcg) };
        let lease = if pcg.one_in(2) { self.lease } else { 0 };
        Op::Put { key: self.key(pcg), value, prev_kv: pcg.one_in(2), ignore_value, lease }
    }

    fn delete(&mut self, pcg: &mut Pcg) -> Op {
        // Most deletes remove a single key, because a store that is usually empty tests little.
        let keys = if pcg.one_in(4) { self.keys(pcg) } else { Keys::one(self.key(pcg)) };
        Op::Delete { keys, prev_kv: pcg.one_in(2) }
    }

    /// Returns a revision that is usually recent, but sometimes old or slightly in the future.
    fn revision(&self, pcg: &mut Pcg, revision: i64) -> i64 {
        match pcg.below(8) {
            0 => revision + 1 + pcg.below(3) as i64,
            1 | 2 => 1 + pcg.below(revision as u64) as i64,
            _ => (revision - pcg.below(30) as i64).max(1),
        }
    }

    fn range(&self, pcg: &mut Pcg, revision: i64) -> Range {
        let read_revision = if pcg.one_in(2) { 0 } else { self.revision(pcg, revision) };
        let mut range = Range::new(self.keys(pcg), read_revision);
        if pcg.one_in(3) {
            range.limit = 1 + pcg.below(6) as i64;
        }
        if pcg.one_in(4) {
            range.order = [SortOrder::None, SortOrder::Ascend, SortOrder::Descend][pcg.below(3) as usize];
            range.target = [
                SortTarget::Key,
                SortTarget::Version,
                SortTarget::Create,
                SortTarget::Mod,
                SortTarget::Value,
            ][pcg.below(5) as usize];
        }
        range.keys_only = pcg.one_in(6);
        range.count_only = pcg.one_in(6);
        if pcg.one_in(10) {
            range.min_mod = self.revision(pcg, revision);
        }
        // Only reads of the current revision are serializable. Reads of past revisions depend on when
        // compactions took effect, which is checked only for linearizable reads.
        range.serializable = read_revision == 0 && pcg.one_in(3);
        range
    }

    fn compare(&self, pcg: &mut Pcg, revision: i64) -> Compare {
        let result =
            [CompareResult::Equal, CompareResult::Greater, CompareResult::Less, CompareResult::NotEqual]
                [pcg.below(4) as usize];
        let target = match pcg.below(4) {
            0 => CompareTarget::Version(pcg.below(4) as i64),
            1 => CompareTarget::Create(if pcg.one_in(2) { 0 } else { self.revision(pcg, revision) }),
            2 => CompareTarget::Mod(self.revision(pcg, revision)),
            _ => CompareTarget::Value(Bytes::from(format!("v{}", pcg.below(self.written + 1)))),
        };
        Compare { keys: self.keys(pcg), result, target }
    }

    fn txn(&mut self, pcg: &mut Pcg, revision: i64) -> Op {
        loop {
            let txn = self.unchecked_txn(pcg, revision, 0);
            // Generate only transactions that pass etcd's request validation.
            if validate::check_txn(&txn.to_engine(), OPS_MAX).is_ok() {
                return Op::Txn(txn);
            }
        }
    }

    fn unchecked_txn(&mut self, pcg: &mut Pcg, revision: i64, depth: u32) -> Txn {
        let compares = pcg.below(3);
        let compare = (0..compares).map(|_| self.compare(pcg, revision)).collect();
        let (success, failure) = (self.ops(pcg, revision, depth), self.ops(pcg, revision, depth));
        Txn { compare, success, failure }
    }

    fn ops(&mut self, pcg: &mut Pcg, revision: i64, depth: u32) -> Vec<Op> {
        let count = pcg.below(4);
        let op = |_| match pcg.below(10) {
            0..=4 => self.put(pcg),
            5 | 6 => self.delete(pcg),
            7 if depth < 2 => Op::Txn(self.unchecked_txn(pcg, revision, depth + 1)),
            _ => Op::Range(self.range(pcg, revision)),
        };
        (0..count).map(op).collect()
    }

    /// Returns a transaction that creates a key if it is absent and reads it otherwise. Only one of several
    /// competing clients may succeed.
    fn create_if_absent(&mut self, pcg: &mut Pcg) -> Op {
        let key = self.key(pcg);
        let absent = Compare {
            keys: Keys::one(key.clone()),
            result: CompareResult::Equal,
            target: CompareTarget::Create(0),
        };
        let create = Op::Put {
            key: key.clone(),
            value: self.value(pcg),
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

    fn alarm(&self, pcg: &mut Pcg) -> Request {
        let action =
            [AlarmAction::Activate, AlarmAction::Deactivate, AlarmAction::Deactivate, AlarmAction::Get]
                [pcg.below(4) as usize];
        Request::Alarm(action, AlarmKind::NoSpace)
    }
}
