//! A disk without room.
//!
//! Whoever finds none waits: the log for its next segment, the history and the checkpoint for their writes. The alarm is
//! raised, so that nothing is admitted that adds to the store; but it stops the writes of the whole cluster, and one of
//! several members without room is no more than one that is away. So there only a leader raises it, and only if it has
//! asked all others in vain to take over (`bottleneck.rs`): then they have no room either. Sooner, if those who have some are no
//! majority, for then nothing is committed much longer: whoever has none tells the leader. Of the rest the driver tells
//! whoever looks after them ([`Replica::lacks_room`]). A file of nothing but space, the *reserve*, is
//! removed then: what it held is for deletes, for a compaction, for the checkpoint that makes it count, and for moved
//! chunks until their old files go. Until it is made again, when the alarm was lowered, room is *scarce*: files are given back
//! one by one, by checkpoints of their own, before anything more is moved.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::MemberId;

use crate::disk::{DiskError, FileName, Op, Outcome, Owner, Token};
use crate::membership::guards::Link;
use crate::mvcc::history::OpenError;
use crate::replica::{Fatal, Replica};
use crate::request::AlarmKind;

/// How long after a vain attempt to make the reserve the next one is.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// A file goes when two checkpoints do not need it.
const CHECKPOINTS: u8 = 2;

/// Whoever lacked room lacks it for so long, unless it says so again. It does so four times as often.
const LACKS_FOR: Duration = Duration::from_secs(2);

/// Where one member lacks room, another one may be away for so long.
const AWAY_MAX: Duration = Duration::from_secs(30);

/// The reserve.
#[derive(Debug)]
pub struct Reserve {
    state: State,
    bytes: u64,
    next_id: u64,
    /// Since when somebody waits for room.
    wanted_since: Option<Instant>,
    /// When somebody was last seen to.
    wanted_at: Option<Instant>,
    /// It was given, and is not back.
    is_scarce: bool,
    /// Checkpoints that let go of the log what they can.
    owed: u8,
    /// When each other member said last that it lacks room.
    lacking: BTreeMap<u64, Instant>,
    /// When the leader was told that this one does.
    told_at: Option<Instant>,
    /// Since when those who have room and are there are no majority.
    short_since: Option<Instant>,
}

/// Nobody has waited for room for so long when there is some. In between, an attempt may be under way that is in vain.
const ROOM_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// There is none, and none is tried before this time.
    Absent(Option<Instant>),
    /// It is to be made.
    Wanted,
    Creating,
    Present,
    /// Its space is needed.
    Given,
    Removing,
}

impl Reserve {
    /// As found at open; of `bytes`, or never if that is 0. Where there is none although the member `has_served`, the disk was full.
    pub fn new(bytes: u64, present: bool, has_served: bool) -> Reserve {
        let is_scarce = bytes > 0 && !present && has_served;
        let state = if present { State::Present } else { State::Absent(None) };
        Reserve {
            state,
            bytes,
            next_id: 0,
            wanted_since: None,
            wanted_at: None,
            is_scarce,
            owed: if is_scarce { CHECKPOINTS } else { 0 },
            lacking: BTreeMap::new(),
            told_at: None,
            short_since: None,
        }
    }

    /// Since when somebody waits for room.
    pub fn wanted_since(&self) -> Option<Instant> {
        self.wanted_since
    }

    /// Whether what it held is all the room there is.
    pub fn is_scarce(&self) -> bool {
        self.is_scarce
    }

    /// Whether a checkpoint is due for what it lets go.
    pub fn owes_checkpoint(&self) -> bool {
        self.owed > 0
    }

    /// One is durable.
    pub fn on_checkpoint(&mut self) {
        self.owed = self.owed.saturating_sub(1);
    }

    /// The next operation.
    pub fn poll(&mut self) -> Option<(Token, Op)> {
        let file = FileName::Reserve;
        let (state, op) = match self.state {
            State::Wanted => (State::Creating, Op::Create { file, len: self.bytes }),
            State::Given => (State::Removing, Op::Remove { file }),
            _ => return None,
        };
        self.state = state;
        self.next_id += 1;
        Some((Token { owner: Owner::Reserve, id: self.next_id }, op))
    }

    /// There is room to make it, as far as one knows.
    fn want(&mut self, now: Instant) {
        if let State::Absent(until) = self.state
            && self.bytes > 0
            && until.is_none_or(|until| now >= until)
        {
            self.state = State::Wanted;
        }
    }

