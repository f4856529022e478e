//! Tests of the Watch service from a client's point of view.

use std::time::Duration;

use net::pb::etcdserverpb::{self as pb, watch_request::RequestUnion};
use net::pb::mvccpb::Event;
use storage::sched::Wakeup;

use super::node::Node;
use super::{COMPACT, DELETE, PUT, TXN, WINDOW, put, put_op};

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// A member and a client with one open watch stream. The request methods return the watch responses that
/// follow.
struct WatchClient {
    node: Node,
    client: usize,
    stream: u32,
}

impl WatchClient {
    fn new() -> WatchClient {
        WatchClient::with(WINDOW)
    }

    fn with(window: u32) -> WatchClient {
        let mut node = Node::new();
        let client = node.connect(window);
        let stream = node.open_stream(client, WATCH, &[]);
        WatchClient { node, client, stream }
    }

    fn request(&mut self, union: RequestUnion) -> Vec<pb::WatchResponse> {
        let request = pb::WatchRequest { request_union: Some(union) };
        self.node.send_message(self.client, self.stream, &request);
        self.responses()
    }

    fn create(&mut self, create: pb::WatchCreateRequest) -> Vec<pb::WatchResponse> {
        self.request(RequestUnion::CreateRequest(create))
    }

    fn cancel(&mut self, watch_id: i64) -> Vec<pb::WatchResponse> {
        self.request(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }))
    }

    fn progress(&mut self) -> Vec<pb::WatchResponse> {
        self.request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
    }

    fn put(&mut self, key: &str, value: &str) -> Vec<pb::WatchResponse> {
        self.node.call::<pb::PutResponse>(self.client, PUT, &put(key, value)).unwrap();
        self.responses()
    }

    fn delete(&mut self, key: &str) -> Vec<pb::WatchResponse> {
        let delete = pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
        self.node.call::<pb::DeleteRangeResponse>(self.client, DELETE, &delete).unwrap();
        self.responses()
    }

    fn compact(&mut self, revision: i64) -> Vec<pb::WatchResponse> {
        let compact = pb::CompactionRequest { revision, physical: false };
        self.node.call::<pb::CompactionResponse>(self.client, COMPACT, &compact).unwrap();
        self.responses()
    }

    fn responses(&mut self) -> Vec<pb::WatchResponse> {
        self.node.run_until_idle();
        self.node.messages(self.client, self.stream)
    }
}

fn key(key: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.to_owned().into(), ..Default::default() }
}

fn range(first: &str, end: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { range_end: end.to_owned().into(), ..key(first) }
}

fn revision_of(response: &pb::WatchResponse) -> i64 {
    response.header.as_ref().unwrap().revision
}

/// Formats the type, key, revision, value and previous value of each event.
fn describe(events: &[Event]) -> Vec<String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let show = |event: &Event| {
        let kv = event.kv.as_ref().unwrap();
        let kind = if event.r#type == 0 { "put" } else { "del" };
        let prev = event.prev_kv.as_ref().map_or(String::new(), |prev| format!(" was {}", text(&prev.value)));
        format!("{kind} {}@{} {}{prev}", text(&kv.key), kv.mod_revision, text(&kv.value))
    };
    events.iter().map(show).collect()
}

#[test]
pub(crate) fn watcher_receives_events_until_it_is_cancelled() {
    let mut watch = WatchClient::new();
    let responses = watch.create(pb::WatchCreateRequest { prev_kv: true, ..range("a", "c") });
    let created = pb::WatchResponse { header: responses[0].header, created: true, ..Default::default() };
    assert_eq!((&responses[..], revision_of(&responses[0])), (&[created][..], 1));
    let responses = watch.put("a", "1");
    assert_eq!((responses.len(), revision_of(&responses[0])), (1, 2));
    assert_eq!(describe(&responses[0].events), ["put a@2 1"]);
    assert_eq!(describe(&watch.put("a", "2")[0].events), ["put a@3 2 was 1"]);
    assert!(watch.put("c", "").is_empty());
    let deleted = watch.delete("a");
    assert_eq!(describe(&deleted[0].events), ["del a@5  was 2"]);
    assert_eq!(describe(&watch.put("a", "3")[0].events), ["put a@6 3"]);
    let txn = pb::TxnRequest { success: vec![put_op("b", "x"), put_op("a", "y")], ..Default::default() };
    watch.node.call::<pb::TxnResponse>(watch.client, TXN, &txn).unwrap();
    let responses = watch.responses();
    assert_eq!(responses.len(), 1);
    assert_eq!(describe(&responses[0].events), ["put b@7 x", "put a@7 y was 3"]);
    let responses = watch.cancel(0);
    assert_eq!((responses[0].canceled, responses[0].watch_id, revision_of(&responses[0])), (true, 0, 7));
    assert!(watch.cancel(0).is_empty() && watch.put("a", "").is_empty());
    let responses = watch.create(key("a"));
    assert_eq!((responses[0].created, responses[0].watch_id), (true, 1), "watch IDs must not be reused");
}

