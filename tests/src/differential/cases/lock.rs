//! Cases for the server-side `Lock` and `Election` services (rows `errors/6`).

use std::time::Duration;

use crate::harness::proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use crate::harness::proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use crate::harness::proto::v3lockpb::{LockRequest, UnlockRequest};
use crate::harness::requests::range;
use crate::harness::wire::StreamEnd;

use super::super::call::{Call, Normalizer, Outcome, RawBody, Reply};
use super::super::pair::Pair;
use super::{Case, UNKNOWN};

pub(super) const CASES: &[Case] = &[
    Case {
        rows: &["errors/6/lock"],
        run: |p| {
            grant(p);
            p.succeeds(lock("l", 7));
            p.succeeds(lock("l", 7));
            p.succeeds(range("l/", "l0"));
            block_until_deadline(p, lock("l", 8), "l/8");
            // A waiter that has timed out must not leave its key behind.
            p.succeeds(range("l/", "l0"));
            p.succeeds(unlock("l/7"));
            p.succeeds(lock("l", 8));
            p.succeeds(unlock("l/7"));
            p.succeeds(unlock("l/8"));
            p.fails(unlock(""), UNKNOWN, "etcdserver: key is not provided");
            p.fails(lock("l", 99), UNKNOWN, "etcdserver: requested lease not found");
            p.succeeds(lock("", -7));
            p.succeeds(range("/", "0"));
            revoke(p);
        },
    },
    Case {
        rows: &["errors/6/election"],
        run: |p| {
            grant(p);
            p.fails(leader("e"), UNKNOWN, "election: no leader");
            let first = campaign("e", 7, "one");
            let outcome = p.succeeds(first.clone());
            let key = |outcome: Outcome| match outcome {
                Outcome::Reply { reply, .. } => match *reply {
                    Reply::Campaign(reply) => reply.leader,
                    _ => None,
                },
                _ => None,
            };
            let leader_key = key(outcome);
            p.succeeds(leader("e"));
            p.succeeds(CampaignRequest { value: b"two"[..].into(), ..first });
            p.succeeds(leader("e"));
            block_until_deadline(p, campaign("e", 8, "other"), "e/8");
            p.succeeds(range("e/", "e0"));
            p.succeeds(ProclaimRequest { leader: leader_key.clone(), value: b"three"[..].into() });
            p.succeeds(leader("e"));
            let stale = leader_key.clone().map(|leader_key| LeaderKey { rev: 1, ..leader_key });
            let not_leader = ProclaimRequest { leader: stale.clone(), value: b"four"[..].into() };
            p.fails(not_leader, UNKNOWN, "election: not leader");
            p.succeeds(ResignRequest { leader: stale });
            p.succeeds(leader("e"));
            p.succeeds(ResignRequest { leader: leader_key.clone() });
            p.succeeds(ResignRequest { leader: leader_key });
            p.fails(leader("e"), UNKNOWN, "election: no leader");
            let missing = "\"leader\" field must be provided";
            p.fails(ProclaimRequest::default(), UNKNOWN, missing);
            p.fails(ResignRequest::default(), UNKNOWN, missing);
            revoke(p);
        },
    },
];

const LEASES: [i64; 3] = [7, 8, -7];

fn grant(p: &mut Pair) {
    for id in LEASES {
        p.succeeds(LeaseGrantRequest { id, ttl: 1000 });
    }
}

fn revoke(p: &mut Pair) {
    for id in LEASES {
        p.succeeds(LeaseRevokeRequest { id });
    }
}

/// Makes a call that blocks until its deadline expires, and gives the servers time to delete its `key`.
///
/// This runs only when timing is checked. A client cannot tell when a server has started to wait, and a
/// deadline that expires earlier leaves a different revision behind.
fn block_until_deadline(p: &mut Pair, call: impl Into<Call>, key: &str) {
    if !p.checks_timing() {
        return;
    }
    let request = call.into().request(&Normalizer::default()).with_timeout(Duration::from_millis(500));
    // A server may end an expired call with either a status or a stream reset, so the response is ignored.
    let _ = p.raw_with(&request, |outcome| {
        outcome.shape = String::new();
        outcome.end = StreamEnd::Stream;
        outcome.blocks = Vec::new();
        outcome.body = RawBody::Replies(Vec::new());
    });
    std::thread::sleep(Duration::from_millis(300));
    // With authentication, etcd fails to delete the key. Kontiki must do so by itself.
    if p.has_auth() {
        p.succeeds_on_reference(unlock(key));
    }
}

fn lock(name: &str, lease: i64) -> LockRequest {
    LockRequest { name: name.as_bytes().to_vec().into(), lease }
}

fn unlock(key: &str) -> UnlockRequest {
    UnlockRequest { key: key.as_bytes().to_vec().into() }
}

fn leader(name: &str) -> LeaderRequest {
    LeaderRequest { name: name.as_bytes().to_vec().into() }
}

fn campaign(name: &str, lease: i64, value: &str) -> CampaignRequest {
    let (name, value) = (name.as_bytes().to_vec().into(), value.as_bytes().to_vec().into());
    CampaignRequest { name, lease, value }
}
