//! Tests of the Lease service from a client's point of view, with a simulated clock.

use engine::types::MemberId;
use prost::Message;

use super::cluster::TestCluster;
use super::*;

const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";

impl Node {
    fn grant_lease(&mut self, client: usize, id: i64, ttl: i64) -> Result<(i64, i64), CallError> {
        let response: Result<pb::LeaseGrantResponse, _> =
            self.call(client, GRANT, &pb::LeaseGrantRequest { id, ttl });
        response.map(|response| (response.id, response.ttl))
    }

    fn revoke(&mut self, client: usize, id: i64) -> Result<i64, CallError> {
        let response: Result<pb::LeaseRevokeResponse, _> =
            self.call(client, REVOKE, &pb::LeaseRevokeRequest { id });
        response.map(|response| revision(&response.header))
    }

    /// Returns the remaining TTL and the granted TTL in seconds, and the attached keys.
    fn time_to_live(&mut self, client: usize, id: i64) -> (i64, i64, Vec<String>) {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let response: pb::LeaseTimeToLiveResponse = self.call(client, TIME_TO_LIVE, &request).unwrap();
        assert_eq!(response.id, id);
        let keys = response.keys.iter().map(|key| String::from_utf8_lossy(key).into_owned());
        (response.ttl, response.granted_ttl, keys.collect())
    }

    fn leases(&mut self, client: usize) -> Vec<i64> {
        let response: pb::LeaseLeasesResponse =
            self.call(client, LEASES, &pb::LeaseLeasesRequest {}).unwrap();
        response.leases.iter().map(|lease| lease.id).collect()
    }

    fn put_leased(&mut self, client: usize, key: &str, lease: i64) {
        let request = pb::PutRequest { lease, ..put(key, "v") };
        self.call::<pb::PutResponse>(client, PUT, &request).unwrap();
    }

    fn keys(&mut self, client: usize) -> (i64, Vec<(String, i64)>) {
        let response: pb::RangeResponse = self.call(client, RANGE, &range("a", "z")).unwrap();
        let key = |kv: &net::pb::mvccpb::KeyValue| (String::from_utf8_lossy(&kv.key).into_owned(), kv.lease);
        (revision(&response.header), response.kvs.iter().map(key).collect())
    }

    /// Advances the clock in steps of 100 ms, so that no check for expired leases is skipped.
    fn run_for_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds * 10 {
            self.advance_time(Duration::from_millis(100));
            self.run_until_idle();
        }
    }

    fn renew(&mut self, client: usize, stream: u32, id: i64) -> Vec<(i64, i64)> {
        self.push(client, stream, &pb::LeaseKeepAliveRequest { id }, false);
        self.run_until_idle();
        self.renewed(client, stream)
    }

    /// Returns the lease ID and TTL of each new response on a keep-alive stream.
    fn renewed(&mut self, client: usize, stream: u32) -> Vec<(i64, i64)> {
        let responses: Vec<pb::LeaseKeepAliveResponse> = self.messages(client, stream);
        responses.iter().map(|response| (response.id, response.ttl)).collect()
    }
}

const NOT_FOUND: &str = "etcdserver: requested lease not found";

#[test]
pub(crate) fn lease_deletes_its_keys_when_it_expires_or_is_revoked() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    assert_eq!(node.grant_lease(client, 7, 5), Ok((7, 5)));
    let (chosen, ttl) = node.grant_lease(client, 0, 60).unwrap();
    assert!(chosen > 0 && ttl == 60);
    node.put_leased(client, "b", 7);
    node.put_leased(client, "a", 7);
    node.put_leased(client, "c", chosen);
    assert_eq!(node.time_to_live(client, 7), (5, 5, vec!["a".into(), "b".into()]));
    assert_eq!(node.leases(client), [7, chosen]);
    node.run_for_seconds(4);
    assert_eq!(node.time_to_live(client, 7).0, 1);
    node.run_for_seconds(2);
    assert_eq!(
        node.keys(client),
        (5, vec![("c".into(), chosen)]),
        "both keys must be deleted in one revision"
    );
    assert_eq!(node.time_to_live(client, 7), (-1, 0, vec![]));
    assert_eq!(node.leases(client), [chosen]);
    assert_eq!(node.revoke(client, chosen), Ok(6));
    assert_eq!(node.revoke(client, chosen), Err(failure(5, NOT_FOUND)));
    let stats = node.replica.leases().lessor().stats();
    assert_eq!((stats.granted, stats.revoked, stats.expired), (2, 2, 1));
}

