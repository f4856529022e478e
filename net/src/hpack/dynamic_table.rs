//! The decoder's dynamic table (RFC 7541 §2.3.2): a FIFO queue of header fields that later blocks can refer
//! to by index.
//!
//! A Go client adds an entry with every call, because its `grpc-timeout` changes each time, so insertion must
//! not allocate each time. Names and values are appended to one buffer, which grows to twice the table size.
//! When that is full, the live entries are moved to its start.

use super::field::FieldName;
use super::{ENTRY_OVERHEAD_BYTES, TABLE_SIZE_BYTES_MAX};

/// A dynamic table whose size is at most [`TABLE_SIZE_BYTES_MAX`].
#[derive(Debug)]
pub struct DynamicTable {
    /// A ring buffer. The `n`th entry ever added is at index `n % ENTRY_COUNT_MAX`.
    entries: Box<[Entry; ENTRY_COUNT_MAX]>,
    /// The number of entries ever added.
    added: usize,
    /// The number of live entries. Their numbers are `added - count..added`.
    count: usize,
    /// The names and values of the live entries. They are contiguous, oldest first, and end the buffer.
    texts: Vec<u8>,
    /// The size of the live entries as defined in RFC 7541 §4.1. Invariant: `size_bytes <= size_bytes_max <=
    /// TABLE_SIZE_BYTES_MAX`.
    size_bytes: usize,
    size_bytes_max: usize,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    name: FieldName,
    start: u16,
    name_len: u16,
    value_len: u16,
}

impl Entry {
    fn size_bytes(self) -> usize {
        self.text_len() + ENTRY_OVERHEAD_BYTES
    }

    fn text_len(self) -> usize {
        self.name_len as usize + self.value_len as usize
    }
}

impl DynamicTable {
    /// Creates an empty table of the default size.
    pub fn new() -> DynamicTable {
        let vacant = Entry { name: FieldName::Other, start: 0, name_len: 0, value_len: 0 };
        DynamicTable {
            entries: Box::new([vacant; ENTRY_COUNT_MAX]),
            added: 0,
            count: 0,
            texts: Vec::new(),
            size_bytes: 0,
            size_bytes_max: TABLE_SIZE_BYTES_MAX,
        }
    }

    /// Returns the class, name and value of an entry. `age` is 0 for the newest entry.
    pub fn entry(&self, age: usize) -> Option<(FieldName, &[u8], &[u8])> {
        if age >= self.count {
            return None;
        }
        let entry = self.entries[(self.added - 1 - age) % ENTRY_COUNT_MAX];
        let start = entry.start as usize;
        let (name, value) = self.texts[start..start + entry.text_len()].split_at(entry.name_len as usize);
        Some((entry.name, name, value))
    }

    /// Adds an entry and evicts the oldest entries as needed. An entry larger than the table empties the
    /// table and is not added (§4.4).
    pub fn insert(&mut self, name: FieldName, text: &[u8], value: &[u8]) {
        let size_bytes = text.len() + value.len() + ENTRY_OVERHEAD_BYTES;
        self.evict_to(self.size_bytes_max.saturating_sub(size_bytes));
        if size_bytes > self.size_bytes_max {
            return;
        }
        let text_len = text.len() + value.len();
        if self.texts.len() + text_len > TEXT_BYTES_MAX {
            self.move_texts_to_front();
        }
        let start = self.texts.len();
        self.texts.reserve_exact((start + text_len).next_power_of_two() - start);
        self.texts.extend_from_slice(text);
        self.texts.extend_from_slice(value);
        self.entries[self.added % ENTRY_COUNT_MAX] =
            Entry { name, start: start as u16, name_len: text.len() as u16, value_len: value.len() as u16 };
        self.added += 1;
        self.count += 1;
        self.size_bytes += size_bytes;
    }