#[test]
pub(crate) fn rejected_create_requests_keep_the_stream_open() {
    let mut watch = WatchClient::new();
    let mut assert_rejected = |create, reason: &str| {
        let responses = watch.create(create);
        let response = &responses[0];
        let seen = (response.watch_id, response.created, response.canceled, response.compact_revision);
        assert_eq!((seen, &*response.cancel_reason, responses.len()), ((-1, true, true, 0), reason, 1));
    };
    assert_rejected(range("b", "a"), "mvcc: watcher range is empty");
    assert_rejected(range("b", "b"), "mvcc: watcher range is empty");
    let negative = pb::WatchCreateRequest { start_revision: -1, ..key("a") };
    assert_rejected(negative, "etcdserver: mvcc: required revision has been compacted");
    let chosen = pb::WatchCreateRequest { watch_id: -7, ..key("a") };
    assert_eq!(watch.create(chosen.clone())[0].watch_id, -7);
    let responses = watch.create(chosen);
    assert_eq!(responses[0].cancel_reason, "mvcc: duplicate watch ID provided on the WatchStream");
    // An empty key stands for the smallest key, so with an open range end this watches all keys.
    assert_eq!(watch.create(range("", "\0"))[0].watch_id, 0);
    assert_eq!(watch.put("x", "").len(), 1);
    assert_eq!(watch.put("a", "").len(), 2);
}

#[test]
pub(crate) fn watchers_handle_past_future_and_compacted_start_revisions() {
    let mut watch = WatchClient::new();
    for n in 2..8 {
        watch.put("a", &n.to_string());
    }
    watch.compact(4);
    let from = |start_revision| pb::WatchCreateRequest { start_revision, prev_kv: true, ..key("a") };
    let responses = watch.create(from(4));
    assert_eq!((responses.len(), responses[0].created, revision_of(&responses[1])), (2, true, 7));
    let expected = ["put a@4 4", "put a@5 5 was 4", "put a@6 6 was 5", "put a@7 7 was 6"];
    assert_eq!(describe(&responses[1].events), expected);
    let responses = watch.create(from(3));
    assert!(responses[0].created && !responses[0].canceled);
    let compacted = &responses[1];
    assert_eq!(
        (compacted.canceled, compacted.created, compacted.compact_revision, compacted.watch_id),
        (true, false, 4, 1)
    );
    assert_eq!((revision_of(compacted), &*compacted.cancel_reason), (0, ""));
    let chosen = pb::WatchCreateRequest { watch_id: 1, ..key("a") };
    assert!(watch.create(chosen)[0].cancel_reason.contains("duplicate"), "the ID must stay in use");
    assert_eq!(watch.progress().len(), 1, "a compacted watcher must not block progress notifications");
    assert!(watch.cancel(1)[0].canceled && watch.cancel(1).is_empty());
    assert_eq!(watch.create(from(9))[0].watch_id, 2);
    let ids = |responses: &[pb::WatchResponse]| {
        responses.iter().map(|response| response.watch_id).collect::<Vec<_>>()
    };
    assert_eq!(ids(&watch.put("a", "8")), [0]);
    assert_eq!(ids(&watch.put("a", "9")), [0, 2]);
}

#[test]
pub(crate) fn past_events_arrive_in_batches_of_a_thousand_revisions() {
    let mut watch = WatchClient::with(1 << 20);
    for n in 0..2501 {
        watch.put("a", &n.to_string());
    }
    let responses = watch.create(pb::WatchCreateRequest { start_revision: 1, ..key("a") });
    let seen: Vec<(usize, i64)> =
        responses.iter().map(|response| (response.events.len(), revision_of(response))).collect();
    assert_eq!(seen, [(0, 2502), (1000, 2502), (1000, 2502), (501, 2502)]);
    let revisions =
        responses.iter().flat_map(|response| &response.events).map(|e| e.kv.as_ref().unwrap().mod_revision);
    assert!(revisions.eq(2..2503));
}

