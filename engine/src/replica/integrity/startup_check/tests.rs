//! Tests of the startup check among members whose logs look equal to Raft.
//!
//! A store is described by its writes. A letter is a put of that value, and `|` a compaction of the current revision.

use std::time::Duration;

use super::super::Integrity;
use super::*;
use crate::auth::Principal;
use crate::command;
use crate::membership::ClusterMembers;
use crate::membership::record::MemberRow;
use crate::replica::message::Message;
use crate::replica::snapshot::send::SnapshotSender;
use crate::replica::tests::fixtures::{
    Clock, alarm, client, config, leader, peers, shared_state, take_messages, take_outcomes,
};
use crate::replica::{Config, Writes};
use crate::request::{AlarmAction, Put};
use crate::types::Member;

/// The time that a message or a read index takes.
const STEP: Duration = Duration::from_millis(50);

struct Node {
    integrity: Integrity,
    writes: Writes,
    shared: SharedState,
    is_running: bool,
    is_outvoted: bool,
    /// Whether the member is connected, but responds to nothing.
    is_silent: bool,
    /// The number of steps by which its messages are late.
    delay: u32,
}

impl Node {
    fn write(&mut self, writes: &str) {
        let store = &mut self.shared.store;
        for write in writes.bytes() {
            if write == b'|' {
                store.compact(store.applied_revision());
            } else {
                let key = store.applied_revision().0.to_be_bytes();
                store.put(&Put { key: &key, value: &[write], ..Put::default() }).unwrap();
                store.end_transaction();
            }
        }
        store.publish().unwrap();
    }

    /// Returns the member IDs for which this member has proposed the CORRUPT alarm.
    fn take_alarms(&mut self) -> Vec<u64> {
        self.writes.flush(self.shared.next_tick, false, &mut self.shared);
        let entries = std::iter::from_fn(|| self.shared.raft.poll_append()).flat_map(|append| append.entries);
        let member_in = |entry: raft::Entry| {
            (0..10).find(|member| {
                let (mut data, write) =
                    (Vec::new(), alarm(AlarmAction::Activate, *member, AlarmKind::Corrupt));
                command::encode(
                    &mut data,
                    command::request_id(&entry.data).unwrap(),
                    Principal::Member,
                    &write,
                );
                entry.data == data
            })
        };
        entries.map(|entry| member_in(entry).expect("only alarms are proposed")).collect()
    }
}

/// Members with the IDs from 1 on.
struct Cluster {
    now: Instant,
    nodes: Vec<Node>,
    in_flight: Vec<(Instant, Message)>,
    /// The writes that all members apply in turn, one in each step.
    load: &'static str,
    step_count: usize,
    request_count: usize,
}

impl Cluster {
    /// Creates a member for each word of `stores`. The word of a learner begins with `+`, that of a member that only
    /// responds with `-`, and that of one that is stopped with `?`.
    fn new(stores: &str) -> Cluster {
        let now = Clock::new().at(0);
        let words = || (1..).map(MemberId).zip(stores.split(' '));
        let node = |(id, word): (MemberId, &str)| {
            let config = Config { member: id, compares_at_startup: !word.contains('-'), ..config() };
            let integrity = Integrity::new(&config, id.0 << 40, now);
            let mut shared = shared_state(config, leader(), now);
            let rows =
                words().map(|(id, word)| Member { id, is_learner: word.contains('+'), ..Member::default() });
            shared
                .store
                .set_members(ClusterMembers::from_rows(rows.map(MemberRow::Member).collect::<Vec<_>>()));
            let (writes, is_running) = (Writes::new(1), !word.contains('?'));
            let mut node = Node {
                integrity,
                writes,
                shared,
                is_running,
                is_outvoted: false,
                is_silent: false,
                delay: 0,
            };
            node.write(word.trim_start_matches(['+', '-', '?']));
            node
        };
        let nodes = words().map(node).collect();
        Cluster { now, nodes, in_flight: Vec::new(), load: "", step_count: 0, request_count: 0 }
    }

    fn run_for(&mut self, seconds: u64) {
        let until = self.now + Duration::from_secs(seconds);
        while self.now < until {
            self.step();
        }
    }

