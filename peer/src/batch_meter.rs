//! Tells sustained write load on a connection from single writes and short bursts.
//!
//! Under load, the server lends a bulk connection to its peer thread, which costs each message two additional wake-ups.
//! The size of the batches shows when that pays, whatever the speed of the host. Batches are large only while writes are
//! queueing, and many writes then share the wake-ups. A client that waits for each write never causes one.

use bytes::Bytes;
use engine::replica::message::Message;
use raft::Payload;

/// The average size of the batches from which a connection is loaded, and the one below which it no longer is. They are
/// far apart, because batches shrink when the replica thread has less to do.
const LOADED_SIZE_MIN: usize = 8;
const UNLOADED_SIZE_MAX: usize = 2;

/// The size above which a batch counts no more, so that it takes a dozen in a row to load a connection.
const SIZE_MAX: usize = 2 * LOADED_SIZE_MIN;

/// The newest batch has one part in this many of the average.
const AVERAGED_BATCHES: usize = 16;

/// The bytes that take as long to send and receive as the rest of a write. They add one to the size of a batch.
const BYTES_PER_WRITE: usize = 8 << 10;

/// A moving average of the number of writes in the messages of one connection, in both directions.
#[derive(Debug, Default)]
pub struct BatchMeter {
    /// The average size, multiplied by [`AVERAGED_BATCHES`].
    total: usize,
    is_loaded: bool,
    has_batch_since_tick: bool,
}

impl BatchMeter {
    /// Returns whether the recent messages have carried many writes each.
    pub fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    /// Counts a message that is sent or has been received. One without writes has no effect.
    pub fn record(&mut self, message: &Message) {
        let Message::Raft(raft::Message { payload, .. }) = message else { return };
        match payload {
            Payload::Append { entries, .. } => self.record_batch(entries.iter().map(|entry| &entry.data)),
            Payload::Propose { data, .. } => self.record_batch(data.iter()),
            _ => {}
        }
    }

    fn record_batch<'a>(&mut self, writes: impl ExactSizeIterator<Item = &'a Bytes>) {
        let size = match writes.len() {
            0 => return,
            1 => 1,
            count => count + writes.take(SIZE_MAX).map(Bytes::len).sum::<usize>() / BYTES_PER_WRITE,
        };
        self.total = self.total - self.total.div_ceil(AVERAGED_BATCHES) + size.min(SIZE_MAX);
        let size_min = if self.is_loaded { UNLOADED_SIZE_MAX } else { LOADED_SIZE_MIN };
        self.is_loaded = self.total >= size_min * AVERAGED_BATCHES;
        self.has_batch_since_tick = true;
    }

    /// Ends the load if no write has been counted since the last call.
    pub fn on_tick(&mut self) {
        if !std::mem::take(&mut self.has_batch_since_tick) {
            *self = BatchMeter::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use raft::{Entry, EntryKind, LogIndex, MemberId, ReadRound, Term};

    use super::*;

    fn message(payload: Payload) -> Message {
        Message::Raft(raft::Message { from: MemberId(1), to: MemberId(2), term: Term(1), payload })
    }

    fn append(count: usize, len: usize) -> Message {
        let data = Bytes::from(vec![0; len]);
        let entries = vec![Entry { term: Term(1), index: LogIndex(1), kind: EntryKind::Normal, data }; count];
        let (prev_index, commit) = (LogIndex(0), LogIndex(0));
        message(Payload::Append { prev_index, prev_term: Term(0), entries, commit, round: ReadRound(0) })
    }

    /// Records `message` a hundred times, and returns how many of them it took to change the verdict.
    fn messages_until_change(meter: &mut BatchMeter, message: &Message) -> Option<usize> {
        let before = meter.is_loaded();
        let mut record = |_: &usize| {
            meter.record(message);
            meter.is_loaded() != before
        };
        (1..=100).filter(&mut record).min()
    }

    fn loaded_meter() -> BatchMeter {
        let mut meter = BatchMeter::default();
        assert!(messages_until_change(&mut meter, &append(100, 10)).is_some());
        meter
    }

    #[test]
    fn single_writes_and_small_batches_are_no_load() {
        for (count, len) in [(0, 0), (1, 10), (1, 1 << 20), (4, 256), (4, 4096)] {
            let change = messages_until_change(&mut BatchMeter::default(), &append(count, len));
            assert_eq!(change, None, "{count} writes of {len} bytes");
        }
    }

    #[test]
    fn load_begins_after_a_dozen_large_batches_however_large_they_are() {
        let data = vec![Bytes::new(); 16];
        let proposals = message(Payload::Propose { number: 1, kind: EntryKind::Normal, data });
        for batch in [append(16, 10), append(10_000, 10), append(2, 100 << 10), proposals] {
            assert_eq!(messages_until_change(&mut BatchMeter::default(), &batch), Some(12));
        }
    }

    #[test]
    fn load_outlasts_smaller_batches_and_ends_with_single_writes() {
        let mut meter = loaded_meter();
        assert_eq!(messages_until_change(&mut meter, &append(3, 10)), None);
        assert_eq!(messages_until_change(&mut meter, &append(0, 0)), None);
        assert!(messages_until_change(&mut loaded_meter(), &append(1, 10)).is_some_and(|count| count < 50));
    }

    #[test]
    fn load_ends_after_a_whole_tick_without_writes() {
        let mut meter = loaded_meter();
        meter.on_tick();
        assert!(meter.is_loaded());
        meter.record(&append(0, 0));
        meter.on_tick();
        assert!(!meter.is_loaded());
        assert_eq!(messages_until_change(&mut meter, &append(100, 10)), Some(12));
    }
}
