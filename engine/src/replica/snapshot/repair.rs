//! The part of a running member in the repair of its index and history.
//!
//! While the data is [quarantined](crate::quarantine), the member has an empty store, serves no clients and
//! applies nothing. This component then asks the leader for a snapshot, which is received and installed like
//! any other.
//!
//! If the intact members are behind or are learners, there may be no leader. The member then asks the other
//! members in turn. Any applied state will do, provided that the member's own log continues from it.

use std::time::{Duration, Instant};

use raft::{LogIndex, MemberId, Raft, Term};

use crate::replica::message::Outbox;
use crate::replica::{Config, Notice};

/// The term in the Raft message of a snapshot that is not sent on behalf of a leader. No leader has this term.
/// Such a message is never passed to [`Raft::step`].
pub(crate) const WITHOUT_LEADER: Term = Term(0);

/// The number of election timeouts without a leader after which a quarantined member asks the other members.
/// It is lower than the time after which such a member campaigns, because that restarts the count.
const LEADERLESS_TIMEOUTS: u32 = 3;

/// The number of election timeouts for which the sender of a snapshot may be silent before another is asked.
const SILENCE_TIMEOUTS: u32 = 5;

/// Minimum time between two notices that a member is too far behind.
const NOTICE_INTERVAL: Duration = Duration::from_secs(30);

/// Requests a snapshot for a quarantined member, and tracks for how long any member has had no leader.
#[derive(Debug)]
pub(crate) struct Repair {
    local_id: MemberId,
    election_timeout: Duration,
    /// The member that was last asked for a snapshot, and when.
    requested: Option<(MemberId, Instant)>,
    leaderless_since: Option<Instant>,
    /// When the sender of the snapshot that is being received was last heard.
    sender_heard_at: Option<Instant>,
    noticed_at: Option<Instant>,
    notice: Option<Notice>,
}

impl Repair {
    pub(crate) fn new(config: &Config) -> Repair {
        Repair {
            local_id: config.member,
            election_timeout: config.election_timeout(),
            requested: None,
            leaderless_since: None,
            sender_heard_at: None,
            noticed_at: None,
            notice: None,
        }
    }

    /// Observes whether there is a leader. The replica calls this on every tick.
    pub(crate) fn tick(&mut self, now: Instant, raft: &Raft) {
        self.leaderless_since = (!raft.has_active_leader()).then(|| self.leaderless_since.unwrap_or(now));
    }

    /// Returns whether this member has had no leader for `timeouts` election timeouts.
    pub(crate) fn is_leaderless(&self, now: Instant, timeouts: u32) -> bool {
        self.leaderless_since.is_some_and(|since| now >= since + timeouts * self.election_timeout)
    }

    /// Asks for a snapshot, once per election timeout. The recipient ignores the request while a transfer is
    /// running, so repeating it is what replaces a transfer that has failed.
    pub(crate) fn request_snapshot(&mut self, now: Instant, raft: &Raft, outbox: &mut Outbox) {
        let is_due = self.requested.is_none_or(|(_, at)| now >= at + self.election_timeout);
        let asked = self.requested.map(|(asked, _)| asked);
        let to = if self.is_leaderless(now, LEADERLESS_TIMEOUTS) && !raft.is_recovering() {
            // A second sender would replace the transfer of the first.
            let silence = SILENCE_TIMEOUTS * self.election_timeout;
            let is_receiving = self.sender_heard_at.is_some_and(|at| now < at + silence);
            let peers = raft.conf_state().members().filter(|id| *id != self.local_id);
            peers.min_by_key(|id| (Some(*id) <= asked, *id)).filter(|_| is_due && !is_receiving)
        } else {
            raft.leader().filter(|leader| !raft.is_leader() && (is_due || asked != Some(*leader)))
        };
        if let Some(to) = to {
            self.requested = Some((to, now));
            outbox.send_snapshot_request(to);
        }
    }

    /// Records a message from the sender of the snapshot that is being received.
    pub(crate) fn on_sender_heard(&mut self, now: Instant) {
        self.sender_heard_at = Some(now);
    }

    /// Tells the operator if the snapshot that `member` offers, which ends at `applied`, is older than the log.
    pub(crate) fn on_offer(&mut self, now: Instant, member: MemberId, applied: LogIndex, raft: &Raft) {
        let is_due = self.noticed_at.is_none_or(|at| now >= at + NOTICE_INTERVAL);
        if is_due && raft.has_lost_state() && raft.is_snapshot_obsolete(applied) {
            let (applied, first_index) = (applied.0, raft.first_index().0);
            self.notice = Some(Notice::IntactMemberTooFarBehind { member, applied, first_index });
            self.noticed_at = Some(now);
        }
    }

    pub(crate) fn poll_notice(&mut self) -> Option<Notice> {
        self.notice.take()
    }
}
