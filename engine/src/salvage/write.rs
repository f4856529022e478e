//! Writes the history and the index of a salvaged store.

use bytes::Bytes;
use storage::disk::lenient::LenientDisk;
use storage::disk::{self, Disk, Durability, FileName};
use storage::pager;

use super::history::{REBUILT_SEGMENT, Version};
use super::{PLACEHOLDER, Salvage};
use crate::mvcc::history::HistoryConfig;
use crate::mvcc::history::import::HistoryImporter;
use crate::mvcc::history::record::{self, Change, NewRecord, Record};
use crate::mvcc::index::entry::KeyEntry;
use crate::progress::{OnProgress, StageProgress};
use crate::snapshot::builder::hint::Hint;
use crate::snapshot::builder::{BuildError, StoreBuilder};

/// The largest number of bytes that are read at once for consecutive records, unless one record is larger.
const READ_BYTES_MAX: u64 = 1 << 20;

impl Salvage {
    /// Writes the new store durably to `target`, or to `source` if that is `None`. The disk must not have an
    /// index, nor a history segment from `first_segment` on. `source` is the disk that was salvaged.
    pub fn write(
        &self,
        source: &mut dyn Disk,
        mut target: Option<&mut dyn Disk>,
        index_limits: pager::Limits,
        history_config: HistoryConfig,
        first_segment: u64,
        on_progress: OnProgress<'_>,
    ) -> Result<(), BuildError> {
        let opened =
            pager::open_for_rebuild(either(&mut target, source), index_limits).map_err(BuildError::Index)?;
        let mut store = NewStore {
            index: StoreBuilder::begin(opened.writer, self.state.compacted),
            history: HistoryImporter::new(history_config, first_segment, Durability::Cached),
        };
        let mut placeholders: Vec<_> = self.placeholders.iter().collect();
        placeholders.sort_unstable_by_key(|(_, entry)| entry.seq);
        let mut placeholders = placeholders.into_iter().peekable();
        let mut rest = &self.versions[..];
        while !rest.is_empty() {
            let total = self.versions.len() as u64;
            on_progress(StageProgress {
                stage: "rebuilding the store",
                done: total - rest.len() as u64,
                total,
            });
            let (batch, bytes) = read_batch(source, &self.rebuilt, rest)?;
            for version in batch {
                while let Some((key, entry)) = placeholders.next_if(|(_, entry)| entry.seq < version.seq) {
                    store.add_placeholder(key, entry)?;
                }
                let record =
                    Record::verified(&bytes, (version.offset - batch[0].offset) as usize, version.seq);
                let file = FileName::History(version.segment);
                store
                    .add(&record.ok_or_else(|| {
                        BuildError::Store(format!("{file} changed while it was salvaged"))
                    })?)?;
            }
            rest = &rest[batch.len()..];
            store.flush(either(&mut target, source))?;
        }
        placeholders.try_for_each(|(key, entry)| store.add_placeholder(key, entry))?;
        let target = either(&mut target, source);
        store.history.end();
        store.flush(target)?;
        let mut index = store.index.build_index().map_err(contradiction)?;
        for (table, key, value) in &self.rows {
            index.put_row(*table, key, value);
        }
        index.finish(target, store.history.chunks(), self.state, self.log.boundary, &self.members)
    }
}

/// Converts an error of the store builder, whose own messages refer to a Raft snapshot.
fn contradiction(error: BuildError) -> BuildError {
    match error {
        BuildError::Corrupt(reason) => {
            BuildError::Store(format!("the salvaged records contradict each other: {reason}"))
        }
        error => error,
    }
}

fn either<'a>(target: &'a mut Option<&mut dyn Disk>, source: &'a mut dyn Disk) -> &'a mut dyn Disk {
    match target {
        Some(target) => *target,
        None => source,
    }
}

/// Reads the first of `versions` and those that closely follow it in its file. Returns them, and their bytes.
fn read_batch<'a>(
    disk: &mut dyn Disk,
    rebuilt: &Bytes,
    versions: &'a [Version],
) -> Result<(&'a [Version], Bytes), BuildError> {
    let (first, end_of) = (&versions[0], |version: &Version| version.offset + u64::from(version.len));
    let is_near = |pair: &&[Version]| {
        pair[1].segment == first.segment
            && (end_of(&pair[0])..first.offset + READ_BYTES_MAX).contains(&pair[1].offset)
    };
    let last = versions.windows(2).take_while(is_near).count();
    let (file, len) = (FileName::History(first.segment), end_of(&versions[last]) - first.offset);
    if first.segment == REBUILT_SEGMENT {
        return Ok((&versions[..=last], rebuilt.slice(first.offset as usize..)));
    }
    Ok((&versions[..=last], disk::read(&mut LenientDisk::new(disk), file, first.offset, len as usize)?))
}

struct NewStore {
    index: StoreBuilder,
    history: HistoryImporter,
}

impl NewStore {
    fn add(&mut self, record: &Record<'_>) -> Result<(), BuildError> {
        let inconsistent =
            || BuildError::Store(format!("record {} contradicts the other salvaged records", record.seq()));
        self.index.add(Hint::from_record(record).ok_or_else(inconsistent)?).map_err(contradiction)?;
        assert!(self.history.add(record), "the history rejected record {}, which is indexed", record.seq());
        Ok(())
    }

    fn add_placeholder(&mut self, key: &[u8], entry: &KeyEntry) -> Result<(), BuildError> {
        let KeyEntry { seq, modified: main, created, version, lease, wire_len: _, tombstone: _ } = *entry;
        let change = Change::Put { value: PLACEHOLDER, created, version, lease };
        let mut bytes = Vec::new();
        record::encode(&mut bytes, seq, None, &NewRecord { main, sub: 0, prev: None, key, change });
        record::seal(&mut bytes, true);
        self.add(&Record::trusted(&bytes))
    }

    fn flush(&mut self, disk: &mut dyn Disk) -> Result<(), BuildError> {
        while let Some(op) = self.history.poll() {
            disk.run(op)?;
        }
        Ok(())
    }
}
