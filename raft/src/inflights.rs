//! The sliding window of `Append` messages that a follower has not acknowledged yet.
//!
//! The window limits the total size of the messages. Acknowledgements are cumulative, so
//! one acknowledgement also frees all earlier messages. This module corresponds to `tracker/inflights.go` in
//! etcd's Raft library.

use std::collections::VecDeque;

use crate::config::Config;
use crate::types::LogIndex;

/// The unacknowledged `Append` messages to one follower.
#[derive(Clone, Debug)]
pub(crate) struct Inflights {
    /// The last entry index and the size in bytes of each message, oldest first.
    sent: VecDeque<(LogIndex, u64)>,
    bytes: u64,
    bytes_max: u64,
}

impl Inflights {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { sent: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Returns whether the leader must wait for an acknowledgement before sending more entries. The last
    /// message may exceed the byte limit.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes + self.sent.len() as u64 * Config::APPEND_OVERHEAD_BYTES >= self.bytes_max
    }

    pub(crate) fn len(&self) -> usize {
        self.sent.len()
    }

    /// Returns the size of the messages up to the one that holds the entry at `index`, or `None` if none holds it.
    pub(crate) fn bytes_through(&self, index: LogIndex) -> Option<u64> {
        let at = self.sent.partition_point(|(last, _)| *last < index);
        // The entry is nearly always among the newest, so the later messages are fewer.
        let later_bytes = || self.sent.range(at + 1..).map(|(_, bytes)| bytes).sum::<u64>();
        (at < self.sent.len()).then(|| self.bytes - later_bytes())
    }

    /// Records a message of `bytes` bytes whose last entry is `last`. The window must not be full.
    pub(crate) fn add(&mut self, last: LogIndex, bytes: u64) {
        assert!(
            !self.is_full(),
            "the in-flight window is full ({} messages, {} bytes)",
            self.sent.len(),
            self.bytes
        );
        if let Some(&(newest, _)) = self.sent.back() {
            assert!(
                newest < last,
                "in-flight messages are out of order: one ending at {last} follows one ending at {newest}"
            );
        }
        self.sent.push_back((last, bytes));
        self.bytes += bytes;
    }

    /// Removes the messages whose entries are all at or before `index`.
    pub(crate) fn free_to(&mut self, index: LogIndex) {
        while let Some(&(last, bytes)) = self.sent.front() {
            if last > index {
                break;
            }
            self.bytes -= bytes;
            self.sent.pop_front();
        }
    }

    pub(crate) fn clear(&mut self) {
        self.sent.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(ends: &[u64]) -> Inflights {
        let mut window = Inflights::new(4 * Config::APPEND_OVERHEAD_BYTES);
        for &end in ends {
            window.add(LogIndex(end), 30);
        }
        window
    }

    #[test]
    fn window_is_filled_by_several_small_messages_or_a_large_one() {
        assert!(!filled(&[1, 2, 3]).is_full());
        assert!(filled(&[1, 2, 3, 4]).is_full());
        let mut one_large = Inflights::new(4 * Config::APPEND_OVERHEAD_BYTES);
        one_large.add(LogIndex(1), 1_000);
        assert!(one_large.is_full());
    }

    #[test]
    fn acknowledgement_frees_all_earlier_messages() {
        let check = |acknowledged: u64, left: usize, bytes: u64| {
            let mut window = filled(&[3, 5, 9]);
            window.free_to(LogIndex(acknowledged));
            assert_eq!((window.len(), window.bytes), (left, bytes), "acknowledged up to {acknowledged}");
        };
        check(2, 3, 90);
        check(3, 2, 60);
        check(8, 1, 30);
        check(100, 0, 0);
    }

    #[test]
    #[should_panic(expected = "is full")]
    fn adding_to_a_full_window_panics() {
        filled(&[1, 2, 3, 4, 5]);
    }
}
