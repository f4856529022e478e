//! The history: an append-only log of every version of every key, in revision order.
//!
//! Each version is one [`Record`], which contains the encoded `mvccpb.KeyValue`. Range responses, watch
//! events and HashKV copy those bytes unchanged. A record is identified by its sequence number ([`Seq`]). The
//! [index](crate::mvcc::index) stores the sequence number of each key's newest record, and each record stores
//! the sequence number of the previous one, so the versions of a key form a chain from newest to oldest.
//!
//! # Writing
//!
//! Records are appended to an in-memory [`ActiveChunk`] of 256 KiB. When the next record does not fit, the chunk
//! is *finished*: its used blocks are written to a 64 MiB *segment* file. It keeps its buffer for a short time, and
//! is then read through a memory mapping of the file while it is recent or being read. Responses to clients never
//! wait for these writes, because the WAL already holds the same data. A checkpoint syncs the segment files, and
//! its meta page stores where the durable history ends ([`HistoryMark`]). After a crash, replay appends the lost
//! records again from there, over whatever the file holds.
//!
//! # Reading
//!
//! A read never blocks on the disk. If the record is only on disk ("cold"), the read returns a cache miss.
//! The caller passes that to [`History::fetch`] and retries when the load has completed. [`History`] performs
//! no I/O after it is opened: it returns operations from [`History::poll_disk`] and receives their results in
//! [`History::on_completed`].
//!
//! # Modules
//!
//! - [`record`] and `chunk` define the on-disk format, and `jump` computes the pointers that shorten long
//!   chains.
//! - `directory` lists the finished chunks, `flush` writes them, and `segments` decides when a file can
//!   be deleted.
//! - [`Records`] looks up single records, `batch` looks up many, and `run` reads them sequentially.
//! - `chunk_cache`, `cold` and `buffer_pool` manage the memory for chunks and records.
//! - `fetch` decides what a cache miss loads, `purpose` says why, and `prefetch` overlaps the loads of a reader.
//! - `delta` keeps the copies on frontend threads up to date.
//! - `import` builds a new history from a snapshot.
//! - `rewrite` provides the operations that reclaim needs, and `obsolete` counts what it can free.
//!
//! `docs/internals/formats/history.md` describes the design.

mod batch;
mod bookmarks;
mod buffer_pool;
pub(crate) mod chunk;
mod chunk_cache;
pub(crate) mod cold;
pub(crate) mod delta;
pub(crate) mod directory;
mod fetch;
mod flush;
pub(crate) mod import;
mod jump;
mod obsolete;
pub(crate) mod prefetch;
pub(crate) mod purpose;
pub mod record;
mod records;
mod rewrite;
pub(crate) mod run;
pub(crate) mod scrub;
mod segments;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use storage::deletion::{self, Evidence};
use storage::disk::lenient::LenientDisk;
use storage::disk::{
    self, BLOCK_SIZE, Disk, DiskError, Durability, FileName, Op, Outcome, Output, Owner, Token,
};

use crate::types::{Revision, Seq};
use buffer_pool::BufferPool;
use chunk_cache::ChunkCache;
use cold::{ColdRecords, StartedLoad};
use delta::HistoryDelta;
use directory::FinishedChunk;
use flush::{FlushProgress, WriteQueue};
use record::{Change, CorruptRecord, NewRecord, Record};
use rewrite::{LoadedChunk, Rewrites};
use segments::SegmentTable;

pub(crate) use batch::SEARCHES_MAX;
pub use bookmarks::KnownVersions;
pub use chunk::{ActiveChunk, ChunkError, RecordRow, RecordTable};
pub use cold::{LoadRequest, READS_MAX};
pub use directory::ChunkInfo;
pub use import::HistoryImporter;
pub use jump::JumpTable;
pub use prefetch::Prefetch;
pub use purpose::{ReadBytes, ReadPurpose};
pub use records::Records;
pub use rewrite::{ChunkReader, RecordSummary};
pub use run::verify_chunk;

/// Size limits of the history, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct HistoryConfig {
    /// Target size of a segment file. A new segment is started when the next chunk would exceed it.
    pub segment_bytes: u64,
    /// Size up to which a chunk is filled, which must be a multiple of 4096. Only a chunk that starts with an
    /// oversized record is larger.
    pub chunk_bytes: usize,
    /// Budget for the most recently written chunks, which stay in the process's own memory.
    pub cache_bytes: usize,
    /// Budget for chunks that are read through mappings of the segment files. The kernel can reclaim this
    /// memory. Zero disables mappings.
    pub mapped_bytes: usize,
    /// The memory that the process and its page cache may use. Lists do not fill the page cache if the history
    /// is more than twice as large. Below 1 GiB, the caches of what was read from the disk shrink in proportion.
    pub memory_bytes: u64,
}

