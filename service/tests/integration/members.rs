//! Tests of the Cluster service and `MoveLeader`, with a single member and with a second one that joins it.

use std::time::Duration;

use engine::request::AlarmKind;
use engine::types::{Member, MemberId};
use net::pb::etcdserverpb as pb;

use super::cluster::TestCluster;
use super::node::{CallError, Node};
use super::{ALARM, DELETE, PUT, RANGE, TXN, WINDOW, failure, get, put, put_op};

const ADD: &str = "/etcdserverpb.Cluster/MemberAdd";
const REMOVE: &str = "/etcdserverpb.Cluster/MemberRemove";
const UPDATE: &str = "/etcdserverpb.Cluster/MemberUpdate";
const PROMOTE: &str = "/etcdserverpb.Cluster/MemberPromote";
const LIST: &str = "/etcdserverpb.Cluster/MemberList";
const MOVE_LEADER: &str = "/etcdserverpb.Maintenance/MoveLeader";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

fn add(urls: &[&str], is_learner: bool) -> pb::MemberAddRequest {
    pb::MemberAddRequest { peer_ur_ls: urls.iter().map(|url| (*url).into()).collect(), is_learner }
}

fn with_name_and_urls(config: &mut engine::replica::Config) {
    config.name = "m".into();
    config.client_urls = vec!["http://127.0.0.1:79".into()];
    config.initial_members[0].peer_urls = vec!["http://127.0.0.1:80".into()];
}

#[test]
pub(crate) fn membership_changes_return_the_same_results_and_errors_as_etcd() {
    let mut node = Node::with(with_name_and_urls);
    let client = node.connect(WINDOW);
    let list: pb::MemberListResponse = node.call(client, LIST, &pb::MemberListRequest::default()).unwrap();
    let own = &list.members[0];
    assert_eq!((own.id, own.name.as_str()), (8, "m"));
    assert_eq!(
        (&own.peer_ur_ls[0][..], &own.client_ur_ls[0][..]),
        ("http://127.0.0.1:80", "http://127.0.0.1:79")
    );

    let mut assert_rejected =
        |path: &str, request: &dyn Fn(&mut Node, &str) -> Result<(), CallError>, code, text| {
            assert_eq!(request(&mut node, path), Err(failure(code, text)), "{path}");
        };
    let added = |request: pb::MemberAddRequest| {
        move |node: &mut Node, path: &str| {
            node.call::<pb::MemberAddResponse>(client, path, &request).map(drop)
        }
    };
    let bad = "etcdserver: given member URLs are invalid";
    for urls in [&[][..], &["127.0.0.1:81"], &["http://127.0.0.1:81", "http://127.0.0.1:82/path"]] {
        assert_rejected(ADD, &added(add(urls, true)), 3, bad);
    }
    assert_rejected(
        ADD,
        &added(add(&["http://127.0.0.1:80"], true)),
        9,
        "etcdserver: Peer URLs already exists",
    );
    let unknown = "etcdserver: member not found";
    let removed = |id| {
        move |node: &mut Node, path: &str| {
            let request = pb::MemberRemoveRequest { id };
            node.call::<pb::MemberRemoveResponse>(client, path, &request).map(drop)
        }
    };
    let too_few = "etcdserver: re-configuration failed due to not enough started members";
    assert_rejected(REMOVE, &removed(8), 2, too_few);
    assert_rejected(REMOVE, &removed(9), 5, unknown);
    assert_rejected(
        PROMOTE,
        &|node, path| {
            node.call::<pb::MemberPromoteResponse>(client, path, &pb::MemberPromoteRequest { id: 9 })
                .map(drop)
        },
        5,
        unknown,
    );
    assert_rejected(
        UPDATE,
        &|node, path| {
            let request = pb::MemberUpdateRequest { id: 9, peer_ur_ls: vec![] };
            node.call::<pb::MemberUpdateResponse>(client, path, &request).map(drop)
        },
        5,
        unknown,
    );

    let urls = ["http://127.0.0.1:82", " http://127.0.0.1:81"];
    let response: pb::MemberAddResponse = node.call(client, ADD, &add(&urls, true)).unwrap();
    let learner = response.member.unwrap();
    assert_eq!(learner.peer_ur_ls, ["http://127.0.0.1:81", "http://127.0.0.1:82"]);
    assert_eq!((response.members.len(), learner.is_learner, response.header.unwrap().revision), (2, true, 0));
    assert!(response.members.contains(&learner));
    // The ID is derived from the SHA-1 hash of "http://127.0.0.1:81http://127.0.0.1:821800000000".
    assert_eq!(learner.id, 4_753_686_793_373_614_950);
    let too_many = node.call::<pb::MemberAddResponse>(client, ADD, &add(&["http://127.0.0.1:83"], true));
    assert_eq!(too_many, Err(failure(9, "etcdserver: too many learner members in cluster")));
    let promote = pb::MemberPromoteRequest { id: learner.id };
    let early = node.call::<pb::MemberPromoteResponse>(client, PROMOTE, &promote);
    let text = "etcdserver: can only promote a learner member which is in sync with leader";
    assert_eq!(early, Err(failure(9, text)));

    // The URLs of an update are stored exactly as they were sent.
    let urls = ["http://127.0.0.1:85", " http://127.0.0.1:84"];
    let update = pb::MemberUpdateRequest { id: learner.id, peer_ur_ls: urls.map(String::from).into() };
    let response: pb::MemberUpdateResponse = node.call(client, UPDATE, &update).unwrap();
    assert!(response.members.iter().any(|member| member.peer_ur_ls == urls));
    let remove = pb::MemberRemoveRequest { id: learner.id };
    let response: pb::MemberRemoveResponse = node.call(client, REMOVE, &remove).unwrap();
    assert_eq!(response.members.iter().map(|member| member.id).collect::<Vec<_>>(), [8]);

    let to = |target_id| pb::MoveLeaderRequest { target_id };
    let response = node.call::<pb::MoveLeaderResponse>(client, MOVE_LEADER, &to(8));
    assert_eq!(response, Ok(pb::MoveLeaderResponse { header: None }));
    let response = node.call::<pb::MoveLeaderResponse>(client, MOVE_LEADER, &to(9));
    assert_eq!(response, Err(failure(9, "etcdserver: bad leader transferee")));
}

