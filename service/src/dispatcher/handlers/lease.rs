//! Handlers of the unary calls of the Lease service. `LeaseKeepAlive` is in `keep_alive`.
//!
//! Grants and revocations are proposed like writes. For `LeaseTimeToLive`, the remaining time comes from the
//! leader and the attached keys come from this member's store.
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Instant;

use engine::auth::permission::Access;
use engine::error::ApiError;
use engine::lease::lessor::RenewalBlocker;
use engine::mvcc::CacheMiss;
use engine::mvcc::range::Progress;
use engine::mvcc::scan::Budget;
use engine::replica::message::LeaseTimes;
use engine::replica::{CallId, Fatal, Replica};
use engine::request::{KeyRange, Write};
use engine::types::LeaseId;

use crate::api::RpcError;
use crate::api::lease::{self, AttachedKeys};
use crate::api::route::Method;
use crate::dispatcher::authn::Caller;
use crate::dispatcher::dispatch::HandlerResult;
use crate::dispatcher::scan::ScanKind;
use crate::dispatcher::{CallContext, CallState, Dispatcher, PendingCall};
use crate::slot_key::Key;

/// A `LeaseTimeToLive` response in preparation, whose attached keys are collected by a scan.
#[derive(Debug)]
pub struct LeaseKeyScan {
    id: LeaseId,
    /// The user who must be allowed to read each key.
    caller: Caller,
    /// The leader's reply, in which `None` means that the lease does not exist. The outer option is `None` if
    /// this member is the leader.
    leader_times: Option<Option<LeaseTimes>>,
    /// The last key collected, after which the scan resumes.
    last_key: Option<Vec<u8>>,
    keys: AttachedKeys,
}

impl LeaseKeyScan {
    /// Collects keys until the budget is used up, and returns the result of the call after the last one.
    ///
    /// Each key is authorized as it is collected, because it may have been attached after the call was
    /// authorized: while the leader was being queried, or between two slices of the scan.
    pub fn advance(
        &mut self,
        now: Instant,
        replica: &Replica,
        budget: &mut Budget,
    ) -> Result<Progress<HandlerResult>, CacheMiss> {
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
        Ok(match allowed {
            Err(error) => Progress::Done(error.into()),
            Ok(()) if is_complete => {
                Progress::Done(HandlerResult::Message(self.encode_response(now, replica)))
            }
            Ok(()) => Progress::More,
        })
    }

    /// Returns the heap memory that the collected keys hold, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.keys.held_bytes()
    }

    /// Encodes the `LeaseTimeToLive` response.
    fn encode_response(&self, now: Instant, replica: &Replica) -> Vec<u8> {
        let times = self.leader_times.unwrap_or_else(|| replica.lessor().times(now, self.id));
        let header = Dispatcher::header_ids(replica).at(replica.store().published_revision());
        lease::time_to_live(
            header,
            self.id,
            times.map(|times| (times.remaining_ttl, times.granted_ttl)),
            &self.keys,
        )
    }
}

/// The cost of finding and authorizing one lease, in units of [`Budget`]. It takes a few index lookups.
const LEASE_COST: u32 = 8;

/// A `LeaseLeases` response in preparation. It lists the leases by expiry time, as etcd does.
///
/// A lease that is granted or revoked during the scan may or may not be included.
#[derive(Debug)]
pub struct LeaseListScan {
    /// The user who must be allowed to read the keys of every lease.
    caller: Caller,
    /// The last lease collected, after which the scan resumes.
    last: Option<LeaseId>,
    /// The collected leases that have not been encoded yet, with their expiry times.
    by_expiry: BinaryHeap<Reverse<(Option<Instant>, LeaseId)>>,
    /// The encoded response. It is empty until all leases have been collected.
    response: Vec<u8>,
}

impl LeaseListScan {
    /// Collects and then encodes leases until the budget is used up. Returns the result of the call after the
    /// last one.
    pub fn advance(
        &mut self,
        replica: &Replica,
        budget: &mut Budget,
    ) -> Result<Progress<HandlerResult>, CacheMiss> {
        while self.response.is_empty() && budget.0 > 0 {
            budget.pay(LEASE_COST);
            let Some(id) = replica.view().lease_after(self.last)? else {
                let header = Dispatcher::header_ids(replica).at(replica.store().published_revision());
                self.response.extend_from_slice(header.field().as_slice());
                break;
            };
            if let Err(error) = self.caller.authorize_lease(Access::Read, id, replica)? {
                return Ok(Progress::Done(error.into()));
            }
            self.by_expiry.push(Reverse((replica.lessor().expires_at(id), id)));
            self.last = Some(id);
        }
        while budget.spend() {
            let Some(Reverse((_, id))) = self.by_expiry.pop() else {
                return Ok(Progress::Done(HandlerResult::Message(std::mem::take(&mut self.response))));
            };
            lease::push_lease(&mut self.response, id);
        }
        Ok(Progress::More)
    }