#[test]
pub(crate) fn lease_ids_and_ttls_are_validated() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    assert_eq!(node.grant_lease(client, -7, -1), Ok((-7, 2)), "the minimum TTL is 1.5 election timeouts");
    assert_eq!(node.grant_lease(client, -7, 5), Err(failure(9, "etcdserver: lease already exists")));
    let too_large = failure(11, "etcdserver: too large lease TTL");
    assert_eq!(node.grant_lease(client, 8, 9_000_000_001), Err(too_large));
    assert_eq!(node.grant_lease(client, 8, 9_000_000_000), Ok((8, 9_000_000_000)));
    assert_eq!(node.revoke(client, 9), Err(failure(5, NOT_FOUND)));
    let revoked = node.revoke(client, 8);
    assert_eq!(revoked, Ok(1), "revoking a lease without keys must not create a revision");
    let unset = pb::LeaseTimeToLiveRequest { id: 0, keys: false };
    let response: pb::LeaseTimeToLiveResponse = node.call(client, TIME_TO_LIVE, &unset).unwrap();
    assert_eq!((response.ttl, response.granted_ttl), (-1, 0));
}

#[test]
pub(crate) fn put_moves_a_key_between_leases() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    for id in [1, 2] {
        node.grant_lease(client, id, 100).unwrap();
    }
    for (key, lease) in [("a", 1), ("b", 1), ("c", 1), ("d", 1), ("b", 2), ("c", 0)] {
        node.put_leased(client, key, lease);
    }
    let delete = pb::DeleteRangeRequest { key: "d".into(), ..Default::default() };
    node.call::<pb::DeleteRangeResponse>(client, DELETE, &delete).unwrap();
    node.put_leased(client, "d", 0);
    let keep = pb::PutRequest { ignore_lease: true, ..put("a", "2") };
    node.call::<pb::PutResponse>(client, PUT, &keep).unwrap();
    assert_eq!(node.time_to_live(client, 1).2, ["a"]);
    assert_eq!(node.time_to_live(client, 2).2, ["b"]);
    node.revoke(client, 1).unwrap();
    let left = [("b", 2), ("c", 0), ("d", 0)].map(|(key, lease)| (key.to_owned(), lease));
    assert_eq!(node.keys(client).1, left);
}

#[test]
pub(crate) fn keep_alive_stream_renews_leases() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    node.grant_lease(client, 7, 3).unwrap();
    node.put_leased(client, "a", 7);
    let stream = node.open_stream(client, KEEP_ALIVE, &[]);
    for _ in 0..5 {
        node.run_for_seconds(2);
        assert_eq!(node.renew(client, stream, 7), [(7, 3)]);
    }
    assert_eq!(node.renew(client, stream, 8), [(8, 0)]);
    assert_eq!(node.keys(client).1.len(), 1);
    node.half_close(client, stream);
    node.run_until_idle();
    assert_eq!(node.stream(client, stream).status, Some(0));
    node.run_for_seconds(4);
    assert_eq!(node.keys(client).1, []);

    let broken = node.open_stream(client, KEEP_ALIVE, &[]);
    node.push(client, broken, &pb::PutRequest { key: "no number".into(), ..Default::default() }, false);
    node.run_until_idle();
    assert_eq!(node.stream(client, broken).status, Some(13));
}

#[test]
pub(crate) fn renewal_of_an_expired_lease_waits_for_its_revocation() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    node.grant_lease(client, 7, 3).unwrap();
    node.grant_lease(client, 8, 60).unwrap();
    let stream = node.open_stream(client, KEEP_ALIVE, &[]);
    node.block_wal(true);
    node.run_for_seconds(4);
    assert_eq!(node.renew(client, stream, 7), []);
    assert_eq!(node.renew(client, stream, 8), [], "responses must keep the order of the requests");
    let other = node.open_stream(client, KEEP_ALIVE, &[]);
    assert_eq!(node.renew(client, other, 8), [(8, 60)]);
    let removed = node.open_stream(client, KEEP_ALIVE, &[]);
    assert_eq!(node.renew(client, removed, 7), []);
    node.cancel(client, removed);
    node.half_close(client, stream);
    node.run_until_idle();
    assert_eq!(node.stream(client, stream).status, None);
    node.block_wal(false);
    node.run_until_idle();
    assert_eq!(node.renewed(client, stream), [(7, 0), (8, 60)]);
    assert_eq!(node.stream(client, stream).status, Some(0));
}

