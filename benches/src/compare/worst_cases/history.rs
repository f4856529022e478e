//! Reads and watches whose cost depends on the history of the store.
//!
//! Each workload fills an empty server, and returns the milliseconds of CPU time that the server then needs for the
//! requests. The requests are the first that read the history, so no earlier one has filled a cache.

use std::io;

use kontiki_tests::harness::bulk;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::proto::mvccpb::KeyValue;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{del, del_range, op, put, range};
use kontiki_tests::harness::server::Server;
use kontiki_tests::harness::watch::{Watch, watch_key, watch_range};
use kontiki_tests::harness::wire::{Conn, StreamId};
use load::{key_bytes, random_value};
use prost::Message;

use super::{WATCH_TIMEOUT, check, count_and_revision, list, measure_cpu_ms};

/// The names of the measurements in reports.
const RESUME: &str = "500 prefix watches resume within 300000 writes";
const OLD_LIST: &str = "list of 8000 keys in pages of 100 at an old revision";
const OLD_COUNT: &str = "10 counts of 8000 keys at an old revision";
const RECREATED_COUNT: &str = "10 counts of 8000 keys at a revision before they were recreated";
const REPLAY: &str = "a watch replays 250 versions of 500 KB";
const QUEUE_HEAD: &str = "100 reads of the head of a queue behind 8000 deleted keys";

type Workload = fn(&Server) -> io::Result<f64>;

/// The name and the function of each workload.
pub(super) const WORKLOADS: [(&str, Workload); 6] = [
    (RESUME, resume_watches),
    (OLD_LIST, list_old_revision),
    (OLD_COUNT, count_old_revision),
    (RECREATED_COUNT, count_before_recreation),
    (REPLAY, replay_versions),
    (QUEUE_HEAD, read_queue_head),
];

/// The number and the size of the objects that are listed, counted or deleted from the queue.
const OBJECTS: u64 = 8_000;
const OBJECT_LEN: usize = 2_000;

/// Resumes watches at random revisions, as clients do after a reconnection. Each of them has missed one event, which
/// follows a long series of writes to other keys.
fn resume_watches(server: &Server) -> io::Result<f64> {
    const WATCHES: usize = 500;
    const WRITES: usize = 300_000;
    const WRITTEN_KEYS: usize = 250;

    let heartbeats: Vec<_> =
        (0..WRITTEN_KEYS).map(|node| op(put(format!("nodes/{node:094}"), "ready"))).collect();
    bulk::apply(server.client(), heartbeats.into_iter().cycle().take(WRITES))?;
    let (_, revision) = count_and_revision(&mut Client::open(server.client())?)?;
    let key = |service: usize| format!("services/{service}/address");
    bulk::apply(server.client(), (0..WATCHES).map(|service| op(put(key(service), "changed"))))?;

    let (mut conn, mut random) = (Conn::open(server.client())?, Random::new(1));
    measure_cpu_ms(server, || {
        let mut streams = Vec::new();
        for service in 0..WATCHES {
            let keys = watch_range(format!("services/{service}/"), format!("services/{service}0"));
            streams.push(start_watch(&mut conn, keys, random.between(2, revision))?);
        }
        for (service, stream) in streams.into_iter().enumerate() {
            let events = receive_events(&mut conn, stream, 1)?;
            let is_right = events[0].key == key(service) && events[0].value == "changed";
            check(is_right, "a watch delivered the wrong event")?;
        }
        Ok(())
    })
}

/// Watches one large value, such as a configuration document, from its first version.
fn replay_versions(server: &Server) -> io::Result<f64> {
    const VERSIONS: u8 = 250;
    const VALUE_LEN: usize = 500_000;

    let common = Random::new(1).bytes(VALUE_LEN - 1);
    let mut client = Client::open(server.client())?;
    for version in 0..VERSIONS {
        expect_ok(client.put(b"document", &[&[version], &common[..]].concat()))?;
    }
    let mut conn = Conn::open(server.client())?;
    measure_cpu_ms(server, || {
        let stream = start_watch(&mut conn, watch_key("document"), 2)?;
        let events = receive_events(&mut conn, stream, VERSIONS.into())?;
        let is_right =
            |(event, version): (&KeyValue, u8)| event.value.split_first() == Some((&version, &common));
        check(events.iter().zip(0..VERSIONS).all(is_right), "the watch delivered a wrong version")
    })
}

