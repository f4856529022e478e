//! Tests of many lease renewals in flight on one stream, in a cluster whose first member leads.

use std::time::Duration;

use engine::types::{LeaseId, MemberId};
use net::pb::etcdserverpb as pb;

use super::cluster::TestCluster;
use super::node::{Node, ON_FRONTEND};
use super::{PUT, auth, put};

const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const LEADER: usize = 0;
const FOLLOWER: usize = 1;

/// The ID and the TTL of a lease, as in a response.
type Lease = (i64, i64);

const LONG: Lease = (1, 60);
const SHORT: Lease = (2, 2);
const MISSING: Lease = (3, 0);

/// A cluster with the leases [`LONG`] and [`SHORT`], and a `LeaseKeepAlive` stream to one of its members.
struct Renewer {
    cluster: TestCluster,
    node: usize,
    client: usize,
    stream: u32,
}

impl Renewer {
    /// Runs `test` with a stream to each of `nodes`: in a cluster of three, and in one of five with frontend threads.
    fn run(nodes: &[usize], test: impl Fn(&mut Renewer)) {
        for (members, is_on_frontend) in [(3, false), (5, true)] {
            ON_FRONTEND.set(is_on_frontend);
            for &node in nodes {
                let mut cluster = TestCluster::led_by_first(members);
                let client = cluster.connect(node);
                for (id, ttl) in [LONG, SHORT] {
                    cluster.call::<()>(node, client, GRANT, &pb::LeaseGrantRequest { id, ttl }).unwrap();
                }
                let stream = cluster.nodes[node].open_stream(client, KEEP_ALIVE, &[]);
                test(&mut Renewer { cluster, node, client, stream });
            }
        }
    }

    fn node(&mut self) -> &mut Node {
        &mut self.cluster.nodes[self.node]
    }