#[test]
fn leases_and_attached_keys_survive_a_restart_with_their_full_ttl() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    node.grant_lease(client, 7, 10).unwrap();
    node.put_leased(client, "a", 7);
    node.run_for_seconds(9);
    let mut node = node.restart(|_| ());
    let client = node.connect(WINDOW);
    // After a restart, the lease has its full TTL plus one election timeout.
    assert_eq!(node.time_to_live(client, 7), (11, 10, vec!["a".into()]));
    let stream = node.open_stream(client, KEEP_ALIVE, &[]);
    assert_eq!(node.renew(client, stream, 7), [(7, 10)]);
    assert_eq!(node.time_to_live(client, 7).0, 10);
    node.run_for_seconds(11);
    assert_eq!(node.keys(client).1, []);
}

#[test]
pub(crate) fn lease_with_many_keys_is_revoked_in_one_revision() {
    let mut node = Node::with(|config| config.scheduling = config.scheduling.with_smaller_grants(64));
    let client = node.connect(WINDOW);
    node.grant_lease(client, 7, 600).unwrap();
    for n in 0..1000 {
        node.put_leased(client, &format!("k{n:04}"), 7);
    }
    let before = node.keys(client);
    assert_eq!((before.0, node.time_to_live(client, 7).2.len()), (1001, 1000));
    assert_eq!(node.revoke(client, 7), Ok(1002));
    assert_eq!(node.keys(client), (1002, vec![]));
}

#[test]
fn nospace_alarm_rejects_grants_but_allows_revocations() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    node.grant_lease(client, 7, 60).unwrap();
    let alarm = pb::AlarmRequest { action: 1, member_id: 8, alarm: 1 };
    node.call::<pb::AlarmResponse>(client, ALARM, &alarm).unwrap();
    let full = failure(8, "etcdserver: mvcc: database space exceeded");
    assert_eq!(node.grant_lease(client, 8, 60), Err(full));
    assert_eq!(node.revoke(client, 7), Ok(1));
}

#[test]
fn leases_are_listed_in_slices_and_in_order_of_expiry() {
    let one_unit = storage::sched::Share { min: 1, max: 1, units_per_ms: 0, is_limited: false };
    let mut node = Node::with(|config| config.scheduling.shares[Class::Bulk as usize] = [one_unit; 3]);
    let client = node.connect(WINDOW);
    for id in -10..10 {
        node.grant_lease(client, 2 * id + 1, 100 - id).unwrap();
    }
    let stream = node.send(client, LEASES, &pb::LeaseLeasesRequest {});
    let mut slices = 0;
    while node.dispatcher.usage().ready_scans > 0 {
        node.run_once();
        slices += 1;
    }
    assert_eq!(slices, 2 * 21, "each lease is collected in one slice and encoded in another");
    node.run_until_idle();
    let response: pb::LeaseLeasesResponse = node.take_response(client, stream).unwrap();
    assert!(response.leases.iter().map(|lease| lease.id).eq((-10..10).rev().map(|id| 2 * id + 1)));
}

#[test]
fn renewals_of_one_stream_share_a_round_and_wait_for_it() {
    let mut cluster = TestCluster::led_by_first(3);
    let client = cluster.connect(0);
    for id in 1..=5 {
        let request = pb::LeaseGrantRequest { id, ttl: 60 };
        cluster.call::<pb::LeaseGrantResponse>(0, client, GRANT, &request).unwrap();
    }
    let leader = &mut cluster.nodes[0];
    let stream = leader.open_stream(client, KEEP_ALIVE, &[]);
    for id in 1..=5 {
        assert_eq!(leader.renew(client, stream, id), []);
    }
    assert_eq!(leader.replica.leases().lessor().stats().renewed, 5);
    cluster.run_round();
    cluster.run_round();
    cluster.nodes[0].run_until_idle();
    assert_eq!(cluster.nodes[0].renewed(client, stream), Vec::from_iter((1..=5).map(|id| (id, 60))));
}

