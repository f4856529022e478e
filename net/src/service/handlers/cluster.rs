//! Changes of members and of the leader: the replica does them, and answers later.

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
    /// `MemberAdd`.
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

    /// Any other change, whose answer is the list of members.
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

    /// `MoveLeader`.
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

/// What `MemberAdd` is answered once the change was applied or refused.
pub(in crate::service) fn answer_add(origin: Origin, added: &Member, answer: Answer) -> Served {
    match answer {
        Ok(Response::Members { members, .. }) => {
            Served::Message(cluster::member_add(origin, added, &members))
        }
        Ok(answer) => unreachable!("{answer:?} to a change of members"),
        Err(error) => error.into(),
    }
}
