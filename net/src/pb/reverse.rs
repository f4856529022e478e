//! Writes a protobuf message from back to front, so that the length of each nested message is known by the
//! time its prefix is written.
//!
//! This takes a single pass at any nesting depth. Bytes that are not available yet, such as stored key-value
//! records, are represented by gaps of known length that the caller fills when it sends the message.

use super::wire::{VARINT_LEN_MAX, len_tag, varint_tag, write_varint};

/// A protobuf message that is built by prepending fields.
#[derive(Debug, Default)]
pub struct ReverseWriter {
    /// The bytes written so far, in reverse order.
    reversed: Vec<u8>,
    /// The total length of all gaps.
    gaps_len: u64,
}

/// A position in a [`ReverseWriter`], measured in bytes from the end of the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark(u64);

impl ReverseWriter {
    /// Returns the length of the message so far, in bytes, including gaps.
    pub fn encoded_len(&self) -> u64 {
        self.reversed.len() as u64 + self.gaps_len
    }

    /// Returns the current position. Call this before writing the fields of a nested message, and pass the
    /// result to [`Self::close`] afterwards.
    pub fn mark(&self) -> Mark {
        Mark(self.encoded_len())
    }

    /// Prepends raw bytes.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.reversed.extend(bytes.iter().rev());
    }

    /// Prepends a varint field. As in proto3, a value of 0 is omitted.
    pub fn varint_field(&mut self, number: u32, value: u64) {
        if value != 0 {
            self.varint(value);
            self.varint(u64::from(varint_tag(number)));
        }
    }

    /// Prepends the tag and length that turn everything written since `end` into a nested message in field
    /// `number`.
    pub fn close(&mut self, number: u32, end: Mark) {
        self.varint(self.encoded_len() - end.0);
        self.varint(u64::from(len_tag(number)));
    }

    /// Prepends a gap of `len` bytes. Returns its position, as the number of bytes that follow it in the
    /// result of [`Self::finish`].
    pub fn gap(&mut self, len: u64) -> usize {
        self.gaps_len += len;
        self.reversed.len()
    }

    /// Returns the message in forward order, without the gaps.
    pub fn finish(self) -> Vec<u8> {
        let mut bytes = self.reversed;
        bytes.reverse();
        bytes
    }

    fn varint(&mut self, value: u64) {
        let mut forward = [0; VARINT_LEN_MAX];
        let len = write_varint(&mut forward, value);
        self.bytes(&forward[..len]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_message_lengths_include_gaps() {
        let mut writer = ReverseWriter::default();
        writer.varint_field(4, 300);
        writer.varint_field(3, 0);
        let end = writer.mark();
        writer.bytes(b"xyz");
        let bytes_after_gap = writer.gap(200);
        writer.close(2, end);
        assert_eq!(bytes_after_gap, 6);
        assert_eq!(writer.encoded_len(), 3 + 3 + 200 + 3);
        assert_eq!(writer.finish(), b"\x12\xcb\x01xyz\x20\xac\x02");
    }
}