#[test]
fn only_answers_that_need_a_permission_wait_for_an_unapplied_change_that_can_affect_it() {
    use pb::watch_request::RequestUnion;
    let role = pb::AuthRoleAddRequest { name: "role".into() }.encode_to_vec();
    for (method, change, must_wait) in [("RoleAdd", role, false), ("AuthEnable", Vec::new(), true)] {
        let mut cluster = TestCluster::led_by_first(2);
        let client = cluster.connect(0);
        let grant = pb::LeaseGrantRequest { id: 1, ttl: 60 };
        cluster.call::<pb::LeaseGrantResponse>(0, client, GRANT, &grant).unwrap();
        let leader = &mut cluster.nodes[0];
        let watch = leader.open_stream(client, "/etcdserverpb.Watch/Watch", &[]);
        let count_responses = |leader: &mut Node, request| {
            leader.push(client, watch, &pb::WatchRequest { request_union: request }, false);
            leader.run_until_idle();
            leader.messages::<pb::WatchResponse>(client, watch).len()
        };
        let create = Some(RequestUnion::CreateRequest(Default::default()));
        assert_eq!(count_responses(leader, create.clone()), 1);

        // The request to enable authentication fails when it is applied, because there is no root user.
        cluster.unreachable_member = Some(MemberId(2));
        let leader = &mut cluster.nodes[0];
        let stream = leader.open_stream(client, &format!("/etcdserverpb.Auth/{method}"), &[]);
        let body = [&[0][..], &(change.len() as u32).to_be_bytes(), &change].concat();
        leader.push_body(client, stream, &body, true);
        leader.run_until_idle();
        assert_eq!(count_responses(leader, Some(RequestUnion::ProgressRequest(Default::default()))), 1);
        assert_eq!(count_responses(leader, create), usize::from(!must_wait));
        let renewals = leader.open_stream(client, KEEP_ALIVE, &[]);
        assert_eq!(leader.renew(client, renewals, 1), []);
        assert_eq!(leader.replica.leases().lessor().stats().renewed, 1);

        cluster.unreachable_member = None;
        cluster.run_for(Duration::from_secs(1));
        assert_eq!(count_responses(&mut cluster.nodes[0], None), usize::from(must_wait));
        assert_eq!(cluster.nodes[0].renewed(client, renewals), [(1, 60)]);
    }
}

#[test]
fn leases_expire_without_a_fixed_rate_but_not_under_a_corrupt_alarm() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    (1..=3000).for_each(|id| _ = node.grant_lease(client, id, 2).unwrap());
    let set_alarm = |node: &mut Node, action: pb::alarm_request::AlarmAction| {
        let request =
            pb::AlarmRequest { action: action.into(), member_id: 8, alarm: pb::AlarmType::Corrupt.into() };
        node.call::<pb::AlarmResponse>(client, "/etcdserverpb.Maintenance/Alarm", &request).unwrap();
    };
    set_alarm(&mut node, pb::alarm_request::AlarmAction::Activate);
    let index = node.replica.published().index;
    node.run_for_seconds(10);
    assert_eq!(node.replica.published().index, index);
    let started_at = node.now;
    set_alarm(&mut node, pb::alarm_request::AlarmAction::Deactivate);
    assert_eq!(node.leases(client), [0; 0]);
    assert!(
        node.now < started_at + Duration::from_millis(300),
        "{:?} of simulated time",
        node.now - started_at
    );
}

#[test]
fn pause_of_all_members_keeps_the_leader_and_the_leases() {
    for (pause_ms, renewing_node) in [(2500, 0), (2500, 1), (10_000, 0), (10_000, 1)] {
        let mut cluster = TestCluster::led_by_first(3);
        let client = cluster.connect(renewing_node);
        for id in [1, 2] {
            let request = pb::LeaseGrantRequest { id, ttl: 2 };
            cluster.call::<pb::LeaseGrantResponse>(renewing_node, client, GRANT, &request).unwrap();
        }
        cluster.run_for(Duration::from_secs(1));
        let term = cluster.nodes[0].replica.raft().term();
        cluster.nodes.iter_mut().for_each(|node| node.now += Duration::from_millis(pause_ms));

        // The renewal is served before any member has run its timers.
        let stream = cluster.nodes[renewing_node].open_stream(client, KEEP_ALIVE, &[]);
        cluster.nodes[renewing_node].renew(client, stream, 1);
        cluster.run_until_idle();
        assert_eq!(cluster.nodes[renewing_node].renewed(client, stream), [(1, 2)]);
        for (ms, lease_count) in [(800, 2), (800, 1), (1000, 0)] {
            cluster.run_for(Duration::from_millis(ms));
            let leader = &cluster.nodes[0].replica;
            assert_eq!((leader.raft().is_leader(), leader.raft().term()), (true, term));
            assert_eq!(leader.leases().lessor().ids_by_expiry().len(), lease_count);
        }
    }
}
