//! Tests that a store at its quota refuses only the writes that have been filling it, and remembers which those are.

use std::time::Duration;

use engine::replica::Config;
use engine::types::{Member, MemberId};
use net::pb::etcdserverpb as pb;
use prost::Message;

use super::cluster::TestCluster;
use super::fairness::on_both_threads;
use super::node::{CallError, Node};
use super::{COMPACT, DELETE, PUT, WINDOW, failure, put, revision};

const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";

const QUOTA_BYTES: u64 = 1 << 20;

fn configure(config: &mut Config) {
    config.history.chunk_bytes = 64 << 10;
    config.quota_bytes = Some(QUOTA_BYTES);
}

fn space_exceeded() -> CallError {
    failure(8, "etcdserver: mvcc: database space exceeded")
}

fn report(number: usize) -> pb::PutRequest {
    put(&format!("/registry/example.io/reports/{number}"), &"r".repeat(8000))
}

/// Makes a call, and lets time pass while it waits, as a refusal does for the work that follows a start.
fn call<M: Message + Default>(
    node: &mut Node,
    client: usize,
    path: &str,
    request: &impl Message,
) -> Result<M, CallError> {
    let stream = node.send(client, path, request);
    node.run_until_idle();
    for _ in 0..50 {
        if node.stream(client, stream).status.is_some() {
            break;
        }
        node.advance_time(Duration::from_millis(100));
        node.run_until_idle();
    }
    node.take_response(client, stream)
}

fn write(node: &mut Node, client: usize, request: &pb::PutRequest) -> Result<(), CallError> {
    call::<pb::PutResponse>(node, client, PUT, request).map(drop)
}

/// Makes numbered attempts until one is refused, and returns its number.
fn fill(mut attempt: impl FnMut(usize) -> Result<(), CallError>) -> usize {
    let refused = (0..20_000).find_map(|number| attempt(number).err().map(|error| (number, error)));
    let (number, error) = refused.expect("nothing was refused");
    assert_eq!(error, space_exceeded());
    number
}

/// Checks that the member is about at its quota, and takes the writes of other prefixes.
#[track_caller]
fn assert_serves_others(node: &mut Node, client: usize) {
    let percent = 100 * node.replica.store().db_size() / QUOTA_BYTES;
    assert!((95..110).contains(&percent), "the store has {percent}% of its quota");
    for key in ["/registry/leases/node", "compact_rev_key"] {
        assert_eq!(write(node, client, &put(key, "1")), Ok(()), "{key}");
    }
    assert_eq!(node.replica.store().alarms().count(), 0);
}

#[test]
fn keys_that_multiply_can_be_updated_and_deleted_and_then_created_again() {
    on_both_threads(|| {
        let mut node = Node::with(configure);
        let client = node.connect(WINDOW);
        let refused = fill(|number| write(&mut node, client, &report(number)));
        assert_serves_others(&mut node, client);
        assert_eq!(write(&mut node, client, &report(0)), Ok(()));

        let (key, range_end) = ("/registry/example.io/".into(), "/registry/example.io0".into());
        let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        let deleted: pb::DeleteRangeResponse = node.call(client, DELETE, &delete).unwrap();
        assert_eq!(write(&mut node, client, &report(refused)), Err(space_exceeded()));
        let compaction = pb::CompactionRequest { revision: revision(&deleted.header), physical: false };
        node.call::<pb::CompactionResponse>(client, COMPACT, &compaction).unwrap();
        assert_eq!(write(&mut node, client, &report(refused)), Ok(()));
    });
}

/// Compacts at the current revision.
fn compact(node: &mut Node, client: usize) {
    let revision = node.replica.store().published_revision().0;
    let request = pb::CompactionRequest { revision, physical: false };
    node.call::<pb::CompactionResponse>(client, COMPACT, &request).unwrap();
}

/// The old versions are a small share of the records, but nearly all of the bytes.
#[test]
fn compaction_frees_large_old_versions_between_many_small_keys() {
    for is_restarted in [false, true] {
        let mut node = Node::with(configure);
        let mut client = node.connect(WINDOW);
        let state = put("/registry/configmaps/state", &"s".repeat(40_000));
        let mut events = (0..).map(|number| put(&format!("/registry/events/{number}"), "e"));
        for _ in 0..2 {
            fill(|_| {
                events.by_ref().take(20).for_each(|event| write(&mut node, client, &event).unwrap());
                write(&mut node, client, &state)
            });
            if is_restarted {
                node = node.restart(configure);
                client = node.connect(WINDOW);
            }
            compact(&mut node, client);
            assert_eq!(write(&mut node, client, &state), Ok(()));
            node.advance_time(Duration::from_secs(1));
            node.run_until_idle();
            let size = node.replica.store().db_size();
            assert!(size < QUOTA_BYTES / 2, "{size} bytes are left, restarted: {is_restarted}");
        }
    }
}