impl Default for HistoryConfig {
    fn default() -> HistoryConfig {
        HistoryConfig {
            segment_bytes: 64 << 20,
            chunk_bytes: chunk::DEFAULT_CHUNK_BYTES,
            cache_bytes: 16 << 20,
            mapped_bytes: 2 << 30,
            memory_bytes: u64::MAX,
        }
    }
}

/// The distance between the segment numbers of a history and those of the history that replaces it.
pub(crate) const REPLACEMENT_SEGMENT_GAP: u64 = 1 << 32;

/// The end of the history at a checkpoint. It is stored in the checkpoint's meta page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryMark {
    /// Sequence number of the last record, whether it is in a finished chunk or in the active one.
    pub last_seq: u64,
    /// Revision of the last record, or 1 if the history is empty.
    pub last_main: i64,
    /// Number of the segment that holds the active chunk, or that the next chunk will go to.
    pub segment: u64,
    /// Byte offset of that chunk in `segment`.
    pub offset: u64,
    /// Bytes of the active chunk that are on disk. This is a multiple of 4096, and 0 if there is no active
    /// chunk.
    pub written: u32,
    /// Number of records in the `written` bytes.
    pub records: u32,
}

/// A finished chunk, and whether it is in memory.
#[derive(Clone, Copy, Debug)]
pub struct ChunkPresence {
    /// The chunk's range and location.
    pub info: ChunkInfo,
    /// Whether reading the chunk needs a load.
    pub is_cold: bool,
}

/// The writable history, which holds every version that has not been reclaimed. The replica thread owns it.
#[derive(Debug)]
pub struct History {
    config: HistoryConfig,
    records: Records,
    /// Total size of all finished chunks, in bytes.
    finished_bytes: u64,
    /// Segment number and offset of the active chunk, or of the next chunk if there is no active one.
    segment: u64,
    offset: u64,
    /// Bytes of the active chunk that checkpoints have already queued for writing. They are never written again.
    submitted: usize,
    /// Bytes of the active chunk that a checkpoint or [`History::sync`] has queued for writing.
    synced: usize,
    /// Bytes by which the buffers of the unwritten chunks are larger than those chunks.
    unwritten_spare_bytes: usize,
    /// First sequence numbers of the chunks finished since the last [`History::take_finished`].
    new_rows: Vec<Seq>,
    /// Whether records have been appended since the last [`History::end_transaction`].
    in_transaction: bool,
    jumps: JumpTable,
    write_queue: WriteQueue,
    cache: ChunkCache,
    buffer_pool: BufferPool,
    segments: SegmentTable,
    /// Number that the next new segment file will get.
    next_segment: u64,
    rewrites: Rewrites,
    /// The chunk that was most recently loaded from disk for reclaim.
    loaded: Option<LoadedChunk>,
    /// Load requests that turned out to need no disk read. [`History::take_skipped_loads`] drains them.
    skipped_loads: Vec<LoadRequest>,
    read_bytes: ReadBytes,
    /// Changes to pass to frontend threads. `None` until [`History::enable_deltas`] is called.
    delta_tracker: Option<delta::DeltaTracker>,
}

impl History {
    /// Creates an empty history.
    pub fn new(config: HistoryConfig) -> History {
        History {
            config,
            records: Records { cold: ColdRecords::for_memory(config.memory_bytes), ..Records::default() },
            finished_bytes: 0,
            segment: 0,
            offset: 0,
            submitted: 0,
            synced: 0,
            unwritten_spare_bytes: 0,
            new_rows: Vec::new(),
            in_transaction: false,
            jumps: JumpTable::default(),
            write_queue: WriteQueue::default(),
            cache: ChunkCache::default(),
            buffer_pool: BufferPool::new(config.chunk_bytes),
            segments: SegmentTable::default(),
            next_segment: 1,
            rewrites: Rewrites::default(),
            loaded: None,
            skipped_loads: Vec::new(),
            read_bytes: ReadBytes::default(),
            delta_tracker: None,
        }
    }

