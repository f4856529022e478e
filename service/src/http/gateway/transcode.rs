//! Writes an encoded protobuf message as JSON, without decoding it into a tree first.
//!
//! A decoded tree takes up to fifty times the memory of a response with many small keys. This module needs
//! only the output. It follows the proto3 JSON mapping for the field types that the gateway's responses have,
//! and its tests compare it with `prost_reflect` for every such response.

use std::io::{self, Write};

use base64::prelude::BASE64_STANDARD;
use base64::write::EncoderWriter;
use net::pb::wire::Fields;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

/// The value of one field on the wire.
#[derive(Clone, Copy)]
enum WireValue<'a> {
    Number(i64),
    Bytes(&'a [u8]),
}

/// Writes `message` as a JSON object whose fields are in the order of their numbers. Bytes that are not UTF-8,
/// which the names of users and roles may contain, become U+FFFD.
///
/// # Errors
///
/// Fails if `message` is malformed, if it has a field of an unsupported type, or if `out` fails.
pub(super) fn write_message(
    descriptor: &MessageDescriptor,
    message: &[u8],
    out: &mut impl Write,
) -> io::Result<()> {
    out.write_all(b"{")?;
    let mut separator = "";
    for field in descriptor.fields() {
        let (kind, mut fields) = (field.kind(), Fields::new(message, "response"));
        let Some(first) = next_value(&mut fields, &field, &kind)? else { continue };
        let is_default = matches!(first, WireValue::Number(0) | WireValue::Bytes([]));
        let is_list = field.is_list();
        if is_default && !is_list && !field.supports_presence() {
            continue;
        }
        write_all(out, [separator, "\"", field.name(), if is_list { "\":[" } else { "\":" }])?;
        separator = ",";
        write_value(&kind, first, out)?;
        if is_list {
            while let Some(value) = next_value(&mut fields, &field, &kind)? {
                out.write_all(b",")?;
                write_value(&kind, value, out)?;
            }
            out.write_all(b"]")?;
        }
    }
    out.write_all(b"}")
}

/// Writes `pieces` in order, which takes a fraction of the time of `write!`.
fn write_all<const N: usize>(out: &mut impl Write, pieces: [&str; N]) -> io::Result<()> {
    pieces.into_iter().try_for_each(|piece| out.write_all(piece.as_bytes()))
}

/// Skips to the next occurrence of `field`, whose type is `kind`, and returns its value.
fn next_value<'a>(
    fields: &mut Fields<'a>,
    field: &FieldDescriptor,
    kind: &Kind,
) -> io::Result<Option<WireValue<'a>>> {
    let number = field.number();
    while let Some(tag) = fields.next_tag().map_err(io::Error::other)? {
        if tag.number as u32 != number {
            fields.skip(tag).map_err(io::Error::other)?;
            continue;
        }
        let value = match kind {
            Kind::Message(_) | Kind::String | Kind::Bytes => fields.bytes(tag, "field").map(WireValue::Bytes),
            _ => fields.int64(tag, "field").map(WireValue::Number),
        };
        return value.map(Some).map_err(io::Error::other);
    }
    Ok(None)
}

fn write_value(kind: &Kind, value: WireValue<'_>, out: &mut impl Write) -> io::Result<()> {
    match (kind, value) {
        (Kind::Message(descriptor), WireValue::Bytes(message)) => write_message(descriptor, message, out),
        (Kind::String, WireValue::Bytes(text)) => {
            Ok(serde_json::to_writer(out, &String::from_utf8_lossy(text))?)
        }
        (Kind::Bytes, WireValue::Bytes(bytes)) => {
            out.write_all(b"\"")?;
            let mut encoder = EncoderWriter::new(out, &BASE64_STANDARD);
            encoder.write_all(bytes)?;
            encoder.finish()?.write_all(b"\"")
        }
        (Kind::Int64, WireValue::Number(number)) => {
            write_all(out, ["\"", itoa::Buffer::new().format(number), "\""])
        }
        (Kind::Uint64, WireValue::Number(number)) => write!(out, "\"{}\"", number as u64),
        (Kind::Uint32, WireValue::Number(number)) => write!(out, "{}", number as u32),
        (Kind::Bool, WireValue::Number(number)) => write!(out, "{}", number != 0),
        (Kind::Enum(names), WireValue::Number(number)) => match names.get_value(number as i32) {
            Some(value) => write!(out, "\"{}\"", value.name()),
            None => write!(out, "{}", number as i32),
        },
        _ => Err(io::Error::other(format!("fields of type {kind:?} cannot be written as JSON"))),
    }
}
