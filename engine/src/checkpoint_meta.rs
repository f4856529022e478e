//! The encodings of the replica's own persistent state: the store's part of a checkpoint's meta page, the
//! Raft configuration, and the kinds of WAL entries.
//!
//! The pager owns the meta page and describes the index pages in it. It also stores the following bytes for
//! the replica:
//!
//! ```text
//!  offset  size
//!       0     4  format, 2
//!       4    24  root of the tree (mvcc::index::Root)
//!      28     8  revision
//!      36     8  compaction revision
//!      44     8  applied index
//!      52     8  applied term
//!      60     8  history: last sequence number
//!      68     8  history: last main revision
//!      76     8  history: segment of the unfinished chunk
//!      84     8  history: offset of that chunk in the segment
//!      92     4  history: bytes of that chunk written
//!      96     4  history: records in those bytes
//! ```
//!
//! All integers are little endian. The checksum of the meta page covers these bytes.

use bytes::{BufMut, Bytes, BytesMut};
use raft::{ConfState, MemberId};
use storage::pager;
use storage::wal::EntryId;

use crate::mvcc::history::HistoryMark;
use crate::mvcc::index::Root;
use crate::mvcc::store::StoreState;
use crate::types::Revision;

/// The length in bytes of an encoded [`CheckpointMeta`].
pub const LEN: usize = 100;

const FORMAT: u32 = 2;

/// The kind of a WAL entry that holds a command or is empty.
pub const NORMAL: u8 = 0;

/// The kind of a WAL entry that holds a configuration change.
pub const CONF_CHANGE: u8 = 1;

/// The state of the store at a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointMeta {
    /// The root of the index tree.
    pub root: Root,
    /// The current revision and the compaction revision.
    pub state: StoreState,
    /// The last Raft entry that the checkpoint includes.
    pub applied: EntryId,
    /// The end of the history at the checkpoint.
    pub mark: HistoryMark,
}

/// The reason why a [`CheckpointMeta`] cannot be decoded. Each message is meant for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// The metadata has this format instead of the supported one, or the wrong length.
    #[error(
        "cannot open index.db: it has store format {0}, but this version of kontiki supports only format \
         {FORMAT}. Use the version that wrote it"
    )]
    Format(u32),
    /// The revision of the index, which comes first, differs from that of the history.
    #[error("index.db is corrupt: it is at revision {0}, but its history at revision {1}")]
    RevisionMismatch(i64, i64),
    /// The root of the tree is malformed.
    #[error("index.db is corrupt: its checkpoint has an invalid tree root")]
    InvalidRoot,
}

impl CheckpointMeta {
    /// Decodes the metadata of an opened index file. Returns `None` if the file has no checkpoint yet.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`CheckpointMeta::decode`].
    pub fn from_index(opened: &pager::OpenedIndex) -> Result<Option<CheckpointMeta>, MetaError> {
        (opened.generation > 0).then(|| CheckpointMeta::decode(&opened.payload)).transpose()
    }

    /// Encodes the metadata in the layout shown in the module documentation.
    pub fn encode(&self) -> Vec<u8> {
        let CheckpointMeta { root, state, applied, mark } = *self;
        let StoreState { revision, compacted } = state;
        let HistoryMark { last_seq, last_main, segment, offset, written, records } = mark;
        let mut out = Vec::with_capacity(LEN);
        out.put_u32_le(FORMAT);
        out.put_slice(&root.encode());
        out.put_i64_le(revision.0);
        out.put_i64_le(compacted.0);
        out.put_u64_le(applied.index);
        out.put_u64_le(applied.term);
        out.put_u64_le(last_seq);
        out.put_i64_le(last_main);
        out.put_u64_le(segment);
        out.put_u64_le(offset);
        out.put_u32_le(written);
        out.put_u32_le(records);
        assert_eq!(out.len(), LEN);
        out
    }

    /// Decodes the output of [`CheckpointMeta::encode`].
    ///
    /// # Errors
    ///
    /// Returns [`MetaError`] if the bytes have another format version or are inconsistent.
    pub fn decode(bytes: &[u8]) -> Result<CheckpointMeta, MetaError> {
        let format = bytes.first_chunk().map(|head| u32::from_le_bytes(*head));
        if format != Some(FORMAT) || bytes.len() != LEN {
            return Err(MetaError::Format(format.unwrap_or(0)));
        }
        let read_u64 =
            |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("the slice has eight bytes"));
        let read_u32 =
            |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("the slice has four bytes"));
        let root = Root::decode(bytes[4..28].try_into().expect("the slice has 24 bytes"));
        let (revision, last_main) = (read_u64(28) as i64, read_u64(68) as i64);
        if revision != last_main {
            return Err(MetaError::RevisionMismatch(revision, last_main));
        }
        Ok(CheckpointMeta {
            root: root.ok_or(MetaError::InvalidRoot)?,
            state: StoreState { revision: Revision(revision), compacted: Revision(read_u64(36) as i64) },
            applied: EntryId { index: read_u64(44), term: read_u64(52) },
            mark: HistoryMark {
                last_seq: read_u64(60),
                last_main,
                segment: read_u64(76),
                offset: read_u64(84),
                written: read_u32(92),
                records: read_u32(96),
            },
        })
    }
}