    /// Opens the history of a checkpoint.
    ///
    /// `rows` lists the finished chunks in ascending order, and `mark` says where the history ended.
    /// `released_segments` lists the segments that this checkpoint no longer uses but the previous checkpoint
    /// may still need. Only the active chunk and one record table per segment are read from disk.
    ///
    /// # Errors
    ///
    /// Returns [`HistoryError::Disk`] if a disk operation fails, and [`HistoryError::Corrupt`] if a segment
    /// is missing, truncated or zeroed, or if the active chunk is corrupt or does not end where `mark` says.
    /// Returns [`HistoryError::Format`] if another version of Kontiki wrote what cannot be read.
    ///
    /// # Panics
    ///
    /// Panics if `rows` overlap or are not in ascending order.
    pub fn open(
        config: HistoryConfig,
        rows: Vec<ChunkInfo>,
        mark: HistoryMark,
        released_segments: Vec<u64>,
        disk: &mut dyn Disk,
    ) -> Result<History, HistoryError> {
        let mut history = History::new(config);
        history.records.last_seq = Seq(mark.last_seq);
        history.records.last_main = Revision(mark.last_main);
        history.records.last_deletion = Seq(mark.last_seq);
        history.segment = mark.segment;
        history.offset = mark.offset;
        let files = disk.list().map_err(HistoryError::Disk)?;
        // A listed segment may be gone already. A newer checkpoint may have become durable, allowed its
        // deletion, and then been corrupted, so that recovery fell back to this checkpoint.
        let exists = |segment: &u64| files.iter().any(|(file, _)| *file == FileName::History(*segment));
        let released_segments: Vec<u64> = released_segments.into_iter().filter(exists).collect();
        let newest = released_segments.iter().copied().chain(rows.iter().map(|info| info.segment)).max();
        history.next_segment = newest.unwrap_or(0).max(mark.segment) + 1;
        history.segments = SegmentTable::opened(released_segments);
        for (segment, len) in check_segments(disk, &files, &rows, mark)? {
            // Bytes after the mark are not wasted, because replay overwrites them.
            history.segments.extend_to(segment, if segment == mark.segment { mark.offset } else { len });
            if segment == mark.segment && len > mark.offset + u64::from(mark.written) {
                history.segments.set_stale_tail(segment, len);
            }
        }
        for info in rows {
            history.register_chunk(info);
            history.records.finished.push(FinishedChunk::cold(info));
        }
        if mark.written > 0 {
            let file = FileName::History(mark.segment);
            let bytes =
                disk::read(disk, file, mark.offset, mark.written as usize).map_err(HistoryError::Disk)?;
            let active = ActiveChunk::reopen(bytes.to_vec(), mark.records)
                .map_err(|error| HistoryError::in_chunk(file, mark.offset, error))?;
            history.submitted = mark.written as usize;
            history.synced = mark.written as usize;
            history.records.active = Some(active);
        }
        let last_found = history.records.active.as_ref().map(|active| active.table().last_seq());
        let last_found =
            last_found.or(history.records.finished.last().map(|slot| slot.info.last_seq)).unwrap_or(Seq(0));
        if last_found != history.records.last_seq {
            return Err(HistoryError::Corrupt(format!(
                "the history ends at record {last_found}, but the checkpoint expects it to end at record {}",
                mark.last_seq
            )));
        }
        Ok(history)
    }

    /// Deletes the segment files that the opened checkpoint does not reference. WAL replay will create them
    /// again.
    ///
    /// Call this before the first append, but only after checking that the WAL matches the checkpoint. If the
    /// real checkpoint has been lost, no file is referenced, and this would delete the entire history.
    ///
    /// # Errors
    ///
    /// Returns [`HistoryError::Disk`] if the files cannot be listed or deleted.
    pub fn remove_unreferenced_segments(&self, disk: &mut dyn Disk) -> Result<(), HistoryError> {
        let active_segment = (self.offset > 0 || self.submitted > 0).then_some(self.segment);
        for (file, _) in disk.list().map_err(HistoryError::Disk)? {
            let FileName::History(segment) = file else { continue };
            if active_segment != Some(segment) && !self.segments.contains(segment) {
                disk.run(deletion::remove(file, Evidence::RaftLog)).map_err(HistoryError::Disk)?;
            }
        }
        Ok(())
    }