/// Below the quota, reclaim would leave that much of each chunk obsolete.
#[test]
fn filler_continues_when_a_tenth_of_the_older_keys_is_deleted_and_compacted() {
    const PODS: usize = 400;
    let mut node = Node::with(configure);
    let client = node.connect(WINDOW);
    let pod = |number| put(&format!("/registry/pods/{number}"), &"p".repeat(1800));
    (0..PODS).for_each(|number| write(&mut node, client, &pod(number)).unwrap());
    let refused = fill(|number| write(&mut node, client, &report(number)));
    for number in (0..PODS).step_by(8) {
        let delete = pb::DeleteRangeRequest { key: pod(number).key, ..Default::default() };
        node.call::<pb::DeleteRangeResponse>(client, DELETE, &delete).unwrap();
    }
    compact(&mut node, client);
    assert_eq!(write(&mut node, client, &report(refused)), Ok(()));
}

#[test]
fn filler_stays_refused_after_crashes_and_restarts() {
    // The growth comes from the WAL alone, or from a checkpoint in the midst of the counting and the WAL after it.
    for checkpoint_entries in [10_000, 10] {
        let configure = |config: &mut Config| {
            configure(config);
            config.checkpoint_entries = checkpoint_entries;
        };
        let mut node = Node::with(configure);
        let client = node.connect(WINDOW);
        let refused = fill(|number| write(&mut node, client, &report(number)));
        // The size after a start may differ by a few pages, so this takes the store clearly past its quota.
        write(&mut node, client, &put("/registry/pods/web", &"p".repeat(40_000))).unwrap();
        for is_crash in [true, false, true] {
            if is_crash {
                node.reopen();
            } else {
                node = node.restart(configure);
            }
            let client = node.connect(WINDOW);
            assert_eq!(write(&mut node, client, &report(refused)), Err(space_exceeded()), "{is_crash}");
            assert_serves_others(&mut node, client);
        }
    }
}

#[test]
fn lease_grants_that_fill_the_store_are_refused_until_leases_are_revoked() {
    let mut node = Node::with(|config| config.history.chunk_bytes = 64 << 10);
    let client = node.connect(WINDOW);
    let mut number = 0;
    while node.replica.store().db_size() < QUOTA_BYTES / 100 * 90 {
        write(&mut node, client, &put(&format!("/registry/pods/{number}"), &"p".repeat(8000))).unwrap();
        number += 1;
    }
    // As after an upgrade, the member has not seen what has taken it close to its quota.
    let mut node = node.restart(configure);
    let client = node.connect(WINDOW);
    let grant = |node: &mut Node, number: usize| {
        let request = pb::LeaseGrantRequest { id: number as i64 + 1, ttl: 3600 };
        call::<pb::LeaseGrantResponse>(node, client, GRANT, &request).map(drop)
    };
    let refused = fill(|number| grant(&mut node, number));
    assert_serves_others(&mut node, client);
    for id in 1..=refused as i64 / 4 {
        node.call::<pb::LeaseRevokeResponse>(client, REVOKE, &pb::LeaseRevokeRequest { id }).unwrap();
    }
    assert_eq!(grant(&mut node, refused), Ok(()));
}

#[test]
fn filler_stays_refused_by_a_member_that_installs_a_snapshot_and_then_crashes() {
    let member = |id| {
        Node::with(move |config| {
            *config = Config::new(7, MemberId(id), id);
            configure(config);
            config.initial_members =
                (1..=3).map(|id| Member { id: MemberId(id), ..Member::default() }).collect();
            config.raft.election_ticks /= if id == 1 { 2 } else { 1 };
            config.raft.kept_entries_max = 1;
            config.catch_up_wal_bytes = 0;
            config.checkpoint_entries = if id == 3 { 10_000 } else { 10 };
        })
    };
    let mut cluster = TestCluster::new((1..=3).map(member).collect());
    cluster.run_for(Duration::from_secs(2));
    let client = cluster.connect(0);
    let refused = fill(|number| cluster.call::<pb::PutResponse>(0, client, PUT, &report(number)).map(drop));
    cluster.unreachable_member = Some(MemberId(3));
    for number in 0..40 {
        let pod = put(&format!("/registry/pods/{number}"), &"p".repeat(1200));
        cluster.call::<pb::PutResponse>(0, client, PUT, &pod).unwrap();
        cluster.run_for(Duration::from_millis(200));
    }
    cluster.unreachable_member = None;
    cluster.run_for(Duration::from_secs(3));
    assert_eq!(cluster.installed_snapshots, 1);

    cluster.nodes[2].reopen();
    cluster.run_for(Duration::from_secs(1));
    let client = cluster.connect(2);
    assert_eq!(cluster.call::<pb::PutResponse>(2, client, PUT, &report(refused)), Err(space_exceeded()));
    cluster.call::<pb::PutResponse>(2, client, PUT, &put("/registry/leases/node", "1")).unwrap();
}
