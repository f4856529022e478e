//! The encoding of a write request as the payload of a Raft log entry, called a *command*.
//!
//! Commands are stored in the WAL and sent to other members, so the format is stable: every member and every
//! later version must decode the same bytes to the same request. The [`apply`](crate::apply) module executes
//! them.
//!
//! ```text
//!  offset  size
//!       0     1  format, 1
//!       1     1  kind
//!       2     1  principal: 0 anonymous, 1 a user, 2 the member itself
//!       3     1  reserved, 0
//!       4     8  request ID, by which the proposing member finds the waiting call
//!      12     -  only for a user: auth revision 8, name bytes
//!       -     -  body, depending on the kind
//! ```
//! All integers are little endian. A number after a field name is its size in bytes. `bytes` is a 4-byte
//! length followed by the content, and `list` is a 4-byte count followed by the items.
//!
//! | kind | body |
//! |---|---|
//! | 1 put | flags (1: prev_kv, 2: ignore_value, 4: ignore_lease), lease 8, key bytes, value |
//! | 2 delete range | flags (1: prev_kv), key range |
//! | 3 txn | list of compares, list of success ops, list of failure ops |
//! | 4 compact | flags (1: physical), revision 8 |
//! | 5 alarm | action 1, alarm 1, member 8 |
//! | 7 lease grant | lease 8, TTL in seconds 8 |
//! | 8 lease revoke | lease 8 |
//! | 9 lease checkpoint | list of (lease 8, remaining TTL in seconds 8) |
//! | 10 auth | request kind 1, argument 1, three `bytes` fields |
//!
//! The value of a standalone put extends to the end of the entry; inside a transaction it is `bytes`. A key
//! range is a tag (0 single, 1 unbounded, 2 before), the key as `bytes` and, for tag 2, the exclusive end. An
//! operation of a transaction is a tag followed by its body: 0 unset, 1 put, 2 delete range, 3 txn, 6 range.
//!
//! The decoder validates all input, because entries come from the disk and from other members. A committed
//! entry that cannot be decoded is treated as corruption and stops the process.

#![warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use bytes::BufMut;

use crate::auth::{AuthRequest, Principal};
use crate::request::{
    Alarm, AlarmAction, AlarmKind, Compact, Compare, CompareResult, CompareTarget, DeleteRange, Filter,
    KeyRange, LeaseCheckpoint, LeaseGrant, Op, Put, Range, RangeEnd, SortOrder, SortTarget, Txn, Write,
};
use crate::types::{LeaseId, MemberId};

/// Identifies a proposed request among the requests of all members and all process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// A decoded log entry. Keys and values borrow from the entry's bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command<'a> {
    /// Lets the proposing member match the result to the call that waits for it.
    pub id: RequestId,
    /// The principal that issued the request.
    pub principal: Principal<'a>,
    /// The write to apply.
    pub write: Write<'a>,
}

/// The error returned when bytes are not a command in a format that this version knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log entry is not a command in a known format")]
pub struct Undecodable;

const FORMAT: u8 = 1;
// Tags for the kind of a command and for the operations of a transaction.
const PUT: u8 = 1;
const DELETE_RANGE: u8 = 2;
const TXN: u8 = 3;
const COMPACT: u8 = 4;
const ALARM: u8 = 5;
const RANGE: u8 = 6;
const LEASE_GRANT: u8 = 7;
const LEASE_REVOKE: u8 = 8;
const LEASE_CHECKPOINT: u8 = 9;
const AUTH: u8 = 10;
const UNSET: u8 = 0;

// Tags for the principal.
const ANONYMOUS: u8 = 0;
const USER: u8 = 1;
const MEMBER: u8 = 2;

/// Maximum nesting depth of transactions that the decoder accepts. No valid request reaches it, because
/// protobuf decoding stops at 100 levels.
const DEPTH_MAX: usize = 128;

/// Maximum number of items for which the decoder reserves memory before it has read them.
const RESERVED_ITEMS_MAX: usize = 128;