    /// Takes the place of [`History::remove_unreferenced_segments`] if the WAL has lost entries, because the records
    /// after the checkpoint may then be the last copy of their writes. They stay in files that this history does not
    /// use, where an export finds them, until the member starts with an intact WAL.
    ///
    /// `is_loss_new` says that no earlier start has done this already.
    ///
    /// # Errors
    ///
    /// Returns an error if a disk operation fails. A full disk only prevents the copy of the active segment.
    pub fn keep_unreferenced_records(
        &mut self,
        disk: &mut dyn Disk,
        is_loss_new: bool,
    ) -> Result<(), DiskError> {
        let (active, end) = (FileName::History(self.segment), self.offset + self.submitted as u64);
        let mut active_len = None;
        for (file, len) in disk.list()? {
            let FileName::History(segment) = file else { continue };
            if segment / REPLACEMENT_SEGMENT_GAP == self.segment / REPLACEMENT_SEGMENT_GAP {
                self.reserve_segments(segment);
                active_len = active_len.or((file == active).then_some(len));
            } else if !self.segments.contains(segment) {
                disk.run(deletion::remove(file, Evidence::RaftLog))?;
            }
        }
        let Some(len) = active_len.filter(|len| end == 0 || (is_loss_new && *len > end)) else {
            return Ok(());
        };
        let file = FileName::History(self.next_segment);
        self.next_segment += 1;
        if end == 0 {
            return disk.run(Op::Rename { from: active, to: file }).map(drop);
        }
        // New records overwrite the rest of the active segment.
        let data = disk::read(&mut LenientDisk::new(disk), active, end, (len - end) as usize)?;
        let write = Op::Write { file, offset: 0, data, durability: Durability::Cached };
        match [Op::Create { file, len: 0 }, write, Op::Sync { file }]
            .into_iter()
            .try_for_each(|op| disk.run(op).map(drop))
        {
            Err(error) if error.is_full() => _ = disk.run(deletion::remove(file, Evidence::UnfinishedCopy)),
            copied => copied?,
        }
        Ok(())
    }

    /// Makes new segments get numbers above `last`, because files up to that number exist although this
    /// history does not use them.
    pub fn reserve_segments(&mut self, last: u64) {
        self.next_segment = self.next_segment.max(last.saturating_add(1));
    }

    /// Starts importing a history that will replace this one, for example from a Raft snapshot.
    ///
    /// The new segment numbers start 2^32 above the current ones, so they cannot collide with segments that
    /// this history creates in the meantime.
    pub fn begin_import(&self) -> HistoryImporter {
        HistoryImporter::new(self.config, self.next_segment + REPLACEMENT_SEGMENT_GAP, Durability::DropBehind)
    }

    /// Returns the read-only part of the history.
    pub fn records(&self) -> &Records {
        &self.records
    }

    /// Returns the sequence number that the next record will get.
    pub fn next_seq(&self) -> Seq {
        Seq(self.records.last_seq.0 + 1)
    }

    /// Returns the revision of the last record, or 1 if the history is empty.
    pub fn last_main(&self) -> Revision {
        self.records.last_main
    }

    /// Appends one version of a key and returns its sequence number.
    ///
    /// The records of a transaction are appended consecutively, with `sub` counting from 0, and are followed
    /// by a call to [`History::end_transaction`].
    ///
    /// # Panics
    ///
    /// Panics if the record does not continue the open transaction or start the next revision, or if
    /// `new.prev` is not an earlier record.
    pub fn append(&mut self, new: &NewRecord<'_>) -> Seq {
        let seq = self.next_seq();
        assert_eq!(
            new.sub == 0,
            !self.in_transaction,
            "record {seq} has sub revision {} of revision {}, but 0 must mark the start of a transaction",
            new.sub,
            new.main
        );
        assert!(
            new.prev.is_none_or(|p| p < seq),
            "record {seq} has a previous version that is not older: {:?}",
            new.prev
        );
        let expected =
            if self.in_transaction { self.records.last_main } else { self.records.last_main.next() };
        assert_eq!(new.main, expected, "record {seq} is not in the current or next revision");
        let version = match new.change {
            Change::Put { version, .. } => version,
            Change::Delete => 0,
        };
        let jump = self.jumps.push(new.prev, seq, version);
        self.active_with_space(record::HEADER_LEN + new.wire_len(), seq, new.main).append(seq, jump, new);
        self.records.last_seq = seq;
        self.records.last_main = new.main;
        if matches!(new.change, Change::Delete) {
            self.records.last_deletion = seq;
        }
        self.in_transaction = true;
        seq
    }

    /// Marks the last appended record as the end of its transaction. Does nothing if the transaction had no
    /// records.
    pub fn end_transaction(&mut self) {
        if self.in_transaction {
            self.in_transaction = false;
            self.records.active.as_mut().expect("an open transaction has a record").seal_record(true);
        }
    }

    /// Returns an active chunk with space for a record of `len` bytes, finishing the current one if it is
    /// full.
    fn active_with_space(&mut self, len: usize, seq: Seq, main: Revision) -> &mut ActiveChunk {
        if self.records.active.as_ref().is_some_and(|active| !active.fits(len, main)) {
            self.finish_active();
        }
        if self.records.active.is_none() {
            let active = ActiveChunk::new(self.buffer_pool.take(), seq, main, len, self.config.chunk_bytes);
            self.place_chunk(active.region() as u64);
            self.records.active = Some(active);
        }
        self.records.active.as_mut().expect("an active chunk was just created")
    }