/// A Raft configuration, with the index of the change that produced it. It is stored in both the WAL and the
/// index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IndexedConfState {
    /// The voters and learners.
    pub conf_state: ConfState,
    /// The index of the newest configuration change that `conf_state` includes. Replay does not pass the
    /// changes up to it to Raft again.
    pub index: u64,
}

/// The format number of an encoded [`IndexedConfState`].
const CONF_FORMAT: u8 = 0x80;

impl IndexedConfState {
    /// Encodes the voter count (3 bytes), the format (1 byte, 0x80), the index (8 bytes), and the IDs of the
    /// voters and then the learners (8 bytes each), all little endian.
    pub fn encode(&self) -> Bytes {
        let IndexedConfState { conf_state, index } = self;
        let mut out = BytesMut::new();
        out.put_uint_le(conf_state.voters.len() as u64, 3);
        out.put_u8(CONF_FORMAT);
        out.put_u64_le(*index);
        for member in conf_state.members() {
            out.put_u64_le(member.0);
        }
        out.freeze()
    }

    /// Decodes the output of [`IndexedConfState::encode`]. Returns `None` if the bytes are malformed or have
    /// another format.
    pub fn decode(bytes: &[u8]) -> Option<IndexedConfState> {
        let (&[low, middle, high, CONF_FORMAT], numbers) = bytes.split_first_chunk()? else { return None };
        let voters = u32::from_le_bytes([low, middle, high, 0]) as usize;
        let (numbers, remainder) = numbers.as_chunks::<8>();
        let mut numbers = numbers.iter().map(|number| u64::from_le_bytes(*number));
        let index = numbers.next()?;
        let ids: Vec<MemberId> = numbers.map(MemberId).collect();
        if !remainder.is_empty() || voters > ids.len() {
            return None;
        }
        let conf_state = ConfState { voters: ids[..voters].to_vec(), learners: ids[voters..].to_vec() };
        conf_state.is_well_formed().then_some(IndexedConfState { conf_state, index })
    }
}

#[cfg(test)]
mod tests {
    use storage::pager::page::PageNo;

    use super::*;

    #[test]
    fn checkpoint_meta_round_trips_and_invalid_encodings_are_rejected() {
        let meta = CheckpointMeta {
            root: Root { page: PageNo(7), height: 2, live: 3, entries: 4 },
            state: StoreState { revision: Revision(9), compacted: Revision(-1) },
            applied: EntryId { index: 11, term: 2 },
            mark: HistoryMark {
                last_seq: 8,
                last_main: 9,
                segment: 1,
                offset: 4096,
                written: 8192,
                records: 5,
            },
        };
        let mut bytes = meta.encode();
        assert_eq!(CheckpointMeta::decode(&bytes), Ok(meta));
        bytes[0] = 99;
        assert!(CheckpointMeta::decode(&bytes).unwrap_err().to_string().contains("format 99"));
        assert!(CheckpointMeta::decode(&[]).is_err());
        let mismatched = CheckpointMeta { mark: HistoryMark { last_main: 8, ..meta.mark }, ..meta };
        assert!(CheckpointMeta::decode(&mismatched.encode()).unwrap_err().to_string().contains("revision 9"));
    }

    #[test]
    fn configuration_encoding_is_stable_and_other_formats_are_rejected() {
        let conf_state = ConfState::new([MemberId(3), MemberId(1)], [MemberId(2)]);
        let members = IndexedConfState { conf_state, index: 17 };
        let bytes = members.encode();
        let ids = [1, 3, 2].map(u64::to_le_bytes).concat();
        assert_eq!(bytes, [&[2, 0, 0, 0x80][..], &17u64.to_le_bytes(), &ids].concat());
        assert_eq!(IndexedConfState::decode(&bytes), Some(members));
        assert_eq!(IndexedConfState::decode(&bytes[..bytes.len() - 1]), None);
        assert_eq!(IndexedConfState::decode(&bytes[..4]), None);
        assert_eq!(IndexedConfState::decode(&[&[9], &bytes[1..]].concat()), None);
        // Format 0 has no index.
        assert_eq!(IndexedConfState::decode(&[&[2, 0, 0, 0][..], &ids].concat()), None);
    }
}
