//! Decides which process is a member, if several use its ID.
//!
//! A cloned machine or a restored volume runs a *twin*: a second process with the ID of a running member. Raft
//! assumes one vote and one log for each ID, so only one of the two may take part. As in etcd, the member is the
//! process that answers at its peer URL in the member list:
//!
//! - A process that has answered there stays the member for as long as it responds.
//! - Any other process yields to one that answers there.
//! - A process that does not answer there may be behind a firewall, or its name may still have an old address. It is
//!   admitted after a wait in which no other process has been heard.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use storage::seeded;

use super::action::PeerUrl;
use crate::NotAdmitted;

/// Maximum number of waiting processes that are remembered for one member. One that is forgotten waits again.
const NEWCOMERS_MAX: usize = 16;

/// The state of the connections with the admitted process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// There is no urgent connection.
    Disconnected,
    /// Nothing has arrived for an election timeout, so the connections may be half-open.
    Silent,
    Responding,
}

/// A process that has been refused.
#[derive(Debug)]
struct Newcomer {
    refused_at: Instant,
    /// The time of its first handshake since the admitted process was last heard.
    waiting_since: Option<Instant>,
    /// Whether the admitted process has been heard since its first handshake, so that it is not merely a successor.
    is_twin: bool,
}

/// The processes that use one member's ID, by incarnation.
#[derive(Debug, Default)]
pub(super) struct Admission {
    admitted: Option<u64>,
    /// The listed URL at which the admitted process has answered, if any.
    answered_at: Option<String>,
    newcomers: BTreeMap<u64, Newcomer>,
}

impl Admission {
    pub(super) fn new(admitted: Option<u64>) -> Admission {
        Admission { admitted, ..Admission::default() }
    }

    pub(super) fn is_admitted(&self, incarnation: u64) -> bool {
        self.admitted == Some(incarnation)
    }

    pub(super) fn has_refused(&self, incarnation: u64) -> bool {
        self.newcomers.contains_key(&incarnation)
    }

    /// Returns whether the admitted process stays the member, whichever process answers at the URL now.
    pub(super) fn is_settled(&self, presence: Presence) -> bool {
        self.answered_at.is_some() && presence == Presence::Responding
    }

    /// Forgets an answer at a URL that is no longer listed.
    pub(super) fn set_urls(&mut self, urls: &[PeerUrl]) {
        self.answered_at.take_if(|answered| !urls.iter().any(|url| url.is_listed && url.text == *answered));
    }

    /// Records a sign of life of the admitted process.
    pub(super) fn on_heard(&mut self) {
        for newcomer in self.newcomers.values_mut() {
            newcomer.waiting_since = None;
            newcomer.is_twin = true;
        }
    }

    /// Decides on a handshake of `incarnation`. `answered_at` is the listed URL at which it has just answered, if any.
    /// Without one, it is admitted when no other process has been heard for `wait`.
    pub(super) fn decide(
        &mut self,
        now: Instant,
        incarnation: u64,
        answered_at: Option<String>,
        presence: Presence,
        wait: Duration,
    ) -> Result<(), NotAdmitted> {
        if !self.is_admitted(incarnation) {
            if answered_at.is_none() || self.is_settled(presence) {
                self.check_wait(now, incarnation, presence, wait)?;
            }
            *self = Admission::new(Some(incarnation));
        }
        self.answered_at = answered_at.or(self.answered_at.take());
        self.on_heard();
        Ok(())
    }

    fn check_wait(
        &mut self,
        now: Instant,
        incarnation: u64,
        presence: Presence,
        wait: Duration,
    ) -> Result<(), NotAdmitted> {
        seeded!(NewestIncarnationWins, return Ok(()));
        if self.newcomers.len() == NEWCOMERS_MAX && !self.has_refused(incarnation) {
            let oldest = self.newcomers.values().map(|newcomer| newcomer.refused_at).min();
            self.newcomers.retain(|_, newcomer| Some(newcomer.refused_at) != oldest);
        }
        let unknown = Newcomer { refused_at: now, waiting_since: None, is_twin: false };
        let newcomer = self.newcomers.entry(incarnation).or_insert(unknown);
        newcomer.refused_at = now;
        // The wait of a twin begins only when the member has lost its connections, and so has a reason to reconnect.
        if !newcomer.is_twin || presence == Presence::Disconnected {
            let since = *newcomer.waiting_since.get_or_insert(now);
            if now >= since + wait && presence != Presence::Responding {
                return Ok(());
            }
        }
        Err(if newcomer.is_twin { NotAdmitted::Twin } else { NotAdmitted::Pending })
    }
}