    /// Chooses the segment and offset for a new chunk of `region` bytes, and queues the creation of a new
    /// segment if needed.
    fn place_chunk(&mut self, region: u64) {
        if self.offset > 0 && self.offset + region > self.config.segment_bytes {
            self.end_segment();
        }
        if self.offset == 0 {
            self.write_queue.create(self.segment);
        }
    }

    /// Makes the next chunk start a new segment. There must be no active chunk.
    fn end_segment(&mut self) {
        let full = std::mem::replace(&mut self.segment, self.next_segment);
        self.next_segment += 1;
        self.offset = 0;
        self.segments.vacate(full);
    }

    /// Finishes the active chunk, queues the write of its remaining bytes, and adds it to the directory.
    fn finish_active(&mut self) {
        let Some(mut active) = self.records.active.take() else { return };
        active.seal_record(false);
        let (first_seq, buffer_bytes) = (active.table().first_seq(), active.region());
        if self.submitted == 0 {
            active.release_unused_blocks();
        }
        let reserved_bytes = active.region();
        let (bytes, table) = active.finish();
        let (region, bytes) = (bytes.len(), Bytes::from(bytes));
        let obsolete = std::mem::take(&mut self.rewrites.active_obsolete);
        let info = ChunkInfo {
            first_seq,
            last_seq: table.last_seq(),
            first_main: table.first_main(),
            last_main: self.records.last_main,
            segment: self.segment,
            offset: self.offset,
            region: region as u32,
            records: table.len() as u32,
            obsolete: obsolete.for_row(region as u32, table.len() as u32),
        };
        let at = self.offset + self.submitted as u64;
        self.write_queue.write(self.segment, at, bytes.slice(self.submitted..), Some(first_seq));
        if region < reserved_bytes {
            // The gap is a hole in the file. Its last block is written, because a file must reach the mark of a checkpoint.
            let at = self.offset + (reserved_bytes - BLOCK_SIZE) as u64;
            self.write_queue.write(self.segment, at, Bytes::from(vec![0; BLOCK_SIZE]), None);
        }
        self.unwritten_spare_bytes += buffer_bytes - region;
        let slot = FinishedChunk { buffer_bytes, obsolete, ..FinishedChunk::unwritten(info, table, bytes) };
        self.push_delta(|| HistoryDelta::Finished(slot.clone()));
        self.records.finished.push(slot);
        self.new_rows.push(first_seq);
        self.register_chunk(info);
        self.offset += reserved_bytes as u64;
        self.submitted = 0;
        self.synced = 0;
    }

    /// Returns the first sequence numbers of the chunks finished since the last call.
    ///
    /// The caller must store their [`ChunkInfo`] rows in the index before it publishes the next version.
    pub fn take_finished(&mut self) -> Vec<Seq> {
        std::mem::take(&mut self.new_rows)
    }

    /// Returns the current end of the history for a new checkpoint, and starts writing and syncing everything
    /// up to it.
    ///
    /// This may finish the active chunk, so the caller must store the rows from [`History::take_finished`]
    /// after this call and before it pins the index root. The caller must also wait for
    /// [`History::is_stable`] before it writes the meta page.
    ///
    /// # Panics
    ///
    /// Panics if a transaction is open, or if the previous checkpoint is not yet stable.
    pub fn begin_checkpoint(&mut self) -> HistoryMark {
        assert!(!self.in_transaction, "cannot begin a checkpoint inside a transaction");
        if self.records.active.as_ref().is_some_and(ActiveChunk::is_nearly_full) {
            self.finish_active();
        }
        let mut mark = HistoryMark {
            last_seq: self.records.last_seq.0,
            last_main: self.records.last_main.0,
            segment: self.segment,
            offset: self.offset,
            written: 0,
            records: 0,
        };
        if let Some(active) = &mut self.records.active {
            if active.filled() > self.submitted {
                let data = Bytes::copy_from_slice(active.pad(self.submitted));
                self.write_queue.write(self.segment, self.offset + self.submitted as u64, data, None);
                self.submitted = active.filled();
                self.synced = active.filled();
            }
            mark.written = active.filled() as u32;
            mark.records = active.records();
        }
        self.write_queue.barrier();
        mark
    }