#[test]
pub(crate) fn filters_drop_events_and_large_responses_are_fragmented() {
    let mut watch = WatchClient::with(8 << 20);
    let filtered = |filters| pb::WatchCreateRequest { filters, ..key("a") };
    watch.create(filtered(vec![0]));
    watch.create(filtered(vec![1, 77]));
    watch.create(filtered(vec![0, 1]));
    let responses = watch.put("a", "");
    assert_eq!((responses.len(), responses[0].watch_id), (1, 1));
    let responses = watch.delete("a");
    assert_eq!((responses.len(), responses[0].watch_id), (1, 0));
    for _ in 0..300 {
        watch.put("f", &"x".repeat(15 << 10));
    }
    let create = pb::WatchCreateRequest { start_revision: 1, ..key("f") };
    let responses = watch.create(create.clone());
    assert_eq!((responses.len(), responses[1].events.len(), responses[1].fragment), (2, 300, false));
    let responses = watch.create(pb::WatchCreateRequest { fragment: true, ..create });
    let parts: Vec<(usize, bool, i64)> =
        responses.iter().map(|part| (part.events.len(), part.fragment, part.watch_id)).collect();
    // A fragment of 2 MiB holds 136 events of slightly more than 15 KiB.
    assert_eq!(parts, [(0, false, 4), (136, true, 4), (136, true, 4), (28, false, 4)]);
}

#[test]
pub(crate) fn progress_is_reported_on_request_and_for_idle_watchers() {
    let mut watch = WatchClient::new();
    assert!(watch.progress().is_empty(), "a stream without watchers gets no progress response");
    watch.create(pb::WatchCreateRequest { progress_notify: true, ..key("a") });
    let responses = watch.progress();
    assert_eq!((responses.len(), responses[0].watch_id, revision_of(&responses[0])), (1, -1, 1));
    assert_eq!(Vec::from_iter(watch.put("b", "").iter().map(revision_of)), [2], "the stream is tracked");
    watch.node.advance_time(engine::watch::TRACKING_DURATION);
    assert!(watch.put("b", "").is_empty());
    watch.node.advance_time(Duration::from_secs(700));
    let responses = watch.responses();
    assert_eq!((responses.len(), responses[0].watch_id, revision_of(&responses[0])), (1, 0, 3));
    assert!(responses[0].events.is_empty() && !responses[0].created);
    watch.put("a", "");
    watch.node.advance_time(Duration::from_secs(700));
    assert!(watch.responses().is_empty(), "a recent event replaces the progress notification");
    watch.create(pb::WatchCreateRequest { start_revision: 99, ..key("a") });
    assert!(watch.progress().is_empty(), "a watcher of a future revision suppresses progress");
}

#[test]
pub(crate) fn thread_with_idle_watchers_needs_no_tick_before_their_progress_notification() {
    let mut node = Node::new();
    node.connect(WINDOW);
    assert_eq!(node.next_tick(), Wakeup::Never, "an idle connection needs no tick");

    let mut watch = WatchClient::new();
    watch.create(pb::WatchCreateRequest { progress_notify: true, ..key("a") });
    watch.put("b", "");
    watch.node.advance_time(Duration::from_secs(1));
    let Wakeup::At(due) = watch.node.next_tick() else { panic!("no progress notification is scheduled") };
    watch.node.advance_time(due - watch.node.now - Duration::from_millis(1));
    assert!(watch.responses().is_empty());
    watch.node.advance_time(Duration::from_millis(1));
    assert_eq!(watch.responses().len(), 1);
}

#[test]
pub(crate) fn thread_needs_regular_ticks_while_a_watcher_holds_up_reclaim() {
    let mut watch = WatchClient::new();
    watch.create(key("a"));
    let writer = watch.node.connect(WINDOW);
    watch.node.set_window_updates(watch.client, false);
    for _ in 0..50 {
        watch.node.call::<pb::PutResponse>(writer, PUT, &put("a", &"v".repeat(10_000))).unwrap();
    }
    watch.node.advance_time(Duration::from_secs(1));
    assert_eq!(watch.node.next_tick(), Wakeup::Now);
    watch.node.set_window_updates(watch.client, true);
    watch.node.open_windows(watch.client, watch.stream, 1 << 26);
    watch.responses();
    watch.node.advance_time(Duration::from_secs(2));
    watch.responses();
    assert!(matches!(watch.node.next_tick(), Wakeup::At(_)));
}

#[test]
pub(crate) fn half_closed_watch_stream_keeps_receiving_events() {
    let mut watch = WatchClient::new();
    watch.create(key("a"));
    watch.node.half_close(watch.client, watch.stream);
    assert_eq!(watch.put("a", "1").len(), 1);
    watch.node.cancel(watch.client, watch.stream);
    assert_eq!(watch.node.dispatcher.stats().watches.streams, 0);
}

