//! Tests that clients which have stopped reading cannot hold up reclaim when it is urgent.

use std::time::Duration;

use engine::types::Revision;
use net::pb::etcdserverpb::{self as pb, watch_request::RequestUnion};

use super::node::{Node, ON_FRONTEND};
use super::{ALARM, COMPACT, DEFRAGMENT, PUT, RANGE, WINDOW, fill, put, range};

const KEYS: usize = 40;
/// The revision after every key has been written twice.
const COMPACTED: i64 = 2 * KEYS as i64 + 1;

/// A call that pins a revision while its client does not read.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Reader {
    Watch,
    Range,
    RangeStream,
    Snapshot,
}

/// A reason for which reclaim is urgent.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Urgency {
    Defragment,
    PhysicalCompaction,
    NoSpaceAlarm,
}

/// A member whose keys have been overwritten since a client stopped reading them.
struct Scenario {
    node: Node,
    operator: usize,
    reader: usize,
    stream: u32,
}

impl Scenario {
    fn new(kind: Reader) -> Scenario {
        let mut node = Node::with(|config| config.history.chunk_bytes = 64 << 10);
        let (operator, reader) = (node.connect(WINDOW), node.connect(1000));
        // A forwarded snapshot must be larger than what the frontend thread buffers.
        fill(&mut node, operator, KEYS, if kind == Reader::Snapshot { 30_000 } else { 3000 });
        node.set_window_updates(reader, false);
        let stream = match kind {
            Reader::Range => node.send(reader, RANGE, &range("k", "l")),
            Reader::RangeStream => node.send(reader, "/etcdserverpb.KV/RangeStream", &range("k", "l")),
            Reader::Snapshot => {
                node.send(reader, "/etcdserverpb.Maintenance/Snapshot", &pb::SnapshotRequest {})
            }
            Reader::Watch => {
                let create =
                    pb::WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
                let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
                node.send(reader, "/etcdserverpb.Watch/Watch", &request)
            }
        };
        node.run_until_idle();
        fill(&mut node, operator, KEYS, 3000);
        Scenario { node, operator, reader, stream }
    }

    fn compact(&mut self, physical: bool) -> u32 {
        let request = pb::CompactionRequest { revision: COMPACTED, physical };
        self.node.send(self.operator, COMPACT, &request)
    }

    /// Advances the simulated clock in steps of 50 ms.
    fn run_for(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / 50 {
            self.node.advance_time(Duration::from_millis(50));
            self.node.run_until_idle();
        }
    }

    fn is_reclaimed(&self) -> bool {
        self.node.replica.store().is_reclaimed(Revision(COMPACTED))
    }
}

fn check(kind: Reader, urgency: Urgency) {
    let mut scenario = Scenario::new(kind);
    let operator = scenario.operator;
    if urgency != Urgency::PhysicalCompaction {
        scenario.compact(false);
        scenario.run_for(Duration::from_secs(10));
        assert!(!scenario.is_reclaimed(), "{kind:?} must have its grace period");
    }
    let alarm = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate as i32,
        member_id: 8,
        alarm: pb::AlarmType::Nospace as i32,
    };
    let call = match urgency {
        Urgency::Defragment => scenario.node.send(operator, DEFRAGMENT, &pb::DefragmentRequest {}),
        Urgency::PhysicalCompaction => scenario.compact(true),
        Urgency::NoSpaceAlarm => scenario.node.send(operator, ALARM, &alarm),
    };
    scenario.run_for(Duration::from_secs(4));
    assert!(scenario.is_reclaimed(), "{kind:?}, {urgency:?}");
    assert_eq!(scenario.node.stream(operator, call).status, Some(0), "{kind:?}, {urgency:?}");

    // The client reads again, and must not get the impression that it has received everything.
    let Scenario { mut node, reader, stream, .. } = scenario;
    node.open_windows(reader, stream, 1 << 24);
    node.drain(reader);
    assert_ne!(node.stream(reader, stream).status, Some(0), "{kind:?}, {urgency:?}");
    if kind == Reader::Watch {
        assert_eq!(node.dispatcher.stats().watches.watchers, 0, "{urgency:?}");
    }
}

fn check_all() {
    for kind in [Reader::Watch, Reader::Range, Reader::RangeStream, Reader::Snapshot] {
        for urgency in [Urgency::Defragment, Urgency::PhysicalCompaction, Urgency::NoSpaceAlarm] {
            check(kind, urgency);
        }
    }
}

