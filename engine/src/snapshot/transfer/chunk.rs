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

use crate::mvcc::history::directory::ChunkInfo;
use crate::mvcc::history::record::Record;
use crate::mvcc::index::table::Table;
use crate::mvcc::store::State;
use crate::replica::maintenance::checkpoint_meta::Members;
use crate::types::{Revision, Seq};
use crate::wal::EntryId;

/// The size in bytes of the length and checksum that precede the body of a chunk.
pub const PREFIX: usize = 8;

/// The first chunk of a Raft snapshot, which contains everything except the history records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    /// The last log entry whose effect the snapshot includes.
    pub applied: EntryId,
    /// The current and compaction revisions.
    pub state: State,
    /// The sender's reclaim watermark. The snapshot omits exactly the records that are obsolete at this
    /// revision.
    pub floor: Revision,
    /// The sequence number of the last record.
    pub last_seq: Seq,
    /// The Raft configuration.
    pub members: Members,
    /// The rows of the metadata tables, as (table, key, value).
    pub rows: Vec<(Table, Vec<u8>, Vec<u8>)>,
}

/// The metadata tables that are sent in the header. The receiver rebuilds the other tables itself.
pub const TABLES: [Table; 4] = [Table::Alarm, Table::Auth, Table::Lease, Table::Member];

/// One unit of a Raft snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// The first chunk.
    Head(Box<Head>),
    /// A batch of history records.
    Records {
        /// The first sequence number that this chunk covers. Earlier chunks cover all lower ones.
        at: Seq,
        /// The sequence number at which the next chunk starts.
        behind: Seq,
        /// The encoded records. Obsolete records in `start..end` are omitted.
        bytes: Bytes,
    },
    /// Encoded hints for a batch of records. Occurs only in the spool file.
    Hints(Bytes),
    /// The locations of the history chunks that the receiver wrote. Occurs only in the spool file.
    Chunks(Vec<ChunkInfo>),
    /// Marks that the snapshot is complete and recorded in the WAL. Occurs only in the spool file.
    Commit,
}

impl Piece {
    /// Returns the chunk's position in the transfer: 0 for the header, the first sequence number for records,
    /// and `u64::MAX` for chunks that are never sent.
    pub fn at(&self) -> Seq {
        match self {
            Piece::Head(_) => Seq(0),
            Piece::Records { at, .. } => *at,
            Piece::Hints(_) | Piece::Chunks(_) | Piece::Commit => Seq(u64::MAX),
        }
    }

    /// Returns the position of the next chunk, or `u64::MAX` for chunks that are never sent.
    pub fn behind(&self) -> Seq {
        match self {
            Piece::Head(_) => Seq(1),
            Piece::Records { behind, .. } => *behind,
            Piece::Hints(_) | Piece::Chunks(_) | Piece::Commit => Seq(u64::MAX),
        }
    }

