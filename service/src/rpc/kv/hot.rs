//! Zero-copy decoders for the requests on the hot path: Put, Range, DeleteRange, Txn and Compaction.
//!
//! Keys and values borrow from the receive buffer, and only the lists of a transaction allocate. The tests
//! compare every field with the result of the generated decoder. Edge cases are handled as follows:
//!
//! - If a scalar field or a oneof occurs more than once, the last occurrence wins. A second message in a
//!   oneof replaces the first and is not merged into it.
//! - Unknown enum values are preserved. The engine's `validate` and `apply` modules decide what they mean.
//! - An explicitly encoded empty `range_end` is treated as absent.

use engine::request::{
    Compact, Compare, CompareResult, CompareTarget, DeleteRange, Filter, KeyRange, Op, Put, Range, SortOrder,
    SortTarget, Txn,
};
use engine::types::LeaseId;
use net::pb::wire::{Fields, Malformed};

/// Maximum nesting depth of a transaction.
///
/// This is protobuf's usual recursion limit, and it bounds the stack usage of the decoder. The default of
/// `--max-txn-ops` would in theory allow 128 levels.
pub const TXN_DEPTH_MAX: usize = 100;

/// Decodes a `RangeRequest`.
///
/// # Errors
///
/// Returns [`Malformed`] if `bytes` is not a valid encoding of that message.
pub fn decode_range(bytes: &[u8]) -> Result<Range<'_>, Malformed> {
    let mut fields = Fields::new(bytes, "RangeRequest");
    let (mut key, mut range_end): (&[u8], &[u8]) = (&[], &[]);
    let mut range = Range::of(KeyRange::new(&[], &[]));
    let mut filter = Filter::default();
    while let Some(tag) = fields.next_tag()? {
        match tag.number {
            1 => key = fields.bytes(tag, "Key")?,
            2 => range_end = fields.bytes(tag, "RangeEnd")?,
            3 => range.limit = fields.int64(tag, "Limit")?,
            4 => range.revision = fields.int64(tag, "Revision")?,
            5 => range.order = SortOrder::from_number(fields.enumeration(tag, "SortOrder")?),
            6 => range.target = SortTarget::from_number(fields.enumeration(tag, "SortTarget")?),
            7 => range.serializable = fields.boolean(tag, "Serializable")?,
            8 => range.keys_only = fields.boolean(tag, "KeysOnly")?,
            9 => range.count_only = fields.boolean(tag, "CountOnly")?,
            10 => filter.min_mod = fields.int64(tag, "MinModRevision")?,
            11 => filter.max_mod = fields.int64(tag, "MaxModRevision")?,
            12 => filter.min_create = fields.int64(tag, "MinCreateRevision")?,
            13 => filter.max_create = fields.int64(tag, "MaxCreateRevision")?,
            _ => fields.skip(tag)?,
        }
    }
    Ok(Range { keys: KeyRange::new(key, range_end), filter, ..range })
}

/// Decodes a `PutRequest`.
///
/// # Errors
///
/// Returns [`Malformed`] if `bytes` is not a valid encoding of that message.
pub fn decode_put(bytes: &[u8]) -> Result<Put<'_>, Malformed> {
    let mut fields = Fields::new(bytes, "PutRequest");
    let mut put = Put {
        key: &[],
        value: &[],
        lease: LeaseId::NONE,
        prev_kv: false,
        ignore_value: false,
        ignore_lease: false,
    };
    while let Some(tag) = fields.next_tag()? {
        match tag.number {
            1 => put.key = fields.bytes(tag, "Key")?,
            2 => put.value = fields.bytes(tag, "Value")?,
            3 => put.lease = LeaseId(fields.int64(tag, "Lease")?),
            4 => put.prev_kv = fields.boolean(tag, "PrevKv")?,
            5 => put.ignore_value = fields.boolean(tag, "IgnoreValue")?,
            6 => put.ignore_lease = fields.boolean(tag, "IgnoreLease")?,
            _ => fields.skip(tag)?,
        }
    }
    Ok(put)
}

