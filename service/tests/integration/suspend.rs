//! Tests what happens to the calls of a dispatcher while its store is replaced.

use engine::error::ApiError;
use engine::types::{Member, MemberId};
use net::h2::Reason;
use net::pb::etcdserverpb::{self as pb, watch_request::RequestUnion};
use test_client::StreamEnd;

use super::node::Node;
use super::{PUT, RANGE, WINDOW, get, put};
use service::RootCheck;

const WATCH: &str = "/etcdserverpb.Watch/Watch";

fn resume(node: &mut Node) {
    assert!(node.dispatcher.resume(node.now, &mut node.replica).unwrap());
    node.run_until_idle();
}

#[test]
fn pending_write_fails_and_new_requests_wait() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    node.block_wal(true);
    let pending = node.send(client, PUT, &put("a", "1"));
    node.run_until_idle();
    node.dispatcher.suspend();
    node.block_wal(false);
    let (write, read) = (node.send(client, PUT, &put("b", "2")), node.send(client, RANGE, &get("a")));
    let cancelled = node.send(client, PUT, &put("c", "3"));
    node.cancel(client, cancelled);
    // A second snapshot does not fail the requests that are waiting.
    node.dispatcher.suspend();
    node.run_until_idle();
    let error = node.take_response::<pb::PutResponse>(client, pending).unwrap_err();
    assert!(format!("{error:?}").contains(ApiError::Reopening.text()), "{error:?}");
    assert!(node.messages::<pb::RangeResponse>(client, read).is_empty());
    assert_eq!(node.replica.view().revision.0, 2);

    resume(&mut node);
    node.take_response::<pb::PutResponse>(client, write).unwrap();
    assert_eq!(node.take_response::<pb::RangeResponse>(client, read).unwrap().count, 1);
    assert_eq!(node.replica.view().revision.0, 3);
}

#[test]
fn no_watcher_is_created_until_the_dispatcher_resumes() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    node.call::<pb::PutResponse>(client, PUT, &put("a", "1")).unwrap();
    let older = node.open_stream(client, WATCH, &[]);
    node.dispatcher.suspend();
    let newer = node.open_stream(client, WATCH, &[]);
    let create = pb::WatchCreateRequest { key: "a".into(), start_revision: 1, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let responses = |node: &mut Node, stream| {
        node.run_until_idle();
        let responses = node.messages::<pb::WatchResponse>(client, stream);
        responses.iter().map(|response| (response.created, response.events.len())).collect::<Vec<_>>()
    };
    node.send_message(client, older, &create);
    node.send_message(client, newer, &create);
    assert_eq!(responses(&mut node, newer), []);
    let error = node.take_response::<pb::WatchResponse>(client, older).unwrap_err();
    assert!(format!("{error:?}").contains(ApiError::Reopening.text()), "{error:?}");
    resume(&mut node);
    assert_eq!(responses(&mut node, newer), [(true, 0), (false, 1)]);
}

#[test]
fn partly_sent_response_is_refused_only_if_its_call_had_no_effect() {
    let mut node = Node::new();
    let writer = node.connect(WINDOW);
    for key in 0..40 {
        node.call::<pb::PutResponse>(writer, PUT, &put(&format!("k{key}"), &"v".repeat(32 << 10))).unwrap();
    }
    let client = node.connect(1024);
    node.set_window_updates(client, false);
    let read = node.send(client, RANGE, &super::range("k", "l"));
    node.run_until_idle();
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    let write = node.send(client, "/etcdserverpb.KV/DeleteRange", &delete);
    node.run_until_idle();
    node.dispatcher.suspend();
    node.run_until_idle();
    assert_eq!(node.stream(client, read).end, Some(StreamEnd::Reset(Reason::RefusedStream as u32)));
    assert_eq!(node.stream(client, write).end, Some(StreamEnd::Reset(Reason::InternalError as u32)));
}

/// A store that is being replaced or has not been verified may not know that authentication is enabled.
#[test]
fn nobody_is_root_while_the_store_cannot_be_trusted() {
    let check = |node: &mut Node| node.dispatcher.check_root(node.now, None, None, &node.replica);
    let mut node = Node::new();
    assert_eq!(check(&mut node), Ok(RootCheck::Allowed));
    node.dispatcher.suspend();
    assert_eq!(check(&mut node), Err(ApiError::Reopening));

    let mut unverified = Node::imported(|config| {
        config.initial_members =
            [config.member, MemberId(99)].map(|id| Member { id, ..Member::default() }).to_vec();
    });
    assert_eq!(check(&mut unverified), Err(ApiError::Switching));
}
