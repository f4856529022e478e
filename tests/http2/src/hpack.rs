//! Encodes and decodes header blocks (RFC 7541). The encoders never use Huffman coding.

use std::{fmt, io, mem};

use fluke_hpack::encoder::encode_integer_into;

use crate::frame::{self, flag};
use crate::grpc::frame_message;
use crate::invalid;

/// The names and values of a header block, in order.
pub type Fields = Vec<(String, String)>;

/// Encodes `fields` as literals without indexing (§6.2.2), so that they appear on the wire exactly as given.
pub fn literals(fields: &[(String, String)]) -> Vec<u8> {
    let mut block = Vec::new();
    fields.iter().for_each(|(name, value)| put(&mut block, &[0], &[name, value]));
    block
}

/// Appends the bytes that select a field's representation, and then `strings` with their lengths.
fn put(block: &mut Vec<u8>, start: &[u8], strings: &[&str]) {
    block.extend_from_slice(start);
    for text in strings {
        encode_integer_into(text.len(), 7, 0, block).expect("writing to a Vec cannot fail");
        block.extend_from_slice(text.as_bytes());
    }
}

/// Encodes the gRPC calls of one connection, using the static and the dynamic table for the usual headers.
#[derive(Debug, Default)]
pub struct Encoder {
    /// Whether the server's dynamic table holds gRPC's content type, which is the only entry that it gets.
    has_content_type: bool,
}

impl Encoder {
    /// Returns the header block of a call of the method at `path`. `extra_headers` replace or extend the
    /// usual ones.
    pub fn block(&mut self, path: &str, extra_headers: &[(&str, &str)]) -> Vec<u8> {
        let mut fields = vec![(":method", "POST"), (":scheme", "http"), (":path", path)];
        fields.extend([("te", "trailers"), ("content-type", "application/grpc")]);
        fields.retain(|(name, _)| extra_headers.iter().all(|(extra, _)| extra != name));
        fields.extend(extra_headers);
        fields.sort_by_key(|(name, _)| !name.starts_with(':'));
        let mut block = Vec::with_capacity(128);
        for (name, value) in fields {
            match (name, value) {
                (":method", "POST") => block.push(0x83),
                (":scheme", "http") => block.push(0x86),
                (":authority", _) => put(&mut block, &[0x01], &[value]),
                (":path", _) => put(&mut block, &[0x04], &[value]),
                ("content-type", "application/grpc") => {
                    if mem::replace(&mut self.has_content_type, true) {
                        block.push(0xbe)
                    } else {
                        put(&mut block, &[0x5f], &[value])
                    }
                }
                ("content-type", _) => put(&mut block, &[0x0f, 0x10], &[value]),
                _ => put(&mut block, &[0], &[name, value]),
            }
        }
        block
    }

    /// Returns the frames of a complete call that has one request message.
    pub fn call(
        &mut self,
        stream: u32,
        path: &str,
        extra_headers: &[(&str, &str)],
        message: &[u8],
    ) -> Vec<u8> {
        let headers = frame::headers(stream, &self.block(path, extra_headers), 0);
        [headers, frame::data(stream, &frame_message(message, false), flag::END_STREAM)].concat()
    }
}

/// Decodes the header blocks that the server sends on one connection.
pub struct Decoder(fluke_hpack::Decoder<'static>);

impl Default for Decoder {
    fn default() -> Decoder {
        let mut decoder = fluke_hpack::Decoder::new();
        // No test raises SETTINGS_HEADER_TABLE_SIZE above its default.
        decoder.set_max_allowed_table_size(4096);
        Decoder(decoder)
    }
}

impl fmt::Debug for Decoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decoder").finish_non_exhaustive()
    }
}

impl Decoder {
    /// Decodes the next header block.
    ///
    /// # Errors
    ///
    /// Returns `InvalidData` if the block is malformed.
    pub fn decode(&mut self, block: &[u8]) -> io::Result<Fields> {
        let (mut fields, text) = (Vec::new(), |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned());
        let result = self.0.decode_with_cb(block, |name, value| fields.push((text(&name), text(&value))));
        result.map_err(|error| invalid(format!("HPACK: {error:?}")))?;
        if has_late_size_update(block) {
            return Err(invalid("HPACK: a dynamic table size update follows a field".to_owned()));
        }
        Ok(fields)
    }
}

/// Returns whether the well-formed `block` changes the size of the dynamic table after its first field. §4.2
/// forbids that, but the decoder accepts it.
fn has_late_size_update(mut block: &[u8]) -> bool {
    let mut has_field = false;
    while let Some(&first) = block.first() {
        let (prefix_bits, is_field) = match first {
            0x80.. => (7, true),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        if has_field && !is_field {
            return true;
        }
        has_field |= is_field;
        let index = take_integer(&mut block, prefix_bits);
        if is_field && first < 0x80 {
            for _ in 0..1 + usize::from(index == 0) {
                let length = take_integer(&mut block, 7);
                block = &block[length..];
            }
        }
    }
    false
}

/// Removes a well-formed integer (§5.1) from the start of `block`.
fn take_integer(block: &mut &[u8], prefix_bits: u32) -> usize {
    let mut next = || usize::from(*block.split_off_first().expect("the block is well-formed"));
    let prefix_max = (1 << prefix_bits) - 1;
    let mut value = next() & prefix_max;
    let (mut continues, mut shift) = (value == prefix_max, 0);
    while continues {
        let byte = next();
        value += (byte & 0x7f) << shift;
        continues = byte >= 0x80;
        shift += 7;
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_update_is_accepted_only_before_the_first_field() {
        let (update, field) = (&[0x3f, 0x01][..], &literals(&[("a".to_owned(), " ".repeat(300))])[..]);
        assert!(Decoder::default().decode(&[update, update, field, field].concat()).is_ok());
        assert!(Decoder::default().decode(&[field, update, field].concat()).is_err());
    }

    #[test]
    fn literals_round_trip() {
        for len in [0, 1, 126, 127, 128, 254, 255, 300, 20_000] {
            let fields = vec![("x-long".to_owned(), "v".repeat(len)), (":path".to_owned(), "/".to_owned())];
            assert_eq!(Decoder::default().decode(&literals(&fields)).unwrap(), fields);
        }
    }
}