/// Decodes a `DeleteRangeRequest`.
///
/// # Errors
///
/// Returns [`Malformed`] if `bytes` is not a valid encoding of that message.
pub fn decode_delete_range(bytes: &[u8]) -> Result<DeleteRange<'_>, Malformed> {
    let mut fields = Fields::new(bytes, "DeleteRangeRequest");
    let (mut key, mut range_end): (&[u8], &[u8]) = (&[], &[]);
    let mut prev_kv = false;
    while let Some(tag) = fields.next_tag()? {
        match tag.number {
            1 => key = fields.bytes(tag, "Key")?,
            2 => range_end = fields.bytes(tag, "RangeEnd")?,
            3 => prev_kv = fields.boolean(tag, "PrevKv")?,
            _ => fields.skip(tag)?,
        }
    }
    Ok(DeleteRange { keys: KeyRange::new(key, range_end), prev_kv })
}

/// Decodes a `CompactionRequest`.
///
/// # Errors
///
/// Returns [`Malformed`] if `bytes` is not a valid encoding of that message.
pub fn decode_compact(bytes: &[u8]) -> Result<Compact, Malformed> {
    let mut fields = Fields::new(bytes, "CompactionRequest");
    let mut compact = Compact { revision: 0, physical: false };
    while let Some(tag) = fields.next_tag()? {
        match tag.number {
            1 => compact.revision = fields.int64(tag, "Revision")?,
            2 => compact.physical = fields.boolean(tag, "Physical")?,
            _ => fields.skip(tag)?,
        }
    }
    Ok(compact)
}

/// Decodes a `TxnRequest`.
///
/// A decoded operation can be much larger than its encoding, so the lists are measured before they are built, and
/// get no spare capacity. Each keeps at most one element more than `ops_max` allows at its level, which is enough
/// for validation to reject it later with `too many operations`. Further elements are decoded, so that encoding
/// errors take precedence, and then dropped.
///
/// # Errors
///
/// Returns [`Malformed::TooDeep`] if the nesting exceeds [`TXN_DEPTH_MAX`], or another [`Malformed`] error if
/// the encoding is invalid.
pub fn decode_txn(bytes: &[u8], ops_max: usize) -> Result<Txn<'_>, Malformed> {
    txn(bytes, ops_max, 1)
}

fn txn(bytes: &[u8], ops_max: usize, depth: usize) -> Result<Txn<'_>, Malformed> {
    if depth > TXN_DEPTH_MAX {
        return Err(Malformed::TooDeep);
    }
    let [compares, successes, failures] = list_lens(bytes);
    let ops_left = ops_max.saturating_sub(compares.max(successes).max(failures));
    let kept_max = ops_max.saturating_add(1);
    let mut txn = Txn {
        compare: Vec::with_capacity(compares.min(kept_max)),
        success: Vec::with_capacity(successes.min(kept_max)),
        failure: Vec::with_capacity(failures.min(kept_max)),
    };
    let mut fields = Fields::new(bytes, "TxnRequest");
    while let Some(tag) = fields.next_tag()? {
        match tag.number {
            1 => push_bounded(&mut txn.compare, compare(fields.bytes(tag, "Compare")?)?, ops_max),
            2 => push_bounded(&mut txn.success, op(fields.bytes(tag, "Success")?, ops_left, depth)?, ops_max),
            3 => push_bounded(&mut txn.failure, op(fields.bytes(tag, "Failure")?, ops_left, depth)?, ops_max),
            _ => fields.skip(tag)?,
        }
    }
    Ok(txn)
}

/// Returns the lengths of the three lists of a `TxnRequest`, as far as it is well-formed.
fn list_lens(bytes: &[u8]) -> [usize; 3] {
    let (mut fields, mut lens) = (Fields::new(bytes, "TxnRequest"), [0; 3]);
    while let Ok(Some(tag)) = fields.next_tag()
        && fields.skip(tag).is_ok()
    {
        if let number @ 1..=3 = tag.number {
            lens[number as usize - 1] += 1;
        }
    }
    lens
}

fn push_bounded<T>(list: &mut Vec<T>, item: T, ops_max: usize) {
    if list.len() <= ops_max {
        list.push(item);
    }
}

