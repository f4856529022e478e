//! Tests of which calls are in the audit log, and of what their records say.

use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use engine::types::{LeaseId, MemberId};
use net::grpc::{Code, Status};
use net::pb::etcdserverpb::{self as pb, request_op::Request};
use net::pb::{v3electionpb as election, v3lockpb as lock};
use prost::Message;
use service::ClientId;
use service::audit::{AuditLog, AuditRecord, AuditedPrefixes, CallOutcome, Category, ClientText, KeyUse};
use service::route::{ROUTES, Route, RpcKind};

use super::auth::{create, enable_auth, node_with_auth, token};
use super::cluster::TestCluster;
use super::node::{JWT, Node, ON_FRONTEND};
use super::{
    DEFRAGMENT, DELETE, PUT, RANGE, TXN, WINDOW, certificate, get, get_op, put, put_op, range, written_twice,
};

const WATCH: &str = "/etcdserverpb.Watch/Watch";

static ROOT_CERTIFICATE: LazyLock<Vec<u8>> = LazyLock::new(|| certificate("root"));

/// An audit log in memory, for reads under `r/` and writes under `w/`.
#[derive(Debug)]
struct Lines(AuditedPrefixes, Mutex<Vec<AuditRecord>>);

impl AuditLog for Lines {
    fn prefixes(&self) -> &AuditedPrefixes {
        &self.0
    }

    fn write(&self, record: &AuditRecord) {
        self.1.lock().unwrap().push(record.clone());
    }
}

impl Lines {
    fn of(node: &mut Node) -> Arc<Lines> {
        let prefixes = AuditedPrefixes { reads: vec!["r/".into()], writes: vec!["w/".into()] };
        let lines = Arc::new(Lines(prefixes, Mutex::default()));
        node.dispatchers().for_each(|dispatcher| dispatcher.start_auditing(lines.clone()));
        lines
    }

    /// Runs the member, and removes the new lines.
    fn all(&self, node: &mut Node) -> Vec<AuditRecord> {
        node.run_until_idle();
        std::mem::take(&mut *self.1.lock().unwrap())
    }

    /// Runs the member, and removes the new line. There must be at most one.
    #[track_caller]
    fn next(&self, node: &mut Node) -> Option<AuditRecord> {
        let mut lines = self.all(node);
        assert!(lines.len() <= 1, "{lines:?}");
        lines.pop()
    }
}

fn on_both_threads(test: impl Fn()) {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        test();
    }
}

fn text(text: &str) -> Option<ClientText> {
    Some(ClientText::new(text))
}

fn txn(success: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { success, ..Default::default() }
}

fn nested(txn: pb::TxnRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
}

/// Returns a request that touches an audited key if its method can, and the category of its line.
fn sample(route: &Route) -> (Vec<u8>, Option<Category>) {
    let leader = Some(election::LeaderKey { key: "w/1".into(), ..Default::default() });
    let (request, category) = match route.name() {
        _ if route.service().ends_with("Health") => return (Vec::new(), None),
        "Range" | "RangeStream" => (get("r/1").encode_to_vec(), Category::Read),
        "Watch" => (create("r/1").encode_to_vec(), Category::Read),
        "Leader" | "Observe" => {
            (election::LeaderRequest { name: "r".into() }.encode_to_vec(), Category::Read)
        }
        // These requests have their key or name in the first field.
        "Put" | "DeleteRange" | "Unlock" => (get("w/1").encode_to_vec(), Category::Write),
        "Lock" | "Campaign" => (get("w").encode_to_vec(), Category::Write),
        "Proclaim" | "Resign" => (election::ResignRequest { leader }.encode_to_vec(), Category::Write),
        "Txn" => (txn(vec![put_op("w/1", "")]).encode_to_vec(), Category::Write),
        "LeaseRevoke" => (Vec::new(), Category::Write),
        "Authenticate" => (get("ann").encode_to_vec(), Category::Login),
        "Compact" | "Defragment" | "MoveLeader" | "Downgrade" => (Vec::new(), Category::Maintenance),
        "Alarm" => {
            (pb::AlarmRequest { action: 2, ..Default::default() }.encode_to_vec(), Category::Maintenance)
        }
        "Snapshot" => (Vec::new(), Category::Snapshot),
        name if ["Get", "List", "Status"].iter().any(|end| name.ends_with(end)) => return (Vec::new(), None),
        _ if route.service().ends_with("Auth") => (Vec::new(), Category::AuthChange),
        _ if route.service().ends_with("Cluster") => (Vec::new(), Category::MemberChange),
        _ => return (Vec::new(), None),
    };
    (request, Some(category))
}