/// Appends the encoded command to `out`.
///
/// # Panics
///
/// Panics if a length or count in `write` does not fit in 32 bits.
pub fn encode(out: &mut impl BufMut, id: RequestId, principal: Principal<'_>, write: &Write<'_>) {
    let kind = match write {
        Write::Put(_) => PUT,
        Write::DeleteRange(_) => DELETE_RANGE,
        Write::Txn(_) => TXN,
        Write::Compact(_) => COMPACT,
        Write::Alarm(_) => ALARM,
        Write::LeaseGrant(_) => LEASE_GRANT,
        Write::LeaseRevoke(_) => LEASE_REVOKE,
        Write::LeaseCheckpoint(_) => LEASE_CHECKPOINT,
        Write::Auth(_) => AUTH,
    };
    let principal_tag = match principal {
        Principal::Anonymous => ANONYMOUS,
        Principal::User(..) => USER,
        Principal::Member => MEMBER,
    };
    out.put_slice(&[FORMAT, kind, principal_tag, 0]);
    out.put_slice(&id.0.to_le_bytes());
    if let Principal::User(name, revision) = principal {
        out.put_slice(&revision.to_le_bytes());
        encode_bytes(out, name.as_bytes());
    }
    match write {
        Write::Put(put) => {
            encode_put_header(out, put);
            out.put_slice(put.value);
        }
        Write::DeleteRange(delete) => encode_delete(out, delete),
        Write::Txn(txn) => encode_txn(out, txn),
        Write::Compact(Compact { revision, physical }) => {
            out.put_u8(u8::from(*physical));
            out.put_slice(&revision.to_le_bytes());
        }
        Write::Alarm(Alarm { action, member, kind }) => {
            out.put_slice(&[*action as u8, *kind as u8]);
            out.put_slice(&member.0.to_le_bytes());
        }
        Write::LeaseGrant(LeaseGrant { id, ttl }) => {
            out.put_slice(&id.0.to_le_bytes());
            out.put_slice(&ttl.to_le_bytes());
        }
        Write::LeaseRevoke(id) => out.put_slice(&id.0.to_le_bytes()),
        Write::LeaseCheckpoint(checkpoints) => {
            encode_count(out, checkpoints.len());
            for LeaseCheckpoint { id, remaining } in checkpoints {
                out.put_slice(&id.0.to_le_bytes());
                out.put_slice(&remaining.to_le_bytes());
            }
        }
        Write::Auth(request) => {
            let (request_kind, fields, number) = request.to_parts();
            out.put_slice(&[request_kind, number]);
            fields.iter().for_each(|field| encode_bytes(out, field));
        }
    }
}

fn encode_bytes(out: &mut impl BufMut, bytes: &[u8]) {
    encode_count(out, bytes.len());
    out.put_slice(bytes);
}

fn encode_count(out: &mut impl BufMut, count: usize) {
    out.put_slice(&u32::try_from(count).expect("a request must be smaller than 4 GiB").to_le_bytes());
}

/// Encodes all fields of a put except the value.
fn encode_put_header(out: &mut impl BufMut, put: &Put<'_>) {
    let Put { key, value: _, lease, prev_kv, ignore_value, ignore_lease } = *put;
    out.put_u8(u8::from(prev_kv) | u8::from(ignore_value) << 1 | u8::from(ignore_lease) << 2);
    out.put_slice(&lease.0.to_le_bytes());
    encode_bytes(out, key);
}

fn encode_key_range(out: &mut impl BufMut, keys: &KeyRange<'_>) {
    let KeyRange { key, end } = *keys;
    let tag = match end {
        RangeEnd::Single => 0,
        RangeEnd::Unbounded => 1,
        RangeEnd::Before(_) => 2,
    };
    out.put_u8(tag);
    encode_bytes(out, key);
    if let RangeEnd::Before(bound) = end {
        encode_bytes(out, bound);
    }
}

fn encode_delete(out: &mut impl BufMut, delete: &DeleteRange<'_>) {
    let DeleteRange { keys, prev_kv } = delete;
    out.put_u8(u8::from(*prev_kv));
    encode_key_range(out, keys);
}

fn encode_range(out: &mut impl BufMut, range: &Range<'_>) {
    let Range { keys, limit, revision, order, target, serializable, keys_only, count_only, filter } = *range;
    out.put_u8(u8::from(serializable) | u8::from(keys_only) << 1 | u8::from(count_only) << 2);
    encode_key_range(out, &keys);
    out.put_slice(&order.number().to_le_bytes());
    out.put_slice(&target.number().to_le_bytes());
    let Filter { min_mod, max_mod, min_create, max_create } = filter;
    for number in [limit, revision, min_mod, max_mod, min_create, max_create] {
        out.put_slice(&number.to_le_bytes());
    }
}

