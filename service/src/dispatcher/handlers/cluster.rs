//! Handlers of membership changes and `MoveLeader`. The replica carries out the request and reports the
//! result with an event.

use std::time::Instant;

use engine::apply::ApplyResult;
use engine::membership::MemberChange;
use engine::replica::{CallId, Replica};
use engine::response::Response;
use engine::types::{Member, MemberId};
use net::pb::wire::Malformed;

use crate::api::header::HeaderIds;
use crate::api::{RpcError, cluster, maintenance};
use crate::dispatcher::dispatch::HandlerResult;
use crate::dispatcher::{CallKey, Dispatcher, PendingCall};

impl Dispatcher {
    /// Handles `MemberAdd`.
    pub(in crate::dispatcher) fn add_member(
        &mut self,
        now: Instant,
        call_key: CallKey,
        message: &[u8],
        replica: &mut Replica,
    ) -> HandlerResult {
        match cluster::decode_member_add(message, self.config.clock.unix_seconds(now)) {
            Ok(member) => {
                let pending = PendingCall::MemberAdd(call_key, Box::new(member.clone()));
                self.submit_member_change(now, pending, MemberChange::Add(member), replica)
            }
            Err(error) => error.into(),
        }
    }

    /// Handles `MemberRemove`, `MemberUpdate` and `MemberPromote`, which all respond with the member list.
    pub(in crate::dispatcher) fn change_member(
        &mut self,
        now: Instant,
        call_key: CallKey,
        change: Result<MemberChange, Malformed>,
        replica: &mut Replica,
    ) -> HandlerResult {
        match change {
            Ok(change @ MemberChange::Promote(_)) => {
                self.submit_member_change(now, PendingCall::MemberPromote(call_key), change, replica)
            }
            Ok(change) => self.submit_member_change(now, PendingCall::Write(call_key), change, replica),
            Err(malformed) => RpcError::from(malformed).into(),
        }
    }

    fn submit_member_change(
        &mut self,
        now: Instant,
        pending: PendingCall,
        change: MemberChange,
        replica: &mut Replica,
    ) -> HandlerResult {
        let key = self.pending.insert(pending);
        match replica.change_member(now, CallId(key.to_u64()), change) {
            Ok(()) => HandlerResult::Pending,
            Err(error) => {
                if let Some(PendingCall::MemberPromote(_)) = self.pending.remove(key) {
                    self.promotions.count(Some(&error));
                }
                error.into()
            }
        }
    }

    /// Handles `MoveLeader`. The response is sent when the transfer has completed or failed.
    pub(in crate::dispatcher) fn move_leader(
        &mut self,
        now: Instant,
        call_key: CallKey,
        message: &[u8],
        replica: &mut Replica,
    ) -> HandlerResult {
        let to = match maintenance::decode_move_leader(message) {
            Ok(to) => to,
            Err(malformed) => return RpcError::from(malformed).into(),
        };
        let key = self.pending.insert(PendingCall::MoveLeader(call_key));
        match replica.move_leader(now, CallId(key.to_u64()), MemberId(to)) {
            Ok(()) => HandlerResult::Pending,
            Err(error) => {
                self.pending.remove(key);
                error.into()
            }
        }
    }
}

/// Builds the response of `MemberAdd` after the change has been applied or rejected.
pub(in crate::dispatcher) fn member_add_result(
    header_ids: HeaderIds,
    added: &Member,
    response: ApplyResult,
) -> HandlerResult {
    match response {
        Ok(Response::Members { members, .. }) => {
            HandlerResult::Message(cluster::member_add(header_ids, added, &members))
        }
        Ok(response) => unreachable!("unexpected response to a membership change: {response:?}"),
        Err(error) => error.into(),
    }
}
