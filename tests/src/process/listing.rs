//! A long answer to a Range, read as it comes: never more than a piece of it is in memory.
//!
//! A client that gathers tens of megabytes first times its own page faults, and makes the threads beside it wait for them.

use prost::Message;

use crate::harness::client::Client;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::mvccpb::KeyValue;
use crate::harness::wire::Request;

use super::{Failure, ensure};

/// Gives each pair of a range without a limit to `take`, with a `pause` before each piece. Returns the revision, if there
/// were as many pairs as the answer counts.
pub fn read(
    client: &mut Client,
    request: &pb::RangeRequest,
    pause: impl Fn(),
    mut take: impl FnMut(KeyValue) -> Result<(), Failure>,
) -> Result<i64, Failure> {
    let stream = client.conn().start(&Request::grpc("/etcdserverpb.KV/Range", &request.encode_to_vec()))?;
    let (mut unread, mut begun) = (Vec::new(), false);
    let (mut revision, mut taken, mut count) = (0, 0, 0);
    while let Some(bytes) = client.conn().take_body(stream)? {
        pause();
        unread.extend_from_slice(&bytes);
        let mut rest = &unread[..];
        if !begun && rest.len() >= 5 {
            (begun, rest) = (true, &rest[5..]);
        }
        while begun && let Some((field, len)) = Field::take(rest)? {
            match field {
                Field::Header(bytes) => revision = pb::ResponseHeader::decode(bytes)?.revision,
                Field::Pair(bytes) => {
                    take(KeyValue::decode(bytes)?)?;
                    taken += 1;
                }
                Field::Count(number) => count = number,
            }
            rest = &rest[len..];
        }
        unread.drain(..unread.len() - rest.len());
    }
    ensure(unread.is_empty(), || format!("{} bytes behind the last field", unread.len()))?;
    let answer = client.conn().finish(stream)?;
    let status = answer.status();
    ensure(status.as_ref().is_some_and(|status| status.code == 0), || {
        format!("{status:?}, {:?}", answer.end)
    })?;
    ensure(count == taken, || format!("{taken} of {count} objects"))?;
    Ok(revision)
}

/// A field of a `RangeResponse`.
enum Field<'a> {
    Header(&'a [u8]),
    Pair(&'a [u8]),
    Count(i64),
}

impl Field<'_> {
    /// The field in front with its length, if all of it is there.
    fn take(bytes: &[u8]) -> Result<Option<(Field<'_>, usize)>, Failure> {
        let Some((tag, at)) = varint(bytes) else { return Ok(None) };
        let Some((number, len)) = varint(&bytes[at..]) else { return Ok(None) };
        let at = at + len;
        let content = bytes.get(at..).and_then(|rest| rest.get(..number as usize));
        Ok(match (tag, content) {
            (0x0a | 0x12, None) => None,
            (0x0a, Some(content)) => Some((Field::Header(content), at + content.len())),
            (0x12, Some(content)) => Some((Field::Pair(content), at + content.len())),
            (0x20, _) => Some((Field::Count(number as i64), at)),
            (tag, _) => return Err(Failure::Wrong(format!("tag {tag} in a list"))),
        })
    }
}

/// The number in front with its length, if all of it is there.
fn varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut number = 0;
    for (at, byte) in bytes.iter().take(10).enumerate() {
        number |= u64::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return Some((number, at + 1));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_taken_when_all_of_them_is_there() {
        let answer = pb::RangeResponse {
            header: Some(pb::ResponseHeader { revision: 7, ..Default::default() }),
            kvs: vec![KeyValue { key: "k".into(), mod_revision: 5, ..Default::default() }],
            more: false,
            count: 1,
        };
        let bytes = answer.encode_to_vec();
        let mut at = 0;
        let mut seen = Vec::new();
        for end in 0..=bytes.len() {
            while let Ok(Some((field, len))) = Field::take(&bytes[at..end]) {
                seen.push(match field {
                    Field::Header(header) => pb::ResponseHeader::decode(header).unwrap().revision,
                    Field::Pair(pair) => KeyValue::decode(pair).unwrap().mod_revision,
                    Field::Count(count) => count,
                });
                at += len;
            }
        }
        assert_eq!((seen, at), (vec![7, 5, 1], bytes.len()));
    }
}
