//! The part of a running member in the repair of its index and history.
//!
//! While the data is [quarantined](crate::quarantine), the member has an empty store, serves no clients and
//! applies nothing. This component then asks the leader for a snapshot, which is received and installed like
//! any other. Once a member has run for an hour without damage, the component deletes the records of
//! earlier repairs, so that they no longer count toward [`Config::repairs_max`].

use std::time::{Duration, Instant};

use raft::Raft;

use super::Config;
use super::message::{Outbox, SnapshotBody};
use crate::disk::{FileName, Op, Owner, Token};

/// How long a member must run without damage until its earlier repairs are forgotten.
const RECORD_LIFETIME: Duration = Duration::from_secs(3600);

/// Requests a snapshot for a quarantined member, and expires the records of repairs.
#[derive(Debug)]
pub struct Repair {
    request_interval: Duration,
    /// The leader that was last asked for a snapshot, and when.
    requested: Option<(u64, Instant)>,
    /// The files that record earlier repairs.
    records: Vec<FileName>,
    records_expire_at: Instant,
}

impl Repair {
    pub fn new(config: &Config, records: Vec<FileName>, now: Instant) -> Repair {
        let (request_interval, records_expire_at) = (config.election_timeout(), now + RECORD_LIFETIME);
        Repair { request_interval, requested: None, records, records_expire_at }
    }

    /// Asks the leader for a snapshot, once per election timeout. The leader ignores the request while a
    /// transfer is running, so repeating it is what replaces a transfer that has failed.
    pub fn request_snapshot(&mut self, now: Instant, raft: &Raft, outbox: &mut Outbox) {
        let Some(leader) = raft.leader().filter(|_| !raft.is_leader()) else { return };
        if self.requested.is_none_or(|(asked, at)| asked != leader.0 || now >= at + self.request_interval) {
            self.requested = Some((leader.0, now));
            outbox.send_snapshot(leader.0, 0, SnapshotBody::Request);
        }
    }

    /// Returns the deletion of a record that has expired. Its outcome does not matter, because a
    /// record that remains is deleted by a later process.
    pub fn poll_disk(&mut self, now: Instant) -> Option<(Token, Op)> {
        let file = self.records.pop_if(|_| now >= self.records_expire_at)?;
        Some((Token { owner: Owner::Repair, id: self.records.len() as u64 }, Op::Remove { file }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, config};

    #[test]
    fn records_of_repairs_are_deleted_after_an_hour() {
        let (clock, file) = (Clock::new(), FileName::Repaired(1));
        let mut repair = Repair::new(&config(), vec![file], clock.at(0));
        let ops =
            [3_599_999, 3_600_000, 3_600_001].map(|at| repair.poll_disk(clock.at(at)).map(|(_, op)| op));
        assert_eq!(ops, [None, Some(Op::Remove { file }), None]);
    }
}