fn op(bytes: &[u8], ops_max: usize, depth: usize) -> Result<Op<'_>, Malformed> {
    let mut fields = Fields::new(bytes, "RequestOp");
    let mut op = Op::Unset;
    while let Some(tag) = fields.next_tag()? {
        op = match tag.number {
            1 => Op::Range(decode_range(fields.bytes(tag, "RequestRange")?)?),
            2 => Op::Put(decode_put(fields.bytes(tag, "RequestPut")?)?),
            3 => Op::DeleteRange(decode_delete_range(fields.bytes(tag, "RequestDeleteRange")?)?),
            4 => Op::Txn(txn(fields.bytes(tag, "RequestTxn")?, ops_max, depth + 1)?),
            _ => {
                fields.skip(tag)?;
                continue;
            }
        };
    }
    Ok(op)
}

/// The `target_union` field of a compare. It is used only if its type matches the compare's target; otherwise
/// the operand is zero or empty.
#[derive(Clone, Copy)]
enum Operand<'a> {
    Unset,
    Version(i64),
    Create(i64),
    Mod(i64),
    Value(&'a [u8]),
    Lease(i64),
}

fn compare(bytes: &[u8]) -> Result<Compare<'_>, Malformed> {
    let mut fields = Fields::new(bytes, "Compare");
    let (mut key, mut range_end): (&[u8], &[u8]) = (&[], &[]);
    let (mut result, mut target) = (0, 0);
    let mut operand = Operand::Unset;
    while let Some(tag) = fields.next_tag()? {
        match tag.number {
            1 => result = fields.enumeration(tag, "Result")?,
            2 => target = fields.enumeration(tag, "Target")?,
            3 => key = fields.bytes(tag, "Key")?,
            4 => operand = Operand::Version(fields.int64(tag, "Version")?),
            5 => operand = Operand::Create(fields.int64(tag, "CreateRevision")?),
            6 => operand = Operand::Mod(fields.int64(tag, "ModRevision")?),
            7 => operand = Operand::Value(fields.bytes(tag, "Value")?),
            8 => operand = Operand::Lease(fields.int64(tag, "Lease")?),
            64 => range_end = fields.bytes(tag, "RangeEnd")?,
            _ => fields.skip(tag)?,
        }
    }
    let keys = KeyRange::new(key, range_end);
    Ok(Compare { keys, result: CompareResult::from_number(result), target: compare_target(target, operand) })
}

