//! Tests of the calls that a member makes on its own behalf.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use engine::error::ApiError;
use engine::types::Revision;
use net::pb::etcdserverpb as pb;

use super::node::{CLIENT_MEMORY, Node, ON_FRONTEND};
use super::{PUT, WINDOW, put};
use service::{ClientMemory, MemberCall};

fn outcome(node: &mut Node, mut call: MemberCall) -> Poll<Result<(), ApiError>> {
    node.run_until_idle();
    Pin::new(&mut call).poll(&mut Context::from_waker(Waker::noop()))
}

fn read(node: &mut Node) -> Poll<Result<(), ApiError>> {
    let call = MemberCall::linearizable_read(node.dispatcher.connections_mut(), node.now);
    outcome(node, call)
}

#[test]
fn member_reads_and_compacts_while_authentication_is_enabled() {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        let mut node = Node::new();
        let client = node.connect(WINDOW);
        node.call::<pb::PutResponse>(client, PUT, &put("a", "1")).unwrap();
        let (path, root) = (|method| format!("/etcdserverpb.Auth/{method}"), || "root".to_owned());
        let user = pb::AuthUserAddRequest { name: root(), password: "p".into(), ..Default::default() };
        node.call::<pb::AuthUserAddResponse>(client, &path("UserAdd"), &user).unwrap();
        let grant = pb::AuthUserGrantRoleRequest { user: root(), role: root() };
        node.call::<pb::AuthUserGrantRoleResponse>(client, &path("UserGrantRole"), &grant).unwrap();
        node.call::<pb::AuthEnableResponse>(client, &path("AuthEnable"), &pb::AuthEnableRequest {}).unwrap();
        let counts = node.dispatcher.connections().call_stats().counts();
        assert_eq!(read(&mut node), Poll::Ready(Ok(())));
        for expected in [Ok(()), Err(ApiError::Compacted)] {
            let call = MemberCall::compact(node.dispatcher.connections_mut(), node.now, Revision(2));
            assert_eq!(node.dispatcher.connections().local().count(), 0, "the call would delay a shutdown");
            assert_eq!(outcome(&mut node, call), Poll::Ready(expected));
        }
        assert_eq!(node.dispatcher.connections().call_stats().counts(), counts);
    }
}

#[test]
fn member_reads_although_clients_may_hold_no_memory() {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        CLIENT_MEMORY.set(Some(Arc::new(ClientMemory::new(1))));
        assert_eq!(read(&mut Node::new()), Poll::Ready(Ok(())));
    }
}

#[test]
fn member_read_fails_at_once_while_the_store_is_being_replaced() {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        let mut node = Node::new();
        node.dispatchers().for_each(|dispatcher| dispatcher.suspend());
        assert_eq!(read(&mut node), Poll::Ready(Err(ApiError::Reopening)));
    }
}
