//! Checks that a frontend thread authorizes reads and watches itself, and always with current information.

use std::time::Duration;

use net::pb::etcdserverpb::{self as pb, request_op};
use prost::Message;

use super::auth::{create, node_with_auth, token};
use super::node::{JWT, Node, ON_FRONTEND};
use super::{PUT, RANGE, TXN, WINDOW, get, put};
use service::WallClock;

const WATCH: &str = "/etcdserverpb.Watch/Watch";

const OK: u32 = 0;
const INVALID_ARGUMENT: u32 = 3;
const PERMISSION_DENIED: u32 = 7;
const UNAUTHENTICATED: u32 = 16;

/// Returns a member that serves its clients on a frontend thread, a client, and the tokens of `root` and `ann`.
fn frontend_with_auth() -> (Node, usize, [String; 2]) {
    ON_FRONTEND.set(true);
    let (mut node, client) = node_with_auth();
    let tokens = ["root", "ann"].map(|name| token(&mut node, client, name));
    (node, client, tokens)
}

/// Makes a call and returns its status code.
fn call(node: &mut Node, client: usize, path: &str, token: &str, request: &impl Message) -> u32 {
    let stream = node.send_with(client, path, &[("token", token)], request);
    node.run_until_idle();
    node.stream(client, stream).status.expect("the call has completed")
}

/// Reads `key` with a range and with a transaction, and returns their common status code. Fails if one of them
/// was forwarded.
fn read_locally(node: &mut Node, client: usize, token: Option<&str>, key: &str) -> u32 {
    let headers = Vec::from_iter(token.map(|token| ("token", token)));
    let operation = pb::RequestOp { request: Some(request_op::Request::RequestRange(get(key))) };
    let txn = pb::TxnRequest { success: vec![operation], ..Default::default() };
    let streams =
        [node.send_with(client, RANGE, &headers, &get(key)), node.send_with(client, TXN, &headers, &txn)];
    assert!(!node.dispatcher.has_requests(), "a read was forwarded");
    node.run_until_idle();
    let [range, txn] =
        streams.map(|stream| node.stream(client, stream).status.expect("the read has completed"));
    assert_eq!(range, txn);
    range
}

/// Requests a watcher for `key` on an open stream, and returns whether it was created.
fn watch_locally(node: &mut Node, client: usize, stream: u32, key: &str) -> bool {
    node.send_message(client, stream, &create(key));
    assert!(!node.dispatcher.has_requests(), "the watch was forwarded");
    node.run_until_idle();
    let responses = node.messages::<pb::WatchResponse>(client, stream);
    let [response] = &responses[..] else { panic!("{responses:?}") };
    !response.canceled
}

#[test]
fn revoked_permission_is_in_effect_for_every_kind_of_credentials() {
    for uses_jwt in [false, true] {
        JWT.set(uses_jwt);
        let (mut node, client, [root, ann]) = frontend_with_auth();
        let certified = node.connect(WINDOW);
        let conn = node.conn(certified);
        node.dispatcher.connections_mut().set_client_cert(conn, &super::certificate("ann"));
        assert_eq!(read_locally(&mut node, client, None, "a"), INVALID_ARGUMENT);
        let watches = [(client, Some(&ann[..])), (certified, None)].map(|(client, token)| {
            assert_eq!(read_locally(&mut node, client, token, "a"), OK);
            assert_eq!(read_locally(&mut node, client, token, "b"), PERMISSION_DENIED);
            let stream =
                node.open_stream(client, WATCH, &Vec::from_iter(token.map(|token| ("token", token))));
            assert!(watch_locally(&mut node, client, stream, "a"));
            assert!(!watch_locally(&mut node, client, stream, "b"));
            (client, stream)
        });

        let revoke = pb::AuthUserRevokeRoleRequest { name: "ann".into(), role: "ann".into() };
        assert_eq!(call(&mut node, client, "/etcdserverpb.Auth/UserRevokeRole", &root, &revoke), OK);
        // A JWT is rejected because it names an old auth revision.
        let expected = if uses_jwt { INVALID_ARGUMENT } else { PERMISSION_DENIED };
        assert_eq!(read_locally(&mut node, client, Some(&ann), "a"), expected);
        assert_eq!(read_locally(&mut node, certified, None, "a"), PERMISSION_DENIED);
        for (client, stream) in watches {
            assert!(!watch_locally(&mut node, client, stream, "a"));
        }
    }
}

#[test]
fn token_of_a_deleted_user_is_not_valid_for_a_new_user_of_the_same_name() {
    let (mut node, client, [root, ann]) = frontend_with_auth();
    assert_eq!(read_locally(&mut node, client, Some(&ann), "a"), OK);
    let delete = pb::AuthUserDeleteRequest { name: "ann".into() };
    assert_eq!(call(&mut node, client, "/etcdserverpb.Auth/UserDelete", &root, &delete), OK);
    assert_eq!(read_locally(&mut node, client, Some(&ann), "a"), UNAUTHENTICATED);
    let add = pb::AuthUserAddRequest { name: "ann".into(), password: "pass".into(), ..Default::default() };
    assert_eq!(call(&mut node, client, "/etcdserverpb.Auth/UserAdd", &root, &add), OK);
    assert_eq!(read_locally(&mut node, client, Some(&ann), "a"), UNAUTHENTICATED);
    let new = token(&mut node, client, "ann");
    assert_eq!(read_locally(&mut node, client, Some(&new), "a"), PERMISSION_DENIED);
}

#[test]
fn reads_on_a_frontend_thread_keep_a_simple_token_alive_for_writes() {
    let (mut node, client, [root, ann]) = frontend_with_auth();
    // The default TTL is 300 s.
    for _ in 0..3 {
        node.advance_time(Duration::from_secs(200));
        assert_eq!(read_locally(&mut node, client, Some(&ann), "a"), OK);
    }
    assert_eq!(call(&mut node, client, PUT, &ann, &put("a", "1")), OK);
    assert_eq!(read_locally(&mut node, client, Some(&root), "a"), UNAUTHENTICATED);
}

#[test]
fn jwt_expires_by_the_wall_clock_of_the_frontend_thread() {
    JWT.set(true);
    let (mut node, client, [_, ann]) = frontend_with_auth();
    assert_eq!(read_locally(&mut node, client, Some(&ann), "a"), OK);
    node.dispatcher.set_clock(WallClock { at: node.now, unix_seconds: 1_900_000_000 });
    assert_eq!(read_locally(&mut node, client, Some(&ann), "a"), UNAUTHENTICATED);
}

#[test]
fn open_watch_stream_follows_the_enabling_of_authentication() {
    let (mut node, client, [root, _]) = frontend_with_auth();
    assert_eq!(call(&mut node, client, "/etcdserverpb.Auth/AuthDisable", &root, &()), OK);
    let stream = node.open_stream(client, WATCH, &[]);
    assert!(watch_locally(&mut node, client, stream, "a"));
    assert_eq!(call(&mut node, client, "/etcdserverpb.Auth/AuthEnable", &root, &()), OK);
    assert!(!watch_locally(&mut node, client, stream, "a"));
    assert_eq!(node.stream(client, stream).status, None, "the stream stays open");
}