/// Regression test: three new members replaced two old ones, and the remaining old member was killed before
/// its next checkpoint. After its restart it never learned how to reach the new members.
#[test]
fn restarted_member_reports_membership_changes_since_its_checkpoint() {
    let mut node = Node::with(with_name_and_urls);
    let client = node.connect(WINDOW);
    node.call::<pb::MemberAddResponse>(client, ADD, &add(&["http://127.0.0.1:81"], true)).unwrap();
    node.reopen();
    assert_eq!(node.replica.members().members().count(), 2);
    assert!(node.replica.membership().change_count() > 0, "the checkpoint had only one member");
}

/// A single member sends no heartbeats, so none can be late until a second member is added.
#[test]
fn leader_counts_late_heartbeats() {
    let mut node = Node::with(with_name_and_urls);
    let client = node.connect(WINDOW);
    let interval = Duration::from_millis(100);
    node.advance_time(5 * interval);
    assert_eq!(node.replica.stats().late_heartbeats, 0);
    node.call::<pb::MemberAddResponse>(client, ADD, &add(&["http://127.0.0.1:81"], true)).unwrap();
    node.advance_time(interval);
    assert_eq!(node.replica.stats().late_heartbeats, 0);
    node.advance_time(2 * interval);
    assert_eq!(node.replica.stats().late_heartbeats, 1);
}

