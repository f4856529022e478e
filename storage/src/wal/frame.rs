//! Encoding and decoding of frames, the records that make up the body of a WAL block.
//!
//! Frames are stored in the order in which they were pushed. [`super::layout`] shows their bytes. A frame has
//! no checksum of its own, because the block's checksum covers it. Decoding still validates every length,
//! since a correct checksum does not rule out a bug in the writer.

use bytes::{BufMut, Bytes, BytesMut};

use super::layout::FRAME_HEADER_BYTES;
use super::{Entry, EntryId};
use crate::field::{u32_at, u64_at};

/// The payload size of a segment start frame. It holds three `u64` values: [`SegmentStart::cut`], and the
/// index and term of [`SegmentStart::recovery_target`].
pub(super) const START_PAYLOAD_BYTES: usize = 24;

mod kind {
    pub(super) const ENTRY: u8 = 1;
    pub(super) const CONF_STATE: u8 = 2;
    pub(super) const TRUNCATE: u8 = 3;
    pub(super) const SNAPSHOT_MARK: u8 = 4;
    pub(super) const START: u8 = 5;
    pub(super) const SEAL: u8 = 6;
}

/// One record in a WAL block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// A Raft entry, which directly follows the previous last entry of the Raft log.
    Entry(Entry),
    /// The current Raft configuration, which the WAL does not interpret.
    ConfState(Bytes),
    /// Discards all entries after the given one.
    Truncate(EntryId),
    /// Records that a Raft snapshot replaces the log. All earlier frames' entries are discarded, and the log
    /// continues after the given entry.
    SnapshotMark(EntryId),
    /// The first frame of a segment's head block, which is the first block in the segment's file.
    SegmentStart(SegmentStart),
    /// An empty frame, for a block that has nothing else to store. Such a block is written for its header,
    /// which records the Raft hard state and how many of the earlier blocks are durable.
    Seal,
}

/// Describes the state of the WAL at the beginning of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentStart {
    /// The block number at which the existing WAL was cut off when it was opened, for example to discard a
    /// torn write. Blocks that earlier incarnations wrote with this number or a higher one may still be on
    /// disk, but recovery ignores them. In the later segments of an incarnation, this is the number of the
    /// head block itself.
    pub cut: u64,
    /// The last entry of the Raft log at this point.
    pub last: EntryId,
    /// If the member is recovering from data loss, the highest index and term that it may have acknowledged.
    /// See [`super::recover::RecoveryStatus::Recovering`].
    pub recovery_target: Option<EntryId>,
}

/// A frame that cannot be decoded although the checksum of its block is correct.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the frame at offset {offset} {reason}")]
pub struct MalformedFrame {
    /// The offset of the frame within the block's body, in bytes.
    pub offset: usize,
    /// A description of the problem.
    pub reason: &'static str,
}

/// Returns the encoded size of an entry with `data_len` bytes of data.
pub(super) const fn entry_bytes(data_len: usize) -> usize {
    FRAME_HEADER_BYTES + data_len
}

pub(super) fn put_entry(body: &mut BytesMut, entry: &Entry) {
    let id = EntryId { index: entry.index, term: entry.term };
    put_frame_header(body, kind::ENTRY, entry.kind, entry.data.len(), id);
    body.extend_from_slice(&entry.data);
}

pub(super) fn put_conf_state(body: &mut BytesMut, conf_state: &[u8]) {
    put_frame_header(body, kind::CONF_STATE, 0, conf_state.len(), EntryId::default());
    body.extend_from_slice(conf_state);
}

pub(super) fn put_truncate(body: &mut BytesMut, keep: EntryId) {
    put_frame_header(body, kind::TRUNCATE, 0, 0, keep);
}

pub(super) fn put_snapshot_mark(body: &mut BytesMut, mark: EntryId) {
    put_frame_header(body, kind::SNAPSHOT_MARK, 0, 0, mark);
}

pub(super) fn put_segment_start(body: &mut BytesMut, start: &SegmentStart) {
    put_frame_header(body, kind::START, 0, START_PAYLOAD_BYTES, start.last);
    let recovery_target = start.recovery_target.unwrap_or_default();
    body.put_u64_le(start.cut);
    body.put_u64_le(recovery_target.index);
    body.put_u64_le(recovery_target.term);
}

pub(super) fn put_seal(body: &mut BytesMut) {
    put_frame_header(body, kind::SEAL, 0, 0, EntryId::default());
}

fn put_frame_header(body: &mut BytesMut, kind: u8, entry_kind: u8, len: usize, id: EntryId) {
    let mut header = [0; FRAME_HEADER_BYTES];
    header[0] = kind;
    header[1] = entry_kind;
    header[4..8].copy_from_slice(&u32::try_from(len).expect("a frame is smaller than 4 GiB").to_le_bytes());
    header[8..16].copy_from_slice(&id.index.to_le_bytes());
    header[16..24].copy_from_slice(&id.term.to_le_bytes());
    body.extend_from_slice(&header);
}