/// Starts the sample call of `route` on a new connection, and returns that and the stream.
fn start(node: &mut Node, route: &Route, headers: &[(&'static str, &str)]) -> (usize, u32) {
    let client = node.connect(WINDOW);
    let conn = node.conn(client);
    node.dispatcher.connections_mut().set_client_cert(conn, &ROOT_CERTIFICATE);
    let stream = node.open_stream(client, route.path, headers);
    let body = test_client::grpc::frame_message(&sample(route).0, false);
    node.push_body(client, stream, &body, route.kind != RpcKind::BidiStream);
    (client, stream)
}

#[test]
fn every_method_has_one_line_if_it_is_denied() {
    on_both_threads(|| {
        for uses_jwt in [false, true] {
            JWT.set(uses_jwt);
            let (mut node, _) = node_with_auth();
            let lines = Lines::of(&mut node);
            for route in ROUTES.iter().filter(|route| !route.service().ends_with("Health")) {
                let (client, _) = start(&mut node, route, &[("token", "invalid.99999")]);
                let line = lines.next(&mut node).expect(route.path);
                assert_eq!(
                    (line.method, line.outcome, line.certificate),
                    (route.path, CallOutcome::Denied, text("root"))
                );
                assert_ne!(line.user, text("root"));
                node.close(client);
                assert_eq!(lines.next(&mut node), None);
            }
        }
    });
}

#[test]
fn every_audited_method_has_one_line_however_its_call_ends() {
    let endings: [fn(&mut Node, usize, u32); 3] = [
        |node, client, _| {
            node.run_until_idle();
            node.close(client);
        },
        |node, client, _| node.close(client),
        Node::cancel,
    ];
    on_both_threads(|| {
        for end in endings {
            let mut node = Node::new();
            let lines = Lines::of(&mut node);
            for route in ROUTES {
                let (client, stream) = start(&mut node, route, &[]);
                end(&mut node, client, stream);
                let mut found = lines.all(&mut node);
                // A defragmentation that has to wait has an earlier line too.
                found.retain(|line| route.path != DEFRAGMENT || line.outcome != CallOutcome::Pending);
                let found = found.into_iter().map(|line| (line.method, line.category, line.certificate));
                let expected = sample(route).1.map(|category| (route.path, category, text("root")));
                assert_eq!(Vec::from_iter(found), Vec::from_iter(expected));
            }
            // Each record holds a reference, so none is left, not even that of a call without a line.
            assert_eq!(Arc::strong_count(&lines), 1 + node.dispatchers().count());
        }
    });
}

#[test]
fn write_without_a_response_has_an_unknown_outcome_and_names_its_user() {
    let endings: [fn(&mut Node, usize, u32); 5] = [
        Node::cancel,
        |node, client, _| node.close(client),
        |node, _, _| node.advance_time(Duration::from_secs(2)),
        |node, _, _| node.dispatchers().for_each(|dispatcher| dispatcher.audit_open_calls()),
        |node, _, _| node.dispatchers().for_each(|dispatcher| dispatcher.suspend()),
    ];
    on_both_threads(|| {
        for end in endings {
            let (mut node, client) = node_with_auth();
            let (token, lines) = (token(&mut node, client, "root"), Lines::of(&mut node));
            node.block_wal(true);
            let stream =
                node.send_with(client, PUT, &[("token", &token), ("grpc-timeout", "1S")], &put("w/1", ""));
            assert_eq!(lines.next(&mut node), None);
            end(&mut node, client, stream);
            let line = lines.next(&mut node).unwrap();
            assert_eq!((line.outcome, line.user), (CallOutcome::Unknown, text("root")));
            node.block_wal(false);
            assert_eq!(lines.next(&mut node), None);
        }
    });
}

#[test]
fn request_is_audited_if_it_can_reach_a_key_under_a_prefix() {
    let mut node = Node::new();
    let (client, lines) = (node.connect(WINDOW), Lines::of(&mut node));
    let mut category = |path, request: Vec<u8>| {
        let stream = node.open_stream(client, path, &[]);
        node.push_body(client, stream, &test_client::grpc::frame_message(&request, false), true);
        lines.next(&mut node).map(|line| line.category)
    };
    let (read, write) = (Some(Category::Read), Some(Category::Write));
    for (key, end, expected) in [
        ("r/", "", read),
        ("r", "", None),
        ("a", "r/", None),
        ("a", "r/\0", read),
        ("a", "z", read),
        ("\0", "\0", read),
        ("r/z", "z", read),
        ("r0", "\0", None),
    ] {
        assert_eq!(category(RANGE, range(key, end).encode_to_vec()), expected, "{key:?} to {end:?}");
    }
    assert_eq!(category(DELETE, range("a", "z").encode_to_vec()), write);
    assert_eq!(category(PUT, put("r/1", "").encode_to_vec()), None);
    assert_eq!(category(PUT, pb::PutRequest { prev_kv: true, ..put("r/1", "") }.encode_to_vec()), read);
    // The last occurrence of a field counts.
    assert_eq!(category(PUT, [put("a", ""), put("w/1", "")].map(|put| put.encode_to_vec()).concat()), write);
    let compare = vec![pb::Compare { key: "r/1".into(), ..Default::default() }];
    assert_eq!(category(TXN, pb::TxnRequest { compare, ..Default::default() }.encode_to_vec()), read);
    let inner = pb::TxnRequest { failure: vec![put_op("w/1", "")], ..Default::default() };
    assert_eq!(category(TXN, txn(vec![nested(inner)]).encode_to_vec()), write);
}

#[test]
fn padding_hides_neither_an_audited_key_nor_its_prefix() {
    let mut node = Node::new();
    let (client, lines) = (node.connect(WINDOW), Lines::of(&mut node));
    let key = format!("w/{}", "x".repeat(5000));
    let mut padded_with = |padding| {
        let ops = [vec![nested(txn(vec![get_op(padding); 50])); 20], vec![put_op(&key, "")]].concat();
        node.send(client, TXN, &txn(ops));
        let line = lines.next(&mut node).unwrap();
        assert_eq!(
            (line.category, line.outcome, line.txn_succeeded),
            (Category::Write, CallOutcome::Ok, Some(true))
        );
        assert_eq!((line.keys.len() + line.omitted_keys, line.prefixes.last().cloned()), (1001, text("w/")));
        line.keys
    };
    for padding in ["a", "r/1"] {
        assert_eq!(padded_with(padding).pop().map(|listed| listed.key), text(&key));
    }
}

#[test]
fn denied_call_has_a_short_line() {
    let (mut node, client) = node_with_auth();
    let lines = Lines::of(&mut node);
    node.send(client, TXN, &txn(vec![get_op(&format!("r/{}", "x".repeat(400))); 50]));
    let line = lines.next(&mut node).unwrap();
    assert_eq!((line.outcome, line.keys.len(), line.omitted_keys), (CallOutcome::Denied, 2, 48));
    node.send(client, TXN, &txn(vec![get_op(&"a".repeat(1000)), put_op("w/1", "")]));
    assert_eq!(lines.next(&mut node).unwrap().keys.pop().map(|listed| listed.key), text("w/1"));
}

#[test]
fn streams_report_each_watcher_and_the_lease_that_was_denied() {
    on_both_threads(|| {
        let (mut node, client) = node_with_auth();
        let [root, ann] = ["root", "ann"].map(|name| token(&mut node, client, name));
        let (root, ann, lines) = ([("token", &root[..])], [("token", &ann[..])], Lines::of(&mut node));
        let stream = node.open_stream(client, WATCH, &ann);
        for (key, is_denied) in [("b", true), ("a", false), ("r/1", true)] {
            node.send_message(client, stream, &create(key));
            let line = lines.next(&mut node).map(|line| (line.outcome, line.user, line.keys[0].key.clone()));
            assert_eq!(line, is_denied.then(|| (CallOutcome::Denied, text("ann"), ClientText::new(key))));
        }
        node.send_with(
            client,
            "/etcdserverpb.Lease/LeaseGrant",
            &root,
            &pb::LeaseGrantRequest { id: 7, ttl: 60 },
        );
        node.send_with(client, PUT, &root, &pb::PutRequest { lease: 7, ..put("w/1", "") });
        assert_eq!(lines.next(&mut node).unwrap().keys[0].lease, Some(LeaseId(7)));
        for method in ["KeepAlive", "Revoke", "TimeToLive"] {
            let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
            node.send_with(client, &format!("/etcdserverpb.Lease/Lease{method}"), &ann, &request);
            let line = lines.next(&mut node).unwrap();
            assert_eq!(
                (line.outcome, line.user, line.lease),
                (CallOutcome::Denied, text("ann"), Some(LeaseId(7)))
            );
        }
    });
}

#[test]
fn permitted_watcher_that_is_not_created_has_failed() {
    let mut node = Node::new();
    let (client, lines) = (node.connect(WINDOW), Lines::of(&mut node));
    let stream = node.open_stream(client, WATCH, &[]);
    for (watch_id, range_end, start_revision, error) in [
        (1, "", 0, None),
        (1, "", 0, text("mvcc: duplicate watch ID provided on the WatchStream")),
        (2, "r/0", 0, text("mvcc: watcher range is empty")),
        (2, "", -1, text("etcdserver: mvcc: required revision has been compacted")),
    ] {
        let (key, range_end) = ("r/1".into(), range_end.into());
        let create =
            pb::WatchCreateRequest { key, range_end, watch_id, start_revision, ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        node.send_message(client, stream, &pb::WatchRequest { request_union });
        let line = lines.next(&mut node).unwrap();
        let outcome = if error.is_some() { CallOutcome::Failed } else { CallOutcome::Ok };
        assert_eq!((line.outcome, line.error), (outcome, error));
    }
}

#[test]
fn record_of_a_waiting_call_is_charged_to_its_client() {
    const KEYS: usize = 100;
    let [plain, audited] = [false, true].map(|is_audited| {
        let mut node = Node::new();
        let (client, _lines) = (node.connect(WINDOW), is_audited.then(|| Lines::of(&mut node)));
        node.dispatcher.suspend();
        node.send(client, TXN, &txn((0..KEYS).map(|number| put_op(&format!("w/{number}"), "")).collect()));
        node.dispatcher.usage().accounted_bytes
    });
    assert!(audited >= plain + KEYS * size_of::<KeyUse>(), "{audited} bytes, and {plain} without a record");
}

#[test]
fn unknown_caller_is_denied_but_an_unknown_target_is_a_failure() {
    let (mut node, client) = node_with_auth();
    let (conn, lines) = (node.conn(client), Lines::of(&mut node));
    for (name, expected) in [("nobody", CallOutcome::Denied), ("root", CallOutcome::Failed)] {
        node.dispatcher.connections_mut().set_client_cert(conn, &certificate(name));
        node.send(client, "/etcdserverpb.Auth/UserDelete", &pb::AuthUserDeleteRequest { name: "bob".into() });
        let line = lines.next(&mut node).unwrap();
        assert_eq!((line.outcome, line.user, line.target_user), (expected, text(name), text("bob")));
    }
}

#[test]
fn contender_has_a_line_before_its_first_step_and_one_at_its_end_and_its_steps_have_none() {
    on_both_threads(|| {
        for path in ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"] {
            let mut node = Node::new();
            let (client, lines, now) = (node.connect(WINDOW), Lines::of(&mut node), node.now);
            node.send(client, path, &lock::LockRequest { name: "w".into(), lease: 7 });
            node.run_until_idle();
            let call = node.replica_thread().0.poll_concurrency_call().unwrap();
            let line = lines.next(&mut node).unwrap();
            assert_eq!(
                (line.method, line.outcome, line.lease),
                (path, CallOutcome::Pending, Some(LeaseId(7)))
            );
            let step =
                node.replica_thread().0.connections_mut().call_local(now, PUT, call.step_caller()).unwrap();
            step.send(put("w/1", "").encode_to_vec());
            assert_eq!(lines.next(&mut node), None);
            let denied = Status::new(Code::Unknown, "etcdserver: permission denied");
            node.replica_thread().0.end_concurrency_call(&call, Err(denied));
            assert_eq!(lines.next(&mut node).unwrap().outcome, CallOutcome::Denied);
        }
    });
}

#[test]
fn call_that_waits_for_reclaim_has_one_pending_line() {
    let (mut node, client) = written_twice(|node| {
        let reader = node.connect(1000);
        node.set_window_updates(reader, false);
        node.send(reader, RANGE, &range("k", "l"));
        node.run_until_idle();
    });
    node.run_until_idle();
    let lines = Lines::of(&mut node);
    node.send(client, DEFRAGMENT, &pb::DefragmentRequest {});
    assert_eq!(lines.next(&mut node).unwrap().outcome, CallOutcome::Pending);
    let mut outcomes = Vec::new();
    for _ in 0..30 {
        node.advance_time(Duration::from_secs(1));
        outcomes.extend(lines.next(&mut node).map(|line| line.outcome));
    }
    assert_eq!(outcomes, [CallOutcome::Ok]);
}

#[test]
fn line_is_charged_to_a_proven_name_and_only_a_permitted_change_is_exempt() {
    on_both_threads(|| {
        let (mut node, client) = node_with_auth();
        let [root, ann] = ["root", "ann"].map(|name| token(&mut node, client, name));
        let lines = Lines::of(&mut node);
        let mut charge = |method: &str, token: &str, name: &str, password: &str| {
            let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
            node.send_with(client, &format!("/etcdserverpb.Auth/{method}"), &[("token", token)], &request);
            let line = lines.next(&mut node).unwrap();
            (
                Some(line.client().0).filter(|client| *client != ClientId::at(line.remote)),
                line.is_admin_change,
            )
        };
        let named = |name| Some(ClientId::named(name));
        assert_eq!(charge("Authenticate", &root, "root", "wrong"), (None, false));
        assert_eq!(charge("Authenticate", &ann, "root", "pass"), (named("root"), false));
        assert_eq!(charge("RoleAdd", "invalid.1", "new", ""), (None, false));
        assert_eq!(charge("RoleAdd", &ann, "new", ""), (named("ann"), false));
        assert_eq!(charge("RoleAdd", &root, "new", ""), (named("root"), true));
        assert_eq!(charge("RoleAdd", &root, "new", ""), (named("root"), false));
    });
}

#[test]
fn member_change_names_every_address_that_is_dialled() {
    on_both_threads(|| {
        let (mut node, client) = node_with_auth();
        let (root, lines) = (token(&mut node, client, "root"), Lines::of(&mut node));
        let dialled = |host| (100..300).map(|port| format!("http://{host}:{port}")).collect::<Vec<_>>();
        let sent = |host| dialled(host).iter().map(|url| format!("{url}?@other:1")).collect::<Vec<_>>();
        let logged = |lines: &[AuditRecord]| {
            assert!(lines.iter().all(|line| line.is_admin_change && line.member == lines[0].member));
            let pieces =
                lines.iter().map(|line| String::from_utf8_lossy(&line.peer_urls.as_ref().unwrap().bytes));
            pieces.collect::<Vec<_>>().join(",")
        };
        let add = pb::MemberAddRequest { peer_ur_ls: sent("a"), is_learner: true };
        node.send(client, "/etcdserverpb.Cluster/MemberAdd", &add);
        let denied = lines.next(&mut node).unwrap();
        assert!(denied.outcome == CallOutcome::Denied && denied.peer_urls.unwrap().is_truncated);
        node.send_with(client, "/etcdserverpb.Cluster/MemberAdd", &[("token", &root)], &add);
        let added = lines.all(&mut node);
        assert_eq!(logged(&added), dialled("a").join(","));
        let update = pb::MemberUpdateRequest { id: added[0].member.unwrap().0, peer_ur_ls: sent("b") };
        node.send_with(client, "/etcdserverpb.Cluster/MemberUpdate", &[("token", &root)], &update);
        assert_eq!(logged(&lines.all(&mut node)), dialled("b").join(","));
    });
}

#[test]
fn only_the_follower_that_is_called_logs_and_it_names_the_user_of_a_token_that_it_learns_late() {
    on_both_threads(|| {
        let mut cluster = TestCluster::led_by_first(3);
        let (leader, follower) = (cluster.connect(0), cluster.connect(2));
        enable_auth(&mut cluster, leader);
        cluster.run_for(Duration::from_millis(500));
        cluster.unreachable_member = Some(MemberId(3));
        let login = pb::AuthenticateRequest { name: "root".into(), password: "pass".into() };
        let login: pb::AuthenticateResponse =
            cluster.call(0, leader, "/etcdserverpb.Auth/Authenticate", &login).unwrap();
        cluster.unreachable_member = None;
        let logs: Vec<_> = cluster.nodes.iter_mut().map(Lines::of).collect();
        cluster.nodes[2].send_with(follower, PUT, &[("token", &login.token)], &put("w/1", ""));
        cluster.run_for(Duration::from_secs(1));
        let lines =
            [0, 1, 2].map(|at| logs[at].next(&mut cluster.nodes[at]).map(|line| (line.outcome, line.user)));
        assert_eq!(lines, [None, None, Some((CallOutcome::Ok, text("root")))]);
    });
}