#[test]
fn learner_rejects_most_calls_and_can_lead_after_promotion() {
    let mut cluster = TestCluster::new(vec![Node::with(with_name_and_urls)]);
    let leader = cluster.connect(0);
    cluster.nodes[0].call::<pb::PutResponse>(leader, PUT, &put("a", "1")).unwrap();
    let request = add(&["http://127.0.0.1:81"], true);
    let added: pb::MemberAddResponse = cluster.nodes[0].call(leader, ADD, &request).unwrap();
    let id = added.member.unwrap().id;
    cluster.nodes.push(Node::with(|config| {
        *config = engine::replica::Config {
            initial_members: Vec::new(),
            ..engine::replica::Config::new(7, MemberId(id), 10)
        };
        config.name = "n".into();
    }));
    cluster.run_for(Duration::from_secs(2));

    let other = cluster.connect(1);
    let learner = &mut cluster.nodes[1];
    let rejected = Err(failure(9, "etcdserver: rpc not supported for learner"));
    let status: pb::StatusResponse = learner.call(other, STATUS, &pb::StatusRequest {}).unwrap();
    assert_eq!((status.is_learner, status.leader, status.errors.len()), (true, 8, 0));
    let serializable = pb::RangeRequest { serializable: true, ..get("a") };
    let read: pb::RangeResponse = learner.call(other, RANGE, &serializable).unwrap();
    assert_eq!(read.kvs[0].value, "1");
    assert_eq!(learner.call::<pb::RangeResponse>(other, RANGE, &get("a")).map(drop), rejected);
    assert_eq!(learner.call::<pb::PutResponse>(other, PUT, &put("a", "2")).map(drop), rejected);
    let list = pb::MemberListRequest { linearizable: false };
    assert_eq!(learner.call::<pb::MemberListResponse>(other, LIST, &list).map(drop), rejected);
    let watch = learner.open_stream(other, WATCH, &[]);
    learner.run_until_idle();
    assert_eq!(learner.take_response::<pb::WatchResponse>(other, watch).map(drop), rejected);
    let snapshot = learner.send(other, SNAPSHOT, &pb::SnapshotRequest {});
    cluster.run_until_idle();
    assert_eq!(cluster.nodes[1].stream(other, snapshot).status, Some(0));

    let promote = pb::MemberPromoteRequest { id };
    let promoted: pb::MemberPromoteResponse = cluster.nodes[0].call(leader, PROMOTE, &promote).unwrap();
    assert!(promoted.members.iter().all(|member| !member.is_learner && !member.name.is_empty()));
    cluster.run_for(Duration::from_secs(1));
    let to = |target_id| pb::MoveLeaderRequest { target_id };
    let on_follower = cluster.call::<pb::MoveLeaderResponse>(1, other, MOVE_LEADER, &to(id));
    assert_eq!(on_follower, Err(failure(9, "etcdserver: not leader")));
    let moving = cluster.nodes[0].send(leader, MOVE_LEADER, &to(id));
    cluster.run_until_idle();
    assert_eq!(cluster.nodes[0].take_response(leader, moving), Ok(pb::MoveLeaderResponse { header: None }));
    let status: pb::StatusResponse = cluster.nodes[1].call(other, STATUS, &pb::StatusRequest {}).unwrap();
    assert_eq!((status.is_learner, status.leader), (false, id));

    // A leader that shuts down transfers leadership to a member that it is in contact with.
    let now = cluster.nodes[1].now;
    assert_eq!(cluster.nodes[1].replica.membership_mut().transfer_before_shutdown(now), Some(MemberId(8)));
    cluster.run_until_idle();
    assert!(cluster.nodes[0].replica.raft().is_leader());
    assert_eq!(cluster.nodes[1].replica.membership_mut().transfer_before_shutdown(now), None);

    // The member that is shutting down declines to take leadership back, and is not asked twice.
    let now = cluster.nodes[0].now;
    assert_eq!(cluster.nodes[0].replica.membership_mut().transfer_before_shutdown(now), Some(MemberId(id)));
    cluster.run_until_idle();
    assert!(cluster.nodes[0].replica.raft().is_leader());
    assert_eq!(cluster.nodes[0].replica.membership_mut().transfer_before_shutdown(now), None);

    // The other member confirms the read index and then no longer responds, so leadership cannot be transferred.
    let moving = cluster.nodes[0].send(leader, MOVE_LEADER, &to(id));
    assert!(cluster.run_round() && cluster.run_round());
    for _ in 0..15 {
        cluster.nodes[0].advance_time(Duration::from_millis(100));
        cluster.nodes[0].run_until_idle();
    }
    let late = cluster.nodes[0].take_response::<pb::MoveLeaderResponse>(leader, moving);
    assert_eq!(late, Err(failure(2, "etcdserver: request timed out, leader transfer took too long")));
    let now = cluster.nodes[0].now;
    assert_eq!(cluster.nodes[0].replica.membership_mut().transfer_before_shutdown(now), None);
}