    /// Sets the maximum size of the table and evicts entries that no longer fit (§4.3).
    ///
    /// # Panics
    ///
    /// Panics if `size_bytes_max` exceeds [`TABLE_SIZE_BYTES_MAX`].
    pub fn resize(&mut self, size_bytes_max: usize) {
        assert!(size_bytes_max <= TABLE_SIZE_BYTES_MAX, "table size {size_bytes_max} exceeds the maximum");
        self.size_bytes_max = size_bytes_max;
        self.evict_to(size_bytes_max);
    }

    /// Returns the number of entries in the table.
    pub fn count(&self) -> usize {
        self.count
    }

    fn evict_to(&mut self, size_bytes: usize) {
        while self.size_bytes > size_bytes {
            let oldest = self.entries[(self.added - self.count) % ENTRY_COUNT_MAX];
            self.size_bytes -= oldest.size_bytes();
            self.count -= 1;
        }
    }

    fn move_texts_to_front(&mut self) {
        let live = self.added - self.count..self.added;
        let live_start = match live.clone().next() {
            Some(oldest) => self.entries[oldest % ENTRY_COUNT_MAX].start as usize,
            None => self.texts.len(),
        };
        self.texts.drain(..live_start);
        for at in live {
            self.entries[at % ENTRY_COUNT_MAX].start -= live_start as u16;
        }
    }
}

impl Default for DynamicTable {
    fn default() -> DynamicTable {
        DynamicTable::new()
    }
}

/// Maximum number of entries, reached when all names and values are empty.
const ENTRY_COUNT_MAX: usize = TABLE_SIZE_BYTES_MAX / ENTRY_OVERHEAD_BYTES;

/// Maximum size of the text buffer. Live entries occupy at most half of it, so a new entry always fits after
/// they are moved to the start.
const TEXT_BYTES_MAX: usize = 2 * TABLE_SIZE_BYTES_MAX;

const _: () = assert!(TEXT_BYTES_MAX <= u16::MAX as usize, "text offsets must fit in 16 bits");

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    #[test]
    fn text_buffer_grows_with_its_content_up_to_the_maximum() {
        let mut table = DynamicTable::new();
        table.insert(FieldName::Other, b"name", &[b'x'; 96]);
        assert_eq!(table.texts.capacity(), 128);
        (0..1000).for_each(|_| table.insert(FieldName::Other, b"name", &[b'x'; 96]));
        assert_eq!(table.texts.capacity(), TEXT_BYTES_MAX);
    }

    #[test]
    fn oversized_entry_empties_the_table() {
        let mut table = DynamicTable::new();
        table.insert(FieldName::Other, b"a", b"b");
        table.insert(FieldName::Other, b"a", &[b'x'; TABLE_SIZE_BYTES_MAX]);
        assert_eq!((table.count(), table.size_bytes), (0, 0));
        table.resize(0);
        table.insert(FieldName::Other, b"", b"");
        assert!(table.entry(0).is_none());
    }

    proptest::proptest! {
        #[test]
        fn table_matches_a_simple_queue_model(
            steps in proptest::collection::vec((0usize..600, 0usize..5000, 0u8..20), 1..300),
        ) {
            let mut table = DynamicTable::new();
            let (mut model, mut size_max): (VecDeque<Vec<u8>>, usize) = (VecDeque::new(), TABLE_SIZE_BYTES_MAX);
            let trim = |model: &mut VecDeque<Vec<u8>>, max: usize| {
                while model.iter().map(|value| value.len() + 4 + 32).sum::<usize>() > max {
                    model.pop_back();
                }
            };
            for (n, (len, resize, kind)) in steps.into_iter().enumerate() {
                if kind == 0 {
                    size_max = resize.min(TABLE_SIZE_BYTES_MAX);
                    table.resize(size_max);
                } else {
                    let value = vec![n as u8; len];
                    table.insert(FieldName::Other, b"name", &value);
                    model.push_front(value);
                }
                trim(&mut model, size_max);
                assert_eq!(table.count(), model.len());
                for (age, value) in model.iter().enumerate() {
                    assert_eq!(table.entry(age), Some((FieldName::Other, &b"name"[..], &value[..])));
                }
            }
        }
    }
}
