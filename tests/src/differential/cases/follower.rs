//! Cases for a member that is not the leader, first as a learner and then as a voting follower.

use crate::harness::proto::etcdserverpb::{
    AlarmRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, MemberListRequest, MemberPromoteRequest, MoveLeaderRequest, PutRequest,
    RangeRequest, StatusRequest,
};

use super::super::build::{compact, del, get, hash_kv, op, put, txn};
use super::super::call::{ADDED_ID, Call, OWN_ID, Outcome};
use super::super::pair::Pair;
use super::{Case, NOT_FOUND, PRECONDITION};

pub const CASES: &[Case] = &[Case {
    rows: &["cluster/2/learner-serves", "lease/4/follower", "lease/5/follower"],
    run: |p| {
        p.succeeds(put("second", "1"));
        p.join();
        refuse_as_learner(p);
        p.turn(false);
        p.wait_until(MemberPromoteRequest { id: ADDED_ID }, is_done);
        p.turn(true);
        p.wait_until(get("second"), is_done);
        pass_on_as_follower(p);
    },
}];

fn refuse_as_learner(p: &mut Pair) {
    p.succeeds(RangeRequest { serializable: true, ..get("second") });
    p.succeeds(StatusRequest {});
    let refused: [Call; 14] = [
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
    for call in refused {
        p.fails(call, PRECONDITION, "etcdserver: rpc not supported for learner");
    }
}

fn pass_on_as_follower(p: &mut Pair) {
    p.succeeds(LeaseGrantRequest { id: 1, ttl: 100 });
    p.succeeds(PutRequest { lease: 1, ..put("second", "3") });
    for id in [1, 2] {
        p.succeeds(LeaseKeepAliveRequest { id });
        p.succeeds(LeaseTimeToLiveRequest { id, keys: true });
    }
    p.succeeds(LeaseLeasesRequest {});
    p.fails(MoveLeaderRequest { target_id: OWN_ID }, PRECONDITION, "etcdserver: not leader");
    p.succeeds(LeaseRevokeRequest { id: 1 });
    p.fails(LeaseRevokeRequest { id: 1 }, NOT_FOUND, "etcdserver: requested lease not found");
    p.succeeds(get("second"));
}

fn is_done(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Reply { .. })
}