/// Decodes the body of a block. The payloads of the frames share the memory of `body`.
///
/// # Errors
///
/// Returns [`MalformedFrame`] if a frame is truncated, has an unknown kind, or has the wrong length for its
/// kind.
pub fn decode(body: &Bytes) -> Result<Vec<Frame>, MalformedFrame> {
    let mut frames = Vec::new();
    let mut at = 0;
    while at < body.len() {
        let malformed = |reason| MalformedFrame { offset: at, reason };
        let header = body.get(at..at + FRAME_HEADER_BYTES).ok_or(malformed("has a truncated header"))?;
        let len = u32_at(header, 4) as usize;
        let id = EntryId { index: u64_at(header, 8), term: u64_at(header, 16) };
        let payload_at = at + FRAME_HEADER_BYTES;
        if len > body.len() - payload_at {
            return Err(malformed("extends past the end of its block"));
        }
        let payload = body.slice(payload_at..payload_at + len);
        frames.push(
            frame(header[0], header[1], id, payload)
                .ok_or(malformed("has an unknown kind or a wrong length"))?,
        );
        at = payload_at + len;
    }
    Ok(frames)
}

fn frame(kind: u8, entry_kind: u8, id: EntryId, payload: Bytes) -> Option<Frame> {
    match (kind, payload.len()) {
        (kind::ENTRY, _) => {
            Some(Frame::Entry(Entry { term: id.term, index: id.index, kind: entry_kind, data: payload }))
        }
        (kind::CONF_STATE, _) => Some(Frame::ConfState(payload)),
        (kind::TRUNCATE, 0) => Some(Frame::Truncate(id)),
        (kind::SNAPSHOT_MARK, 0) => Some(Frame::SnapshotMark(id)),
        (kind::START, START_PAYLOAD_BYTES) => {
            let recovery_target = EntryId { index: u64_at(&payload, 8), term: u64_at(&payload, 16) };
            let recovery_target = (recovery_target != EntryId::default()).then_some(recovery_target);
            Some(Frame::SegmentStart(SegmentStart { cut: u64_at(&payload, 0), last: id, recovery_target }))
        }
        (kind::SEAL, 0) => Some(Frame::Seal),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn put(body: &mut BytesMut, frame: &Frame) {
        match frame {
            Frame::Entry(entry) => put_entry(body, entry),
            Frame::ConfState(conf_state) => put_conf_state(body, conf_state),
            Frame::Truncate(keep) => put_truncate(body, *keep),
            Frame::SnapshotMark(mark) => put_snapshot_mark(body, *mark),
            Frame::SegmentStart(start) => put_segment_start(body, start),
            Frame::Seal => put_seal(body),
        }
    }

    fn any_frame() -> impl Strategy<Value = Frame> {
        let id = (1u64.., any::<u64>()).prop_map(|(index, term)| EntryId { index, term });
        let data = || proptest::collection::vec(any::<u8>(), 0..600).prop_map(Bytes::from);
        prop_oneof![
            (id.clone(), any::<u8>(), data()).prop_map(|(id, kind, data)| Frame::Entry(Entry {
                term: id.term,
                index: id.index,
                kind,
                data
            })),
            data().prop_map(Frame::ConfState),
            id.clone().prop_map(Frame::Truncate),
            id.clone().prop_map(Frame::SnapshotMark),
            (any::<u64>(), id.clone(), proptest::option::of(id)).prop_map(|(cut, last, recovery_target)| {
                Frame::SegmentStart(SegmentStart { cut, last, recovery_target })
            }),
            Just(Frame::Seal),
        ]
    }

    proptest! {
        #[test]
        fn frames_round_trip(frames in proptest::collection::vec(any_frame(), 0..20)) {
            let mut body = BytesMut::new();
            frames.iter().for_each(|frame| put(&mut body, frame));
            prop_assert_eq!(decode(&body.freeze()), Ok(frames));
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&Bytes::from(bytes));
        }
    }

    #[test]
    fn truncated_and_unknown_frames_are_rejected() {
        let mut body = BytesMut::new();
        put_conf_state(&mut body, b"voters");
        let whole = body.freeze();
        for (bytes, reason) in [
            (whole.slice(..20), "has a truncated header"),
            (whole.slice(..whole.len() - 1), "extends past the end of its block"),
            (Bytes::from([&[7, 0, 0, 0], &[0; 20][..]].concat()), "has an unknown kind or a wrong length"),
        ] {
            assert_eq!(decode(&bytes), Err(MalformedFrame { offset: 0, reason }));
        }
    }

    #[test]
    fn empty_body_decodes_to_no_frames() {
        assert_eq!(decode(&Bytes::new()), Ok(vec![]));
    }
}
