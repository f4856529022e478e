//! The frame that carries one peer message.
//!
//! ```text
//!  offset  size
//!       0     4  length of the table
//!       4     4  length of the data
//!       8     4  CRC-32C of the table and the data
//!      12     4  CRC-32C of the preceding 12 bytes
//!      16     -  the table: an `Envelope` of envelope.fbs
//!       -     -  the data: the message's payloads, concatenated; the table gives their lengths
//! ```
//! All integers are little-endian. A frame with neither a table nor data is a keepalive.
//!
//! TCP's 16-bit checksum misses about one in tens of thousands of corrupt segments, and a follower writes the
//! entries that it receives to its WAL under a new checksum. Without an end-to-end checksum, corruption in
//! transit would make the members diverge permanently. The header has its own checksum so that the receiver
//! does not wait for data that a corrupt length announces.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use engine::crc;
use raft::Entry;

use super::{Malformed, SendBuffer};

/// Length of the frame header, in bytes.
const HEAD_LEN: usize = 16;

/// The keepalive, which is an empty frame.
pub const KEEPALIVE: [u8; HEAD_LEN] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x5d, 0xb5, 0x60, 0x2b];

/// Maximum length of a frame, in bytes.
///
/// A single entry is at most 64 MiB, the memory limit of a client connection. The frame limit is higher
/// because a follower forwards all proposals of one event-loop iteration in one message.
pub const FRAME_LEN_MAX: usize = 256 << 20;

/// Maximum buffer space reserved at a time for an incomplete frame, so that a false length cannot make the
/// receiver allocate much memory.
const RESERVED_LEN_MAX: usize = 4 << 20;

/// The space that is reserved behind an incomplete frame. The read that completes the frame often includes the start of
/// the next ones, and the whole frame would be moved if they did not fit.
const FOLLOWING_LEN: usize = 64 << 10;

/// The payloads that form the data section of a frame.
pub(crate) enum Data<'a> {
    /// The data of each log entry.
    Entries(&'a [Entry]),
    /// The data of each proposal. An empty slice stands for a message without a data section.
    Many(&'a [Bytes]),
    /// An encoded configuration change or snapshot chunk.
    One(Bytes),
}

impl Data<'_> {
    fn each(&self, mut visit: impl FnMut(&Bytes)) {
        match self {
            Self::Entries(entries) => entries.iter().for_each(|entry| visit(&entry.data)),
            Self::Many(all) => all.iter().for_each(visit),
            Self::One(one) => visit(one),
        }
    }

    fn len(&self) -> usize {
        let mut len = 0;
        self.each(|bytes| len += bytes.len());
        len
    }

    /// Returns the CRC-32C of the concatenated payloads.
    pub(crate) fn checksum(&self) -> u32 {
        let mut crc = 0;
        self.each(|bytes| crc = crc32c::crc32c_append(crc, bytes));
        crc
    }
}

/// Appends one frame to `out`. `data_crc` must be the [checksum](Data::checksum) of `data`. Returns `false` and appends
/// nothing if the frame would exceed [`FRAME_LEN_MAX`].
pub(crate) fn write(table: &[u8], data: &Data<'_>, data_crc: u32, out: &mut SendBuffer) -> bool {
    let data_len = data.len();
    if HEAD_LEN + table.len() + data_len > FRAME_LEN_MAX {
        return false;
    }
    let mut head = [0; HEAD_LEN];
    let mut fields = &mut head[..];
    fields.put_u32_le(table.len() as u32);
    fields.put_u32_le(data_len as u32);
    fields.put_u32_le(crc::combine(crc32c::crc32c(table), data_crc, data_len as u32));
    let head_crc = crc32c::crc32c(&head[..12]);
    head[12..].copy_from_slice(&head_crc.to_le_bytes());
    out.extend(&head);
    out.extend(table);
    data.each(|bytes| out.push(bytes));
    true
}

/// Consumes one frame from the front of `input` and returns its table and data section, or `None` if it is
/// incomplete. Keepalives before it are consumed too.
///
/// # Errors
///
/// Returns [`Malformed::Checksum`] if either checksum is wrong, and [`Malformed::TooLong`] if the frame
/// exceeds [`FRAME_LEN_MAX`].
pub(crate) fn read(input: &mut BytesMut) -> Result<Option<(Bytes, Bytes)>, Malformed> {
    while input.starts_with(&KEEPALIVE) {
        input.advance(HEAD_LEN);
    }
    let Some(head) = input.first_chunk::<HEAD_LEN>() else { return Ok(None) };
    let word = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let (table_len, data_len, crc) = (word(0), word(4), word(8));
    if word(12) != crc32c::crc32c(&head[..12]) {
        return Err(Malformed::Checksum);
    }
    let len = HEAD_LEN as u64 + u64::from(table_len) + u64::from(data_len);
    if len > FRAME_LEN_MAX as u64 {
        return Err(Malformed::TooLong { len });
    }
    let missing = (len as usize).saturating_sub(input.len());
    if missing > 0 {
        if input.capacity() < len as usize {
            input.reserve((missing + FOLLOWING_LEN).min(RESERVED_LEN_MAX));
        }
        return Ok(None);
    }
    let mut frame = input.split_to(len as usize).freeze();
    frame.advance(HEAD_LEN);
    if crc32c::crc32c(&frame) != crc {
        return Err(Malformed::Checksum);
    }
    let table = frame.split_to(table_len as usize);
    Ok(Some((table, frame)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keepalive_is_an_empty_frame_and_is_skipped() {
        let encode = |table: &[u8]| {
            let mut out = SendBuffer::default();
            assert!(write(table, &Data::Many(&[]), 0, &mut out));
            out.into_chunks().concat()
        };
        assert_eq!(encode(b""), KEEPALIVE);
        let bytes = [&b""[..], b"", b"table", b""].map(encode).concat();
        for piece_len in 1..=bytes.len() {
            let (mut input, mut tables) = (BytesMut::new(), Vec::new());
            for piece in bytes.chunks(piece_len) {
                input.extend_from_slice(piece);
                tables.extend(std::iter::from_fn(|| read(&mut input).unwrap()).map(|(table, _)| table));
            }
            assert_eq!((tables, input.len()), (vec![Bytes::from_static(b"table")], 0), "{piece_len}");
        }
    }
}