    /// Returns the heap memory that the scan holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.by_expiry.capacity() * size_of::<(Option<Instant>, LeaseId)>() + self.response.capacity()
    }
}

impl Dispatcher {
    /// Handles `LeaseLeases` by starting a scan.
    pub(in crate::dispatcher) fn list_leases(&mut self, context: &CallContext) -> HandlerResult {
        let caller = context.caller.clone();
        let listing =
            LeaseListScan { caller, last: None, by_expiry: BinaryHeap::new(), response: Vec::new() };
        self.start_unpinned_scan(context.call_key, ScanKind::Leases(Box::new(listing)))
    }

    /// Handles `LeaseGrant` and `LeaseRevoke` by proposing them.
    pub(in crate::dispatcher) fn propose_lease_request(
        &mut self,
        context: &CallContext,
        method: Method,
        message: &[u8],
        replica: &mut Replica,
    ) -> HandlerResult {
        let CallContext { now, .. } = *context;
        let write = match method {
            Method::LeaseGrant => lease::decode_grant(message)
                .map(|(id, ttl)| Write::LeaseGrant(replica.prepare_lease_grant(id, ttl))),
            _ => lease::decode_revoke(message).map(Write::LeaseRevoke),
        };
        let write = match write {
            Ok(write) => write,
            Err(malformed) => return RpcError::from(malformed).into(),
        };
        match replica.check_quota(now, &write) {
            Ok(()) => self.propose(context, &write, message.len(), replica),
            Err(error) => error.into(),
        }
    }

    /// Handles `LeaseTimeToLive`. A follower first queries the leader, and a new leader waits until it has
    /// taken charge of the leases.
    pub(in crate::dispatcher) fn time_to_live(
        &mut self,
        context: &CallContext,
        message: &[u8],
        replica: &mut Replica,
    ) -> HandlerResult {
        let CallContext { now, call_key, .. } = *context;
        let (id, wants_keys) = match lease::decode_time_to_live(message) {
            Ok(request) => request,
            Err(malformed) => return RpcError::from(malformed).into(),
        };
        if let Some(blocker) = replica.lease_ttl_blocker() {
            let key = self.hold_request(call_key, Method::LeaseTimeToLive, message);
            let call = CallId(key.to_u64());
            match blocker {
                RenewalBlocker::ForwardToLeader => replica.lease_query_leader(now, id, call),
                blocker => replica.lease_wait(now, id, blocker, call),
            }
            return HandlerResult::Pending;
        }
        self.time_to_live_result(context, (id, wants_keys), None, replica)
    }

    /// Responds to `LeaseTimeToLive`, after a scan if the keys were requested. It uses `leader_times` if
    /// given, and otherwise this member's lessor.
    fn time_to_live_result(
        &mut self,
        context: &CallContext,
        (id, wants_keys): (LeaseId, bool),
        leader_times: Option<Option<LeaseTimes>>,
        replica: &Replica,
    ) -> HandlerResult {
        let CallContext { now, call_key, caller } = context;
        let listing = LeaseKeyScan {
            id,
            caller: caller.clone(),
            leader_times,
            last_key: None,
            keys: AttachedKeys::default(),
        };
        if wants_keys {
            return self.start_unpinned_scan(*call_key, ScanKind::LeaseKeys(Box::new(listing)));
        }
        HandlerResult::Message(listing.encode_response(*now, replica))
    }

    /// Handles the leader's reply to a forwarded renewal or `LeaseTimeToLive` query.
    pub(in crate::dispatcher) fn on_lease_times(
        &mut self,
        now: Instant,
        call: CallId,
        times: Option<LeaseTimes>,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        match self.pending.remove(Key::from_u64(call.0)) {
            None => Ok(()),
            Some(PendingCall::KeepAlive(call_key)) => self.with_call(call_key, |dispatcher, server| {
                dispatcher.on_renewal_reply(now, call_key, times, server, replica)
            }),
            Some(PendingCall::Retry { call_key, .. }) => {
                let Some(CallState::Held(message)) = self.calls.take(call_key) else { return Ok(()) };
                let caller = self.reauthenticate_call(now, call_key, Method::LeaseTimeToLive, replica);
                self.with_call(call_key, |dispatcher, server| {
                    let request = lease::decode_time_to_live(&message)
                        .expect("the request was decoded successfully when it arrived");
                    let result = caller.map_or_else(HandlerResult::from, |caller| {
                        let context = CallContext { now, call_key, caller };
                        dispatcher.time_to_live_result(&context, request, Some(times), replica)
                    });
                    dispatcher.respond(call_key, result, server, replica)
                })
            }
            Some(pending) => unreachable!("unexpected lease reply for pending call {pending:?}"),
        }
    }
}
