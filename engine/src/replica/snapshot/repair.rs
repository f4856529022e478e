//! The part of a running member in the repair of its index and history.
//!
//! While the data is [quarantined](crate::quarantine), the member has an empty store, serves no clients and
//! applies nothing. This component then asks the leader for a snapshot, which is received and installed like
//! any other.

use std::time::{Duration, Instant};

use raft::{MemberId, Raft};

use crate::replica::Config;
use crate::replica::message::Outbox;

/// Requests a snapshot for a quarantined member.
#[derive(Debug)]
pub(crate) struct Repair {
    request_interval: Duration,
    /// The leader that was last asked for a snapshot, and when.
    requested: Option<(MemberId, Instant)>,
}

impl Repair {
    pub(crate) fn new(config: &Config) -> Repair {
        Repair { request_interval: config.election_timeout(), requested: None }
    }

    /// Asks the leader for a snapshot, once per election timeout. The leader ignores the request while a
    /// transfer is running, so repeating it is what replaces a transfer that has failed.
    pub(crate) fn request_snapshot(&mut self, now: Instant, raft: &Raft, outbox: &mut Outbox) {
        let Some(leader) = raft.leader().filter(|_| !raft.is_leader()) else { return };
        if self.requested.is_none_or(|(asked, at)| asked != leader || now >= at + self.request_interval) {
            self.requested = Some((leader, now));
            outbox.send_snapshot_request(leader);
        }
    }
}