    /// Replaces the stream, and leaves the old one open.
    fn open(&mut self, headers: &[(&'static str, &str)]) {
        self.stream = self.cluster.nodes[self.node].open_stream(self.client, KEEP_ALIVE, headers);
    }

    /// Sends a renewal for each of `leases`, but delivers no peer message.
    fn send(&mut self, leases: &[Lease]) {
        for &(id, _) in leases {
            self.cluster.nodes[self.node].send_message(
                self.client,
                self.stream,
                &pb::LeaseKeepAliveRequest { id },
            );
        }
        self.node().run_until_idle();
    }

    /// Runs the cluster until it is idle, and returns the new responses.
    fn receive(&mut self) -> Vec<Lease> {
        self.cluster.run_until_idle();
        let responses: Vec<pb::LeaseKeepAliveResponse> =
            self.cluster.nodes[self.node].messages(self.client, self.stream);
        responses.iter().map(|response| (response.id, response.ttl)).collect()
    }

    fn status(&mut self) -> Option<u32> {
        self.cluster.nodes[self.node].stream(self.client, self.stream).status
    }

    fn wait_count(&mut self) -> usize {
        self.node().replica_thread().0.usage().waiting_calls
    }

    fn renewals_on_leader(&self) -> u64 {
        self.cluster.nodes[LEADER].replica.leases().lessor().stats().renewed
    }
}

#[test]
fn renewals_share_their_round_trips_and_are_answered_in_order_before_the_stream_ends() {
    Renewer::run(&[LEADER, FOLLOWER], |renewer| {
        let leases = [LONG, MISSING, SHORT].repeat(200);
        renewer.send(&leases);
        renewer.cluster.nodes[renewer.node].half_close(renewer.client, renewer.stream);
        let hops = (0..).take_while(|_| renewer.cluster.run_round()).count();
        assert!(hops <= 20, "600 renewals took {hops} hops between members");
        assert_eq!(renewer.receive(), leases);
        assert_eq!((renewer.status(), renewer.renewals_on_leader(), renewer.wait_count()), (Some(0), 400, 0));
    });
}

#[test]
fn held_back_result_is_sent_while_it_is_fresh_and_otherwise_obtained_again() {
    for (delay_ms, ttl, remaining_ttl) in [(100, 2, Some(1)), (1500, 2, Some(2)), (3000, 0, None)] {
        Renewer::run(&[FOLLOWER], |renewer| {
            renewer.cluster.delayed_lease = Some(LeaseId(LONG.0));
            renewer.send(&[LONG, SHORT]);
            assert_eq!((renewer.receive(), renewer.renewals_on_leader()), (vec![], 1));
            renewer.cluster.run_for(Duration::from_millis(delay_ms));
            renewer.cluster.delayed_lease = None;
            assert_eq!(renewer.receive(), [LONG, (SHORT.0, ttl)]);
            let leader = &renewer.cluster.nodes[LEADER];
            assert_eq!(
                leader.replica.leases().lessor().seconds_left(leader.now, LeaseId(SHORT.0)),
                remaining_ttl
            );
        });
    }
}

#[test]
fn lease_that_expires_behind_a_slow_revocation_is_not_reported_as_renewed() {
    Renewer::run(&[LEADER, FOLLOWER], |renewer| {
        renewer.cluster.run_for(Duration::from_secs(1));
        let grant = pb::LeaseGrantRequest { id: 4, ttl: 2 };
        renewer.cluster.call::<()>(renewer.node, renewer.client, GRANT, &grant).unwrap();
        renewer.cluster.nodes.iter_mut().for_each(|node| node.block_wal(true));
        renewer.cluster.run_for(Duration::from_millis(1100));
        renewer.send(&[SHORT, (4, 2), LONG]);
        assert_eq!((renewer.receive(), renewer.renewals_on_leader()), (vec![], 2));
        renewer.cluster.run_for(Duration::from_millis(2100));
        renewer.cluster.nodes.iter_mut().for_each(|node| node.block_wal(false));
        renewer.cluster.run_for(Duration::from_secs(1));
        assert_eq!(renewer.receive(), [(SHORT.0, 0), (4, 0), LONG]);
    });
}

#[test]
fn lease_is_not_reported_as_renewed_after_it_was_reported_as_missing() {
    Renewer::run(&[FOLLOWER], |renewer| {
        // The first renewal is lost. The second one succeeds shortly before the first is repeated.
        renewer.cluster.delayed_lease = Some(LeaseId(LONG.0));
        renewer.send(&[LONG]);
        renewer.cluster.run_for(Duration::from_millis(400));
        renewer.cluster.drop_held_messages();
        renewer.cluster.delayed_lease = None;
        renewer.send(&[LONG]);
        assert_eq!((renewer.receive(), renewer.renewals_on_leader()), (vec![], 1));
        let revoke = pb::LeaseRevokeRequest { id: LONG.0 };
        renewer.cluster.call::<()>(FOLLOWER, renewer.client, REVOKE, &revoke).unwrap();
        renewer.cluster.run_for(Duration::from_millis(200));
        assert_eq!(renewer.receive(), [(LONG.0, 0); 2]);
    });
}

#[test]
fn results_that_arrive_late_but_in_order_are_not_obtained_again() {
    Renewer::run(&[LEADER, FOLLOWER], |renewer| {
        renewer.send(&[LONG; 50]);
        renewer.cluster.run_round();
        renewer.node().now += Duration::from_millis(600);
        // This keeps a follower's own retries from being counted.
        renewer.cluster.delayed_lease = Some(LeaseId(LONG.0));
        assert_eq!((renewer.receive(), renewer.renewals_on_leader()), (vec![LONG; 50], 50));
    });
}

#[test]
fn renewals_in_flight_continue_with_the_next_leader() {
    Renewer::run(&[LEADER, FOLLOWER, 2], |renewer| {
        let leases = [LONG, LONG, MISSING].repeat(10);
        renewer.cluster.unreachable_member = Some(MemberId(1));
        renewer.send(&leases);
        assert_eq!(renewer.receive(), []);
        renewer.cluster.run_for(Duration::from_secs(4));
        renewer.cluster.unreachable_member = None;
        renewer.cluster.run_for(Duration::from_secs(1));
        assert!(!renewer.cluster.nodes[LEADER].replica.raft().is_leader());
        assert_eq!(renewer.receive(), leases);
    });
}

#[test]
fn denied_renewal_ends_the_stream_after_the_older_ones_and_before_any_later_one() {
    Renewer::run(&[LEADER, FOLLOWER], |renewer| {
        let admin = renewer.cluster.connect(LEADER);
        let forbidden = pb::PutRequest { lease: SHORT.0, ..put("b", "") };
        renewer.cluster.call::<()>(LEADER, admin, PUT, &forbidden).unwrap();
        auth::enable_auth(&mut renewer.cluster, admin);
        let login = pb::AuthenticateRequest { name: "ann".into(), password: "pass".into() };
        let login: pb::AuthenticateResponse =
            renewer.cluster.call(LEADER, admin, "/etcdserverpb.Auth/Authenticate", &login).unwrap();
        renewer.open(&[("token", &login.token)]);
        renewer.cluster.delayed_lease = Some(LeaseId(LONG.0));
        renewer.send(&[LONG, LONG, SHORT, LONG]);
        renewer.cluster.run_until_idle();
        renewer.cluster.delayed_lease = None;
        assert_eq!(renewer.receive(), [LONG, LONG]);
        assert_eq!((renewer.status(), renewer.renewals_on_leader()), (Some(7), 2));
    });
}

#[test]
fn waits_are_charged_and_bounded_and_end_when_the_leader_stays_silent() {
    Renewer::run(&[FOLLOWER], |renewer| {
        renewer.cluster.delayed_lease = Some(LeaseId(LONG.0));
        let idle_bytes = renewer.node().dispatcher.usage().accounted_bytes;
        renewer.send(&[LONG; 300]);
        assert_eq!(renewer.wait_count(), 256);
        assert!(renewer.node().dispatcher.usage().accounted_bytes > idle_bytes + 256 * 200);
        for _ in 0..10 {
            renewer.cluster.nodes[FOLLOWER].cancel(renewer.client, renewer.stream);
            renewer.open(&[]);
            renewer.send(&[LONG; 300]);
        }
        assert!(renewer.wait_count() < 1200, "{} renewals wait", renewer.wait_count());
        renewer.cluster.run_for(Duration::from_secs(8));
        assert_eq!((renewer.status(), renewer.wait_count()), (Some(14), 0));
        renewer.open(&[]);
        renewer.send(&[LONG; 300]);
        assert_eq!(renewer.wait_count(), 256);
    });
}