fn encode_txn(out: &mut impl BufMut, txn: &Txn<'_>) {
    let Txn { compare: compares, success, failure } = txn;
    encode_count(out, compares.len());
    for compare in compares {
        encode_compare(out, compare);
    }
    for ops in [success, failure] {
        encode_count(out, ops.len());
        for op in ops {
            encode_op(out, op);
        }
    }
}

fn encode_op(out: &mut impl BufMut, op: &Op<'_>) {
    match op {
        Op::Unset => out.put_u8(UNSET),
        Op::Put(put) => {
            out.put_u8(PUT);
            encode_put_header(out, put);
            encode_bytes(out, put.value);
        }
        Op::DeleteRange(delete) => {
            out.put_u8(DELETE_RANGE);
            encode_delete(out, delete);
        }
        Op::Txn(txn) => {
            out.put_u8(TXN);
            encode_txn(out, txn);
        }
        Op::Range(range) => {
            out.put_u8(RANGE);
            encode_range(out, range);
        }
    }
}

fn encode_compare(out: &mut impl BufMut, compare: &Compare<'_>) {
    let Compare { keys, result, target } = compare;
    encode_key_range(out, keys);
    out.put_slice(&result.number().to_le_bytes());
    let (tag, number) = match *target {
        CompareTarget::Version(n) => (0, n),
        CompareTarget::Create(n) => (1, n),
        CompareTarget::Mod(n) => (2, n),
        CompareTarget::Value(_) => (3, 0),
        CompareTarget::Lease(n) => (4, n),
        CompareTarget::Unknown(n) => (n, 0),
    };
    out.put_slice(&tag.to_le_bytes());
    if let CompareTarget::Value(value) = target {
        encode_bytes(out, value);
    } else {
        out.put_slice(&number.to_le_bytes());
    }
}

/// Decodes the payload of a log entry.
///
/// # Errors
///
/// Returns [`Undecodable`] if the format version or a tag is unknown, a field is truncated or invalid, or
/// bytes are left over.
pub fn decode(bytes: &[u8]) -> Result<Command<'_>, Undecodable> {
    let mut reader = Reader { remaining: bytes };
    let (kind, id, principal) = reader.header()?;
    let write = match kind {
        PUT => {
            let head = reader.put_header()?;
            Write::Put(Put { value: std::mem::take(&mut reader.remaining), ..head })
        }
        DELETE_RANGE => Write::DeleteRange(reader.delete()?),
        TXN => Write::Txn(reader.txn(DEPTH_MAX)?),
        COMPACT => Write::Compact(Compact { physical: reader.flag()?, revision: reader.i64()? }),
        ALARM => Write::Alarm(reader.alarm()?),
        LEASE_GRANT => Write::LeaseGrant(LeaseGrant { id: reader.lease()?, ttl: reader.i64()? }),
        LEASE_REVOKE => Write::LeaseRevoke(reader.lease()?),
        LEASE_CHECKPOINT => Write::LeaseCheckpoint(reader.lease_checkpoints()?),
        AUTH => Write::Auth(reader.auth()?),
        _ => return Err(Undecodable),
    };
    if reader.remaining.is_empty() { Ok(Command { id, principal, write }) } else { Err(Undecodable) }
}

/// Returns the request ID of an entry without decoding or validating the rest.
///
/// # Errors
///
/// Returns [`Undecodable`] if `bytes` is shorter than the 12-byte header.
pub fn request_id(bytes: &[u8]) -> Result<RequestId, Undecodable> {
    let mut reader = Reader { remaining: bytes };
    reader.array::<4>()?;
    Ok(RequestId(reader.u64()?))
}

/// Returns the lease that an entry revokes, or `None` for all other entries.
pub fn revoked_lease(bytes: &[u8]) -> Option<LeaseId> {
    if bytes.get(1) != Some(&LEASE_REVOKE) {
        return None;
    }
    let mut reader = Reader { remaining: bytes };
    reader.header().and_then(|_| reader.lease()).ok()
}

/// Returns whether an entry asks to change users, roles or whether authentication is enabled.
pub fn changes_auth(bytes: &[u8]) -> bool {
    bytes.get(1) == Some(&AUTH)
        && decode(bytes)
            .is_ok_and(|command| matches!(command.write, Write::Auth(request) if request.is_change()))
}

