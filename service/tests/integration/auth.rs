//! Tests of authentication with a token, with a client certificate, and without credentials. The permission
//! rules themselves are covered by the differential tests against etcd.

use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use engine::types::MemberId;
use net::pb::authpb::{Permission, permission::Type};
use net::pb::etcdserverpb::{self as pb, watch_request::RequestUnion};
use prost::Message;

use super::cluster::TestCluster;
use super::node::{JWT, Node};
use super::watch_permissions::change_password;
use super::{PUT, RANGE, WINDOW, failure, get, put};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

fn call_auth<M: Message + Default>(
    node: &mut Node,
    client: usize,
    method: &str,
    request: &impl Message,
) -> M {
    node.call(client, &format!("/etcdserverpb.Auth/{method}"), request).unwrap()
}

/// Enables authentication through a client of the first member. The users are `root` and `ann`, both with the
/// password `pass`. `ann` may read and write the key `a`.
pub(crate) fn enable_auth(cluster: &mut TestCluster, client: usize) {
    fn call(cluster: &mut TestCluster, client: usize, method: &str, request: &impl Message) {
        cluster.call::<()>(0, client, &format!("/etcdserverpb.Auth/{method}"), request).unwrap();
    }
    for name in ["root", "ann"] {
        let user =
            pb::AuthUserAddRequest { name: name.into(), password: "pass".into(), ..Default::default() };
        call(cluster, client, "UserAdd", &user);
        call(cluster, client, "RoleAdd", &pb::AuthRoleAddRequest { name: name.into() });
        let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        call(cluster, client, "UserGrantRole", &grant);
    }
    let perm = Permission { perm_type: Type::Readwrite as i32, key: b"a"[..].into(), ..Default::default() };
    let grant = pb::AuthRoleGrantPermissionRequest { name: "ann".into(), perm: Some(perm) };
    call(cluster, client, "RoleGrantPermission", &grant);
    call(cluster, client, "AuthEnable", &pb::AuthEnableRequest {});
}

/// Returns a member with the users of [`enable_auth`], and a client.
pub(crate) fn node_with_auth() -> (Node, usize) {
    let mut cluster = TestCluster::new(vec![Node::new()]);
    let client = cluster.connect(0);
    enable_auth(&mut cluster, client);
    (cluster.nodes.remove(0), client)
}

pub(crate) fn token(node: &mut Node, client: usize, name: &str) -> String {
    let request = pb::AuthenticateRequest { name: name.into(), password: "pass".into() };
    call_auth::<pb::AuthenticateResponse>(node, client, "Authenticate", &request).token
}

/// Returns the JWT `token` as etcd would have issued it.
pub(crate) fn without_password_id(token: &str) -> String {
    let parts: Vec<&str> = token.split('.').collect();
    let mut claims: serde_json::Map<_, _> =
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(parts[1]).unwrap()).unwrap();
    claims.remove("kontiki_password_id").unwrap();
    let message = format!("{}.{}", parts[0], URL_SAFE_NO_PAD.encode(serde_json::to_vec(&claims).unwrap()));
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"secret"), message.as_bytes());
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
}

pub(crate) fn create(key: &str) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: key.to_owned().into(), ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[test]
pub(crate) fn token_identifies_the_caller() {
    let (mut node, client) = node_with_auth();
    let no_user = failure(3, "etcdserver: user name is empty");
    assert_eq!(node.call::<pb::PutResponse>(client, PUT, &put("a", "1")).unwrap_err(), no_user);
    let token = token(&mut node, client, "ann");
    let mut code = |path, key, presented: &str| {
        let presented = [("token", presented)];
        let stream = match path {
            PUT => node.send_with(client, path, &presented, &put(key, "1")),
            _ => node.send_with(client, path, &presented, &get(key)),
        };
        node.run_until_idle();
        node.take_response::<pb::StatusResponse>(client, stream).err().map_or(0, |(code, _)| code)
    };
    assert_eq!(code(PUT, "a", &token), 0);
    assert_eq!(code(PUT, "b", &token), 7);
    assert_eq!(code(RANGE, "a", &format!("Bearer {token}")), 0);
    assert_eq!(code(RANGE, "b", &token), 7);
    // This token refers to a future log index, so it is rejected only after a read index.
    assert_eq!(code(RANGE, "a", "letters.99999"), 16);
    // A token never stands for the name in a certificate.
    assert_eq!(code(RANGE, "a", "certificate root"), 16);
}