fn compare_target(number: i32, operand: Operand<'_>) -> CompareTarget<'_> {
    match (number, operand) {
        (0, Operand::Version(version)) => CompareTarget::Version(version),
        (0, _) => CompareTarget::Version(0),
        (1, Operand::Create(revision)) => CompareTarget::Create(revision),
        (1, _) => CompareTarget::Create(0),
        (2, Operand::Mod(revision)) => CompareTarget::Mod(revision),
        (2, _) => CompareTarget::Mod(0),
        (3, Operand::Value(value)) => CompareTarget::Value(value),
        (3, _) => CompareTarget::Value(&[]),
        (4, Operand::Lease(lease)) => CompareTarget::Lease(lease),
        (4, _) => CompareTarget::Lease(0),
        (other, _) => CompareTarget::Unknown(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use net::pb::etcdserverpb as pb;
    use net::pb::etcdserverpb::compare::TargetUnion;
    use net::pb::etcdserverpb::request_op::Request;
    use net::pb::reverse::ReverseWriter;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use prost::Message;

    // These functions convert the generated message types to the engine's types, for comparison.

    fn range_of(m: &pb::RangeRequest) -> Range<'_> {
        Range {
            keys: KeyRange::new(&m.key, &m.range_end),
            limit: m.limit,
            revision: m.revision,
            order: SortOrder::from_number(m.sort_order),
            target: SortTarget::from_number(m.sort_target),
            serializable: m.serializable,
            keys_only: m.keys_only,
            count_only: m.count_only,
            filter: Filter {
                min_mod: m.min_mod_revision,
                max_mod: m.max_mod_revision,
                min_create: m.min_create_revision,
                max_create: m.max_create_revision,
            },
        }
    }

    fn put_of(m: &pb::PutRequest) -> Put<'_> {
        Put {
            key: &m.key,
            value: &m.value,
            lease: LeaseId(m.lease),
            prev_kv: m.prev_kv,
            ignore_value: m.ignore_value,
            ignore_lease: m.ignore_lease,
        }
    }

    fn delete_of(m: &pb::DeleteRangeRequest) -> DeleteRange<'_> {
        DeleteRange { keys: KeyRange::new(&m.key, &m.range_end), prev_kv: m.prev_kv }
    }

    fn compare_of(m: &pb::Compare) -> Compare<'_> {
        let operand = match &m.target_union {
            None => Operand::Unset,
            Some(TargetUnion::Version(v)) => Operand::Version(*v),
            Some(TargetUnion::CreateRevision(v)) => Operand::Create(*v),
            Some(TargetUnion::ModRevision(v)) => Operand::Mod(*v),
            Some(TargetUnion::Value(v)) => Operand::Value(v),
            Some(TargetUnion::Lease(v)) => Operand::Lease(*v),
        };
        Compare {
            keys: KeyRange::new(&m.key, &m.range_end),
            result: CompareResult::from_number(m.result),
            target: compare_target(m.target, operand),
        }
    }

    fn op_of(m: &pb::RequestOp) -> Op<'_> {
        match &m.request {
            None => Op::Unset,
            Some(Request::RequestRange(m)) => Op::Range(range_of(m)),
            Some(Request::RequestPut(m)) => Op::Put(put_of(m)),
            Some(Request::RequestDeleteRange(m)) => Op::DeleteRange(delete_of(m)),
            Some(Request::RequestTxn(m)) => Op::Txn(txn_of(m)),
        }
    }

    fn txn_of(m: &pb::TxnRequest) -> Txn<'_> {
        Txn {
            compare: m.compare.iter().map(compare_of).collect(),
            success: m.success.iter().map(op_of).collect(),
            failure: m.failure.iter().map(op_of).collect(),
        }
    }

    fn key() -> impl Strategy<Value = bytes::Bytes> {
        vec(any::<u8>(), 0..6).prop_map(bytes::Bytes::from)
    }

    fn number() -> impl Strategy<Value = i64> {
        prop_oneof![Just(0), any::<i64>(), -3..300i64]
    }

    fn enumeration() -> impl Strategy<Value = i32> {
        prop_oneof![-1..6, any::<i32>()]
    }

    prop_compose! {
        fn any_range()(
            keys in (key(), key()), numbers in (number(), number()), order in enumeration(),
            target in enumeration(), flags: (bool, bool, bool), revisions in [number(), number(), number(), number()],
        ) -> pb::RangeRequest {
            pb::RangeRequest {
                key: keys.0, range_end: keys.1, limit: numbers.0, revision: numbers.1, sort_order: order,
                sort_target: target, serializable: flags.0, keys_only: flags.1, count_only: flags.2,
                min_mod_revision: revisions[0], max_mod_revision: revisions[1],
                min_create_revision: revisions[2], max_create_revision: revisions[3],
            }
        }
    }

    prop_compose! {
        fn any_put()(key in key(), value in key(), lease in number(), flags: (bool, bool, bool)) -> pb::PutRequest {
            pb::PutRequest {
                key, value, lease, prev_kv: flags.0, ignore_value: flags.1, ignore_lease: flags.2,
            }
        }
    }

    prop_compose! {
        fn any_delete()(key in key(), range_end in key(), prev_kv: bool) -> pb::DeleteRangeRequest {
            pb::DeleteRangeRequest { key, range_end, prev_kv }
        }
    }

    prop_compose! {
        fn any_compare()(
            result in enumeration(), target in enumeration(), key in key(), range_end in key(),
            target_union in proptest::option::of(prop_oneof![
                number().prop_map(TargetUnion::Version),
                number().prop_map(TargetUnion::CreateRevision),
                number().prop_map(TargetUnion::ModRevision),
                key().prop_map(TargetUnion::Value),
                number().prop_map(TargetUnion::Lease),
            ]),
        ) -> pb::Compare {
            pb::Compare { result, target, key, range_end, target_union }
        }
    }

    fn any_txn() -> impl Strategy<Value = pb::TxnRequest> {
        let leaf = prop_oneof![
            any_range().prop_map(|m| Some(Request::RequestRange(m))),
            any_put().prop_map(|m| Some(Request::RequestPut(m))),
            any_delete().prop_map(|m| Some(Request::RequestDeleteRange(m))),
            Just(None),
        ];
        let op = leaf.prop_map(|request| pb::RequestOp { request }).prop_recursive(3, 12, 3, |inner| {
            (vec(any_compare(), 0..3), vec(inner.clone(), 0..3), vec(inner, 0..3)).prop_map(
                |(compare, success, failure)| {
                    let txn = pb::TxnRequest { compare, success, failure };
                    pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
                },
            )
        });
        (vec(any_compare(), 0..4), vec(op.clone(), 0..4), vec(op, 0..4))
            .prop_map(|(compare, success, failure)| pb::TxnRequest { compare, success, failure })
    }

    proptest! {
        #[test]
        fn ranges_decode_as_generated_code_does(m in any_range()) {
            let bytes = m.encode_to_vec();
            prop_assert_eq!(decode_range(&bytes), Ok(range_of(&m)));
        }

        #[test]
        fn puts_decode_as_generated_code_does(m in any_put()) {
            let bytes = m.encode_to_vec();
            prop_assert_eq!(decode_put(&bytes), Ok(put_of(&m)));
        }

        #[test]
        fn deletes_decode_as_generated_code_does(m in any_delete()) {
            let bytes = m.encode_to_vec();
            prop_assert_eq!(decode_delete_range(&bytes), Ok(delete_of(&m)));
        }

        #[test]
        fn compactions_decode_as_generated_code_does(revision in number(), physical: bool) {
            let m = pb::CompactionRequest { revision, physical };
            let bytes = m.encode_to_vec();
            prop_assert_eq!(decode_compact(&bytes), Ok(Compact { revision, physical }));
        }

        #[test]
        fn transactions_decode_as_generated_code_does(m in any_txn()) {
            let bytes = m.encode_to_vec();
            prop_assert_eq!(decode_txn(&bytes, 128), Ok(txn_of(&m)));
        }

        #[test]
        fn truncated_and_corrupted_requests_never_panic(m in any_txn(), cut: usize, at: usize, byte: u8) {
            let mut bytes = m.encode_to_vec();
            if !bytes.is_empty() {
                let at = at % bytes.len();
                bytes[at] = byte;
            }
            bytes.truncate(cut % (bytes.len() + 1));
            // Any input that the generated decoder accepts must be accepted here too.
            let ours = decode_txn(&bytes, 128);
            if let Ok(theirs) = pb::TxnRequest::decode(&bytes[..]) {
                prop_assert!(ours.is_ok(), "{:?} was rejected: {:?}", theirs, ours);
            }
        }

        #[test]
        fn garbage_never_panics(bytes in vec(any::<u8>(), 0..48)) {
            let _ = (decode_range(&bytes), decode_put(&bytes), decode_delete_range(&bytes));
            let _ = (decode_compact(&bytes), decode_txn(&bytes, 3));
        }
    }

    /// The decoders skip unknown fields, so the compiler cannot tell that one lacks a field of its message.
    #[test]
    fn every_field_in_the_proto_file_is_decoded() {
        type Decoder = fn(&[u8]) -> Result<(), Malformed>;
        let decoders: [(&str, Decoder); 7] = [
            ("RangeRequest", |bytes| decode_range(bytes).map(drop)),
            ("PutRequest", |bytes| decode_put(bytes).map(drop)),
            ("DeleteRangeRequest", |bytes| decode_delete_range(bytes).map(drop)),
            ("CompactionRequest", |bytes| decode_compact(bytes).map(drop)),
            ("TxnRequest", |bytes| decode_txn(bytes, 128).map(drop)),
            ("RequestOp", |bytes| op(bytes, 128, 1).map(drop)),
            ("Compare", |bytes| compare(bytes).map(drop)),
        ];
        let pool = prost_reflect::DescriptorPool::decode(net::pb::DESCRIPTORS).unwrap();
        for (name, decode) in decoders {
            for field in pool.get_message_by_name(&format!("etcdserverpb.{name}")).unwrap().fields() {
                // No field has the type `fixed32`. A decoder rejects it in a field that it knows, and skips any other.
                let mut bytes = Vec::new();
                prost::encoding::fixed32::encode(field.number(), &0, &mut bytes);
                let is_known = matches!(decode(&bytes), Err(Malformed::WrongWireType { .. }));
                assert!(is_known, "the decoder in {} skips {}", file!(), field.full_name());
            }
        }
    }

    #[test]
    fn error_texts_match_etcd() {
        let check = |decoded: Result<(), Malformed>, expected: &str| {
            assert_eq!(decoded.unwrap_err().to_string(), expected);
        };
        let range = |bytes: &[u8]| decode_range(bytes).map(drop);
        let txn = |bytes: &[u8]| decode_txn(bytes, 128).map(drop);
        check(range(b"\x0a"), "unexpected EOF");
        check(range(b"\x0a\x05a"), "unexpected EOF");
        check(range(b"\x08\x01"), "proto: wrong wireType = 0 for field Key");
        check(range(b"\x0b"), "proto: wrong wireType = 3 for field Key");
        check(range(b"\x0c"), "proto: RangeRequest: wiretype end group for non-group");
        check(range(b"\0"), "proto: RangeRequest: illegal tag 0 (wire type 0)");
        check(range(b"\x0a\x01a\x32\0"), "proto: wrong wireType = 2 for field SortTarget");
        check(range(b"\x0a\x01a\x7e"), "proto: illegal wireType 6");
        check(txn(b"\x12\x05"), "unexpected EOF");
        check(txn(b"\x12\x03\x22\x01\x08"), "proto: wrong wireType = 0 for field Compare");
        check(txn(b"\x0a\x03\x18\x01\x01"), "proto: wrong wireType = 0 for field Key");
        check(decode_put(b"\x08\x01").map(drop), "proto: wrong wireType = 0 for field Key");
        check(decode_compact(b"\x0a\x01").map(drop), "proto: wrong wireType = 2 for field Revision");
    }

    #[test]
    fn last_occurrence_of_a_field_replaces_earlier_ones() {
        assert_eq!(decode_range(b"\x0a\x01a\x0a\x01b").unwrap().keys.key, b"b");
        let twice = b"\x12\x0a\x12\x03\x0a\x01a\x12\x03\x12\x01v";
        let put = Put { value: b"v", ..Put::default() };
        assert_eq!(decode_txn(twice, 128).unwrap().success, [Op::Put(put)]);
        let other_kind = b"\x12\x09\x12\x03\x0a\x01a\x1a\x02\x18\x01";
        let delete = DeleteRange { keys: KeyRange::new(b"", b""), prev_kv: true };
        assert_eq!(decode_txn(other_kind, 128).unwrap().success, [Op::DeleteRange(delete)]);
        assert_eq!(decode_range(b"\x0a\x01a\x12\0").unwrap().keys, KeyRange::new(b"a", b""));
    }

    #[test]
    fn nested_list_keeps_only_what_its_parent_leaves_and_has_no_spare_capacity() {
        let op = |request| pb::RequestOp { request };
        let inner = pb::TxnRequest { success: vec![op(None); 5], ..Default::default() };
        let outer =
            pb::TxnRequest { failure: vec![op(Some(Request::RequestTxn(inner))); 3], ..Default::default() };
        let bytes = outer.encode_to_vec();
        for (ops_max, kept) in [(8, 5), (5, 3), (2, 1)] {
            let decoded = decode_txn(&bytes, ops_max).unwrap();
            let Op::Txn(nested) = &decoded.failure[0] else { panic!("{decoded:?}") };
            assert_eq!((nested.success.len(), nested.success.capacity()), (kept, kept));
            let check = |txn: &Txn<'_>| engine::validate::check_txn(txn, ops_max);
            assert_eq!(check(&decoded), check(&txn_of(&outer)));
        }
    }

    #[test]
    fn nesting_is_bounded_and_long_lists_are_truncated() {
        let nested = |levels: usize| {
            let mut writer = ReverseWriter::default();
            let end = writer.mark();
            for _ in 1..levels {
                writer.close(4, end); // RequestOp.request_txn
                writer.close(2, end); // TxnRequest.success
            }
            writer.finish()
        };
        assert!(decode_txn(&nested(TXN_DEPTH_MAX), 128).is_ok());
        assert_eq!(decode_txn(&nested(TXN_DEPTH_MAX + 1), 128), Err(Malformed::TooDeep));
        assert_eq!(decode_txn(&nested(20_000), 128), Err(Malformed::TooDeep));
        assert_eq!(decode_txn(&b"\x12\0".repeat(1000), 128).unwrap().success.len(), 129);
        assert!(decode_txn(&[&b"\x12\0".repeat(1000)[..], b"\x12\x01\0"].concat(), 128).is_err());
    }
}
