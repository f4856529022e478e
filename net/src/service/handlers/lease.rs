//! Handlers of the unary calls of the Lease service. `LeaseKeepAlive` is in `keep_alive`.
//!
//! Grants and revocations are proposed like writes. For `LeaseTimeToLive`, the remaining time comes from the
//! leader and the attached keys come from this member's store.

use std::time::Instant;

use engine::lease::lessor::Later;
use engine::mvcc::Cold;
use engine::mvcc::scan::Budget;
use engine::replica::message::LeaseTimes;
use engine::replica::view::Backend;
use engine::replica::{CallId, Fatal, Replica};
use engine::request::Write;
use engine::types::LeaseId;

use crate::api::Refusal;
use crate::api::lease::{self, AttachedKeys};
use crate::api::route::Method;
use crate::service::dispatch::Served;
use crate::service::scan::{Task, Work};
use crate::service::{Front, Place, Waiting};
use crate::slot_key::Key;

/// A `LeaseTimeToLive` response in preparation, whose attached keys are collected by a scan.
#[derive(Debug)]
pub struct Listing {
    id: LeaseId,
    /// The leader's reply, in which `None` means that the lease does not exist. The outer option is `None` if
    /// this member is the leader.
    told: Option<Option<LeaseTimes>>,
    /// The last key collected, after which the scan resumes.
    after: Option<Vec<u8>>,
    keys: AttachedKeys,
}

impl Listing {
    /// Collects keys until the budget is used up. Returns `true` once all keys have been collected.
    pub fn advance(&mut self, backend: &impl Backend, mut budget: Budget) -> Result<bool, Cold> {
        let Listing { id, after, keys, .. } = self;
        let start = after.clone();
        backend.view().lease_keys(*id, start.as_deref(), |key| {
            keys.push(key);
            let after = after.get_or_insert_default();
            after.clear();
            after.extend_from_slice(key);
            budget.spend()
        })
    }

    /// Encodes the `LeaseTimeToLive` response.
    pub fn answer(&self, now: Instant, replica: &Replica) -> Vec<u8> {
        let times = self.told.unwrap_or_else(|| replica.lessor().times(now, self.id));
        let header = Front::origin(replica).at(replica.store().published().1.revision);
        lease::time_to_live(header, self.id, times.map(|times| (times.left, times.granted)), &self.keys)
    }
}

impl Front {
    /// Handles `LeaseGrant` and `LeaseRevoke` by proposing them.
    pub(in crate::service) fn serve_lease(
        &mut self,
        now: Instant,
        place: Place,
        method: Method,
        message: &[u8],
        replica: &mut Replica,
    ) -> Served {
        let write = match method {
            Method::LeaseGrant => {
                lease::decode_grant(message).map(|(id, ttl)| Write::LeaseGrant(replica.lease_grant(id, ttl)))
            }
            _ => lease::decode_revoke(message).map(Write::LeaseRevoke),
        };
        let write = match write {
            Ok(write) => write,
            Err(malformed) => return Refusal::from(malformed).into(),
        };
        match replica.check_quota(now, &write) {
            Ok(()) => self.propose(now, place, &write, message.len(), replica),
            Err(error) => error.into(),
        }
    }

    /// Handles `LeaseTimeToLive`. A follower first queries the leader, and a new leader waits until it has
    /// taken charge of the leases.
    pub(in crate::service) fn time_to_live(
        &mut self,
        now: Instant,
        place: Place,
        message: &[u8],
        replica: &mut Replica,
    ) -> Served {
        let (id, wants_keys) = match lease::decode_time_to_live(message) {
            Ok(request) => request,
            Err(malformed) => return Refusal::from(malformed).into(),
        };
        if let Some(later) = replica.lease_times_later() {
            let key = self.hold(place, Method::LeaseTimeToLive, message);
            let call = CallId(key.to_u64());
            match later {
                Later::Leader => replica.lease_ask(now, id, call),
                later => replica.lease_wait(now, id, later, call),
            }
            return Served::Later;
        }
        self.list_lease(now, place, (id, wants_keys), None, replica)
    }

    /// Responds to `LeaseTimeToLive`, after a scan if the keys were requested. It uses `leader_times` if
    /// given, and otherwise this member's lessor.
    fn list_lease(
        &mut self,
        now: Instant,
        place: Place,
        (id, wants_keys): (LeaseId, bool),
        told: Option<Option<LeaseTimes>>,
        replica: &Replica,
    ) -> Served {
        let listing = Listing { id, told, after: None, keys: AttachedKeys::default() };
        if wants_keys {
            self.tasks.push_back(Task::of_now(place, Work::Lease(Box::new(listing))));
            return Served::Later;
        }
        Served::Message(listing.answer(now, replica))
    }

    /// Handles the leader's reply to a forwarded renewal or `LeaseTimeToLive` query.
    pub(in crate::service) fn on_lease_times(
        &mut self,
        now: Instant,
        call: CallId,
        times: Option<LeaseTimes>,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        match self.waiting.remove(Key::from_u64(call.0)) {
            None => Ok(()),
            Some(Waiting::KeepAlive(place)) => {
                self.with(place, |front, server| front.kept_alive(now, place, times, server, replica))
            }
            Some(Waiting::Again { place, .. }) => {
                let Some(message) = self.held.remove(&place.key()) else { return Ok(()) };
                self.with(place, |front, server| {
                    let request = lease::decode_time_to_live(&message)
                        .expect("the request was decoded successfully when it arrived");
                    let served = front.list_lease(now, place, request, Some(times), replica);
                    front.settle(place, served, server, replica)
                })
            }
            Some(waiting) => unreachable!("unexpected lease reply for pending call {waiting:?}"),
        }
    }
}