    fn step(&mut self) {
        self.now += STEP;
        self.step_count += 1;
        let now = self.now;
        let running: Vec<u64> =
            (1..).zip(&self.nodes).filter(|(_, node)| node.is_running).map(|(id, _)| id).collect();
        let peers = peers(now, &running);
        let mut alarms = Vec::new();
        for (_, message) in self.in_flight.extract_if(.., |(at, _)| *at <= now) {
            let Message::Hash { from, to, request_id, body } = message else {
                panic!("unexpected {message:?}")
            };
            self.request_count += usize::from(matches!(body, HashBody::Request(_)));
            let node = &mut self.nodes[to.0 as usize - 1];
            if node.is_running && !node.is_silent {
                node.integrity.on_message(from, request_id, body, &mut node.shared);
            }
        }
        for node in &mut self.nodes {
            if let Some(at) = self.step_count.checked_rem(self.load.len()) {
                node.write(&self.load[at..=at]);
            }
            if !node.is_running || node.is_silent {
                continue;
            }
            let Node { integrity, writes, shared, .. } = node;
            integrity.on_startup_read(true);
            let snapshots = SnapshotSender::new(&shared.config, 1);
            let outcome = (0..4).try_for_each(|_| {
                shared.scheduler.begin(now, 0);
                integrity.advance(now, false, shared, &peers, &snapshots, writes)
            });
            assert!(matches!(outcome, Ok(()) | Err(Fatal::Outvoted(_))), "{outcome:?}");
            node.is_outvoted = outcome.is_err();
            node.is_running = outcome.is_ok();
            let arrival = now + STEP * node.delay;
            self.in_flight
                .extend(take_messages(&mut node.shared.outbox).into_iter().map(|message| (arrival, message)));
            alarms.extend(node.take_alarms());
        }
        for member in alarms {
            for node in &mut self.nodes {
                node.shared.store.set_alarm(MemberId(member), AlarmKind::Corrupt, true).unwrap();
                node.write("");
            }
        }
    }

    /// Returns the IDs of the members that have stopped as outvoted, and those in the alarms.
    fn outcome(&self) -> (Vec<u64>, Vec<u64>) {
        let outvoted = (1..).zip(&self.nodes).filter(|(_, node)| node.is_outvoted).map(|(id, _)| id);
        (outvoted.collect(), self.nodes[0].shared.store.alarms().map(|(member, _)| member.0).collect())
    }
}

/// Checks the outcome in an idle cluster, in a busy one, and in one that also compacts often.
#[track_caller]
fn check(stores: &str, outvoted: &[u64], alarms: &[u64]) {
    for load in ["", "x", "xxxxxxxxxx|"] {
        let mut cluster = Cluster::new(stores);
        cluster.load = load;
        // The delays and a lost request make the members hash different revisions.
        (0..).zip(&mut cluster.nodes).for_each(|(number, node)| node.delay = number % 2);
        cluster.run_for(1);
        cluster.nodes[1].is_silent = true;
        (0..4).for_each(|_| cluster.step());
        cluster.nodes[1].is_silent = false;
        cluster.run_for(20);
        assert_eq!(
            cluster.outcome(),
            (outvoted.to_vec(), alarms.to_vec()),
            "{stores:?} with the load {load:?}"
        );
    }
}

#[test]
fn equal_stores_stop_nobody() {
    for stores in
        ["ab ab", "ab ab ab", "a|b a|b a|b", "ab ab ?ab", "ab -ab -ab", "ab ab ab ab ab +ab", "ab +ab"]
    {
        check(stores, &[], &[]);
    }
}

#[test]
fn compaction_revisions_alone_are_no_difference() {
    for stores in ["ab| ab ab", "ab ab| ab|", "ab a|b ab|", "|ab ab", "ab| -ab -ab", "ab -ab| -a|b"] {
        check(stores, &[], &[]);
    }
}

#[test]
fn member_stops_if_a_majority_agrees_on_other_data() {
    // The other value, a lower and a higher revision, and each of them on either side of a compaction.
    for ours in ["axc", "ab", "abcd", "axc|", "ab|", "abcd|"] {
        for theirs in ["abc", "a|bc", "abc|"] {
            check(&format!("{theirs} {theirs} {ours}"), &[3], &[]);
        }
    }
    check("x a a a x", &[1, 5], &[]);
    check("x y a a a", &[1, 2], &[]);
    check("x a a a ?a", &[1], &[]);
}

#[test]
fn member_needs_only_the_responses_of_its_peers_to_find_that_it_is_outvoted() {
    for ours in ["axc", "ab", "abcd"] {
        check(&format!("{ours} -abc -abc"), &[1], &[]);
        check(&format!("{ours} -abc| -abc|"), &[1], &[]);
    }
    check("x -a -a -a -yz", &[1], &[]);
}

#[test]
fn member_that_has_compared_long_ago_stops_when_its_peers_return_with_other_data() {
    let cases =
        [("ab", "ax", vec![3]), ("ab|", "ax", vec![3]), ("ab", "ax|", vec![3]), ("ab", "ab|", vec![])];
    for (ours, theirs, outvoted) in cases {
        let mut cluster = Cluster::new(&[ours; 3].join(" "));
        cluster.run_for(5);
        for (id, mut node) in (0..2).zip(Cluster::new(&[theirs; 3].join(" ")).nodes) {
            node.integrity = Integrity::new(&node.shared.config, 77 << id, cluster.now);
            cluster.nodes[id] = node;
        }
        cluster.request_count = 0;
        cluster.run_for(20);
        assert_eq!(cluster.outcome(), (outvoted, vec![]), "{ours} against {theirs}");
        assert!(cluster.request_count <= 8, "{} requests for {ours} against {theirs}", cluster.request_count);
    }
}