    /// Encodes the chunk, including its length and checksum.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64_le(0);
        match self {
            Piece::Head(head) => {
                out.put_u8(1);
                out.put_u64_le(head.applied.index);
                out.put_u64_le(head.applied.term);
                out.put_i64_le(head.state.revision.0);
                out.put_i64_le(head.state.compacted.0);
                out.put_i64_le(head.floor.0);
                out.put_u64_le(head.last_seq.0);
                put_bytes(&mut out, &head.members.encode());
                for (table, key, value) in &head.rows {
                    out.put_u8(table.byte());
                    put_bytes(&mut out, key);
                    put_bytes(&mut out, value);
                }
            }
            Piece::Records { at, behind, bytes } => {
                out.put_u8(2);
                out.put_u64_le(at.0);
                out.put_u64_le(behind.0);
                out.put_slice(bytes);
            }
            Piece::Commit => out.put_u8(3),
            Piece::Chunks(chunks) => {
                out.put_u8(4);
                for info in chunks {
                    out.put_slice(&info.key());
                    out.put_slice(&info.encode());
                }
            }
            Piece::Hints(hints) => {
                out.put_u8(5);
                out.put_slice(hints);
            }
        }
        let len = (out.len() - PREFIX) as u32;
        let crc = crc32fast::hash(&out[PREFIX..]);
        out[..4].copy_from_slice(&len.to_le_bytes());
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        out.freeze()
    }

    /// Returns the number of bytes that follow `prefix` in its chunk.
    pub fn len_of(prefix: &[u8; PREFIX]) -> usize {
        u32::from_le_bytes([prefix[0], prefix[1], prefix[2], prefix[3]]) as usize
    }

    /// Decodes one chunk from the disk or from a peer. Returns `None` if it is truncated, corrupt or
    /// malformed.
    pub fn decode(bytes: &Bytes) -> Option<Piece> {
        let prefix = bytes.first_chunk::<PREFIX>()?;
        let body = bytes.slice(PREFIX..);
        let crc = u32::from_le_bytes([prefix[4], prefix[5], prefix[6], prefix[7]]);
        if body.len() != Piece::len_of(prefix) || crc32fast::hash(&body) != crc {
            return None;
        }
        let (&kind, fields) = body.split_first()?;
        let mut rest = Rest(fields);
        match kind {
            1 => {
                let applied = EntryId { index: rest.long()?, term: rest.long()? };
                let revision = Revision(i64::try_from(rest.long()?).ok()?);
                let state = State { revision, compacted: Revision(rest.long()? as i64) };
                let floor = Revision(rest.long()? as i64);
                let last_seq = Seq(rest.long()?);
                let members = Members::decode(rest.bytes()?)?;
                let mut rows = Vec::new();
                while !rest.0.is_empty() {
                    let byte = rest.take(1)?[0];
                    let table = TABLES.into_iter().find(|table| table.byte() == byte)?;
                    rows.push((table, rest.bytes()?.to_vec(), rest.bytes()?.to_vec()));
                }
                Some(Piece::Head(Box::new(Head { applied, state, floor, last_seq, members, rows })))
            }
            2 => {
                let (at, behind) = (Seq(rest.long()?), Seq(rest.long()?));
                let bytes = body.slice(17..);
                (at < behind).then_some(Piece::Records { at, behind, bytes })
            }
            3 => Some(Piece::Commit),
            4 => {
                let info = |row: &[u8]| ChunkInfo::decode(row.get(..8)?, &row[8..]);
                fields.chunks(8 + ChunkInfo::ROW).map(info).collect::<Option<_>>().map(Piece::Chunks)
            }
            5 => Some(Piece::Hints(body.slice(1..))),
            _ => None,
        }
    }
}

/// Iterates over the records of a [`SnapshotChunk::Records`]. At a corrupt record, it yields `None` and ends.
pub fn records(mut bytes: &[u8]) -> impl Iterator<Item = Option<Record<'_>>> {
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
struct Rest<'a>(&'a [u8]);

impl<'a> Rest<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    fn long(&mut self) -> Option<u64> {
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
        let members = Members { conf_state: ConfState::new([MemberId(1), MemberId(2)], []), index: 2 };
        let head = Head {
            applied: EntryId { index: 9, term: 3 },
            state: State { revision: Revision(7), compacted: Revision(-1) },
            floor: Revision(3),
            last_seq: Seq(8),
            members,
            rows: vec![
                (Table::Lease, b"id".to_vec(), b"ttl".to_vec()),
                (Table::Alarm, b"a".to_vec(), vec![]),
            ],
        };
        let records = Piece::Records { at: Seq(4), behind: Seq(9), bytes: Bytes::from_static(b"records.") };
        assert_eq!(
            Piece::decode(&Bytes::from_static(&[0; PREFIX])),
            None,
            "an all-zero prefix has a valid checksum but is not a chunk"
        );
        for piece in [Piece::Head(Box::new(head)), records, Piece::Hints("hints".into()), Piece::Commit] {
            let bytes = piece.encode();
            assert_eq!(Piece::decode(&bytes), Some(piece.clone()));
            for offset in 0..bytes.len() {
                let mut damaged = bytes.to_vec();
                damaged[offset] ^= 4;
                assert_eq!(
                    Piece::decode(&Bytes::from(damaged)),
                    None,
                    "{piece:?} corrupted at byte {offset}"
                );
                assert_eq!(
                    Piece::decode(&bytes.slice(..offset)),
                    None,
                    "{piece:?} truncated to {offset} bytes"
                );
            }
        }
    }
}
