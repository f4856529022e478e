//! Tests that an open watch follows the changes of users and roles.

use std::time::Duration;

use net::pb::authpb::{Permission, permission::Type};
use net::pb::etcdserverpb::{self as pb, watch_request::RequestUnion};
use prost::Message;
use service::{LocalCaller, WallClock};
use storage::sched::Wakeup;

use super::auth::{create, node_with_auth, token};
use super::local::call_as;
use super::node::{JWT, Node, ON_FRONTEND};
use super::{COMPACT, PUT, WINDOW, certificate, put};

const WATCH: &str = "/etcdserverpb.Watch/Watch";

pub(crate) const PERMISSION_LOST: &str = "etcdserver: the watch has lost its permission";

/// The ways in which a client can prove who it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Login {
    SimpleToken,
    Jwt,
    Certificate,
}

/// Calls a method of the Auth service with all permissions.
pub(crate) fn administer(node: &mut Node, method: &str, request: &impl Message) {
    call_as::<()>(node, LocalCaller::Member, &format!("/etcdserverpb.Auth/{method}"), request).unwrap();
}

pub(crate) fn change_password(node: &mut Node, name: &str) {
    let (name, password) = (name.into(), "new".into());
    let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
    administer(node, "UserChangePassword", &change);
}

pub(crate) fn delete_ann(node: &mut Node) {
    administer(node, "UserDelete", &pb::AuthUserDeleteRequest { name: "ann".into() });
}

fn grant(node: &mut Node, key: &'static str) {
    let perm = Permission { perm_type: Type::Read as i32, key: key.into(), ..Default::default() };
    let grant = pb::AuthRoleGrantPermissionRequest { name: "ann".into(), perm: Some(perm) };
    administer(node, "RoleGrantPermission", &grant);
}

fn revoke(node: &mut Node, key: &'static str) {
    let revoke =
        pb::AuthRoleRevokePermissionRequest { role: "ann".into(), key: key.into(), ..Default::default() };
    administer(node, "RoleRevokePermission", &revoke);
}

/// A member with the users of `enable_auth`, and a watch stream of `ann`.
struct Watch {
    node: Node,
    client: usize,
    stream: u32,
}

impl Watch {
    fn open(mut node: Node, login: Option<Login>, window: u32) -> Watch {
        let (client, other_client) = (node.connect(window), node.connect(WINDOW));
        let conn = node.conn(client);
        // A valid certificate must not make up for a token.
        let name = if login == Some(Login::Certificate) { "ann" } else { "root" };
        if login.is_some() {
            node.dispatcher.connections_mut().set_client_cert(conn, &certificate(name));
        }
        let token =
            login.filter(|login| *login != Login::Certificate).map(|_| token(&mut node, other_client, "ann"));
        let headers = Vec::from_iter(token.as_deref().map(|token| ("token", token)));
        let stream = node.open_stream(client, WATCH, &headers);
        Watch { node, client, stream }
    }

    /// Creates a watcher of `key`.
    fn add(&mut self, key: &str) {
        self.node.send_message(self.client, self.stream, &create(key));
        assert_eq!(self.receive(), ["created"]);
    }

    fn request(&mut self, union: RequestUnion) {
        self.node.send_message(self.client, self.stream, &pb::WatchRequest { request_union: Some(union) });
        self.node.run_until_idle();
    }

    fn put(&mut self, key: &str, value: &str) {
        call_as::<()>(&mut self.node, LocalCaller::Member, PUT, &put(key, value)).unwrap();
    }

    fn wait(&mut self, milliseconds: u64) {
        self.node.advance_time(Duration::from_millis(milliseconds));
        self.node.run_until_idle();
    }

    /// Returns the value of each new event, and a word for each other response.
    fn receive(&mut self) -> Vec<String> {
        self.node.run_until_idle();
        let describe = |response: pb::WatchResponse| match response {
            _ if response.canceled => vec!["canceled".into()],
            _ if response.created => vec!["created".into()],
            _ if response.events.is_empty() => vec!["progress".into()],
            _ => {
                let values = response.events.into_iter().map(|event| event.kv.unwrap().value);
                values.map(|value| String::from_utf8(value.into()).unwrap()).collect()
            }
        };
        self.node.messages(self.client, self.stream).into_iter().flat_map(describe).collect()
    }

    fn status(&mut self) -> Option<u32> {
        self.node.stream(self.client, self.stream).status
    }

    /// Checks that the stream, which has just lost its permission, gets no event and ends after five seconds.
    #[track_caller]
    fn assert_ends(&mut self) {
        self.put("a", "secret");
        let deadline = self.node.now + Duration::from_secs(5);
        assert!(self.node.next_tick() <= Wakeup::At(deadline));
        self.wait(4800);
        assert_eq!(self.status(), None);
        self.wait(200);
        assert_eq!((self.receive(), self.status()), (vec![], Some(14)));
        assert_eq!(self.node.stream(self.client, self.stream).message, PERMISSION_LOST);
        assert_eq!(self.node.dispatcher.usage().watchers, 0);
    }
}

/// Runs `test` for each kind of login, without and with a frontend thread.
fn for_all_logins(test: impl Fn(Node, Login)) {
    for on_frontend in [false, true] {
        for login in [Login::SimpleToken, Login::Jwt, Login::Certificate] {
            ON_FRONTEND.set(on_frontend);
            JWT.set(login == Login::Jwt);
            test(node_with_auth().0, login);
        }
    }
}