    /// Starts writing and syncing all records without a checkpoint, so that a salvage finds them if the WAL is damaged.
    ///
    /// No restart depends on these blocks, so they may be written again and the chunk is not padded. A client that
    /// writes rarely would otherwise use up a whole block each time.
    ///
    /// # Panics
    ///
    /// Panics if a transaction is open, or if the history is not [stable](History::is_stable).
    pub fn sync(&mut self) {
        assert!(!self.in_transaction, "cannot sync the history inside a transaction");
        if let Some(active) = self.records.active.as_ref().filter(|active| active.filled() > self.synced) {
            let from = self.synced - self.synced % BLOCK_SIZE;
            let mut data = active.bytes()[from..].to_vec();
            data.resize(data.len().next_multiple_of(BLOCK_SIZE), 0);
            self.write_queue.write(self.segment, self.offset + from as u64, data.into(), None);
            self.synced = active.filled();
        }
        self.write_queue.barrier();
    }

    /// Returns whether the active chunk has records that neither a checkpoint nor [`History::sync`] has written.
    pub fn has_unwritten_records(&self) -> bool {
        self.records.active.as_ref().is_some_and(|active| active.filled() > self.synced)
    }

    /// Returns whether the last checkpoint or [`History::sync`] has made its records durable.
    pub fn is_stable(&self) -> bool {
        !self.write_queue.has_barrier()
    }

    /// Returns the next disk operation to perform, if any. Writes, syncs and deletions come before reads.
    pub fn poll_disk(&mut self) -> Option<(Token, Op)> {
        self.delete_unused_segments();
        if let Some(work) = self.write_queue.poll() {
            return Some(work);
        }
        while let Some(request) = self.records.cold.take() {
            let Some((load, op)) = self.plan_read(request) else {
                // Reclaim has removed or rewritten the data, or it is already in memory. The waiter retries
                // its read.
                self.records.cold.cancel(request);
                self.skipped_loads.push(request);
                continue;
            };
            if self.records.cold.defer_if_table_is_loading(load) {
                continue;
            }
            let id = self.write_queue.take_id();
            self.records.cold.started(id, load);
            self.count_read(request, &op);
            return Some((Token { owner: Owner::History, id }, op));
        }
        None
    }

    /// Returns whether a load is queued and may start at the next [`History::poll_disk`].
    pub fn has_reads(&self) -> bool {
        self.records.cold.has_next()
    }

    /// Returns whether a load has been handed to the disk and has not completed.
    pub(crate) fn has_reads_in_flight(&self) -> bool {
        self.records.cold.has_in_flight()
    }

    /// Returns the load requests that were resolved without a disk read since the last call. Their waiters
    /// should retry.
    pub fn take_skipped_loads(&mut self) -> Vec<LoadRequest> {
        std::mem::take(&mut self.skipped_loads)
    }

    /// Builds the disk read for `request`. Returns `None` if the data no longer exists or is already in
    /// memory.
    ///
    /// A chunk that has its buffer must not be read from disk: if it was rewritten after the request was
    /// queued, its write may not have completed yet.
    fn plan_read(&self, request: LoadRequest) -> Option<(StartedLoad, Op)> {
        let slot = self.records.finished.find_by_seq(request.seq())?;
        let (segment, offset, file) = (slot.info.segment, slot.info.offset, slot.info.file());
        let (region, tail) = (slot.info.region as usize, RecordTable::tail_len(slot.info.records));
        let step = match request {
            LoadRequest::Record(_) if slot.table.is_none() => LoadRequest::Table(slot.info.first_seq),
            _ => request,
        };
        let load = StartedLoad { request, step, location: (segment, offset) };
        let (at, len) = match step {
            LoadRequest::Mapping(first) => {
                let is_needed = slot.info.first_seq == first && slot.written && slot.mapped.is_none();
                return is_needed.then_some((load, Op::Map { file, offset, len: region }));
            }
            _ if slot.bytes.is_some() => return None,
            LoadRequest::Table(_) => (region - tail, tail),
            // Read-ahead has already cached this chunk, and the request came from a frontend thread.
            LoadRequest::Run(_) if self.records.cold.chunk(&slot.info).is_some() => return None,
            LoadRequest::Run(_) | LoadRequest::Chunk(_) => (0, region),
            LoadRequest::Record(seq) if self.records.cold.record(seq).is_some() => return None,
            LoadRequest::Record(seq) => slot.extent(seq)?,
        };
        let caching = self.records.cold.caching(request);
        Some((load, Op::Read { file, offset: offset + at as u64, len, caching }))
    }

