//! Encodes and decodes `mvccpb.KeyValue`, the only protobuf message that the store writes itself.
//!
//! All other protobuf handling is in `net` and `service`. This message is here because etcd hashes and exports
//! the stored bytes, which makes the encoding part of the data format. The encoding must be canonical: fields
//! in ascending order, zero and empty fields omitted, and varints in their shortest form.

/// Returns the length of `value` as a varint, from 1 to 10 bytes.
pub fn varint_len(value: u64) -> usize {
    // For 1 to 64 bits, this equals a division by 7 that rounds up.
    ((value | 1).ilog2() as usize * 9 + 73) / 64
}

/// Appends `value` to `out` as a varint.
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Returns the encoded length of an integer field with a one-byte tag. A value of 0 is omitted and has length
/// 0.
pub fn int_field_len(value: i64) -> usize {
    if value == 0 { 0 } else { 1 + varint_len(value as u64) }
}

/// Appends an integer field, unless `value` is 0. `field` must be between 1 and 15.
pub fn put_int_field(out: &mut Vec<u8>, field: u8, value: i64) {
    if value != 0 {
        out.push(field << 3);
        put_varint(out, value as u64);
    }
}

/// Returns the encoded length of a bytes field with `len` bytes and a one-byte tag. An empty field is omitted
/// and has length 0.
pub fn bytes_field_len(len: usize) -> usize {
    if len == 0 { 0 } else { message_field_len(len) }
}

/// Returns the encoded length of a message field with `len` bytes and a one-byte tag. An empty message is
/// still encoded.
pub fn message_field_len(len: usize) -> usize {
    1 + varint_len(len as u64) + len
}

/// Appends a bytes field, unless `bytes` is empty. `field` must be between 1 and 15.
pub fn put_bytes_field(out: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        out.push(field << 3 | 2);
        put_varint(out, bytes.len() as u64);
        out.extend_from_slice(bytes);
    }
}

/// A decoded `mvccpb.KeyValue` that borrows its key and value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyValue<'a> {
    /// The key (field 1).
    pub key: &'a [u8],
    /// The revision at which the key was created (field 2).
    pub create_revision: i64,
    /// The revision at which this version was written (field 3).
    pub mod_revision: i64,
    /// The version number, which is 1 when the key is created and 0 in a tombstone (field 4).
    pub version: i64,
    /// The value (field 5).
    pub value: &'a [u8],
    /// The ID of the attached lease, or 0 (field 6).
    pub lease: i64,
}

impl<'a> KeyValue<'a> {
    /// Decodes a canonically encoded message. Returns `None` for any other input, even if it is valid
    /// protobuf.
    pub fn parse(mut bytes: &'a [u8]) -> Option<KeyValue<'a>> {
        let mut kv = KeyValue::default();
        let mut last = 0;
        while let Some((&tag, rest)) = bytes.split_first() {
            let field = tag >> 3;
            if field <= last {
                return None;
            }
            last = field;
            let (number, rest) = read_varint(rest)?;
            bytes = match (field, tag & 7) {
                (1 | 5, 2) => {
                    let len = usize::try_from(number).ok()?;
                    if len == 0 || len > rest.len() {
                        return None;
                    }
                    let (content, rest) = rest.split_at(len);
                    *(if field == 1 { &mut kv.key } else { &mut kv.value }) = content;
                    rest
                }
                (2, 0) => set_nonzero(&mut kv.create_revision, number, rest)?,
                (3, 0) => set_nonzero(&mut kv.mod_revision, number, rest)?,
                (4, 0) => set_nonzero(&mut kv.version, number, rest)?,
                (6, 0) => set_nonzero(&mut kv.lease, number, rest)?,
                _ => return None,
            };
        }
        Some(kv)
    }
}

/// Returns the key of an encoded `KeyValue` without decoding the rest. Keys are never empty, so the key is
/// always the first field.
pub fn key_of(bytes: &[u8]) -> Option<&[u8]> {
    let (len, rest) = read_varint(bytes.strip_prefix(&[1 << 3 | 2])?)?;
    rest.get(..usize::try_from(len).ok()?)
}

/// Stores a decoded integer in `field` and returns `rest`. Returns `None` for 0, which the canonical form
/// omits.
fn set_nonzero<'a>(field: &mut i64, number: u64, rest: &'a [u8]) -> Option<&'a [u8]> {
    *field = number as i64;
    (number != 0).then_some(rest)
}

/// Decodes the varint at the start of `bytes`, and returns it with the remaining bytes.
///
/// Returns `None` if the varint is truncated, exceeds 64 bits, or is not in its shortest form.
#[inline]
pub fn read_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0u64;
    for i in 0..10 {
        let byte = *bytes.get(i)?;
        if i == 9 && byte > 1 {
            return None;
        }
        value |= u64::from(byte & 0x7f) << (7 * i);
        if byte < 0x80 {
            // In the shortest form, only a one-byte varint can end with a zero byte.
            return (byte != 0 || i == 0).then_some((value, &bytes[i + 1..]));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip_with_the_predicted_length() {
        for value in [0, 1, 127, 128, 300, 16383, 16384, u64::from(u32::MAX), 1 << 62, u64::MAX] {
            let mut out = Vec::new();
            put_varint(&mut out, value);
            assert_eq!(out.len(), varint_len(value), "{value}");
            assert_eq!(read_varint(&out), Some((value, &[][..])), "{value}");
        }
    }

    #[test]
    fn non_canonical_encodings_are_rejected() {
        let check = |bytes: &[u8]| assert_eq!(KeyValue::parse(bytes), None, "{bytes:?}");
        check(&[0x0a, 0]); // an empty key must be omitted
        check(&[0x10, 0]); // a zero must be omitted
        check(&[0x18, 1, 0x10, 1]); // out of order
        check(&[0x10, 0x80, 0x00]); // padded varint
        check(&[0x0a, 5, b'a']); // truncated
        check(&[0x3a, 1, b'a']); // unknown field
        assert_eq!(KeyValue::parse(&[]), Some(KeyValue::default()));
    }
}
