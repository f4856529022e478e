//! Decodes a large `Range` response incrementally, without holding all of it in memory.
//!
//! A client that first buffers tens of megabytes measures its own page faults, and makes the other threads of
//! its process wait for them. This reader avoids that.

use prost::Message;

use anyhow::{Result, bail, ensure};

use crate::harness::client::Client;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::mvccpb::KeyValue;
use crate::harness::wire::Request;

/// Sends `request`, which must have no limit, and passes each key-value pair to `take`. Returns the revision
/// in the response header.
///
/// `pause` is called before each chunk of the body is decoded, so that the caller can throttle the reader.
///
/// # Errors
///
/// Fails if the call or `take` fails, or if the number of pairs differs from the response's `count`.
pub fn read(
    client: &mut Client,
    request: &pb::RangeRequest,
    pause: impl Fn(),
    mut take: impl FnMut(KeyValue) -> Result<()>,
) -> Result<i64> {
    let stream = client.conn().start(&Request::grpc("/etcdserverpb.KV/Range", &request.encode_to_vec()))?;
    let (mut unread, mut prefix_skipped) = (Vec::new(), false);
    let (mut revision, mut received, mut count) = (0, 0, 0);
    while let Some(bytes) = client.conn().take_body(stream)? {
        pause();
        unread.extend_from_slice(&bytes);
        let mut rest = &unread[..];
        // Skip the five-byte gRPC message prefix.
        if !prefix_skipped && rest.len() >= 5 {
            prefix_skipped = true;
            rest = &rest[5..];
        }
        while prefix_skipped && let Some((field, len)) = Field::decode(rest)? {
            match field {
                Field::Header(bytes) => revision = pb::ResponseHeader::decode(bytes)?.revision,
                Field::Pair(bytes) => {
                    take(KeyValue::decode(bytes)?)?;
                    received += 1;
                }
                Field::Count(number) => count = number,
            }
            rest = &rest[len..];
        }
        unread.drain(..unread.len() - rest.len());
    }
    ensure!(unread.is_empty(), "{} trailing bytes after the last field", unread.len());
    let response = client.conn().finish(stream)?;
    let status = response.status();
    ensure!(
        status.as_ref().is_some_and(|status| status.code == 0),
        "the range failed: {status:?}, {:?}",
        response.end
    );
    ensure!(count == received, "received {received} of {count} objects");
    Ok(revision)
}

/// A top-level protobuf field of a `RangeResponse`.
enum Field<'a> {
    Header(&'a [u8]),
    Pair(&'a [u8]),
    Count(i64),
}

impl Field<'_> {
    /// Decodes the first field of `bytes` and returns it with its encoded length, or `None` if it is
    /// incomplete.
    fn decode(bytes: &[u8]) -> Result<Option<(Field<'_>, usize)>> {
        let Some((tag, offset)) = varint(bytes) else { return Ok(None) };
        let Some((number, len)) = varint(&bytes[offset..]) else { return Ok(None) };
        let offset = offset + len;
        let content = bytes.get(offset..).and_then(|rest| rest.get(..number as usize));
        Ok(match (tag, content) {
            (0x0a | 0x12, None) => None,
            (0x0a, Some(content)) => Some((Field::Header(content), offset + content.len())),
            (0x12, Some(content)) => Some((Field::Pair(content), offset + content.len())),
            (0x20, _) => Some((Field::Count(number as i64), offset)),
            (tag, _) => bail!("unexpected tag {tag} in a range response"),
        })
    }
}

/// Decodes the varint at the start of `bytes` and returns it with its length, or `None` if it is incomplete.
fn varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut number = 0;
    for (offset, byte) in bytes.iter().take(10).enumerate() {
        number |= u64::from(byte & 0x7f) << (7 * offset);
        if byte & 0x80 == 0 {
            return Some((number, offset + 1));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_is_decoded_only_when_complete() {
        let response = pb::RangeResponse {
            header: Some(pb::ResponseHeader { revision: 7, ..Default::default() }),
            kvs: vec![KeyValue { key: "k".into(), mod_revision: 5, ..Default::default() }],
            more: false,
            count: 1,
        };
        let bytes = response.encode_to_vec();
        let mut offset = 0;
        let mut seen = Vec::new();
        for end in 0..=bytes.len() {
            while let Ok(Some((field, len))) = Field::decode(&bytes[offset..end]) {
                seen.push(match field {
                    Field::Header(header) => pb::ResponseHeader::decode(header).unwrap().revision,
                    Field::Pair(pair) => KeyValue::decode(pair).unwrap().mod_revision,
                    Field::Count(count) => count,
                });
                offset += len;
            }
        }
        assert_eq!((seen, offset), (vec![7, 5, 1], bytes.len()));
    }
}
