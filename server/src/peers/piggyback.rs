//! Delays commit updates briefly, so that the next append can carry them.
//!
//! A *commit update* is an append without entries, which only tells a follower the new commit index. If a
//! client writes again as soon as it has its response, sending each update separately would wake every
//! follower twice per write, and the next entry would queue behind the previous update. The leader therefore
//! holds updates for a moment, like a delayed TCP ACK (RFC 1122 §4.2.3.2). It does so only if the previous
//! response was followed that quickly by a new entry, and if no write that came through another member is
//! waiting for the update.

use std::time::{Duration, Instant};

use engine::replica::message::Message;

/// Maximum time for which a commit update is held after the responses were produced.
const COMMIT_DELAY_MAX: Duration = Duration::from_micros(300);

/// The commit updates that have not been sent yet, at most one per follower.
#[derive(Debug, Default)]
pub(crate) struct Piggyback {
    held: Vec<Message>,
    /// The time at which this member's own clients got responses, if no entries have been sent since.
    responded_at: Option<Instant>,
    /// Whether the previous responses were followed by new entries within [`COMMIT_DELAY_MAX`].
    expects_next_write: bool,
}

impl Piggyback {
    /// Holds `message` if it is a commit update. Returns any other message, which must be sent now.
    pub(crate) fn offer(&mut self, now: Instant, message: Message) -> Option<Message> {
        let Some(count) = message.appended_entry_count() else { return Some(message) };
        // Any append carries the commit index, so it supersedes a held update for the same follower.
        self.held.retain(|held| held.to() != message.to());
        if count == 0 {
            self.held.push(message);
            return None;
        }
        if let Some(responded_at) = self.responded_at.take() {
            self.expects_next_write = now < responded_at + COMMIT_DELAY_MAX;
        }
        Some(message)
    }

    /// Records that an iteration applied entries. `are_local` is whether all of them were proposed by clients
    /// of this member.
    pub(crate) fn on_applied(&mut self, now: Instant, are_local: bool) {
        self.responded_at = are_local.then(|| self.responded_at.unwrap_or(now));
    }

    /// Returns how much longer the held updates may wait, or `None` if they must be sent now or there are
    /// none.
    pub(crate) fn remaining_delay(&self, now: Instant) -> Option<Duration> {
        let responded_at = self.responded_at.filter(|_| self.expects_next_write && !self.held.is_empty())?;
        (responded_at + COMMIT_DELAY_MAX).checked_duration_since(now)
    }

    /// Returns whether any update is being held.
    pub(crate) fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Removes and returns the held updates.
    pub(crate) fn release(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.held)
    }
}

#[cfg(test)]
mod tests {
    use raft::{Entry, EntryKind, LogIndex, MemberId, Payload, ReadRound, Term};

    use super::*;

    fn append(to: MemberId, count: usize) -> Message {
        let (term, index) = (Term(1), LogIndex(1));
        let entries = vec![Entry { term, index, kind: EntryKind::Normal, data: Default::default() }; count];
        let payload = Payload::Append {
            prev_index: index,
            prev_term: term,
            entries,
            commit: index,
            round: ReadRound(0),
        };
        Message::Raft(raft::Message { from: MemberId(1), to, term, payload })
    }

    #[test]
    fn commit_updates_are_delayed_briefly_and_only_for_back_to_back_local_writes() {
        let (mut piggyback, mut now) = (Piggyback::default(), Instant::now());
        let soon = COMMIT_DELAY_MAX / 2;
        for (are_local, remaining_delay, next_after) in [
            (true, None, soon),
            (true, Some(COMMIT_DELAY_MAX), soon),
            (false, None, soon),
            (true, Some(COMMIT_DELAY_MAX), 2 * COMMIT_DELAY_MAX),
            (true, None, soon),
        ] {
            assert_eq!([2, 3].map(|to| piggyback.offer(now, append(MemberId(to), 0))), [None, None]);
            piggyback.on_applied(now, are_local);
            assert_eq!(
                [now, now + 2 * COMMIT_DELAY_MAX].map(|at| piggyback.remaining_delay(at)),
                [remaining_delay, None]
            );
            now += next_after;
            assert_eq!(piggyback.offer(now, append(MemberId(2), 1)), Some(append(MemberId(2), 1)));
            assert_eq!(piggyback.release(), [append(MemberId(3), 0)]);
        }
    }
}
