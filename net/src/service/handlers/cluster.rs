//! Handlers of membership changes and `MoveLeader`. The replica carries out the request and reports the
//! result with an event.

use std::time::Instant;

use engine::apply::Answer;
use engine::membership::MemberChange;
use engine::replica::{CallId, Replica};
use engine::response::Response;
use engine::types::Member;

use crate::api::header::Origin;
use crate::api::{Refusal, cluster, maintenance};
use crate::pb::wire::Malformed;
use crate::service::dispatch::Served;
use crate::service::{Front, Place, Waiting};

impl Front {
    /// Handles `MemberAdd`.
    pub(in crate::service) fn add_member(
        &mut self,
        now: Instant,
        place: Place,
        message: &[u8],
        replica: &mut Replica,
    ) -> Served {
        match cluster::decode_member_add(message, self.config.clock.unix_seconds(now)) {
            Ok(member) => {
                let waiting = Waiting::Add(place, Box::new(member.clone()));
                self.ask_for_change(now, waiting, MemberChange::Add(member), replica)
            }
            Err(refusal) => refusal.into(),
        }
    }

    /// Handles `MemberRemove`, `MemberUpdate` and `MemberPromote`, which all respond with the member list.
    pub(in crate::service) fn change_member(
        &mut self,
        now: Instant,
        place: Place,
        change: Result<MemberChange, Malformed>,
        replica: &mut Replica,
    ) -> Served {
        match change {
            Ok(change) => self.ask_for_change(now, Waiting::Write(place), change, replica),
            Err(malformed) => Refusal::from(malformed).into(),
        }
    }

    fn ask_for_change(
        &mut self,
        now: Instant,
        waiting: Waiting,
        change: MemberChange,
        replica: &mut Replica,
    ) -> Served {
        let key = self.waiting.insert(waiting);
        match replica.change_member(now, CallId(key.to_u64()), change) {
            Ok(()) => Served::Later,
            Err(error) => {
                self.waiting.remove(key);
                error.into()
            }
        }
    }

    /// Handles `MoveLeader`. The response is sent when the transfer has completed or failed.
    pub(in crate::service) fn move_leader(
        &mut self,
        now: Instant,
        place: Place,
        message: &[u8],
        replica: &mut Replica,
    ) -> Served {
        let to = match maintenance::decode_move_leader(message) {
            Ok(to) => to,
            Err(malformed) => return Refusal::from(malformed).into(),
        };
        let key = self.waiting.insert(Waiting::Leader(place));
        match replica.move_leader(now, CallId(key.to_u64()), to) {
            Ok(()) => Served::Later,
            Err(error) => {
                self.waiting.remove(key);
                error.into()
            }
        }
    }
}

/// Builds the response of `MemberAdd` after the change has been applied or rejected.
pub(in crate::service) fn answer_add(origin: Origin, added: &Member, answer: Answer) -> Served {
    match answer {
        Ok(Response::Members { members, .. }) => {
            Served::Message(cluster::member_add(origin, added, &members))
        }
        Ok(answer) => unreachable!("unexpected response to a membership change: {answer:?}"),
        Err(error) => error.into(),
    }
}
