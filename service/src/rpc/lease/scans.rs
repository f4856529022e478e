//! The scans that list the keys of one lease, and all leases.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Instant;

use engine::auth::Access;
use engine::error::ApiError;
use engine::mvcc::range::Progress;
use engine::replica::Replica;
use engine::replica::message::LeaseTimes;
use engine::request::KeyRange;
use engine::types::LeaseId;
use storage::sched::Budget;

use super::{AttachedKeys, encode_time_to_live, push_lease};
use crate::authn::Caller;
use crate::rpc::HandlerStop;
use crate::rpc::header::Header;

/// A `LeaseTimeToLive` response in preparation, whose attached keys are collected by a scan.
#[derive(Debug)]
pub struct LeaseKeyScan {
    id: LeaseId,
    /// The user that must be allowed to read each key.
    caller: Caller,
    /// The leader's reply, in which `None` means that the lease does not exist. The outer option is `None` if
    /// this member is the leader.
    leader_times: Option<Option<LeaseTimes>>,
    /// The last key collected, after which the scan resumes.
    last_key: Option<Vec<u8>>,
    keys: AttachedKeys,
}

impl LeaseKeyScan {
    pub(super) fn new(id: LeaseId, caller: Caller, leader_times: Option<Option<LeaseTimes>>) -> LeaseKeyScan {
        LeaseKeyScan { id, caller, leader_times, last_key: None, keys: AttachedKeys::default() }
    }

    /// Collects keys until the budget is used up, and returns the encoded response after the last one.
    ///
    /// Each key is authorized as it is collected, because it may have been attached after the call arrived:
    /// while the leader was being queried, or between two slices of the scan.
    pub(in crate::rpc) fn advance(
        &mut self,
        now: Instant,
        replica: &Replica,
        budget: &mut Budget,
    ) -> Result<Progress<Vec<u8>>, HandlerStop> {
        let LeaseKeyScan { id, caller, last_key, keys, .. } = self;
        let start = last_key.clone();
        let mut allowed: Result<(), ApiError> = Ok(());
        let is_complete = replica.view().lease_keys(*id, start.as_deref(), |key| {
            allowed = replica.auth().check(caller.principal(), Access::Read, KeyRange::new(key, &[]));
            keys.push(key);
            let last_key = last_key.get_or_insert_default();
            last_key.clear();
            last_key.extend_from_slice(key);
            budget.charge(key.len());
            allowed.is_ok() && budget.spend()
        })?;
        allowed?;
        Ok(if is_complete { Progress::Done(self.encode_response(now, replica)) } else { Progress::More })
    }

    /// Returns the heap memory that the collected keys hold, in bytes.
    pub(in crate::rpc) fn held_bytes(&self) -> usize {
        self.keys.held_bytes()
    }

    /// Encodes the `LeaseTimeToLive` response.
    pub(super) fn encode_response(&self, now: Instant, replica: &Replica) -> Vec<u8> {
        let times = self.leader_times.unwrap_or_else(|| replica.leases().lessor().times(now, self.id));
        let header = Header::current(replica);
        encode_time_to_live(
            header,
            self.id,
            times.map(|times| (times.remaining_ttl, times.granted_ttl)),
            &self.keys,
        )
    }
}

/// The cost of finding and authorizing one lease, in units of [`Budget`]. It takes a few lookups.
const LEASE_COST: u32 = 8;

/// A `LeaseLeases` response in preparation. It lists the leases by expiry time, as etcd does.
///
/// A lease that is granted or revoked during the scan may or may not be included.
#[derive(Debug)]
pub struct LeaseListScan {
    /// The user that must be allowed to read the keys of every lease.
    caller: Caller,
    /// The last lease collected, after which the scan resumes.
    last: Option<LeaseId>,
    /// The collected leases that have not been encoded yet, with their expiry times.
    by_expiry: BinaryHeap<Reverse<(Option<Instant>, LeaseId)>>,
    /// The encoded response. It is empty until all leases have been collected.
    response: Vec<u8>,
}

impl LeaseListScan {
    pub(super) fn new(caller: Caller) -> LeaseListScan {
        LeaseListScan { caller, last: None, by_expiry: BinaryHeap::new(), response: Vec::new() }
    }

    /// Collects and then encodes leases until the budget is used up. Returns the encoded response after the
    /// last one.
    pub(in crate::rpc) fn advance(
        &mut self,
        replica: &Replica,
        budget: &mut Budget,
    ) -> Result<Progress<Vec<u8>>, HandlerStop> {
        let mut leases = replica.view().leases_after(self.last);
        while self.response.is_empty() && budget.0 > 0 {
            budget.pay(LEASE_COST);
            let Some(id) = leases.next().transpose()? else {
                let header = Header::current(replica);
                self.response.extend_from_slice(header.field().as_slice());
                break;
            };
            let mut units = 0;
            let allowed = self.caller.authorize_lease(Access::Read, id, replica, &mut units);
            budget.pay(units);
            allowed??;
            self.by_expiry.push(Reverse((replica.leases().lessor().expires_at(id), id)));
            self.last = Some(id);
        }
        while budget.spend() {
            let Some(Reverse((_, id))) = self.by_expiry.pop() else {
                return Ok(Progress::Done(std::mem::take(&mut self.response)));
            };
            push_lease(&mut self.response, id);
        }
        Ok(Progress::More)
    }

    /// Returns the heap memory that the scan holds, in bytes.
    pub(in crate::rpc) fn held_bytes(&self) -> usize {
        self.by_expiry.capacity() * size_of::<(Option<Instant>, LeaseId)>() + self.response.capacity()
    }
}