#[test]
pub(crate) fn stream_is_authorized_with_the_token_that_opened_it() {
    let (mut node, client) = node_with_auth();
    let token = token(&mut node, client, "ann");
    let mut create_watcher = |presented: &[(&'static str, &str)], key| {
        let stream = node.open_stream(client, WATCH, presented);
        node.send_message(client, stream, &create(key));
        node.run_until_idle();
        let responses = node.messages::<pb::WatchResponse>(client, stream);
        let [response] = &responses[..] else { panic!("{responses:?}") };
        (response.watch_id, response.canceled, response.cancel_reason.clone())
    };
    let rejected = |text: &str| (-1, true, format!("rpc error: code = {text}"));
    assert_eq!(create_watcher(&[("token", &token)], "a"), (0, false, String::new()));
    let denied = "PermissionDenied desc = etcdserver: permission denied";
    assert_eq!(create_watcher(&[("token", &token)], "b"), rejected(denied));
    assert_eq!(create_watcher(&[], "a"), rejected("InvalidArgument desc = etcdserver: user name is empty"));
    let unknown = "Unauthenticated desc = etcdserver: invalid auth token";
    assert_eq!(create_watcher(&[("token", "x")], "a"), rejected(unknown));
    let stream = node.open_stream(client, KEEP_ALIVE, &[]);
    node.send_message(client, stream, &pb::LeaseKeepAliveRequest { id: 7 });
    node.run_until_idle();
    let ended = node.take_response::<pb::LeaseKeepAliveResponse>(client, stream);
    assert_eq!(ended.unwrap_err(), failure(3, "etcdserver: user name is empty"));
}

/// Regression test: a client's load balancer can authenticate at one member and watch at another, which then
/// rejected the watcher permanently.
#[test]
pub(crate) fn stream_waits_until_the_member_has_applied_its_token() {
    let mut cluster = TestCluster::led_by_first(3);
    let (leader, third) = (cluster.connect(0), cluster.connect(2));
    let path = |method| format!("/etcdserverpb.Auth/{method}");
    let user = pb::AuthUserAddRequest { name: "root".into(), password: "pass".into(), ..Default::default() };
    cluster.call::<pb::AuthUserAddResponse>(0, leader, &path("UserAdd"), &user).unwrap();
    let role = pb::AuthRoleAddRequest { name: "root".into() };
    cluster.call::<pb::AuthRoleAddResponse>(0, leader, &path("RoleAdd"), &role).unwrap();
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    cluster.call::<pb::AuthUserGrantRoleResponse>(0, leader, &path("UserGrantRole"), &grant).unwrap();
    cluster
        .call::<pb::AuthEnableResponse>(0, leader, &path("AuthEnable"), &pb::AuthEnableRequest {})
        .unwrap();
    cluster.run_for(Duration::from_millis(500));

    cluster.unreachable_member = Some(MemberId(3));
    let login = pb::AuthenticateRequest { name: "root".into(), password: "pass".into() };
    let response =
        cluster.call::<pb::AuthenticateResponse>(0, leader, &path("Authenticate"), &login).unwrap();
    cluster.unreachable_member = None;
    let (node, presented) = (&mut cluster.nodes[2], [("token", &response.token[..])]);
    let [watch, keep_alive] = [WATCH, KEEP_ALIVE].map(|path| node.open_stream(third, path, &presented));
    node.send_message(third, watch, &create("a"));
    node.send_message(third, keep_alive, &pb::LeaseKeepAliveRequest { id: 7 });
    // No member knows this token, so the stream must end at its first message.
    let unknown = node.open_stream(third, KEEP_ALIVE, &[("token", "letters.99999")]);
    for _ in 0..2 {
        node.send_message(third, unknown, &pb::LeaseKeepAliveRequest { id: 7 });
    }
    node.run_until_idle();
    assert_eq!(node.messages::<pb::WatchResponse>(third, watch), []);
    cluster.run_for(Duration::from_secs(1));
    let node = &mut cluster.nodes[2];
    let responses = node.messages::<pb::WatchResponse>(third, watch);
    assert!(matches!(&responses[..], [response] if response.created && !response.canceled), "{responses:?}");
    let renewals = node.messages::<pb::LeaseKeepAliveResponse>(third, keep_alive);
    assert!(matches!(&renewals[..], [response] if (response.id, response.ttl) == (7, 0)), "{renewals:?}");
    let rejected = node.take_response::<pb::LeaseKeepAliveResponse>(third, unknown);
    assert_eq!(rejected.unwrap_err(), failure(16, "etcdserver: invalid auth token"));
}

#[test]
pub(crate) fn certificate_identifies_the_caller_unless_a_token_is_present() {
    let (mut node, client) = node_with_auth();
    let conn = node.conn(client);
    node.dispatcher.connections_mut().set_client_cert(conn, &super::certificate("ann"));
    assert!(node.call::<pb::PutResponse>(client, PUT, &put("a", "1")).is_ok());
    let denied = node.call::<pb::PutResponse>(client, PUT, &put("b", "1")).unwrap_err();
    assert_eq!(denied, failure(7, "etcdserver: permission denied"));
    let token = token(&mut node, client, "root");
    let stream = node.send_with(client, PUT, &[("token", &token)], &put("b", "1"));
    node.run_until_idle();
    assert!(node.take_response::<pb::PutResponse>(client, stream).is_ok());
}

#[test]
pub(crate) fn users_survive_a_restart_but_simple_tokens_do_not() {
    let (mut node, client) = node_with_auth();
    let old = token(&mut node, client, "ann");
    let mut node = node.restart(|_| ());
    let client = node.connect(WINDOW);
    let stream = node.send_with(client, RANGE, &[("token", &old)], &get("a"));
    node.run_until_idle();
    assert_eq!(node.take_response::<pb::RangeResponse>(client, stream).unwrap_err().0, 16);
    let token = token(&mut node, client, "ann");
    let stream = node.send_with(client, RANGE, &[("token", &token)], &get("a"));
    node.run_until_idle();
    assert!(node.take_response::<pb::RangeResponse>(client, stream).is_ok());
}

#[test]
pub(crate) fn jwt_survives_a_restart_but_not_an_auth_change() {
    JWT.set(true);
    let (mut node, client) = node_with_auth();
    let token = token(&mut node, client, "ann");
    let mut node = node.restart(|_| ());
    let client = node.connect(WINDOW);
    let read = |node: &mut Node| {
        let stream = node.send_with(client, RANGE, &[("token", &token)], &get("a"));
        node.run_until_idle();
        node.take_response::<pb::RangeResponse>(client, stream).map(drop)
    };
    assert_eq!(read(&mut node), Ok(()));
    let root = self::token(&mut node, client, "root");
    let role = pb::AuthRoleAddRequest { name: "more".into() };
    let stream = node.send_with(client, "/etcdserverpb.Auth/RoleAdd", &[("token", &root)], &role);
    node.run_until_idle();
    node.take_response::<pb::AuthRoleAddResponse>(client, stream).unwrap();
    assert_eq!(read(&mut node).unwrap_err(), failure(3, "etcdserver: revision of auth store is old"));
}

#[test]
pub(crate) fn jwt_is_invalid_once_its_password_has_changed() {
    JWT.set(true);
    let (mut node, client) = node_with_auth();
    let root = token(&mut node, client, "root");
    let call = |node: &mut Node, method: &str| {
        let stream = node.send_with(client, &format!("/etcdserverpb.{method}"), &[("token", &root)], &());
        node.run_until_idle();
        node.take_response::<()>(client, stream)
    };
    change_password(&mut node, "ann");
    assert_eq!(call(&mut node, "Auth/UserList"), Ok(()));
    change_password(&mut node, "root");
    for method in
        ["Auth/UserList", "Auth/AuthDisable", "Maintenance/Snapshot", "Maintenance/Status", "KV/Compact"]
    {
        assert_eq!(call(&mut node, method), Err(failure(16, "etcdserver: invalid auth token")), "{method}");
    }
}

#[test]
fn member_that_has_missed_a_new_password_accepts_only_the_new_token() {
    for uses_jwt in [false, true] {
        JWT.set(uses_jwt);
        let mut cluster = TestCluster::led_by_first(3);
        let (leader, third) = (cluster.connect(0), cluster.connect(2));
        let conn = cluster.nodes[0].conn(leader);
        cluster.nodes[0].dispatcher.connections_mut().set_client_cert(conn, &super::certificate("root"));
        enable_auth(&mut cluster, leader);
        let log_in = |cluster: &mut TestCluster, password: &str| {
            let login = pb::AuthenticateRequest { name: "root".into(), password: password.into() };
            let path = "/etcdserverpb.Auth/Authenticate";
            cluster.call::<pb::AuthenticateResponse>(0, leader, path, &login).unwrap().token
        };
        let old = log_in(&mut cluster, "pass");
        cluster.run_for(Duration::from_millis(500));

        cluster.unreachable_member = Some(MemberId(3));
        let (name, password) = ("root".into(), "new".into());
        let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        cluster.call::<()>(0, leader, "/etcdserverpb.Auth/UserChangePassword", &change).unwrap();
        let new = log_in(&mut cluster, "new");
        cluster.unreachable_member = None;
        let streams = [("old", &old), ("new", &new)].map(|(name, token)| {
            let role = pb::AuthRoleAddRequest { name: name.into() };
            cluster.nodes[2].send_with(third, "/etcdserverpb.Auth/RoleAdd", &[("token", token)], &role)
        });
        cluster.run_for(Duration::from_secs(1));
        let outcomes = streams.map(|stream| cluster.nodes[2].take_response::<()>(third, stream));
        assert_eq!(outcomes, [Err(failure(16, "etcdserver: invalid auth token")), Ok(())], "{uses_jwt}");
    }
}

/// Regression test: a follower listed keys that were attached while it waited for the leader's reply, without
/// checking that the caller may read them.
#[test]
fn time_to_live_never_lists_a_key_that_the_caller_may_not_read() {
    let mut cluster = TestCluster::led_by_first(2);
    let mut connect_as = |node: usize, name| {
        let client = cluster.connect(node);
        let conn = cluster.nodes[node].conn(client);
        cluster.nodes[node].dispatcher.connections_mut().set_client_cert(conn, &super::certificate(name));
        client
    };
    let (root, anns) = (connect_as(0, "root"), [connect_as(0, "ann"), connect_as(1, "ann")]);
    enable_auth(&mut cluster, root);
    let (mut listed, mut denied) = (0, 0);
    // Attach the key at every point of the call, on the leader and on the follower.
    for (id, (node, rounds)) in (1..).zip((0..2).flat_map(|node| (0..10).map(move |rounds| (node, rounds)))) {
        let grant = pb::LeaseGrantRequest { id, ttl: 600 };
        cluster.call::<pb::LeaseGrantResponse>(0, root, "/etcdserverpb.Lease/LeaseGrant", &grant).unwrap();
        cluster.call::<pb::PutResponse>(0, root, PUT, &pb::PutRequest { lease: id, ..put("a", "") }).unwrap();
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let call = cluster.nodes[node].send(anns[node], "/etcdserverpb.Lease/LeaseTimeToLive", &request);
        for _ in 0..rounds {
            cluster.run_round();
        }
        cluster.call::<pb::PutResponse>(0, root, PUT, &pb::PutRequest { lease: id, ..put("b", "") }).unwrap();
        match cluster.nodes[node].take_response::<pb::LeaseTimeToLiveResponse>(anns[node], call) {
            Ok(response) => {
                assert_eq!(response.keys, ["a"], "member {node}, after {rounds} rounds");
                listed += 1;
            }
            Err(error) => {
                assert_eq!(error, failure(7, "etcdserver: permission denied"));
                denied += 1;
            }
        }
    }
    assert!(listed > 0 && denied > 0, "{listed} listed, {denied} denied");
}
