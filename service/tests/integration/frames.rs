//! Checks that the number of DATA frames follows the bytes of a response, and not its keys, events or messages.

use net::pb::etcdserverpb::{self as pb, request_op, watch_request::RequestUnion};
use prost::Message;
use test_client::grpc::{compress, frame_message};

use super::node::{Node, ON_FRONTEND};
use super::{DELETE, PUT, RANGE, TXN, WINDOW, put, range};

const KEYS: i64 = 1500;
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";

/// A member with many small keys and leases, and a client that reads them.
struct Reader {
    node: Node,
    client: usize,
    window: u32,
    is_compressed: bool,
}

impl Reader {
    fn new(window: u32, is_compressed: bool) -> Reader {
        let mut node = Node::new();
        let writer = node.connect(WINDOW);
        for id in 1..=KEYS {
            node.send(writer, GRANT, &pb::LeaseGrantRequest { id, ttl: 600 });
        }
        node.run_until_idle();
        for number in 0..KEYS {
            node.send(writer, PUT, &pb::PutRequest { lease: 1, ..put(&format!("k{number:06}"), "v") });
        }
        node.run_until_idle();
        let client = node.connect(window);
        Reader { node, client, window, is_compressed }
    }

    /// Starts a call, and sends all `requests` at once. Only a stream of requests is left open.
    fn start(&mut self, path: &str, requests: &[impl Message]) -> u32 {
        let frame = |message: Vec<u8>| {
            if self.is_compressed {
                frame_message(&compress(&message), true)
            } else {
                frame_message(&message, false)
            }
        };
        let body: Vec<u8> = requests.iter().map(Message::encode_to_vec).flat_map(frame).collect();
        let headers: &[_] = if self.is_compressed { &[("grpc-encoding", "gzip")] } else { &[] };
        let stream = self.node.open_stream(self.client, path, headers);
        self.node.push_body(self.client, stream, &body, path != WATCH && requests.len() == 1);
        stream
    }

    /// Checks the frames that `stream` receives next.
    #[track_caller]
    fn check(&mut self, stream: u32) {
        self.node.drain(self.client);
        let stream = self.node.stream(self.client, stream);
        let (frames, bytes) = (std::mem::take(&mut stream.data_frames), stream.body.split().len());
        assert!(bytes >= 1000 && stream.status.is_none_or(|code| code == 0), "{bytes} bytes: {stream:?}");
        let frames_max = 4 + bytes / (self.window as usize / 2).min(4096);
        assert!(frames <= frames_max, "{bytes} bytes in {frames} frames, with a window of {}", self.window);
    }

    #[track_caller]
    fn call(&mut self, path: &str, requests: &[impl Message]) {
        let stream = self.start(path, requests);
        self.check(stream);
    }
}

fn watch(start_revision: i64, prev_kv: bool, fragment: bool) -> pb::WatchRequest {
    let (key, range_end) = ("k".into(), "l".into());
    let create =
        pb::WatchCreateRequest { key, range_end, start_revision, prev_kv, fragment, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[test]
fn large_responses_and_runs_of_small_ones_arrive_in_few_frames() {
    for (on_frontend, window, is_compressed) in
        [(false, 1 << 20, false), (true, 1 << 20, true), (false, 1000, true), (true, 1000, false)]
    {
        ON_FRONTEND.set(on_frontend);
        let mut reader = Reader::new(window, is_compressed);
        reader.call(RANGE, &[range("k", "l")]);
        reader.call("/etcdserverpb.KV/RangeStream", &[range("k", "l")]);
        let read = pb::RequestOp { request: Some(request_op::Request::RequestRange(range("k", "k0002"))) };
        reader.call(TXN, &[pb::TxnRequest { success: vec![read; 50], ..Default::default() }]);
        reader.call("/etcdserverpb.Maintenance/Snapshot", &[pb::SnapshotRequest {}]);
        reader.call("/etcdserverpb.Lease/LeaseLeases", &[pb::LeaseLeasesRequest {}]);
        reader
            .call("/etcdserverpb.Lease/LeaseTimeToLive", &[pb::LeaseTimeToLiveRequest { id: 1, keys: true }]);
        reader.call("/etcdserverpb.Lease/LeaseKeepAlive", &[pb::LeaseKeepAliveRequest { id: 2 }; 200]);

        let kinds = [(false, false), (true, false), (true, true)];
        let synced = kinds.map(|(prev_kv, fragment)| reader.start(WATCH, &[watch(0, prev_kv, fragment)]));
        reader.node.drain(reader.client);
        reader.call(
            DELETE,
            &[pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true }],
        );
        synced.into_iter().for_each(|stream| reader.check(stream));
        for (prev_kv, fragment) in kinds {
            reader.call(WATCH, &[watch(1, prev_kv, fragment)]);
        }

        // Each of these watchers gets a response of its own for one put.
        let stream = reader.start(WATCH, &vec![watch(0, false, false); 200]);
        reader.check(stream);
        reader.start(PUT, &[put("k", "v")]);
        reader.check(stream);
    }
}
