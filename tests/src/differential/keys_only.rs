//! Accounts for the leases that etcd 3.7 leaves out of keys-only ranges.
//!
//! etcd 3.7 returns the lease in such a range only if the sort target is the value, which its maintainers
//! regard as a bug (etcd-io/etcd#22209). Kontiki always returns it. This module removes the leases from the
//! subject's response in exactly the ranges in which etcd 3.7 omits them. The reference's response is never
//! changed, so a release of etcd that fixes the bug shows up as a difference. The comparison with etcd 3.6
//! does not use this module, and therefore checks those leases.

use crate::harness::proto::etcdserverpb as pb;

use pb::range_request::SortTarget;

use super::call::{Call, Outcome};
use super::ranges::for_each_range;

/// Removes the leases that etcd 3.7 would omit from every range response within `outcome`.
pub(super) fn omit_leases(call: &Call, outcome: &mut Outcome) {
    if let Outcome::Reply { reply, .. } = outcome {
        for_each_range(call, reply, omit_leases_of_range);
    }
}

/// Removes the leases from `response` if etcd 3.7 omits them for `request`.
pub(super) fn omit_leases_of_range(request: &pb::RangeRequest, response: &mut pb::RangeResponse) {
    if request.keys_only && request.sort_target != SortTarget::Value as i32 {
        response.kvs.iter_mut().for_each(|kv| kv.lease = 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::proto::mvccpb::KeyValue;

    #[test]
    fn only_the_lease_of_a_keys_only_range_that_is_not_sorted_by_value_is_removed() {
        let kv = KeyValue { key: "k".into(), value: "v".into(), version: 2, lease: 7, ..KeyValue::default() };
        for (keys_only, target, lease) in [
            (true, SortTarget::Key, 0),
            (true, SortTarget::Mod, 0),
            (true, SortTarget::Value, 7),
            (false, SortTarget::Key, 7),
        ] {
            let request = pb::RangeRequest { keys_only, sort_target: target as i32, ..Default::default() };
            let mut response = pb::RangeResponse { kvs: vec![kv.clone()], ..Default::default() };
            omit_leases_of_range(&request, &mut response);
            assert_eq!(response.kvs, [KeyValue { lease, ..kv.clone() }], "{request:?}");
        }
    }
}
