//! Normalizes the order of ties in sorted range responses.
//!
//! etcd sorts ranges with an unstable sort, so the order of keys with equal sort values is unspecified. This
//! module makes two responses equal if they differ only in that order, and preserves other differences.

use bytes::Bytes;

use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::mvccpb::KeyValue;

use pb::range_request::SortTarget;

use super::call::{Call, Reply};
use super::ranges::for_each_range;

/// Puts the ties in every range response within `reply` into a canonical order.
pub(super) fn normalize_ties(call: &Call, reply: &mut Reply) {
    for_each_range(call, reply, normalize_range);
}

fn normalize_range(request: &pb::RangeRequest, response: &mut pb::RangeResponse) {
    let by_key = request.sort_target == SortTarget::Key as i32;
    // With `keys_only`, the server sorts by values that it then omits, so ties cannot be recognized.
    let sort_values_hidden = request.keys_only && request.sort_target == SortTarget::Value as i32;
    if by_key {
        return;
    }
    if sort_values_hidden {
        if response.more {
            response.kvs.fill(KeyValue::default())
        } else {
            response.kvs.sort_by(|a, b| a.key.cmp(&b.key))
        }
        return;
    }
    let same = |a: &KeyValue, b: &KeyValue| sort_value(request, a) == sort_value(request, b);
    let truncated = response.more;
    let groups = response.kvs.chunk_by_mut(same).collect::<Vec<_>>();
    let last = groups.len().saturating_sub(1);
    for (index, group) in groups.into_iter().enumerate() {
        if index == last && truncated {
            // The limit may have cut through this group of ties, so any of its keys may have been returned.
            group.iter_mut().for_each(|kv| *kv = sort_value_only(request, kv));
        } else {
            group.sort_by(|a, b| a.key.cmp(&b.key));
        }
    }
}

fn sort_value(request: &pb::RangeRequest, kv: &KeyValue) -> (i64, Bytes) {
    match SortTarget::try_from(request.sort_target) {
        Ok(SortTarget::Version) => (kv.version, Bytes::new()),
        Ok(SortTarget::Create) => (kv.create_revision, Bytes::new()),
        Ok(SortTarget::Mod) => (kv.mod_revision, Bytes::new()),
        Ok(SortTarget::Value) => (0, kv.value.clone()),
        Ok(SortTarget::Key) | Err(_) => (0, kv.key.clone()),
    }
}

/// Returns a key-value pair that holds only the sort value of `kv`.
fn sort_value_only(request: &pb::RangeRequest, kv: &KeyValue) -> KeyValue {
    let (number, value) = sort_value(request, kv);
    KeyValue { version: number, value, ..KeyValue::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kvs(pairs: &[(&str, i64)]) -> pb::RangeResponse {
        let kvs = pairs
            .iter()
            .map(|&(key, version)| KeyValue { key: key.to_owned().into(), version, ..KeyValue::default() })
            .collect();
        pb::RangeResponse { kvs, ..pb::RangeResponse::default() }
    }

    #[test]
    fn only_the_order_of_ties_is_ignored() {
        let request = pb::RangeRequest { sort_target: SortTarget::Version as i32, ..Default::default() };
        let compare_equal = |a: &[(&str, i64)], b: &[(&str, i64)], more: bool| {
            let [a, b] = [a, b].map(|pairs| {
                let mut response = pb::RangeResponse { more, ..kvs(pairs) };
                normalize_range(&request, &mut response);
                response
            });
            a == b
        };
        assert!(compare_equal(&[("a", 1), ("b", 1), ("c", 2)], &[("b", 1), ("a", 1), ("c", 2)], false));
        assert!(!compare_equal(&[("a", 1), ("b", 2)], &[("b", 2), ("a", 1)], false));
        assert!(!compare_equal(&[("a", 1), ("b", 1)], &[("a", 1), ("c", 1)], false));
        assert!(compare_equal(&[("x", 0), ("a", 1)], &[("x", 0), ("b", 1)], true));
        assert!(!compare_equal(&[("x", 0), ("a", 1)], &[("y", 0), ("b", 1)], true));
    }
}