#[test]
fn outvoted_peer_that_does_not_stop_gets_the_alarm() {
    check("a a -x", &[], &[3]);
}

#[test]
fn difference_without_a_majority_raises_the_alarm_for_the_cluster() {
    for stores in ["a b", "a b c", "a b ?b", "a -b -c", "a a b b", "a a b b ?b", "a b +b +b"] {
        check(stores, &[], &[0]);
    }
}

#[test]
fn majority_that_forms_after_the_alarm_still_stops_the_outvoted_member() {
    let mut cluster = Cluster::new("a -b -?b");
    cluster.run_for(10);
    assert_eq!(cluster.outcome(), (vec![], vec![0]));
    cluster.nodes[2].is_running = true;
    cluster.run_for(5);
    assert_eq!(cluster.outcome(), (vec![1], vec![0]));
}

#[test]
fn learner_is_outvoted_but_has_no_vote() {
    check("a a a +x", &[4], &[]);
    check("a +x +x", &[2, 3], &[]);
    check("-a -a -a +x", &[4], &[]);
    check("a ?a ?a +x", &[], &[]);
}

#[test]
fn slow_voter_is_awaited_before_an_alarm() {
    let mut cluster = Cluster::new("x -a -a");
    cluster.nodes[2].is_silent = true;
    cluster.run_for(100);
    assert_eq!(cluster.outcome(), (vec![], vec![]));
    cluster.nodes[2].is_silent = false;
    cluster.run_for(5);
    assert_eq!(cluster.outcome(), (vec![1], vec![]));

    let mut cluster = Cluster::new("x -a -a");
    cluster.nodes[2].is_silent = true;
    cluster.run_for(130);
    assert_eq!(cluster.outcome(), (vec![], vec![0]));
}

#[test]
fn unverified_store_neither_counts_nor_is_outvoted() {
    for (stores, unverified) in [("a a x", &[2][..]), ("a x x", &[1, 2])] {
        let mut cluster = Cluster::new(stores);
        unverified.iter().for_each(|node| cluster.nodes[*node].integrity.verify_import());
        cluster.run_for(200);
        assert_eq!(cluster.outcome(), (vec![], vec![]), "{stores}");
    }
}

#[test]
fn check_begins_after_the_member_serves_and_then_asks_each_peer_once() {
    let mut cluster = Cluster::new("a -a -a -?a");
    cluster.nodes[0].shared.startup = StartupPhase::Starting;
    cluster.run_for(10);
    assert_eq!(cluster.request_count, 0);
    cluster.nodes[0].shared.startup = StartupPhase::Serving;
    cluster.run_for(100);
    assert_eq!(cluster.request_count, 2);
    cluster.nodes[3].is_running = true;
    cluster.run_for(100);
    assert_eq!(cluster.request_count, 3);
    let notices: Vec<Notice> = std::iter::from_fn(|| cluster.nodes[0].integrity.poll_notice()).collect();
    assert_eq!(notices, [2, 3, 4].map(|peer| Notice::DataCompared { peer: MemberId(peer), is_equal: true }));
}

#[test]
fn message_about_another_hash_stops_nobody() {
    let mut cluster = Cluster::new("a a a");
    cluster.run_for(5);
    let revision = cluster.nodes[0].shared.store.published_revision();
    let hash = KvHash { hash: 1, compacted: revision, revision };
    for request_id in [0, u64::MAX] {
        let Node { integrity, shared, .. } = &mut cluster.nodes[0];
        integrity.on_message(MemberId(2), request_id, HashBody::Response(hash), shared);
    }
    cluster.run_for(5);
    assert_eq!(cluster.outcome(), (vec![], vec![]));
}

#[test]
fn initial_check_passes_unless_a_voter_differs_and_no_majority_is_equal() {
    let (passed, failed) = (Some(Ok(())), Some(Err(ApiError::Corrupt)));
    let cases = [
        ("a", passed),
        ("a -a -a", passed),
        ("a -a -x", passed),
        ("a ?a ?a", passed),
        ("a| -x -x", passed),
        ("a -x ?a", failed),
        ("a -x -x", None),
    ];
    for (stores, expected) in cases {
        let mut cluster = Cluster::new(stores);
        cluster.nodes[0].shared.startup = StartupPhase::Starting;
        cluster.nodes[0].integrity.startup_check.wait(client(1));
        cluster.run_for(5);
        let outcomes = take_outcomes(&mut cluster.nodes[0].shared.events);
        assert_eq!(outcomes, Vec::from_iter(expected.map(|outcome| (client(1), outcome))), "{stores}");
        assert_eq!(cluster.nodes[0].is_outvoted, expected.is_none(), "{stores}");
    }
}
