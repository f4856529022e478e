//! Sorts the entries of a new index by key, in little more memory than that index will take.
//!
//! Entries collect in a *batch*. A full batch is sorted and merged into the *run*, which holds one entry for each key,
//! in order, and without the prefix that the key shares with the previous one. The run is therefore smaller than the
//! pages that are built from it, and it is freed block by block while they are built.
//!
//! An entry of the run looks as follows. It exists only in memory.
//!
//! ```text
//! length of shared prefix u8 │ length of value u8 │ length of suffix u32 │ suffix of key │ value
//! ```

use std::mem;

use storage::pager;

use crate::mvcc::index::layout::common_prefix_len;

/// The size at which a batch is merged into a small run.
pub(super) const BATCH_BYTES: usize = 32 << 20;

/// Each merge copies the whole run. The batch may therefore grow to the size of the run divided by this number, which
/// keeps the work for each entry constant.
const RUN_TO_BATCH_RATIO: usize = 4;

/// The size of the blocks in which the run is allocated and freed. A longer entry has a block of its own.
const BLOCK_BYTES: usize = 512 << 10;

/// The size of the three lengths that begin an entry of the run.
const HEADER_BYTES: usize = 6;

/// The number of bytes of a key that one step of the sort looks at.
const HEAD_BYTES: usize = 8;

/// The length of a common prefix from which whole keys are compared. It limits the depth of the recursion.
const SORTED_PREFIX_BYTES_MAX: usize = 256;

/// Sorts entries by key, and combines the values of equal keys.
///
/// The argument `combine` of its methods receives an older and the next newer value of a key, and must replace the
/// older one with the value to keep. After an error from it, the sorter is unusable.
pub(super) struct Sorter {
    /// The key and then the value of each entry of the batch.
    batch: Vec<u8>,
    slots: Vec<Slot>,
    batch_bytes: usize,
    run: Run,
}

/// The location of an entry in the batch.
struct Slot {
    /// The bytes of the key by which the slot is being sorted.
    head: u64,
    offset: usize,
    key_len: u32,
    value_len: u8,
}

impl Slot {
    fn key<'a>(&self, batch: &'a [u8]) -> &'a [u8] {
        &batch[self.offset..][..self.key_len as usize]
    }

    fn value<'a>(&self, batch: &'a [u8]) -> &'a [u8] {
        &batch[self.offset + self.key_len as usize..][..self.value_len.into()]
    }
}

impl Sorter {
    /// Creates a sorter whose batches have at least `batch_bytes`.
    pub(super) fn new(batch_bytes: usize) -> Sorter {
        Sorter { batch: Vec::new(), slots: Vec::new(), batch_bytes, run: Run::default() }
    }

