//! The encoding of snapshot chunks, the units of a Raft snapshot in peer messages and in the spool file.
//!
//! A snapshot chunk is unrelated to a *history chunk*, which is the unit in which the history stores records.
//!
//! ```text
//!  offset  size
//!       0     4  length of the body, which starts at offset 8
//!       4     4  CRC-32 of the body
//!       8     1  kind: 1 header, 2 records, 3 commit, 4 history chunks, 5 hints
//!       9     -  header: index 8, term 8, revision 8, compaction revision 8, reclaim watermark 8,
//!                last sequence number 8, length of members 4, members,
//!                then rows {table 1, length of key 4, key, length of value 4, value}
//!                records: start 8, end 8, records as the history stores them, each padded to 8
//!                commit: empty
//!                history chunks: a sequence of {key 8, row 52} as the index stores them
//!                hints: a sequence of hints (see `hint`)
//! ```
//! Integers are little endian, and sizes are in bytes. Peer messages carry the header and the records. The
//! spool file contains the header, the hints, the history chunk list and the commit.

use bytes::{BufMut, Bytes, BytesMut};
use storage::wal::EntryId;

use crate::checkpoint_meta::IndexedConfState;
use crate::mvcc::history::directory::ChunkInfo;
use crate::mvcc::history::record::Record;
use crate::mvcc::index::table::Table;
use crate::mvcc::store::StoreState;
use crate::types::{Revision, Seq};

/// The size in bytes of the length and checksum that precede the body of a chunk.
pub(crate) const PREFIX_LEN: usize = 8;

/// The first chunk of a Raft snapshot, which contains everything except the history records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// The last log entry whose effect the snapshot includes.
    pub applied: EntryId,
    /// The current and compaction revisions.
    pub state: StoreState,
    /// The sender's reclaim watermark. The snapshot omits exactly the records that are obsolete at this
    /// revision.
    pub watermark: Revision,
    /// The sequence number of the last record.
    pub last_seq: Seq,
    /// The Raft configuration.
    pub members: IndexedConfState,
    /// The rows of the metadata tables, as (table, key, value).
    pub rows: Vec<(Table, Vec<u8>, Vec<u8>)>,
}

/// The metadata tables that are sent in the header. The receiver rebuilds the other tables itself.
pub(crate) const METADATA_TABLES: [Table; 5] =
    [Table::Alarm, Table::Auth, Table::Bump, Table::Lease, Table::Member];

/// One unit of a Raft snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotChunk {
    /// The first chunk.
    Header(Box<SnapshotHeader>),
    /// A batch of history records.
    Records {
        /// The first sequence number that this chunk covers. Earlier chunks cover all lower ones.
        start: Seq,
        /// The sequence number at which the next chunk starts.
        end: Seq,
        /// The encoded records. Obsolete records in `start..end` are omitted.
        bytes: Bytes,
    },
    /// Encoded hints for a batch of records. Occurs only in the spool file.
    Hints(Bytes),
    /// The locations of the history chunks that the receiver wrote. Occurs only in the spool file.
    HistoryChunks(Vec<ChunkInfo>),
    /// Marks that the snapshot is complete and recorded in the WAL. Occurs only in the spool file.
    Commit,
}

impl SnapshotChunk {
    /// Returns the chunk's position in the transfer: 0 for the header, the first sequence number for records,
    /// and `u64::MAX` for chunks that are never sent.
    pub fn start(&self) -> Seq {
        match self {
            SnapshotChunk::Header(_) => Seq(0),
            SnapshotChunk::Records { start, .. } => *start,
            SnapshotChunk::Hints(_) | SnapshotChunk::HistoryChunks(_) | SnapshotChunk::Commit => {
                Seq(u64::MAX)
            }
        }
    }

    /// Returns the position of the next chunk, or `u64::MAX` for chunks that are never sent.
    pub fn end(&self) -> Seq {
        match self {
            SnapshotChunk::Header(_) => Seq(1),
            SnapshotChunk::Records { end, .. } => *end,
            SnapshotChunk::Hints(_) | SnapshotChunk::HistoryChunks(_) | SnapshotChunk::Commit => {
                Seq(u64::MAX)
            }
        }
    }