    /// Its space is needed. False while that is on its way.
    fn give(&mut self, now: Instant) -> bool {
        match self.state {
            State::Present => self.state = State::Given,
            State::Wanted => self.state = State::Absent(Some(now + RETRY_AFTER)),
            _ => {}
        }
        matches!(self.state, State::Absent(_))
    }
}

impl Replica {
    /// Whether the log, the history or a checkpoint waits for room on the disk.
    pub fn lacks_room(&self) -> bool {
        self.reserve.wanted_since.is_some()
    }

    /// Looks for those who wait for room on the disk, and lets them try again.
    pub(crate) fn relieve(&mut self, now: Instant) {
        let waits = self.wal.needs_space() || self.store.history().is_full() || self.checkpoints.is_full();
        self.tell_of_room(now, waits);
        if !waits {
            if self.reserve.wanted_at.is_some_and(|at| now < at + ROOM_AFTER) {
                return;
            }
            self.reserve.wanted_since = None;
            if !self.stopping && !self.store.has_alarm(AlarmKind::NoSpace) {
                self.reserve.want(now);
            }
            return;
        }
        self.reserve.wanted_at = Some(now);
        let since = *self.reserve.wanted_since.get_or_insert(now);
        let is_alone = self.raft.conf_state().voters == [MemberId(self.config.member)];
        // As long as it takes to ask each of the others; one that follows may have waited for long, and is no leader yet.
        let leads_since = self.bottleneck.leads_since();
        if is_alone || leads_since.is_some_and(|leads| now >= leads.max(since) + self.round()) {
            self.raise_no_space(now);
        }
        if self.reserve.give(now) {
            self.wal.retry_space();
            self.store.history_mut().retry_space();
            self.checkpoints.retry_space();
        }
    }

    /// Tells the leader that this member lacks room; as one, raises the alarm when those who have some are no majority.
    fn tell_of_room(&mut self, now: Instant, waits: bool) {
        let (own, pause_max) = (self.config.member, self.pause_max());
        if self.raft.is_leader() {
            let lacking = &mut self.reserve.lacking;
            lacking.retain(|_, at| now < *at + LACKS_FOR);
            let voters = &self.raft.conf_state().voters;
            let lacks = |voter: &MemberId| lacking.contains_key(&voter.0) || waits && voter.0 == own;
            let is_there =
                |voter: &MemberId| voter.0 == own || self.changes.link(now, voter.0, pause_max) != Link::Down;
            let majority = voters.len() / 2 + 1;
            let (full, with_room) = (
                voters.iter().filter(|voter| lacks(voter)).count(),
                voters.iter().filter(|voter| !lacks(voter) && is_there(voter)).count(),
            );
            let is_short = full > 0 && with_room < majority;
            let short_since = self.reserve.short_since.unwrap_or(now);
            self.reserve.short_since = is_short.then_some(short_since);
            // Whoever is away may be back soon, and an alarm stays until somebody lowers it.
            let is_away_for_long = is_short && now >= short_since + AWAY_MAX;
            if voters.len() - full < majority || is_away_for_long {
                self.raise_no_space(now);
            }
        } else if waits
            && let Some(leader) = self.raft.leader()
            && self.reserve.told_at.is_none_or(|at| now >= at + LACKS_FOR / 4)
        {
            self.reserve.told_at = Some(now);
            self.tell_lack(leader.0);
        }
    }

    /// Another member lacks room.
    pub(crate) fn on_lack(&mut self, now: Instant, member: u64) {
        self.reserve.lacking.insert(member, now);
    }

    /// The reserve was made or removed.
    pub(crate) fn on_reserve(&mut self, outcome: Outcome) -> Result<(), Fatal> {
        let state = self.reserve.state;
        self.reserve.state = match (state, outcome) {
            (State::Creating, Ok(_)) => {
                self.reserve.is_scarce = false;
                State::Present
            }
            (State::Creating, Err(error)) if error.is_full() => {
                State::Absent(Some(self.next_tick + RETRY_AFTER))
            }
            // Somebody may have removed it by hand, for want of room.
            (State::Removing, outcome) if outcome.as_ref().err().is_none_or(DiskError::is_missing) => {
                (self.reserve.is_scarce, self.reserve.owed) = (true, CHECKPOINTS);
                State::Absent(Some(self.next_tick + RETRY_AFTER))
            }
            (_, Err(error)) => return Err(Fatal::History(OpenError::Disk(error))),
            (state, Ok(_)) => unreachable!("an operation of the reserve ended in {state:?}"),
        };
        Ok(())
    }
}