    /// Handles the result of an operation from [`History::poll_disk`]. If the operation was a read, returns
    /// the load request that it completes, if any.
    ///
    /// # Errors
    ///
    /// Returns [`HistoryError::Disk`] if the operation failed, and [`HistoryError::Corrupt`] if the bytes
    /// read fail validation. Both are fatal, because a failed write or sync cannot be retried safely and
    /// corrupt data must not be served. A mapping that fails is not an error, and neither is a write that
    /// finds the disk full; see [`History::is_full`].
    ///
    /// # Panics
    ///
    /// Panics if `token` does not belong to an operation in flight.
    pub fn on_completed(
        &mut self,
        token: Token,
        outcome: Outcome,
    ) -> Result<Option<LoadRequest>, HistoryError> {
        assert_eq!(token.owner, Owner::History, "{token:?} does not belong to the history");
        if self.write_queue.owns(token.id) {
            if let FlushProgress::Written(first) =
                self.write_queue.on_completed(token.id, outcome).map_err(HistoryError::Disk)?
            {
                self.on_chunk_written(first);
            }
            return Ok(None);
        }
        let StartedLoad { request, step, location } =
            self.records.cold.finished(token.id).expect("a completed history read was in flight");
        let completed = (step == request).then_some(request);
        let data = match outcome {
            Ok(Output::Data(data)) => Some(data),
            Ok(Output::Done) => unreachable!("a read returned no data"),
            // The chunk is read in the ordinary way instead, which also reports any damage.
            Err(_) if matches!(request, LoadRequest::Mapping(_)) => None,
            Err(error) => return Err(HistoryError::Disk(error)),
        };
        let slot = self.records.finished.find_by_seq(request.seq());
        if slot.is_none_or(|slot| (slot.info.segment, slot.info.offset) != location) {
            // Reclaim rewrote or removed the chunk during the read. The data is discarded and the waiter
            // retries. The request to map the new chunk may have been dropped as a duplicate of this one.
            if let LoadRequest::Mapping(_) = request {
                self.records.cold.enqueue(request);
            }
            return Ok(completed);
        }
        match (step, data) {
            (LoadRequest::Mapping(first), data) => self.install_mapping(first, data)?,
            (LoadRequest::Table(first), Some(data)) => self.install_table(first, &data)?,
            (LoadRequest::Record(seq), Some(data)) => self.install_record(seq, &data)?,
            (LoadRequest::Run(first), Some(data)) => self.install_run(first, data)?,
            (LoadRequest::Chunk(first), Some(data)) => self.install_chunk(first, data)?,
            (_, None) => unreachable!("only a mapping may fail"),
        }
        Ok(completed)
    }

    fn install_table(&mut self, first: Seq, tail: &[u8]) -> Result<(), HistoryError> {
        let slot = self
            .records
            .finished
            .find_by_seq_mut(first)
            .expect("the chunk of a loaded table is in the directory");
        slot.table = Some(Arc::new(parse_table(&slot.info, tail)?));
        Ok(())
    }

    fn install_record(&mut self, seq: Seq, data: &[u8]) -> Result<(), HistoryError> {
        let info = self
            .records
            .finished
            .find_by_seq(seq)
            .expect("the chunk of a loaded record is in the directory")
            .info;
        let len = match Record::parse(data) {
            Ok(record) if record.seq() == seq => record.padded_len().min(data.len()),
            other => return Err(HistoryError::Corrupt(corrupt_record_message(&info, seq, other))),
        };
        // The read buffer may be larger than the record, and the cache would not count the difference.
        self.records.cold.cache_record(seq, Bytes::copy_from_slice(&data[..len]));
        Ok(())
    }

    /// Returns the oldest finished chunk that ends after record `after`.
    pub fn chunk_ending_after(&self, after: Seq) -> Option<ChunkPresence> {
        if self.records.finished.last()?.info.last_seq <= after {
            return None;
        }
        let chunk = &self.records.finished.starting_at(Seq(after.0 + 1))[0];
        Some(ChunkPresence { info: chunk.info, is_cold: self.records.is_cold(chunk) })
    }

    /// Returns the total size of the finished chunks and the filled part of the active chunk, in bytes.
    pub fn size(&self) -> u64 {
        self.finished_bytes + self.records.active.as_ref().map_or(0, |active| active.filled() as u64)
    }
}

