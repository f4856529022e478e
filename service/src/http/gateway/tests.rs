//! Tests of the gateway's routes and JSON conversion. The `tests` crate compares the responses of a running
//! server with etcd's.

use net::pb::etcdserverpb as pb;
use net::pb::mvccpb::KeyValue;
use prost::Message;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions, Value};

use super::json::{Method, pool};
use super::paths::PATHS;
use super::{ApiError, GatewayResponse, RpcError, call_error_response, path_of};
use crate::http::serve::tests::NoGateway;
use crate::rpc::kv::hot::TXN_DEPTH_MAX;

#[test]
fn every_path_names_a_method() {
    for (path, method) in PATHS {
        assert_eq!(Method::find(path).map(|found| found.path), Some(*method));
    }
    assert!(Method::find("kv").is_none());
    assert_eq!(
        (path_of("/v3/kv/put"), path_of("/v3beta/watch"), path_of("/v2/keys")),
        (Some("kv/put"), Some("watch"), None)
    );
}

#[test]
fn requests_accept_all_proto3_json_spellings() {
    let range = Method::find("kv/range").unwrap();
    let expected = pb::RangeRequest {
        key: b"foo"[..].into(),
        range_end: b"\0"[..].into(),
        limit: 7,
        sort_order: 2,
        ..Default::default()
    };
    for text in [
        r#"{"key":"Zm9v","range_end":"AA==","limit":"7","sort_order":"DESCEND"}"#,
        r#"{"key":"Zm9v","rangeEnd":"AA==","limit":7,"sortOrder":2,"unknown":[{}]} and more"#,
    ] {
        assert_eq!(range.parse_request(text.as_bytes()), Ok(vec![expected.encode_to_vec()]), "{text}");
    }
    assert_eq!(range.parse_request(b""), Ok(vec![vec![]]));
    assert!(range.parse_request(br#"{"key":"!!"}"#).unwrap_err().to_string().starts_with("proto: "));
    assert!(range.parse_request(b"x").is_err());
    let watch = Method::find("watch").unwrap();
    assert_eq!(
        watch.parse_request(br#"{"create_request":{}} {"progress_request":{}}"#).map(|all| all.len()),
        Ok(2)
    );
}

#[test]
fn responses_omit_default_values() {
    let kv = KeyValue { key: b"foo"[..].into(), create_revision: 2, version: 1, ..Default::default() };
    let response = pb::RangeResponse { kvs: vec![kv], count: 1, ..Default::default() };
    let text = Method::find("kv/range").unwrap().response_to_json(&response.encode_to_vec(), 0);
    assert_eq!(text, r#"{"kvs":[{"key":"Zm9v","create_revision":"2","version":"1"}],"count":"1"}"#);
}

/// Returns a message in which every field is set to a value derived from `number`, and every list has two
/// elements.
fn filled(descriptor: &MessageDescriptor, number: i32, depth: usize) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields() {
        let text = "\"é\n\u{1}\\x".repeat(number.unsigned_abs() as usize);
        let value = match field.kind() {
            Kind::Message(_) if depth == 0 => continue,
            Kind::Message(nested) => Value::Message(filled(&nested, number, depth - 1)),
            Kind::String => Value::String(text),
            Kind::Bytes => Value::Bytes(text.into()),
            Kind::Int64 => Value::I64(number.into()),
            Kind::Uint64 => Value::U64(number as u64),
            Kind::Uint32 => Value::U32(number as u32),
            Kind::Bool => Value::Bool(number != 0),
            Kind::Enum(_) => Value::EnumNumber(number),
            kind => panic!("the gateway cannot write {}, whose type is {kind:?}", field.full_name()),
        };
        message.set_field(&field, if field.is_list() { Value::List(vec![value; 2]) } else { value });
    }
    message
}

#[test]
fn every_response_is_written_as_prost_reflect_writes_it() {
    for (path, grpc_path) in PATHS {
        let (service, name) = grpc_path[1..].split_once('/').unwrap();
        let service = pool().get_service_by_name(service).unwrap();
        let output = service.methods().find(|method| method.name() == name).unwrap().output();
        let method = Method::find(path).unwrap();
        for number in [0, 1, -2, 300] {
            let (message, mut text) = (filled(&output, number, 4), Vec::new());
            let options = SerializeOptions::new().use_proto_field_name(true);
            message.serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options).unwrap();
            let mut expected = String::from_utf8(text).unwrap();
            if method.is_server_streaming() {
                expected = format!("{{\"result\":{expected}}}\n");
            }
            let encoded = message.encode_to_vec();
            assert_eq!(method.response_to_json(&encoded, 0), expected, "{path}");
            assert_eq!(method.json_len(&encoded), expected.len(), "{path}");
        }
    }
}

#[test]
fn every_request_is_read_as_prost_reflect_wrote_it() {
    for (path, grpc_path) in PATHS {
        let (service, name) = grpc_path[1..].split_once('/').unwrap();
        let service = pool().get_service_by_name(service).unwrap();
        let input = service.methods().find(|method| method.name() == name).unwrap().input();
        for (number, use_proto_names) in [(0, true), (1, false), (-2, true), (300, false)] {
            let (message, mut text) = (filled(&input, number, 3), Vec::new());
            let options = SerializeOptions::new().use_proto_field_name(use_proto_names);
            message.serialize_with_options(&mut serde_json::Serializer::pretty(&mut text), &options).unwrap();
            let parsed = Method::find(path).unwrap().parse_request(&text).unwrap();
            let decoded = DynamicMessage::decode(input.clone(), &parsed[0][..]).unwrap();
            assert_eq!(decoded.encode_to_vec(), message.encode_to_vec(), "{path}");
        }
    }
}

#[test]
fn integers_are_never_rounded() {
    let parse = |number: &str| {
        let messages =
            Method::find("lease/revoke").unwrap().parse_request(format!(r#"{{"ID":{number}}}"#).as_bytes());
        Some(pb::LeaseRevokeRequest::decode(&messages.ok()?[0][..]).unwrap().id)
    };
    assert_eq!(parse("7.587862072907e+18"), Some(7_587_862_072_907_000_000));
    assert_eq!(parse("9007199254740993.0"), Some(9_007_199_254_740_993));
    assert_eq!(parse("\"-922337203685477580.8e1\""), Some(i64::MIN));
    for number in ["9007199254740993.5", "9223372036854775808", "1e39", "1e-1", "\"1e\"", "\"-\"", "\"1 \""] {
        assert_eq!(parse(number), None, "{number}");
    }
}

#[test]
fn transactions_can_be_nested_as_deeply_as_over_grpc() {
    let parse = |depth| {
        let text = r#"{"success":[{"request_txn":"#.repeat(depth) + "{}" + &"}]}".repeat(depth);
        Method::find("kv/txn").unwrap().parse_request(text.as_bytes())
    };
    assert!(parse(TXN_DEPTH_MAX).is_ok());
    assert!(parse(2 * TXN_DEPTH_MAX).unwrap_err().to_string().contains("recursion depth"));
}

proptest::proptest! {
    #[test]
    fn no_body_causes_a_panic(
        text in r#"\{("(key|limit|sort_order|x)":("?-?[0-9]{0,3}(\.[0-9])?(e-?[0-9]{1,11})?"?|"[é=A\\nu]{0,5}"|\[\]|\{\}|null),? ?){0,3}\}"#,
    ) {
        _ = Method::find("kv/range").unwrap().parse_request(text.as_bytes());
    }
}

#[test]
fn names_are_made_valid_for_json() {
    let text = Method::find("auth/role/list").unwrap().response_to_json(b"\x12\x04caf\xe9", 0);
    assert_eq!(text, "{\"roles\":[\"caf\u{fffd}\"]}");
}

#[test]
fn stopping_member_closes_the_connection_instead_of_answering_as_etcd_does() {
    for (error, is_withheld) in [(ApiError::Stopped, true), (ApiError::NoLeader, false)] {
        let response: GatewayResponse<NoGateway> =
            GatewayResponse::failed(&RpcError::from(error).into(), call_error_response);
        assert_eq!(matches!(response, GatewayResponse::Withheld(_)), is_withheld, "{error}");
    }
}

#[test]
fn estimated_peak_of_a_list_is_slightly_above_the_real_one() {
    let method = Method::find("kv/range").unwrap();
    for (key_len, value_len, number) in [(1, 0, 1), (7, 1, 1000), (40, 100, 1 << 31), (40, 10_000, 1000)] {
        for lease in [0, i64::MAX] {
            let pair = KeyValue {
                key: vec![b'k'; key_len].into(),
                value: vec![b'v'; value_len].into(),
                create_revision: number,
                mod_revision: number,
                version: 1,
                lease,
            };
            let response = pb::RangeResponse { kvs: vec![pair; 100], ..Default::default() };
            let message = response.encode_to_vec();
            let real = message.len() + method.json_len(&message);
            let estimate = crate::limits::large_responses::peak_bytes(message.len(), 100);
            assert!(
                (real..real * 3 / 2).contains(&estimate),
                "{estimate} for {real} with {key_len}-byte keys"
            );
        }
    }
}