    /// Encodes the chunk, including its length and checksum.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64_le(0);
        match self {
            SnapshotChunk::Header(header) => {
                let SnapshotHeader { applied, state, watermark, last_seq, members, rows } = &**header;
                let StoreState { revision, compacted } = state;
                out.put_u8(1);
                out.put_u64_le(applied.index);
                out.put_u64_le(applied.term);
                out.put_i64_le(revision.0);
                out.put_i64_le(compacted.0);
                out.put_i64_le(watermark.0);
                out.put_u64_le(last_seq.0);
                put_bytes(&mut out, &members.encode());
                for (table, key, value) in rows {
                    out.put_u8(table.byte());
                    put_bytes(&mut out, key);
                    put_bytes(&mut out, value);
                }
            }
            SnapshotChunk::Records { start, end, bytes } => {
                out.put_u8(2);
                out.put_u64_le(start.0);
                out.put_u64_le(end.0);
                out.put_slice(bytes);
            }
            SnapshotChunk::Commit => out.put_u8(3),
            SnapshotChunk::HistoryChunks(chunks) => {
                out.put_u8(4);
                for info in chunks {
                    out.put_slice(&info.key());
                    out.put_slice(&info.encode());
                }
            }
            SnapshotChunk::Hints(hints) => {
                out.put_u8(5);
                out.put_slice(hints);
            }
        }
        let len = (out.len() - PREFIX_LEN) as u32;
        let crc = crc32fast::hash(&out[PREFIX_LEN..]);
        out[..4].copy_from_slice(&len.to_le_bytes());
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        out.freeze()
    }

    /// Returns the number of bytes that follow `prefix` in its chunk.
    pub fn body_len(prefix: &[u8; PREFIX_LEN]) -> usize {
        u32::from_le_bytes([prefix[0], prefix[1], prefix[2], prefix[3]]) as usize
    }

    /// Decodes one chunk from the disk or from a peer. Returns `None` if it is truncated, corrupt or
    /// malformed.
    pub fn decode(bytes: &Bytes) -> Option<SnapshotChunk> {
        let prefix = bytes.first_chunk::<PREFIX_LEN>()?;
        let body = bytes.slice(PREFIX_LEN..);
        let crc = u32::from_le_bytes([prefix[4], prefix[5], prefix[6], prefix[7]]);
        if body.len() != SnapshotChunk::body_len(prefix) || crc32fast::hash(&body) != crc {
            return None;
        }
        let (&kind, fields) = body.split_first()?;
        let mut rest = Reader(fields);
        match kind {
            1 => {
                let applied = EntryId { index: rest.u64()?, term: rest.u64()? };
                let revision = Revision(i64::try_from(rest.u64()?).ok()?);
                let state = StoreState { revision, compacted: Revision(rest.u64()? as i64) };
                let watermark = Revision(rest.u64()? as i64);
                let last_seq = Seq(rest.u64()?);
                let members = IndexedConfState::decode(rest.bytes()?)?;
                let mut rows = Vec::new();
                while !rest.0.is_empty() {
                    let byte = rest.take(1)?[0];
                    let table = METADATA_TABLES.into_iter().find(|table| table.byte() == byte)?;
                    rows.push((table, rest.bytes()?.to_vec(), rest.bytes()?.to_vec()));
                }
                Some(SnapshotChunk::Header(Box::new(SnapshotHeader {
                    applied,
                    state,
                    watermark,
                    last_seq,
                    members,
                    rows,
                })))
            }
            2 => {
                let (start, end) = (Seq(rest.u64()?), Seq(rest.u64()?));
                let bytes = body.slice(17..);
                (start < end).then_some(SnapshotChunk::Records { start, end, bytes })
            }
            3 => Some(SnapshotChunk::Commit),
            4 => {
                let info = |row: &[u8]| ChunkInfo::decode(row.get(..8)?, &row[8..]);
                fields
                    .chunks(8 + ChunkInfo::ROW_LEN)
                    .map(info)
                    .collect::<Option<_>>()
                    .map(SnapshotChunk::HistoryChunks)
            }
            5 => Some(SnapshotChunk::Hints(body.slice(1..))),
            _ => None,
        }
    }
}

/// Iterates over the records of a [`SnapshotChunk::Records`]. At a corrupt record, it yields `None` and ends.
pub(crate) fn records(mut bytes: &[u8]) -> impl Iterator<Item = Option<Record<'_>>> {
    std::iter::from_fn(move || {
        if bytes.is_empty() {
            return None;
        }
        let record = Record::parse(bytes).ok();
        bytes = record.as_ref().and_then(|record| bytes.get(record.padded_len()..)).unwrap_or_default();
        Some(record)
    })
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

/// A cursor over the bytes that have not been decoded yet.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take(8).map(|bytes| u64::from_le_bytes(bytes.try_into().expect("eight bytes")))
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = self.take(4).map(|bytes| u32::from_le_bytes(bytes.try_into().expect("four bytes")))?;
        self.take(len as usize)
    }
}

#[cfg(test)]
mod tests {
    use raft::{ConfState, MemberId};

    use super::*;

    #[test]
    fn chunks_round_trip_and_corruption_is_detected() {
        let members =
            IndexedConfState { conf_state: ConfState::new([MemberId(1), MemberId(2)], []), index: 2 };
        let header = SnapshotHeader {
            applied: EntryId { index: 9, term: 3 },
            state: StoreState { revision: Revision(7), compacted: Revision(-1) },
            watermark: Revision(3),
            last_seq: Seq(8),
            members,
            rows: vec![
                (Table::Lease, b"id".to_vec(), b"ttl".to_vec()),
                (Table::Alarm, b"a".to_vec(), vec![]),
            ],
        };
        let records =
            SnapshotChunk::Records { start: Seq(4), end: Seq(9), bytes: Bytes::from_static(b"records.") };
        assert_eq!(
            SnapshotChunk::decode(&Bytes::from_static(&[0; PREFIX_LEN])),
            None,
            "an all-zero prefix has a valid checksum but is not a chunk"
        );
        for chunk in [
            SnapshotChunk::Header(Box::new(header)),
            records,
            SnapshotChunk::Hints("hints".into()),
            SnapshotChunk::Commit,
        ] {
            let bytes = chunk.encode();
            assert_eq!(SnapshotChunk::decode(&bytes), Some(chunk.clone()));
            for offset in 0..bytes.len() {
                let mut corrupt = bytes.to_vec();
                corrupt[offset] ^= 4;
                assert_eq!(
                    SnapshotChunk::decode(&Bytes::from(corrupt)),
                    None,
                    "{chunk:?} corrupted at byte {offset}"
                );
                assert_eq!(
                    SnapshotChunk::decode(&bytes.slice(..offset)),
                    None,
                    "{chunk:?} truncated to {offset} bytes"
                );
            }
        }
    }
}