    /// Adds an entry, whose value has at most 255 bytes.
    pub(super) fn push<E>(
        &mut self,
        key: &[u8],
        value: &[u8],
        combine: impl Fn(&mut Vec<u8>, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.slots.push(Slot {
            head: 0,
            offset: self.batch.len(),
            key_len: key.len().try_into().expect("a key is shorter than 4 GiB"),
            value_len: value.len().try_into().expect("a value has at most 255 bytes"),
        });
        self.batch.extend_from_slice(key);
        self.batch.extend_from_slice(value);
        let limit_bytes = self.batch_bytes.max(self.run.bytes / RUN_TO_BATCH_RATIO);
        if self.batch.len() + size_of_val(&self.slots[..]) >= limit_bytes {
            self.merge(combine)?;
        }
        Ok(())
    }

    /// Returns the sorted entries.
    pub(super) fn finish<E>(
        mut self,
        combine: impl Fn(&mut Vec<u8>, &[u8]) -> Result<(), E>,
    ) -> Result<Run, E> {
        self.merge(combine)?;
        Ok(self.run)
    }

    /// Moves the entries of the batch into the run.
    fn merge<E>(&mut self, combine: impl Fn(&mut Vec<u8>, &[u8]) -> Result<(), E>) -> Result<(), E> {
        let Sorter { batch, slots, run, .. } = self;
        sort(slots, batch, 0);
        let mut newer = slots.drain(..).map(|slot| (slot.key(batch), slot.value(batch))).peekable();
        let older = mem::take(run);
        for block in older.blocks {
            let mut entries = BlockReader::new(&block);
            while let Some((key, value)) = entries.next() {
                while let Some((key, value)) = newer.next_if(|(next, _)| *next < key) {
                    run.push(key, value, &combine)?;
                }
                run.push(key, value, &combine)?;
            }
        }
        newer.try_for_each(|(key, value)| run.push(key, value, &combine))?;
        batch.clear();
        Ok(())
    }
}

/// Sorts `slots` by key and then by age. All their keys have the same first `prefix_len` bytes, if they are padded with
/// zeroes.
///
/// Comparing whole keys would miss the CPU's cache at nearly every step. This function sorts by a copy of the next
/// bytes of each key instead, and repeats that within each group of slots in which those bytes are equal.
fn sort(slots: &mut [Slot], batch: &[u8], prefix_len: usize) {
    if prefix_len >= SORTED_PREFIX_BYTES_MAX || slots.iter().all(|slot| slot.key_len as usize <= prefix_len) {
        slots.sort_unstable_by_key(|slot| (slot.key(batch), slot.offset));
        return;
    }
    for slot in slots.iter_mut() {
        slot.head = head_of(slot.key(batch).get(prefix_len..).unwrap_or_default());
    }
    slots.sort_unstable_by_key(|slot| slot.head);
    for group in slots.chunk_by_mut(|a, b| a.head == b.head).filter(|group| group.len() > 1) {
        sort(group, batch, prefix_len + HEAD_BYTES);
    }
}

/// Returns the start of `bytes`, padded with zeroes, as a number that has the same order.
fn head_of(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.first_chunk().copied().unwrap_or_else(|| {
        let mut padded = [0; HEAD_BYTES];
        padded[..bytes.len()].copy_from_slice(bytes);
        padded
    }))
}

/// Entries with distinct keys in ascending order.
#[derive(Default)]
pub(super) struct Run {
    /// The encoded entries. The first one in a block has its whole key.
    blocks: Vec<Vec<u8>>,
    bytes: usize,
    /// The key of the last entry, and the offset of that entry in the last block.
    last_key: Vec<u8>,
    last_offset: usize,
    /// A buffer for the value that is being combined.
    combined: Vec<u8>,
}

impl Run {
    /// Calls `visit` with each key and its value.
    pub(super) fn for_each(&self, mut visit: impl FnMut(&[u8], &[u8])) {
        for block in &self.blocks {
            BlockReader::new(block).for_each(&mut visit);
        }
    }

    /// Calls `visit` with each key and its value, and returns their memory to the operating system as it proceeds.
    pub(super) fn drain(self, mut visit: impl FnMut(&[u8], &[u8])) {
        for block in self.blocks {
            BlockReader::new(&block).for_each(&mut visit);
            pager::free_to_os(block.into());
        }
    }

