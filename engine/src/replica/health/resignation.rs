//! Makes a stuck leader give up leadership, and keeps stuck members from winning it back.
//!
//! A leader transfer costs the clients least, so a leader whose disk is at fault tries that first. A transferee
//! needs the leader's whole log, which never arrives if the leader's links are at fault. The leader then steps
//! down, and tells its followers so that they need not wait for their election timeouts.

use std::time::{Duration, Instant};

use raft::{MemberId, Raft};
use storage::seeded;

use crate::replica::Config;
use crate::replica::condition::StuckCause;
use crate::replica::message::{HealthBody, Outbox};

/// The number of election timeouts by which a campaign is delayed. The timeout of every other member expires
/// earlier.
const CAMPAIGN_DELAY_TIMEOUTS: u32 = 2;

/// The number of election timeouts after a resignation during which the member delays its campaigns, even if it
/// is no longer stuck.
const RESIGNED_TIMEOUTS: u32 = 30;

/// The number of election timeouts between two transfers, if the leader cannot step down. Writes wait during each.
const TRANSFER_PAUSE_TIMEOUTS: u32 = 5;

/// The voters that would lead better than a stuck leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Successors {
    /// The best voter to transfer leadership to.
    pub transferee: Option<MemberId>,
    /// Whether the other voters can elect a leader and commit without this member.
    pub are_majority: bool,
}

/// The attempts of this member to give up leadership.
#[derive(Debug)]
pub(super) struct Resignation {
    local_id: MemberId,
    election_timeout: Duration,
    election_ticks: u32,
    /// When this member last started a transfer or stepped down.
    resigned_at: Option<Instant>,
    /// When the latest transfer of the current leadership started.
    transferred_at: Option<Instant>,
}

impl Resignation {
    pub(super) fn new(config: &Config) -> Resignation {
        Resignation {
            local_id: config.member,
            election_timeout: config.election_timeout(),
            election_ticks: config.raft.election_ticks,
            resigned_at: None,
            transferred_at: None,
        }
    }

    /// Takes the next step of a leader that is stuck because of `cause`. Returns whether it took one.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        cause: StuckCause,
        successors: Successors,
        raft: &mut Raft,
        outbox: &mut Outbox,
    ) -> bool {
        let transferee = successors.transferee.filter(|_| cause.is_disk());
        let since_transfer = self.transferred_at.map(|at| now.saturating_duration_since(at));
        let may_transfer =
            since_transfer.is_none_or(|elapsed| elapsed >= TRANSFER_PAUSE_TIMEOUTS * self.election_timeout);
        // A leader that only cannot read still votes and stores entries, so it helps its successor to a majority.
        let is_worth_transfer = successors.are_majority || cause == StuckCause::DiskReads;
        if let Some(transferee) = transferee.filter(|_| may_transfer && is_worth_transfer) {
            raft.transfer(transferee).expect("a leader's transferee is a voter");
            self.transferred_at = Some(now);
        } else if successors.are_majority
            && since_transfer.is_none_or(|elapsed| elapsed >= self.election_timeout / 2)
        {
            seeded!(ResignOnlyByTransfer, return false);
            raft.step_down();
            for peer in raft.conf_state().members().filter(|peer| *peer != self.local_id) {
                outbox.send_health(peer, HealthBody::Resigned);
            }
        } else {
            return false;
        }
        self.resigned_at = Some(now);
        true
    }

    /// Sets the delay of this member's campaigns. `has_rival` is whether another voter could take its place.
    ///
    /// The member must campaign in the end, because it may have entries that no other voter has.
    pub(super) fn delay_campaigns(&mut self, now: Instant, is_stuck: bool, has_rival: bool, raft: &mut Raft) {
        if !raft.is_leader() {
            self.transferred_at = None;
        }
        self.resigned_at.take_if(|at| now >= *at + RESIGNED_TIMEOUTS * self.election_timeout);
        let is_unfit = is_stuck || self.resigned_at.is_some();
        raft.set_stuck(is_unfit);
        let is_delayed = has_rival && is_unfit;
        raft.set_campaign_delay(if is_delayed { CAMPAIGN_DELAY_TIMEOUTS * self.election_ticks } else { 0 });
    }
}
