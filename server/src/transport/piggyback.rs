//! News of a commit ride on the next append, where one is about to come.
//!
//! A client that writes again as soon as it is answered would have each follower woken twice a write, and its next entry wait
//! behind the news of the one before. So those are held for a moment, as TCP holds an ACK in a dialogue (RFC 1122 §4.2.3.2), but
//! only if the last answer was followed so soon, and no write through another member waits for them.

use std::time::{Duration, Instant};

use engine::replica::message::Message;

/// An append is about to come if it does within this time; nothing is held for longer.
const SOON: Duration = Duration::from_micros(300);

/// Appends without entries that have not left.
#[derive(Debug, Default)]
pub(crate) struct Piggyback {
    held: Vec<Message>,
    /// When own clients were answered, if no entries have left since.
    answered_at: Option<Instant>,
    /// The last time, they did soon.
    is_dialogue: bool,
}

impl Piggyback {
    /// Gives `message` back unless it may wait until the end of the turn at least.
    pub fn offer(&mut self, now: Instant, message: Message) -> Option<Message> {
        let Some(count) = message.appended() else { return Some(message) };
        // It says all that an earlier one did.
        self.held.retain(|held| held.to() != message.to());
        if count == 0 {
            self.held.push(message);
            return None;
        }
        if let Some(answered_at) = self.answered_at.take() {
            self.is_dialogue = now < answered_at + SOON;
        }
        Some(message)
    }

    /// A turn has applied entries, which `are_own` if clients of this member asked for all of them.
    pub fn on_applied(&mut self, now: Instant, are_own: bool) {
        self.answered_at = are_own.then(|| self.answered_at.unwrap_or(now));
    }

    /// How much longer what is held may wait; none if it must leave, or there is nothing.
    pub fn patience(&self, now: Instant) -> Option<Duration> {
        let answered_at = self.answered_at.filter(|_| self.is_dialogue && !self.held.is_empty())?;
        (answered_at + SOON).checked_duration_since(now)
    }

    /// Whether anything is held.
    pub fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// All that is held.
    pub fn release(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.held)
    }
}

#[cfg(test)]
mod tests {
    use raft::{Entry, EntryKind, LogIndex, MemberId, Payload, ReadRound, Term};

    use super::*;

    fn append(to: u64, count: usize) -> Message {
        let (term, index) = (Term(1), LogIndex(1));
        let entries = vec![Entry { term, index, kind: EntryKind::Normal, data: Default::default() }; count];
        let payload = Payload::Append {
            prev_index: index,
            prev_term: term,
            entries,
            commit: index,
            round: ReadRound(0),
        };
        Message::Raft(raft::Message { from: MemberId(1), to: MemberId(to), term, payload })
    }

    #[test]
    fn news_wait_only_in_a_dialogue_and_only_for_a_moment() {
        let (mut piggyback, mut now) = (Piggyback::default(), Instant::now());
        let soon = SOON / 2;
        for (are_own, patience, next_after) in [
            (true, None, soon),
            (true, Some(SOON), soon),
            (false, None, soon),
            (true, Some(SOON), 2 * SOON),
            (true, None, soon),
        ] {
            assert_eq!([2, 3].map(|to| piggyback.offer(now, append(to, 0))), [None, None]);
            piggyback.on_applied(now, are_own);
            assert_eq!([now, now + 2 * SOON].map(|at| piggyback.patience(at)), [patience, None]);
            now += next_after;
            assert_eq!(piggyback.offer(now, append(2, 1)), Some(append(2, 1)));
            assert_eq!(piggyback.release(), [append(3, 0)]);
        }
    }
}