#[test]
pub(crate) fn slow_watch_client_uses_bounded_memory_and_misses_no_event() {
    let mut watch = WatchClient::new();
    for _ in 0..3 {
        watch.create(range("a", "z"));
    }
    let writer = watch.node.connect(WINDOW);
    watch.node.set_window_updates(watch.client, false);
    watch.node.output_len_max = 0;
    for n in 0..20_000 {
        watch.node.call::<pb::PutResponse>(writer, PUT, &put("k", &n.to_string())).unwrap();
    }
    let counts = watch.node.dispatcher.stats().watches;
    assert!(counts.unsynced == 3 && counts.queued <= 4096, "{counts:?}");
    assert!(watch.node.dispatcher.oldest_pin(watch.node.now).unwrap().0 < 5000);
    watch.node.set_window_updates(watch.client, true);
    watch.node.open_windows(watch.client, watch.stream, 1 << 26);
    let responses = watch.responses();
    for id in 0..3 {
        let events =
            responses.iter().filter(|response| response.watch_id == id).flat_map(|response| &response.events);
        assert!(events.map(|event| event.kv.as_ref().unwrap().mod_revision).eq(2..20_002), "watcher {id}");
    }
    let counts = watch.node.dispatcher.stats().watches;
    assert_eq!((counts.unsynced, counts.queued), (0, 0));
    watch.node.close(watch.client);
    assert_eq!(watch.node.dispatcher.stats().watches.watchers, 0);
}

/// Stalls `streams` streams of one connection, whose windows are `window` bytes, under `writes` puts of
/// `value_len` bytes. Checks the connection's memory, that it takes a new call, and that no event is missed.
fn check_stalled_streams(streams: usize, window: u32, writes: i64, value_len: usize, held_bytes_max: usize) {
    let mut node = Node::new();
    let (client, writer) = (node.connect(window), node.connect(WINDOW));
    node.open_connection_window(client);
    node.set_window_updates(client, false);
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(key("k"))) };
    let streams: Vec<u32> = (0..streams).map(|_| node.open_stream(client, WATCH, &[])).collect();
    streams.iter().for_each(|&stream| node.send_message(client, stream, &create));
    let write = put("k", &"v".repeat(value_len));
    for _ in 0..writes {
        node.call::<pb::PutResponse>(writer, PUT, &write).unwrap();
        let held = node.buffered_bytes(client);
        assert!(held <= held_bytes_max, "the connection holds {held} bytes");
    }
    node.call::<pb::PutResponse>(client, PUT, &put("other", "")).unwrap();
    for stream in streams {
        node.open_stream_window(client, stream, 1 << 26);
        node.drain(client);
        let responses: Vec<pb::WatchResponse> = node.messages(client, stream);
        let events = responses.iter().flat_map(|response| &response.events);
        let received =
            events.map(|event| event.kv.as_ref().unwrap()).map(|kv| (kv.mod_revision, kv.value.len()));
        assert!(received.eq((2..2 + writes).map(|revision| (revision, value_len))), "stream {stream}");
    }
}

/// Regression test: the queue of each stream grew to 128 KiB, until the connection refused every new call.
#[test]
fn hundreds_of_stalled_streams_leave_room_for_new_calls() {
    check_stalled_streams(300, 100, 1100, 0, 10 << 20);
}

/// Regression test: each stream held the part of a response that exceeded its window.
#[test]
fn stalled_streams_do_not_buffer_their_events() {
    check_stalled_streams(300, 1000, 2, 60_000, 2 << 20);
}

#[test]
pub(crate) fn shutdown_ends_watch_streams() {
    let mut watch = WatchClient::new();
    watch.create(key("a"));
    let now = watch.node.now;
    watch.node.dispatcher.shutdown(now);
    assert_eq!(watch.node.dispatcher.stats().watches.streams, 0);
}

/// Regression test: a client could make the server hold gigabytes of watcher keys.
#[test]
fn watcher_keys_count_against_the_memory_limit() {
    const LEN: usize = 100_000;
    let mut watch = WatchClient::new();
    let held = |watch: &mut WatchClient| watch.node.buffered_bytes(watch.client);
    let before = held(&mut watch);
    for _ in 0..10 {
        watch.create(pb::WatchCreateRequest { key: vec![b'k'; LEN].into(), ..Default::default() });
    }
    assert!(held(&mut watch) >= before + 10 * LEN);
    watch.cancel(0);
    assert!(held(&mut watch) < before + 10 * LEN);
}
