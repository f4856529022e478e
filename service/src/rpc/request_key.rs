//! Finds the key of a request without decoding it, for the usage report and the slow request log.
//!
//! This runs for every request, so it reads only up to the first key. The result never decides how a request is
//! served, and an invalid request is rejected later as usual.

use net::grpc::MethodId;
use net::pb::wire::{Fields, LEN};

use crate::route::KvMethod;
use crate::route::{self, Method};

/// Returns the first key in a request, or the name of its lock or election. For a range, this is the start of the
/// range. Returns `None` if the request has no key or is malformed.
///
/// # Panics
///
/// Panics if `method` is not an index of [`route::ROUTES`].
pub fn find(method: MethodId, message: &[u8]) -> Option<&[u8]> {
    match route::method_of(method) {
        Method::Kv(KvMethod::Range | KvMethod::RangeStream | KvMethod::Put | KvMethod::DeleteRange)
        | Method::Lock
        | Method::Unlock
        | Method::ElectionCampaign
        | Method::ElectionLeader
        | Method::ElectionObserve => field(message, 1),
        // Field 1 is the request to create a watcher, or the leader of an election.
        Method::Watch | Method::ElectionProclaim | Method::ElectionResign => field(field(message, 1)?, 1),
        Method::Kv(KvMethod::Txn) => match first_field(message, |number| number <= 3)? {
            (1, compare) => field(compare, 3),
            // Fields 1 to 3 of an operation are a range, a put and a delete. Nested transactions are not searched.
            (_, operation) => field(first_field(operation, |number| number <= 3)?.1, 1),
        },
        _ => None,
    }
}

#[inline(always)]
fn field(message: &[u8], wanted: i32) -> Option<&[u8]> {
    first_field(message, |number| number == wanted).map(|(_, contents)| contents)
}

/// Returns the number and the contents of the first length-delimited field that `is_wanted` accepts.
#[inline(always)]
fn first_field(message: &[u8], is_wanted: impl Fn(i32) -> bool) -> Option<(i32, &[u8])> {
    // Encoders write fields in order, so a key usually comes first, with one byte each for its tag and length.
    match *message {
        [tag @ 0..0x80, len @ 0..0x80, ref rest @ ..] if tag & 7 == LEN && is_wanted(i32::from(tag >> 3)) => {
            Some((i32::from(tag >> 3), rest.get(..usize::from(len))?))
        }
        _ => search_fields(message, is_wanted),
    }
}

#[inline(never)]
fn search_fields(message: &[u8], is_wanted: impl Fn(i32) -> bool) -> Option<(i32, &[u8])> {
    let mut fields = Fields::new(message, "");
    loop {
        let tag = fields.next_tag().ok()??;
        if is_wanted(tag.number) {
            return Some((tag.number, fields.bytes(tag, "").ok()?));
        }
        fields.skip(tag).ok()?;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;

    use super::*;
    use net::pb::etcdserverpb::{self as pb, compare, request_op, watch_request};

    fn key(method: Method, request: &impl Message) -> Option<String> {
        let row = route::ROUTES.iter().position(|route| route.method == method).unwrap();
        find(MethodId(row as u16), &request.encode_to_vec())
            .map(|key| String::from_utf8(key.to_vec()).unwrap())
    }

    #[test]
    fn first_key_is_found_and_values_and_passwords_are_not() {
        let (put_method, txn_method) = (Method::Kv(KvMethod::Put), Method::Kv(KvMethod::Txn));
        let put = pb::PutRequest { key: "put".into(), value: "value".into(), ..Default::default() };
        assert_eq!(key(put_method, &put).unwrap(), "put");
        assert_eq!(key(put_method, &pb::PutRequest { key: "".into(), ..put.clone() }), None);

        let failure = vec![pb::RequestOp { request: Some(request_op::Request::RequestPut(put)) }];
        let mut txn = pb::TxnRequest { failure, ..Default::default() };
        assert_eq!(key(txn_method, &txn).unwrap(), "put");
        let target_union = Some(compare::TargetUnion::Value("value".into()));
        txn.compare.push(pb::Compare {
            result: 1,
            target: 3,
            key: "compare".into(),
            target_union,
            ..Default::default()
        });
        assert_eq!(key(txn_method, &txn).unwrap(), "compare");
        assert_eq!(key(txn_method, &pb::TxnRequest::default()), None);

        let create = pb::WatchCreateRequest { key: "watch".into(), ..Default::default() };
        let watch =
            pb::WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
        assert_eq!(key(Method::Watch, &watch).unwrap(), "watch");
        let login = pb::AuthenticateRequest { name: "ann".into(), password: "a/b".into() };
        assert_eq!(key(Method::Authenticate, &login), None);
    }

    proptest! {
        #[test]
        fn arbitrary_input_gives_the_result_of_a_full_search(message in prop::collection::vec(prop_oneof![0..32u8, any::<u8>()], 0..40)) {
            for row in 0..route::ROUTES.len() {
                find(MethodId(row as u16), &message);
            }
            let is_wanted = |number| (1..=3).contains(&number);
            prop_assert_eq!(first_field(&message, is_wanted), search_fields(&message, is_wanted));
        }
    }
}
