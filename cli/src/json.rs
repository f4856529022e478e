//! Converts responses to JSON in the shape that `etcdctl -w json` prints.
//!
//! That shape comes from Go's `encoding/json`, and differs from the JSON of etcd's HTTP gateway: integers are
//! numbers, enums are numbers, bytes are in base64, and fields that have their default value are left out.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use net::pb::etcdserverpb::{
    DeleteRangeResponse, PutResponse, ResponseHeader, StatusResponse, WatchResponse,
};
use net::pb::mvccpb::{Event, KeyValue};
use serde_json::{Value, json};

/// Removes the fields of `object` that Go's `omitempty` leaves out.
fn omit_empty(mut object: Value) -> Value {
    let is_empty = |value: &Value| {
        value.is_null()
            || value == false
            || value == 0
            || value == ""
            || value.as_array().is_some_and(Vec::is_empty)
    };
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !is_empty(value));
    }
    object
}

pub(crate) fn header(header: Option<&ResponseHeader>) -> Value {
    header.map_or(Value::Null, |header| {
        omit_empty(json!({
            "cluster_id": header.cluster_id,
            "member_id": header.member_id,
            "revision": header.revision,
            "raft_term": header.raft_term,
        }))
    })
}

pub(crate) fn key_value(kv: &KeyValue) -> Value {
    omit_empty(json!({
        "key": BASE64_STANDARD.encode(&kv.key),
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "value": BASE64_STANDARD.encode(&kv.value),
        "lease": kv.lease,
    }))
}

pub(crate) fn put(response: &PutResponse) -> Value {
    omit_empty(json!({
        "header": header(response.header.as_ref()),
        "prev_kv": response.prev_kv.as_ref().map(key_value),
    }))
}

pub(crate) fn delete(response: &DeleteRangeResponse) -> Value {
    omit_empty(json!({
        "header": header(response.header.as_ref()),
        "deleted": response.deleted,
        "prev_kvs": Value::from_iter(response.prev_kvs.iter().map(key_value)),
    }))
}

/// Converts a watch response. etcdctl prints a type of its Go client here, so the names are capitalized and no
/// field is left out.
pub(crate) fn watch(response: &WatchResponse) -> Value {
    let event = |event: &Event| {
        omit_empty(json!({
            "type": event.r#type,
            "kv": event.kv.as_ref().map(key_value),
            "prev_kv": event.prev_kv.as_ref().map(key_value),
        }))
    };
    json!({
        "Header": header(response.header.as_ref()),
        "Events": Value::from_iter(response.events.iter().map(event)),
        "CompactRevision": response.compact_revision,
        "Canceled": response.canceled,
        "Created": response.created,
        "CancelReason": response.cancel_reason,
    })
}

pub(crate) fn status(status: &StatusResponse) -> Value {
    let downgrade = status.downgrade_info.as_ref();
    omit_empty(json!({
        "header": header(status.header.as_ref()),
        "version": status.version,
        "dbSize": status.db_size,
        "leader": status.leader,
        "raftIndex": status.raft_index,
        "raftTerm": status.raft_term,
        "raftAppliedIndex": status.raft_applied_index,
        "errors": status.errors,
        "dbSizeInUse": status.db_size_in_use,
        "isLearner": status.is_learner,
        "storageVersion": status.storage_version,
        "dbSizeQuota": status.db_size_quota,
        "downgradeInfo": downgrade
            .map(|info| omit_empty(json!({ "enabled": info.enabled, "targetVersion": info.target_version }))),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_base64_and_default_values_are_left_out() {
        let response = DeleteRangeResponse {
            header: Some(ResponseHeader { cluster_id: u64::MAX, revision: 5, ..Default::default() }),
            deleted: 1,
            prev_kvs: vec![KeyValue { key: "b".into(), version: 1, ..Default::default() }],
        };
        let expected = json!({
            "header": { "cluster_id": u64::MAX, "revision": 5 },
            "deleted": 1,
            "prev_kvs": [{ "key": "Yg==", "version": 1 }],
        });
        assert_eq!(delete(&response), expected);
        assert_eq!(delete(&DeleteRangeResponse::default()), json!({}));
    }
}