#[test]
fn stalled_client_does_not_hold_up_urgent_reclaim() {
    check_all();
}

#[test]
fn stalled_client_of_a_frontend_thread_does_not_hold_up_urgent_reclaim() {
    ON_FRONTEND.set(true);
    check_all();
}

#[test]
fn reclaim_postpones_copying_until_the_member_is_idle_or_the_space_is_wanted() {
    for reason in ["idle", "defragment", "quota"] {
        let mut node = Node::with(|config| {
            config.history.chunk_bytes = 16 << 10;
            config.quota_bytes = Some(1 << 20);
        });
        let client = node.connect(WINDOW);
        fill(&mut node, client, 300, 500);
        for n in (0..300).filter(|n| n % 3 > 0) {
            node.send(client, PUT, &put(&format!("k{n:06}"), &"w".repeat(500)));
        }
        node.send(client, COMPACT, &pb::CompactionRequest { revision: 501, physical: false });
        let run_for = |node: &mut Node, seconds| {
            for _ in 0..20 * seconds {
                node.run_until_idle();
                node.advance_time(Duration::from_millis(50));
            }
        };
        run_for(&mut node, 1);
        assert!(node.replica.store().is_reclaimed(Revision(501)));
        assert_eq!(node.replica.store().reclaim_state().stats().rewritten_bytes, 0);
        match reason {
            "idle" => run_for(&mut node, 6),
            "defragment" => {
                let call = node.send(client, DEFRAGMENT, &pb::DefragmentRequest {});
                run_for(&mut node, 1);
                node.take_response::<pb::DefragmentResponse>(client, call).unwrap();
            }
            _ => {
                node.send(client, PUT, &put("large", &"w".repeat(240 << 10)));
                run_for(&mut node, 1);
            }
        }
        let history = node.replica.store().history();
        assert!(history.obsolete_bytes() <= history.size() / 8, "{reason}");
    }
}

#[test]
fn response_that_is_being_read_survives_urgent_reclaim() {
    let mut scenario = Scenario::new(Reader::Range);
    let (reader, stream) = (scenario.reader, scenario.stream);
    let compaction = scenario.compact(true);
    for _ in 0..15 {
        scenario.node.open_windows(reader, stream, 10_000);
        scenario.run_for(Duration::from_secs(1));
    }
    assert_eq!(scenario.node.take_response::<pb::RangeResponse>(reader, stream).unwrap().kvs.len(), KEYS);
    scenario.node.take_response::<pb::CompactionResponse>(scenario.operator, compaction).unwrap();
}

#[test]
fn watcher_that_catches_up_at_once_survives_urgent_reclaim() {
    let mut scenario = Scenario::new(Reader::Watch);
    let (reader, stream) = (scenario.reader, scenario.stream);
    scenario.compact(true);
    scenario.run_for(Duration::from_millis(500));
    scenario.node.open_windows(reader, stream, 1 << 24);
    scenario.run_for(Duration::from_secs(4));
    let responses = scenario.node.messages::<pb::WatchResponse>(reader, stream);
    assert_eq!(responses.iter().map(|response| response.events.len()).sum::<usize>(), KEYS);
    assert!(scenario.is_reclaimed() && !responses.iter().any(|response| response.canceled));
}

#[test]
fn responses_that_wait_for_their_turn_on_a_slow_connection_are_completed() {
    super::fairness::on_both_threads(|| {
        let mut node = Node::new();
        let (operator, reader) = (node.connect(WINDOW), node.connect(1 << 30));
        node.set_window_updates(reader, false);
        fill(&mut node, operator, KEYS, 6000);
        let stream = node.send(reader, "/etcdserverpb.Maintenance/Snapshot", &());
        let mut streams: Vec<u32> = (0..8).map(|_| node.send(reader, RANGE, &range("k", "l"))).collect();
        streams.push(stream);
        fill(&mut node, operator, KEYS, 1);
        let mut scenario = Scenario { node, operator, reader, stream };
        scenario.compact(true);
        // Each stream has a turn every four and a half seconds.
        for _ in 0..200 {
            scenario.node.write(reader, |http2| http2.grant(0, 16 << 10));
            scenario.run_for(Duration::from_millis(500));
        }
        super::fairness::assert_succeeded(&mut scenario.node, reader, &streams);
        assert!(scenario.is_reclaimed());
    });
}
