//! Cases for membership changes that need only one running member (rows `cluster/2`, `errors/3`, `errors/4`).

use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use crate::harness::proto::etcdserverpb::{
    AlarmRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest,
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
    MoveLeaderRequest, RangeRequest, StatusRequest,
};

use crate::harness::requests::{get, hash_kv, put};
use crate::harness::wire::{Conn, Request, Status};

use super::super::call::{ADDED_ID, Call, OWN_ID, Reply};
use super::super::pair::Pair;
use super::{
    Case, DEADLINE_EXCEEDED, FAILED_PRECONDITION, INVALID_ARGUMENT, NOT_FOUND, UNAVAILABLE, UNKNOWN,
};

const BAD_URLS: &str = "etcdserver: given member URLs are invalid";
const UNKNOWN_MEMBER: &str = "etcdserver: member not found";
const URL_EXISTS: &str = "etcdserver: Peer URLs already exists";
const NO_LEADER: &str = "etcdserver: no leader";
const TOO_FEW: &str = "etcdserver: re-configuration failed due to not enough started members";

/// A peer URL at which nothing listens.
const UNUSED_URL: &str = "http://127.0.0.1:1";

pub(super) const CASES: &[Case] = &[
    Case {
        rows: &["cluster/2/urls"],
        run: |p| {
            let lists: [&[&str]; 8] = [
                &[],
                &[""],
                &["127.0.0.1:1"],
                &["http://127.0.0.1"],
                &["http://127.0.0.1:1/"],
                &["ftp://127.0.0.1:1"],
                &[UNUSED_URL, "http://a:b"],
                &["http://127.0.0.1:1,http://127.0.0.1:2"],
            ];
            for urls in lists {
                p.fails(add(urls, true), INVALID_ARGUMENT, BAD_URLS);
            }
            p.fails(add(&["http://PEER-1"], true), FAILED_PRECONDITION, URL_EXISTS);
            p.fails(add(&["http://PEER-1"], false), FAILED_PRECONDITION, URL_EXISTS);
        },
    },
    Case {
        rows: &["errors/3/membership", "kv/11/moveleader"],
        run: |p| {
            p.succeeds(MemberListRequest { linearizable: true });
            for id in [0, 12345] {
                p.fails(MemberRemoveRequest { id }, NOT_FOUND, UNKNOWN_MEMBER);
                p.fails(MemberPromoteRequest { id }, NOT_FOUND, UNKNOWN_MEMBER);
                p.fails(update(id, &[UNUSED_URL]), NOT_FOUND, UNKNOWN_MEMBER);
                let text = "etcdserver: bad leader transferee";
                p.fails(MoveLeaderRequest { target_id: id }, FAILED_PRECONDITION, text);
            }
            p.fails(MemberRemoveRequest { id: OWN_ID }, UNKNOWN, TOO_FEW);
            let text = "etcdserver: can only promote a learner member";
            p.fails(MemberPromoteRequest { id: OWN_ID }, FAILED_PRECONDITION, text);
            p.succeeds(MoveLeaderRequest { target_id: OWN_ID });
        },
    },
    // This case must precede the next one, because a restart of etcd 3.7 can carry out a member update that it
    // had rejected.
    Case {
        rows: &["cluster/2/persisted"],
        run: |p| {
            p.succeeds(add(&[UNUSED_URL], true));
            p.restart();
            p.succeeds(MemberListRequest { linearizable: true });
            p.succeeds(MemberRemoveRequest { id: ADDED_ID });
        },
    },
    Case {
        rows: &["cluster/2/learner"],
        run: |p| {
            p.succeeds(add(&["unix://a/b", " HTTP://127.0.0.1:3 ", UNUSED_URL], true));
            p.succeeds(MemberListRequest { linearizable: true });
            let text = "etcdserver: too many learner members in cluster";
            p.fails(add(&["http://127.0.0.1:4"], true), FAILED_PRECONDITION, text);
            p.fails(add(&[UNUSED_URL], true), FAILED_PRECONDITION, URL_EXISTS);
            let text = "etcdserver: can only promote a learner member which is in sync with leader";
            p.fails(MemberPromoteRequest { id: ADDED_ID }, FAILED_PRECONDITION, text);
            let text = "etcdserver: bad leader transferee";
            p.fails(MoveLeaderRequest { target_id: ADDED_ID }, FAILED_PRECONDITION, text);
            p.fails(update(ADDED_ID, &["http://PEER-1"]), FAILED_PRECONDITION, URL_EXISTS);
            p.fails(update(OWN_ID, &[UNUSED_URL]), FAILED_PRECONDITION, URL_EXISTS);
            p.succeeds(update(ADDED_ID, &["http://b:2", "http://a:1", "http://b:2"]));
            p.succeeds(put("members", "1"));
            p.succeeds(StatusRequest {});
            p.succeeds(MemberRemoveRequest { id: ADDED_ID });
            p.fails(MemberRemoveRequest { id: ADDED_ID }, NOT_FOUND, UNKNOWN_MEMBER);
            p.fails(MemberPromoteRequest { id: ADDED_ID }, NOT_FOUND, UNKNOWN_MEMBER);
            p.fails(update(ADDED_ID, &[UNUSED_URL]), NOT_FOUND, UNKNOWN_MEMBER);
            p.succeeds(MemberListRequest { linearizable: false });
        },
    },
    // This case must be last: it adds a second voter that never starts, so the cluster loses its quorum.
    Case {
        rows: &["cluster/2/second-voter", "errors/4/availability"],
        run: |p| {
            p.succeeds(put("members", "2"));
            // A member ID is a hash of the peer URLs and the current second. Use a new URL, so that the ID
            // cannot be that of the member which the previous case removed.
            p.succeeds(add(&["http://127.0.0.1:5"], false));
            p.wait_within(
                STEP_DOWN_TIME,
                StatusRequest {},
                |outcome| matches!(outcome.reply(), Some(Reply::Status(status)) if status.leader == 0),
            );
            p.succeeds(StatusRequest {});
            p.succeeds(MemberListRequest { linearizable: false });
            p.succeeds(RangeRequest { serializable: true, ..get("members") });
            p.succeeds(hash_kv(0));
            p.succeeds(LeaseLeasesRequest {});
            compare_quorum_errors(p);
            for call in
                [put("members", "3").into(), RangeRequest { serializable: true, ..get("members") }.into()]
            {
                let outcome = p.raw(&request(&call).with("hasleader", "true"));
                let as_expected = outcome.is_ok_and(|outcome| format!("{outcome:?}").contains(NO_LEADER));
                p.expect(as_expected, "a call with hasleader fails with the no-leader error");
            }
            p.fails(MoveLeaderRequest { target_id: OWN_ID }, FAILED_PRECONDITION, "etcdserver: not leader");
        },
    },
];