/// Runs `test` like [`for_all_logins`], with a watcher of the key `a`.
fn for_all_watches(test: impl Fn(Watch, Login)) {
    for_all_logins(|node, login| {
        let mut watch = Watch::open(node, Some(login), WINDOW);
        watch.add("a");
        test(watch, login);
    });
}

#[test]
fn stream_ends_without_another_event_however_its_permission_is_lost() {
    let losses: [fn(&mut Node); 4] = [
        delete_ann,
        |node| revoke(node, "a"),
        |node| administer(node, "RoleDelete", &pb::AuthRoleDeleteRequest { role: "ann".into() }),
        |node| {
            let revoke = pb::AuthUserRevokeRoleRequest { name: "ann".into(), role: "ann".into() };
            administer(node, "UserRevokeRole", &revoke);
        },
    ];
    for lose in losses {
        for_all_watches(|mut watch, _| {
            lose(&mut watch.node);
            watch.assert_ends();
        });
    }
}

#[test]
fn watch_with_a_token_does_not_outlive_its_password() {
    let create_again = |node: &mut Node| {
        delete_ann(node);
        let user =
            pb::AuthUserAddRequest { name: "ann".into(), password: "new".into(), ..Default::default() };
        administer(node, "UserAdd", &user);
        administer(
            node,
            "UserGrantRole",
            &pb::AuthUserGrantRoleRequest { user: "ann".into(), role: "ann".into() },
        );
    };
    let changes: [fn(&mut Node); 2] = [create_again, |node| change_password(node, "ann")];
    for change in changes {
        for_all_watches(|mut watch, login| {
            change(&mut watch.node);
            if login == Login::Certificate {
                watch.put("a", "1");
                assert_eq!(watch.receive(), ["1"]);
            } else {
                watch.assert_ends();
            }
        });
    }
}

#[test]
fn expired_token_and_unrelated_changes_end_nothing() {
    for_all_watches(|mut watch, _| {
        watch.wait(301_000);
        watch.node.dispatcher.set_clock(WallClock { at: watch.node.now, unix_seconds: 1_900_000_000 });
        change_password(&mut watch.node, "root");
        administer(&mut watch.node, "AuthDisable", &());
        administer(&mut watch.node, "AuthEnable", &());
        watch.put("a", "1");
        assert_eq!(watch.receive(), ["1"]);
        watch.wait(6000);
        assert_eq!(watch.status(), None);
    });
}

#[test]
fn watcher_resumes_without_a_gap_while_the_others_of_its_stream_never_stop() {
    for_all_logins(|mut node, login| {
        grant(&mut node, "b");
        let mut watch = Watch::open(node, Some(login), WINDOW);
        watch.add("a");
        watch.add("b");
        revoke(&mut watch.node, "a");
        for (key, value) in [("a", "1"), ("a", "2"), ("b", "3")] {
            watch.put(key, value);
        }
        let compact = pb::CompactionRequest { revision: 4, physical: false };
        call_as::<()>(&mut watch.node, LocalCaller::Member, COMPACT, &compact).unwrap();
        watch.request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        watch.wait(4800);
        assert_eq!(watch.receive(), ["3"], "a notification must not pass the withheld events");
        grant(&mut watch.node, "a");
        assert_eq!(watch.receive(), ["1", "2"]);
        watch.wait(6000);
        watch.put("a", "4");
        watch.request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        assert_eq!(watch.receive(), ["4", "progress"]);
    });
}

#[test]
fn stream_stays_open_if_its_client_cancels_the_withheld_watcher() {
    for_all_watches(|mut watch, _| {
        revoke(&mut watch.node, "a");
        watch.request(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 0 }));
        watch.wait(6000);
        assert_eq!((watch.receive(), watch.status()), (vec!["canceled".to_owned()], None));
    });
}

#[test]
fn watcher_that_is_behind_gets_none_of_its_remaining_events() {
    for start_revision in [0, 1] {
        for_all_logins(|node, login| {
            let mut watch = Watch::open(node, Some(login), 0);
            watch.put("a", "old");
            let create = pb::WatchCreateRequest { key: "a".into(), start_revision, ..Default::default() };
            watch.request(RequestUnion::CreateRequest(create));
            watch.put("a", "unsent");
            delete_ann(&mut watch.node);
            watch.node.open_stream_window(watch.client, watch.stream, WINDOW);
            assert_eq!(watch.receive(), ["created"]);
            watch.assert_ends();
        });
    }
}

#[test]
fn enabling_authentication_applies_to_open_watches() {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        for (login, may_read) in
            [(None, true), (Some(Login::Certificate), false), (Some(Login::Certificate), true)]
        {
            let (mut node, _) = node_with_auth();
            if !may_read {
                revoke(&mut node, "a");
            }
            administer(&mut node, "AuthDisable", &());
            let mut watch = Watch::open(node, login, WINDOW);
            watch.add("a");
            administer(&mut watch.node, "AuthEnable", &());
            if login.is_some() && may_read {
                watch.put("a", "1");
                assert_eq!(watch.receive(), ["1"]);
            } else {
                watch.assert_ends();
            }
        }
    }
}
