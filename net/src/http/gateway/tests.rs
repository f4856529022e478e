//! Tests of the gateway's routes and JSON conversion. The `tests` crate compares the responses of a running
//! server with etcd's.

use prost::Message;

use super::json::Method;
use super::path_of;
use super::paths::PATHS;
use crate::pb::etcdserverpb as pb;
use crate::pb::mvccpb::KeyValue;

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
    let text = Method::find("kv/range").unwrap().response_to_json(&response.encode_to_vec());
    assert_eq!(text, r#"{"kvs":[{"key":"Zm9v","create_revision":"2","version":"1"}],"count":"1"}"#);
}