/// Returns whether an entry asks to enable authentication.
pub fn enables_auth(bytes: &[u8]) -> bool {
    bytes.get(1) == Some(&AUTH)
        && decode(bytes).is_ok_and(|command| matches!(command.write, Write::Auth(AuthRequest::Enable)))
}

/// Returns the first key that a put, a delete or a transaction names, without decoding or validating the rest
/// of the entry. The result is `None` for all other entries.
pub fn first_key(bytes: &[u8]) -> Option<&[u8]> {
    let mut reader = Reader { remaining: bytes };
    let (mut kind, ..) = reader.header().ok()?;
    if kind == TXN {
        let compare_count = reader.count().ok()?;
        if compare_count > 0 {
            return Some(reader.key_range().ok()?.key);
        }
        let success_count = reader.count().ok()?;
        kind = if success_count > 0 { reader.u8().ok()? } else { UNSET };
    }
    match kind {
        PUT => Some(reader.put_header().ok()?.key),
        DELETE_RANGE => Some(reader.delete().ok()?.keys.key),
        _ => None,
    }
}

/// A cursor over the bytes of a command. Each method consumes one field.
struct Reader<'a> {
    remaining: &'a [u8],
}

impl<'a> Reader<'a> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Undecodable> {
        let (head, rest) = self.remaining.split_first_chunk::<N>().ok_or(Undecodable)?;
        self.remaining = rest;
        Ok(*head)
    }

    fn u8(&mut self) -> Result<u8, Undecodable> {
        Ok(self.array::<1>()?[0])
    }

    fn flag(&mut self) -> Result<bool, Undecodable> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Undecodable),
        }
    }

    fn i32(&mut self) -> Result<i32, Undecodable> {
        self.array().map(i32::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64, Undecodable> {
        self.array().map(u64::from_le_bytes)
    }

    fn i64(&mut self) -> Result<i64, Undecodable> {
        self.array().map(i64::from_le_bytes)
    }

    /// Reads a length or an item count. Every item takes at least one byte, so a count above the remaining
    /// length is rejected before it can cause a large allocation.
    fn count(&mut self) -> Result<usize, Undecodable> {
        let count = u32::from_le_bytes(self.array()?) as usize;
        if count <= self.remaining.len() { Ok(count) } else { Err(Undecodable) }
    }

    fn bytes(&mut self) -> Result<&'a [u8], Undecodable> {
        let len = self.count()?;
        let (content, rest) = self.remaining.split_at(len);
        self.remaining = rest;
        Ok(content)
    }

    /// Reads the fields that precede the body, and returns the kind, the request ID and the principal.
    fn header(&mut self) -> Result<(u8, RequestId, Principal<'a>), Undecodable> {
        let [format, kind, principal_tag, reserved] = self.array()?;
        let id = RequestId(self.u64()?);
        if format != FORMAT || reserved != 0 {
            return Err(Undecodable);
        }
        let principal = match principal_tag {
            ANONYMOUS => Principal::Anonymous,
            USER => {
                let revision = self.u64()?;
                Principal::User(std::str::from_utf8(self.bytes()?).map_err(|_| Undecodable)?, revision)
            }
            MEMBER => Principal::Member,
            _ => return Err(Undecodable),
        };
        Ok((kind, id, principal))
    }

    /// Reads all fields of a put except the value, which is left empty.
    fn put_header(&mut self) -> Result<Put<'a>, Undecodable> {
        let flags = self.u8()?;
        if flags > 7 {
            return Err(Undecodable);
        }
        let lease = LeaseId(self.i64()?);
        let key = self.bytes()?;
        let (prev_kv, ignore_value, ignore_lease) = (flags & 1 != 0, flags & 2 != 0, flags & 4 != 0);
        Ok(Put { key, value: &[], lease, prev_kv, ignore_value, ignore_lease })
    }

    fn key_range(&mut self) -> Result<KeyRange<'a>, Undecodable> {
        let (tag, key) = (self.u8()?, self.bytes()?);
        let end = match tag {
            0 => RangeEnd::Single,
            1 => RangeEnd::Unbounded,
            2 => RangeEnd::Before(self.bytes()?),
            _ => return Err(Undecodable),
        };
        Ok(KeyRange { key, end })
    }

    fn delete(&mut self) -> Result<DeleteRange<'a>, Undecodable> {
        Ok(DeleteRange { prev_kv: self.flag()?, keys: self.key_range()? })
    }

    fn range(&mut self) -> Result<Range<'a>, Undecodable> {
        let flags = self.u8()?;
        if flags > 7 {
            return Err(Undecodable);
        }
        let keys = self.key_range()?;
        let order = SortOrder::from_number(self.i32()?);
        let target = SortTarget::from_number(self.i32()?);
        let (limit, revision) = (self.i64()?, self.i64()?);
        let filter = Filter {
            min_mod: self.i64()?,
            max_mod: self.i64()?,
            min_create: self.i64()?,
            max_create: self.i64()?,
        };
        let (serializable, keys_only, count_only) = (flags & 1 != 0, flags & 2 != 0, flags & 4 != 0);
        Ok(Range { keys, limit, revision, order, target, serializable, keys_only, count_only, filter })
    }

    /// Reads a transaction. `depth` is the number of nesting levels that are still allowed.
    fn txn(&mut self, depth: usize) -> Result<Txn<'a>, Undecodable> {
        let depth = depth.checked_sub(1).ok_or(Undecodable)?;
        Ok(Txn {
            compare: self.list(Reader::compare)?,
            success: self.list(|reader| reader.op(depth))?,
            failure: self.list(|reader| reader.op(depth))?,
        })
    }

    /// Reads a list. A short one gets no spare capacity, because a transaction may have very many of them.
    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Result<T, Undecodable>) -> Result<Vec<T>, Undecodable> {
        let count = self.count()?;
        let mut items = Vec::with_capacity(count.min(RESERVED_ITEMS_MAX));
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn op(&mut self, depth: usize) -> Result<Op<'a>, Undecodable> {
        crate::steps::count();
        Ok(match self.u8()? {
            UNSET => Op::Unset,
            PUT => {
                let head = self.put_header()?;
                Op::Put(Put { value: self.bytes()?, ..head })
            }
            DELETE_RANGE => Op::DeleteRange(self.delete()?),
            TXN => Op::Txn(self.txn(depth)?),
            RANGE => Op::Range(self.range()?),
            _ => return Err(Undecodable),
        })
    }

    fn compare(&mut self) -> Result<Compare<'a>, Undecodable> {
        let keys = self.key_range()?;
        let result = CompareResult::from_number(self.i32()?);
        let target = match self.i32()? {
            0 => CompareTarget::Version(self.i64()?),
            1 => CompareTarget::Create(self.i64()?),
            2 => CompareTarget::Mod(self.i64()?),
            3 => CompareTarget::Value(self.bytes()?),
            4 => CompareTarget::Lease(self.i64()?),
            n => {
                self.i64()?;
                CompareTarget::Unknown(n)
            }
        };
        Ok(Compare { keys, result, target })
    }

    fn alarm(&mut self) -> Result<Alarm, Undecodable> {
        let action = match self.u8()? {
            0 => AlarmAction::Get,
            1 => AlarmAction::Activate,
            2 => AlarmAction::Deactivate,
            _ => return Err(Undecodable),
        };
        let kind = match self.u8()? {
            0 => AlarmKind::None,
            1 => AlarmKind::NoSpace,
            2 => AlarmKind::Corrupt,
            _ => return Err(Undecodable),
        };
        Ok(Alarm { action, kind, member: MemberId(self.u64()?) })
    }

    fn lease(&mut self) -> Result<LeaseId, Undecodable> {
        self.i64().map(LeaseId)
    }

    fn auth(&mut self) -> Result<AuthRequest<'a>, Undecodable> {
        let (request_kind, number) = (self.u8()?, self.u8()?);
        let fields = [self.bytes()?, self.bytes()?, self.bytes()?];
        AuthRequest::from_parts((request_kind, fields, number)).ok_or(Undecodable)
    }

    fn lease_checkpoints(&mut self) -> Result<Vec<LeaseCheckpoint>, Undecodable> {
        let count = self.count()?;
        (0..count).map(|_| Ok(LeaseCheckpoint { id: self.lease()?, remaining: self.i64()? })).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sample_writes() -> Vec<Write<'static>> {
        let range = Range {
            limit: -3,
            revision: 9,
            order: SortOrder::Unknown(7),
            target: SortTarget::Value,
            keys_only: true,
            filter: Filter { min_mod: 1, max_mod: -1, min_create: 0, max_create: i64::MAX },
            ..Range::of(KeyRange::new(b"a", b"b"))
        };
        let put = Put { key: b"k", value: b"v", lease: LeaseId(-1), prev_kv: true, ..Put::default() };
        let compare =
            |target| Compare { keys: KeyRange::new(b"c", b"\0"), result: CompareResult::Less, target };
        let nested = Txn { compare: vec![], success: vec![Op::Put(put), Op::Unset], failure: vec![] };
        vec![
            Write::Put(put),
            Write::Put(Put { value: b"", ignore_value: true, ..put }),
            Write::DeleteRange(DeleteRange { keys: KeyRange::new(b"k", b""), prev_kv: true }),
            Write::Txn(Txn {
                compare: vec![
                    compare(CompareTarget::Value(b"x")),
                    compare(CompareTarget::Unknown(9)),
                    compare(CompareTarget::Lease(4)),
                ],
                success: vec![Op::Range(range), Op::Txn(nested)],
                failure: vec![Op::DeleteRange(DeleteRange { keys: KeyRange::new(b"", b""), prev_kv: false })],
            }),
            Write::Compact(Compact { revision: -5, physical: true }),
            Write::Alarm(Alarm {
                action: AlarmAction::Deactivate,
                kind: AlarmKind::NoSpace,
                member: MemberId(u64::MAX),
            }),
            Write::LeaseGrant(LeaseGrant { id: LeaseId(i64::MIN), ttl: 9_000_000_001 }),
            Write::LeaseRevoke(LeaseId(7)),
            Write::LeaseCheckpoint(vec![]),
            Write::LeaseCheckpoint(vec![
                LeaseCheckpoint { id: LeaseId(7), remaining: 600 },
                LeaseCheckpoint { id: LeaseId(-7), remaining: 0 },
            ]),
            Write::Auth(AuthRequest::UserAdd(b"ann", b"hash", false)),
        ]
    }

    #[test]
    fn commands_round_trip() {
        for write in sample_writes() {
            for principal in [Principal::Anonymous, Principal::Member, Principal::User("ann", 7)] {
                let (mut bytes, write) = (Vec::new(), write.clone());
                encode(&mut bytes, RequestId(77), principal, &write);
                assert_eq!(request_id(&bytes), Ok(RequestId(77)));
                assert_eq!(decode(&bytes), Ok(Command { id: RequestId(77), principal, write }));
            }
        }
    }

    #[test]
    fn first_key_is_found_in_puts_deletes_and_transactions() {
        let check = |write: Write<'_>, expected: Option<&[u8]>| {
            let mut bytes = Vec::new();
            encode(&mut bytes, RequestId(1), Principal::User("ann", 7), &write);
            assert_eq!(first_key(&bytes), expected, "{write:?}");
        };
        let expected = [b"k", b"k", b"k", b"c"].map(|key| Some(&key[..]));
        for (write, expected) in sample_writes().into_iter().zip(expected.into_iter().chain([None; 7])) {
            check(write, expected);
        }
        let put = || vec![Op::Put(Put { key: b"p", ..Put::default() })];
        check(Write::Txn(Txn { success: put(), ..Txn::default() }), Some(b"p"));
        check(Write::Txn(Txn { failure: put(), ..Txn::default() }), None);
    }

    #[test]
    fn truncated_commands_and_trailing_bytes_are_rejected() {
        for write in sample_writes() {
            let mut bytes = Vec::new();
            encode(&mut bytes, RequestId(1), Principal::Anonymous, &write);
            if !matches!(write, Write::Put(_)) {
                for len in 0..bytes.len() {
                    assert_eq!(decode(&bytes[..len]), Err(Undecodable), "{write:?} truncated to {len} bytes");
                }
                bytes.push(0);
                assert_eq!(decode(&bytes), Err(Undecodable), "{write:?} with a trailing byte");
            }
        }
    }

    proptest! {
        #[test]
        fn decoding_random_bytes_does_not_panic(
            mut bytes in proptest::collection::vec(any::<u8>(), 0..200),
            kind in 0u8..12,
        ) {
            if bytes.len() >= 4 {
                bytes[..4].copy_from_slice(&[FORMAT, kind, 0, 0]);
            }
            let _ = (decode(&bytes), first_key(&bytes));
        }
    }
}