/// Checks that every segment of a checkpoint exists and extends as far as the checkpoint says. `files` is the
/// directory listing. Returns the length in bytes of each segment.
///
/// The record table of each segment's last chunk is read too, which exposes a file that was zeroed or
/// replaced without becoming shorter.
fn check_segments(
    disk: &mut dyn Disk,
    files: &[(FileName, u64)],
    rows: &[ChunkInfo],
    mark: HistoryMark,
) -> Result<BTreeMap<u64, u64>, HistoryError> {
    let end_of = |info: &ChunkInfo| info.offset.saturating_add(info.region.into());
    let mut last_chunks = BTreeMap::<u64, &ChunkInfo>::new();
    for info in rows {
        let last = last_chunks.entry(info.segment).or_insert(info);
        *last = std::cmp::max_by_key(*last, info, |info| info.offset);
    }
    let active = Some((mark.segment, mark.offset.saturating_add(mark.written.into())));
    let ends = last_chunks.values().map(|info| (info.segment, end_of(info)));
    let files: BTreeMap<FileName, u64> = files.iter().copied().collect();
    let mut lens = BTreeMap::new();
    for (segment, end) in ends.chain(active.filter(|&(_, end)| end > 0)) {
        let file = FileName::History(segment);
        let problem = match files.get(&file) {
            None => "is missing".to_owned(),
            Some(0) => "is empty".to_owned(),
            Some(&len) if len < end => format!("is truncated to {len} bytes"),
            Some(&len) => {
                lens.insert(segment, len);
                continue;
            }
        };
        return Err(HistoryError::Corrupt(format!(
            "history segment {file} {problem}, but the checkpoint needs its first {end} bytes"
        )));
    }
    for info in last_chunks.values() {
        let len = RecordTable::tail_len(info.records);
        let tail = disk::read(disk, info.file(), end_of(info) - len as u64, len);
        if let Err(error) = parse_table(info, &tail.map_err(HistoryError::Disk)?) {
            check_format(disk)?;
            return Err(error);
        }
    }
    Ok(lens)
}

/// Checks that no chunk has an intact header of another format. The headers of each file are followed from
/// its start up to the first corrupt one, so no index is needed.
///
/// # Errors
///
/// Returns [`HistoryError::Format`], or a failure of the disk that is not damage.
pub fn check_format(disk: &mut dyn Disk) -> Result<(), HistoryError> {
    let files = disk.list().map_err(HistoryError::Disk)?;
    for (file, len) in files.into_iter().filter(|(file, _)| matches!(file, FileName::History(_))) {
        let mut offset = 0;
        while offset + chunk::HEADER_LEN as u64 <= len {
            let header = match disk::read(disk, file, offset, chunk::HEADER_LEN) {
                Err(error) if error.is_damage() => break,
                header => header.map_err(HistoryError::Disk)?,
            };
            match chunk::parse_header(&header) {
                Ok((region, ..)) => offset += region.max(BLOCK_SIZE) as u64,
                Err(error @ ChunkError::UnknownFormat(_)) => {
                    return Err(HistoryError::in_chunk(file, offset, error));
                }
                Err(_) => break,
            }
        }
    }
    Ok(())
}

/// Parses the record table of a finished chunk from the chunk's last bytes, and checks it against `info`.
fn parse_table(info: &ChunkInfo, tail: &[u8]) -> Result<RecordTable, HistoryError> {
    let table = RecordTable::parse(tail, info.first_seq, info.first_main);
    table.filter(|table| table.last_seq() <= info.last_seq).ok_or_else(|| {
        HistoryError::Corrupt(format!(
            "{} is corrupt: the record table of the chunk at offset {} is invalid",
            info.file(),
            info.offset
        ))
    })
}

/// Builds the error message for a record of the chunk `info` that is not the expected record `seq`.
///
/// `found` is the result of parsing the bytes at the record's offset.
fn corrupt_record_message(info: &ChunkInfo, seq: Seq, found: Result<Record<'_>, CorruptRecord>) -> String {
    let reason = match found {
        Ok(record) => format!("record {} is stored in its place", record.seq()),
        Err(error) => error.to_string(),
    };
    let (file, offset) = (info.file(), info.offset);
    format!("{file} is corrupt: cannot read record {seq} of the chunk at offset {offset}: {reason}")
}

/// A fatal error while opening, writing or loading the history.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// A disk operation failed.
    #[error("{0}")]
    Disk(DiskError),
    /// Stored data failed validation. The message names the file and the offset.
    #[error("{0}")]
    Corrupt(String),
    /// An intact chunk has a format that this version cannot read. The message names the file and the offset.
    #[error("{0}")]
    Format(String),
}

impl HistoryError {
    /// Creates the error for the chunk at `offset` of `file`.
    pub fn in_chunk(file: FileName, offset: u64, error: ChunkError) -> HistoryError {
        let message = format!("cannot open the chunk in {file} at offset {offset}: {error}");
        match error {
            ChunkError::UnknownFormat(_) => HistoryError::Format(message),
            _ => HistoryError::Corrupt(message),
        }
    }

    /// Returns whether a history file is corrupt, unreadable, truncated or missing.
    pub fn is_damage(&self) -> bool {
        match self {
            HistoryError::Disk(error) => error.is_damage(),
            HistoryError::Corrupt(_) => true,
            HistoryError::Format(_) => false,
        }
    }
}

#[cfg(test)]
mod tests;