/// Regression test: writes that were waiting for a leader filled the proposal queue. The `NOSPACE` alarm
/// could then not be proposed, which stopped the member.
#[test]
fn exceeded_quota_is_reported_without_a_leader() {
    let mut node = Node::with(|config| {
        config.initial_members = [8, 9].map(|id| Member { id: MemberId(id), ..Member::default() }).into();
        config.raft.uncommitted_bytes_max = 100;
        config.quota_bytes = Some(1 << 20);
    });
    let client = node.connect(WINDOW);
    for _ in 0..9 {
        node.send(client, PUT, &put("a", &"x".repeat(50)));
    }
    node.run_until_idle();
    let full = failure(8, "etcdserver: mvcc: database space exceeded");
    for _ in 0..2 {
        let long = put("a", &"x".repeat(1_200_000));
        assert_eq!(node.call::<pb::PutResponse>(client, PUT, &long).unwrap_err(), full);
    }
}

#[test]
fn member_raises_nospace_when_writes_through_another_member_exceed_its_quota() {
    let member = |id, quota_bytes| {
        Node::with(|config| {
            *config = engine::replica::Config::new(7, id, id.0);
            config.initial_members = [8, 9].map(|id| Member { id: MemberId(id), ..Member::default() }).into();
            config.quota_bytes = quota_bytes;
        })
    };
    let mut cluster = TestCluster::new(vec![member(MemberId(8), None), member(MemberId(9), Some(200_000))]);
    cluster.run_for(Duration::from_secs(5));
    let client = cluster.connect(0);
    let alarms = |cluster: &TestCluster| cluster.nodes[0].replica.store().alarms().collect::<Vec<_>>();
    while cluster.nodes[1].replica.store().db_size() < 200_000 {
        assert_eq!(alarms(&cluster), []);
        cluster.call::<pb::PutResponse>(0, client, PUT, &put("a", &"x".repeat(10_000))).unwrap();
    }
    assert_eq!(alarms(&cluster), [(MemberId(9), AlarmKind::NoSpace)]);
    let rejected = cluster.call::<pb::PutResponse>(0, client, PUT, &put("a", ""));
    assert_eq!(rejected, Err(failure(8, "etcdserver: mvcc: database space exceeded")));

    // After the alarm has been disarmed, only a write that adds data raises it again.
    let disarm = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Deactivate as i32,
        member_id: 9,
        alarm: pb::AlarmType::Nospace as i32,
    };
    cluster.call::<pb::AlarmResponse>(0, client, ALARM, &disarm).unwrap();
    let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
    cluster.call::<pb::DeleteRangeResponse>(0, client, DELETE, &delete).unwrap();
    assert_eq!(alarms(&cluster), []);
    let txn = pb::TxnRequest { success: vec![put_op("a", "")], ..Default::default() };
    cluster.call::<pb::TxnResponse>(0, client, TXN, &txn).unwrap();
    assert_eq!(alarms(&cluster), [(MemberId(9), AlarmKind::NoSpace)]);
}

#[test]
fn adding_or_removing_a_member_without_a_quorum_reports_an_unhealthy_cluster() {
    let mut cluster = TestCluster::led_by_first(3);
    let client = cluster.connect(0);
    let node = &mut cluster.nodes[0];
    let send_both = |node: &mut Node| {
        let removal = pb::MemberRemoveRequest { id: 3 };
        [node.send(client, ADD, &add(&["http://127.0.0.1:81"], false)), node.send(client, REMOVE, &removal)]
    };
    // The first two calls arrive before the member has noticed the loss, and the others need no time to fail.
    let early = send_both(node);
    node.run_until_idle();
    (0..80).for_each(|_| node.advance_time(Duration::from_millis(100)));
    let late = send_both(node);
    node.run_until_idle();
    for stream in [early, late].concat() {
        assert_eq!(
            node.take_response::<()>(client, stream),
            Err(failure(14, "etcdserver: unhealthy cluster"))
        );
    }
}