/// Compares the errors of calls that need a quorum. Each call blocks until the server's request timeout, so
/// they are made concurrently, on separate connections.
fn compare_quorum_errors(p: &mut Pair) {
    let deadline_exceeded = "context deadline exceeded";
    let expected_errors: [(Call, i32, &str); 6] = [
        (put("members", "3").into(), DEADLINE_EXCEEDED, deadline_exceeded),
        (LeaseGrantRequest { id: 1, ttl: 60 }.into(), DEADLINE_EXCEEDED, deadline_exceeded),
        (AlarmRequest::default().into(), DEADLINE_EXCEEDED, deadline_exceeded),
        (get("members").into(), UNAVAILABLE, "etcdserver: request timed out"),
        (LeaseTimeToLiveRequest { id: 1, keys: false }.into(), UNAVAILABLE, NO_LEADER),
        (LeaseKeepAliveRequest { id: 1 }.into(), UNAVAILABLE, NO_LEADER),
    ];
    let requests = expected_errors.each_ref().map(|(call, ..)| p.requests(&request(call)));
    let outcomes = [0, 1].map(|side| {
        thread::scope(|scope| {
            let calls = requests.each_ref().map(|requests| {
                let (address, request) = &requests[side];
                scope.spawn(move || call_status(*address, request))
            });
            calls.map(|call| call.join().expect("the calling thread panicked"))
        })
    });
    for ((call, code, text), (expected, found)) in
        expected_errors.iter().zip(outcomes[0].iter().zip(&outcomes[1]))
    {
        p.compare_values(call.name(), expected, found);
        let as_expected =
            expected.as_ref().is_ok_and(|status| status.code == *code && status.message == *text);
        p.expect(as_expected, &format!("{} fails with {code} {text:?} (got {expected:?})", call.name()));
    }
}

/// Sends `request` on a new connection and returns its gRPC status.
fn call_status(address: SocketAddr, request: &Request) -> Result<Status, String> {
    let exchange = || {
        let mut conn = Conn::open(address)?;
        conn.set_read_timeout(NO_QUORUM_TIMEOUT)?;
        conn.exchange(request)
    };
    exchange().map_err(|error: io::Error| error.to_string())?.status().ok_or_else(|| "no status".to_owned())
}

fn request(call: &Call) -> Request {
    Request::grpc(call.path(), &call.encode())
}

/// Timeout for a call without a quorum. A read can take two request timeouts: it first waits for the previous
/// read index request to fail, and then for its own.
const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(60);

/// Time within which a leader steps down after losing its quorum.
const STEP_DOWN_TIME: Duration = Duration::from_secs(3);

/// Cases for servers with `--strict-reconfig-check=false`.
pub(super) const NOT_STRICT: &[Case] = &[Case {
    rows: &["cluster/2/not-strict"],
    run: |p| {
        p.succeeds(MemberListRequest { linearizable: true });
        p.succeeds(add(&[UNUSED_URL], true));
        p.succeeds(MemberRemoveRequest { id: ADDED_ID });
        p.fails(MemberRemoveRequest { id: 12345 }, NOT_FOUND, UNKNOWN_MEMBER);
    },
}];

fn add(urls: &[&str], is_learner: bool) -> MemberAddRequest {
    MemberAddRequest { peer_ur_ls: urls.iter().map(|&url| url.to_owned()).collect(), is_learner }
}

fn update(id: u64, urls: &[&str]) -> MemberUpdateRequest {
    MemberUpdateRequest { id, peer_ur_ls: urls.iter().map(|&url| url.to_owned()).collect() }
}