    /// Appends an entry, or combines it with the last one if they have the same key.
    fn push<E>(
        &mut self,
        key: &[u8],
        value: &[u8],
        combine: impl Fn(&mut Vec<u8>, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let shared_len = common_prefix_len(&self.last_key, key);
        let is_repeated = shared_len == key.len();
        let Some(block) = self.blocks.last_mut().filter(|_| is_repeated) else {
            self.append(key, shared_len, value);
            return Ok(());
        };
        let value_len_at = self.last_offset + 1;
        let value_at = block.len() - usize::from(block[value_len_at]);
        block[value_at..].clone_into(&mut self.combined);
        combine(&mut self.combined, value)?;
        block[value_len_at] = self.combined.len().try_into().expect("a value has at most 255 bytes");
        block.truncate(value_at);
        block.extend_from_slice(&self.combined);
        Ok(())
    }

    fn append(&mut self, key: &[u8], shared_len: usize, value: &[u8]) {
        let mut shared_len = u8::try_from(shared_len).unwrap_or(u8::MAX);
        let entry_bytes_max = HEADER_BYTES + key.len() + usize::from(u8::MAX);
        if self.blocks.last().is_none_or(|block| block.len() + entry_bytes_max > BLOCK_BYTES) {
            self.blocks.push(Vec::with_capacity(BLOCK_BYTES.max(entry_bytes_max)));
            shared_len = 0;
        }
        let block = self.blocks.last_mut().expect("a block has room for the entry");
        let suffix = &key[shared_len.into()..];
        self.last_offset = block.len();
        block.extend_from_slice(&[shared_len, value.len() as u8]);
        block.extend_from_slice(&(suffix.len() as u32).to_le_bytes());
        block.extend_from_slice(suffix);
        block.extend_from_slice(value);
        self.bytes += block.len() - self.last_offset;
        key.clone_into(&mut self.last_key);
    }
}

/// Decodes the entries of one block of a run.
struct BlockReader<'a> {
    rest: &'a [u8],
    key: Vec<u8>,
}

impl BlockReader<'_> {
    fn new(block: &[u8]) -> BlockReader<'_> {
        BlockReader { rest: block, key: Vec::new() }
    }

    fn next(&mut self) -> Option<(&[u8], &[u8])> {
        let (&[shared_len, value_len, suffix_len @ ..], rest) =
            self.rest.split_first_chunk::<HEADER_BYTES>()?;
        let (suffix, rest) = rest.split_at(u32::from_le_bytes(suffix_len) as usize);
        let (value, rest) = rest.split_at(value_len.into());
        self.rest = rest;
        self.key.truncate(shared_len.into());
        self.key.extend_from_slice(suffix);
        Some((&self.key, value))
    }

    fn for_each(mut self, mut visit: impl FnMut(&[u8], &[u8])) {
        while let Some((key, value)) = self.next() {
            visit(key, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use storage::disk::pcg::Pcg;

    use super::*;

    /// Combines values so that both the result and its length depend on their order.
    fn combine(older: &mut Vec<u8>, newer: &[u8]) -> Result<(), ()> {
        let checksum = crc32c::crc32c(older);
        *older = [&checksum.to_le_bytes(), newer].concat();
        Ok(())
    }

    #[test]
    fn keys_are_sorted_and_their_values_are_combined_from_the_oldest() {
        for (seed, batch_bytes) in (0..12).zip([0, 50_000, usize::MAX].into_iter().cycle()) {
            let mut rng = Pcg::new(seed);
            let mut sorter = Sorter::new(batch_bytes);
            let mut model = BTreeMap::new();
            for number in 0..2000 {
                let prefix_len = [0, 5, 8, 253, 9000][rng.below(5) as usize];
                let mut key = vec![1; if number == 1500 { BLOCK_BYTES } else { prefix_len }];
                key.extend((0..rng.below(6)).map(|_| rng.below(3) as u8));
                let value = vec![number as u8; 1 + rng.below(40) as usize];
                sorter.push(&key, &value, combine).unwrap();
                model.entry(key).and_modify(|older| combine(older, &value).unwrap()).or_insert(value);
            }
            let mut sorted = Vec::new();
            sorter.finish(combine).unwrap().drain(|key, value| sorted.push((key.to_vec(), value.to_vec())));
            assert!(sorted.into_iter().eq(model), "seed {seed}");
        }
    }

    #[test]
    fn memory_does_not_grow_with_versions_or_with_a_common_prefix() {
        let mut sorter = Sorter::new(10_000);
        for number in 0..20_000 {
            sorter.push(format!("{:0200}", number % 1000).as_bytes(), b"v", combine).unwrap();
            let bytes = sorter.batch.len() + sorter.run.blocks.iter().map(Vec::len).sum::<usize>();
            assert!(bytes < 25_000, "{bytes} bytes after {number} entries");
        }
    }
}
