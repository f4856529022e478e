//! Estimates how much a write can grow the store, for the storage quota (etcd's `storage/quota.go`).
//!
//! The member that receives a request checks the quota against the size of its own files. The quota never
//! rejects a committed write, because file sizes differ between members and applying must be deterministic.
//! A member that such a write takes past the quota's reserve only raises the NOSPACE alarm.

use crate::request::{Op, Put, Txn, Write};

/// etcd's estimate of the bytes that a version takes in addition to its key and value.
pub(crate) const PUT_OVERHEAD: u64 = 256;

/// etcd's estimate of the bytes that a lease takes.
const LEASE_COST: u64 = 64;

/// Returns the estimated number of bytes that `write` adds. A write that costs 0 is accepted even if the
/// quota is exhausted.
pub(crate) fn cost(write: &Write<'_>) -> u64 {
    match write {
        Write::Put(put) => put_cost(put),
        Write::Txn(txn) => txn_cost(txn),
        Write::LeaseGrant(_) => LEASE_COST,
        Write::DeleteRange(_) | Write::Compact(_) | Write::Alarm(_) => 0,
        Write::LeaseRevoke(_) | Write::LeaseCheckpoint(_) | Write::Auth(_) => 0,
    }
}

fn put_cost(put: &Put<'_>) -> u64 {
    let Put { key, value, lease: _, prev_kv: _, ignore_value: _, ignore_lease: _ } = *put;
    PUT_OVERHEAD + key.len() as u64 + value.len() as u64
}

/// Returns the cost of the more expensive branch.
fn txn_cost(txn: &Txn<'_>) -> u64 {
    let branch = |ops: &[Op<'_>]| -> u64 {
        let costs = ops.iter().map(|op| match op {
            Op::Put(put) => put_cost(put),
            Op::Txn(nested) => txn_cost(nested),
            Op::Range(_) | Op::DeleteRange(_) | Op::Unset => 0,
        });
        costs.sum()
    };
    branch(&txn.success).max(branch(&txn.failure))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::LeaseGrant;
    use crate::types::LeaseId;

    #[test]
    fn transaction_costs_its_larger_branch_and_revocation_is_free() {
        let put = |len| Op::Put(Put { key: b"k", value: &[0; 1000][..len], ..Put::default() });
        let nested = Txn { success: vec![put(10)], failure: vec![put(20), put(0)], ..Txn::default() };
        let txn = Txn { success: vec![put(5)], failure: vec![Op::Txn(nested), Op::Unset], ..Txn::default() };
        assert_eq!(cost(&Write::Txn(txn)), 257 + 20 + 257);
        assert_eq!(cost(&Write::Txn(Txn::default())), 0);
        assert_eq!(cost(&Write::LeaseGrant(LeaseGrant { id: LeaseId(1), ttl: 60 })), 64);
        assert_eq!(cost(&Write::LeaseRevoke(LeaseId(1))), 0);
    }
}
