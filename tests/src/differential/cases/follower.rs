//! Cases for a member that is not the leader, first as a learner and then as a voting follower.

use crate::harness::proto::etcdserverpb::{
    AlarmRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, MemberListRequest, MemberPromoteRequest, MoveLeaderRequest, PutRequest,
    RangeRequest, StatusRequest,
};
use crate::harness::requests::{compact, del, get, hash_kv, op, put, txn};

use super::super::call::{ADDED_ID, Call, OWN_ID, Outcome};
use super::super::pair::Pair;
use super::{Case, FAILED_PRECONDITION, NOT_FOUND};

pub(super) const CASES: &[Case] = &[Case {
    rows: &["cluster/2/learner-serves", "lease/4/follower", "lease/5/follower"],
    run: |p| {
        p.succeeds(put("second", "1"));
        p.add_learners();
        check_learner_rejects_calls(p);
        p.use_second_member(false);
        p.wait_until(MemberPromoteRequest { id: ADDED_ID }, is_success);
        p.use_second_member(true);
        p.wait_until(get("second"), is_success);
        check_follower_forwards_calls(p);
    },
}];

fn check_learner_rejects_calls(p: &mut Pair) {
    p.succeeds(RangeRequest { serializable: true, ..get("second") });
    p.succeeds(StatusRequest {});
    let rejected: [Call; 14] = [
        get("second").into(),
        put("second", "2").into(),
        del("second").into(),
        txn([], [op(RangeRequest { serializable: true, ..get("second") })], []).into(),
        compact(2).into(),
        hash_kv(0).into(),
        AlarmRequest::default().into(),
        MemberListRequest { linearizable: false }.into(),
        MoveLeaderRequest { target_id: OWN_ID }.into(),
        LeaseGrantRequest { id: 1, ttl: 100 }.into(),
        LeaseRevokeRequest { id: 1 }.into(),
        LeaseTimeToLiveRequest { id: 1, keys: false }.into(),
        LeaseKeepAliveRequest { id: 1 }.into(),
        LeaseLeasesRequest {}.into(),
    ];
    for call in rejected {
        p.fails(call, FAILED_PRECONDITION, "etcdserver: rpc not supported for learner");
    }
}

fn check_follower_forwards_calls(p: &mut Pair) {
    p.succeeds(LeaseGrantRequest { id: 1, ttl: 100 });
    p.succeeds(PutRequest { lease: 1, ..put("second", "3") });
    for id in [1, 2] {
        p.succeeds(LeaseKeepAliveRequest { id });
        p.succeeds(LeaseTimeToLiveRequest { id, keys: true });
    }
    p.succeeds(LeaseLeasesRequest {});
    p.fails(MoveLeaderRequest { target_id: OWN_ID }, FAILED_PRECONDITION, "etcdserver: not leader");
    p.succeeds(LeaseRevokeRequest { id: 1 });
    p.fails(LeaseRevokeRequest { id: 1 }, NOT_FOUND, "etcdserver: requested lease not found");
    p.succeeds(get("second"));
}

fn is_success(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Reply { .. })
}