fn list_old_revision(server: &Server) -> io::Result<f64> {
    let revision = write_and_update_objects(server)?;
    let mut expected: Vec<_> = (0..OBJECTS).map(|object| object_version(object, 0)).collect();
    expected.sort();
    let mut client = Client::open(server.client())?;
    measure_cpu_ms(server, || {
        let listed = list(&mut client, revision, 100)?;
        let is_right = listed
            .iter()
            .map(|kv| (&kv.key[..], &kv.value[..]))
            .eq(expected.iter().map(|(key, value)| (&key[..], *value)));
        check(is_right, "the list differs from what was written up to its revision")
    })
}

fn count_old_revision(server: &Server) -> io::Result<f64> {
    count_objects(server, write_and_update_objects(server)?)
}

/// Counts keys whose index entries say nothing about the old revision, because they were deleted and created again since.
fn count_before_recreation(server: &Server) -> io::Result<f64> {
    let revision = write_and_update_objects(server)?;
    expect_ok(Client::open(server.client())?.delete(&del_range("pods/", "pods0")))?;
    write_objects(server, 0)?;
    count_objects(server, revision)
}

fn count_objects(server: &Server, revision: i64) -> io::Result<f64> {
    let request = pb::RangeRequest { revision, count_only: true, ..range("pods/", "pods0") };
    let mut client = Client::open(server.client())?;
    measure_cpu_ms(server, || {
        for _ in 0..10 {
            check(expect_ok(client.range(&request))?.count == OBJECTS as i64, "the count is wrong")?;
        }
        Ok(())
    })
}

/// Writes the objects in random order, updates each three times, and returns the revision before the updates.
fn write_and_update_objects(server: &Server) -> io::Result<i64> {
    write_objects(server, 0)?;
    let (_, revision) = count_and_revision(&mut Client::open(server.client())?)?;
    (1..=3).try_for_each(|version| write_objects(server, version))?;
    Ok(revision)
}

fn write_objects(server: &Server, version: u64) -> io::Result<()> {
    let objects = (0..OBJECTS).map(|object| object_version(object, version));
    bulk::apply(server.client(), objects.map(|(key, value)| op(put(key, value))))
}

/// Returns the key and the value of one version of an object.
fn object_version(object: u64, version: u64) -> (Vec<u8>, &'static [u8]) {
    ([&b"pods/"[..], &key_bytes(object)].concat(), random_value(version * OBJECTS + object, OBJECT_LEN))
}

/// Reads the first item of a queue. The earlier items have been deleted, but not yet compacted.
fn read_queue_head(server: &Server) -> io::Result<f64> {
    const WAITING: u64 = 100;

    let key = |item: u64| format!("queue/{item:08}");
    let value = |item: u64| random_value(item, OBJECT_LEN);
    bulk::apply(server.client(), (0..OBJECTS + WAITING).map(|item| op(put(key(item), value(item)))))?;
    bulk::apply(server.client(), (0..OBJECTS).map(|item| op(del(key(item)))))?;
    let request = pb::RangeRequest { limit: 1, ..range("queue/", "queue0") };
    let mut client = Client::open(server.client())?;
    measure_cpu_ms(server, || {
        for _ in 0..100 {
            let response = expect_ok(client.range(&request))?;
            let is_head =
                matches!(&response.kvs[..], [kv] if kv.key == key(OBJECTS) && kv.value == value(OBJECTS));
            check(
                is_head && response.count == WAITING as i64,
                "the head or the length of the queue is wrong",
            )?;
        }
        Ok(())
    })
}

/// Opens a stream with one watch of `keys`, without waiting for a response.
fn start_watch(conn: &mut Conn, keys: pb::WatchCreateRequest, start_revision: i64) -> io::Result<StreamId> {
    let create =
        pb::watch_request::RequestUnion::CreateRequest(pb::WatchCreateRequest { start_revision, ..keys });
    let stream = conn.start(&Watch::request())?;
    conn.send_message(stream, &pb::WatchRequest { request_union: Some(create) }.encode_to_vec())?;
    Ok(stream)
}

/// Returns the key-value pairs of the next `count` events of a stream. Fails if their responses contain more.
fn receive_events(conn: &mut Conn, stream: StreamId, count: usize) -> io::Result<Vec<KeyValue>> {
    let mut events = Vec::new();
    while events.len() < count {
        let message = conn.recv_message(stream, WATCH_TIMEOUT)?;
        let message = message.ok_or_else(|| io::Error::other("a watch did not deliver all of its events"))?;
        let response = pb::WatchResponse::decode(&message[..]).map_err(io::Error::other)?;
        events.extend(response.events.into_iter().filter_map(|event| event.kv));
    }
    check(events.len() == count, "a watch delivered too many events")?;
    Ok(events)
}
