//! Tests which waits of a call count as the server's time in the metrics and in the slow request log.

use std::time::Duration;

use net::pb::etcdserverpb as pb;
use prost::Message;
use storage::disk::Owner;

use crate::cold_store::cold_member;
use crate::node::{Node, ON_FRONTEND};
use crate::{RANGE, WINDOW, fill, get, range};

const WAIT: Duration = Duration::from_secs(1);

/// Makes a call that cannot complete, runs `release` after [`WAIT`], and returns the call's handling time.
fn handling_time(
    node: &mut Node,
    client: usize,
    path: &str,
    request: &impl Message,
    release: impl FnOnce(&mut Node, u32),
) -> Duration {
    node.dispatcher.connections().call_stats().enable_recording(Duration::ZERO);
    let stream = node.send(client, path, request);
    node.run_until_idle();
    assert_eq!(node.stream(client, stream).end, None);
    node.advance_time(WAIT);
    release(node, stream);
    node.run_until_idle();
    let mut times = Vec::new();
    let stats = node.dispatcher.connections().call_stats();
    stats.drain_completed(|call, _| times.push(call.handled_at(node.now) - call.received_at));
    assert_eq!(times.len(), 1, "{path}");
    times[0]
}

fn assert_time_with_slow_client(path: &str, request: &impl Message, expected: Duration) {
    for (on_frontend, cancels) in [(false, false), (false, true), (true, false), (true, true)] {
        ON_FRONTEND.set(on_frontend);
        let mut node = Node::new();
        let writer = node.connect(WINDOW);
        fill(&mut node, writer, 500, 4096);
        let client = node.connect(1024);
        node.set_window_updates(client, false);
        let time = handling_time(&mut node, client, path, request, |node, stream| {
            node.open_windows(client, stream, 512 << 10);
            node.run_until_idle();
            if cancels {
                node.cancel(client, stream);
            } else {
                node.open_windows(client, stream, 16 << 20);
            }
        });
        assert_eq!(time, expected, "{path}, {on_frontend}, {cancels}");
    }
}

#[test]
fn wait_for_the_client_counts_only_for_a_streaming_call() {
    assert_time_with_slow_client(RANGE, &range("k", "l"), Duration::ZERO);
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    assert_time_with_slow_client("/etcdserverpb.KV/DeleteRange", &delete, Duration::ZERO);
    assert_time_with_slow_client("/etcdserverpb.Maintenance/Snapshot", &(), WAIT);
}

#[test]
fn wait_for_the_disk_counts_even_after_the_response_has_begun() {
    for (on_frontend, cancels) in [(false, false), (false, true), (true, false), (true, true)] {
        for request in [get("k000007"), range("k", "l")] {
            ON_FRONTEND.set(on_frontend);
            let (mut node, client) = cold_member(100, 4096);
            node.block_disk_ops(Some(Owner::History));
            let time = handling_time(&mut node, client, RANGE, &request, |node, stream| {
                if cancels {
                    node.cancel(client, stream);
                }
                node.block_disk_ops(None);
            });
            assert_eq!(time, WAIT, "{request:?}, {on_frontend}, {cancels}");
        }
    }
}
