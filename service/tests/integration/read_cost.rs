//! Counts the work of each shape of read and watch at two sizes of the store, so that none can come to grow faster
//! than the store.
//!
//! The work is the scheduler's units for foreground and bulk tasks, plus the bytes that are read from the history. The
//! larger store exceeds the cache of cold records and the longest list of records that a response keeps. The other
//! caches are configured to be small. Each shape begins after a restart, so it gains nothing from the previous one.

use net::pb::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::*;

const KEY_COUNTS: [usize; 2] = [1_000, 20_000];
const VALUE_BYTES: usize = 1800;
const KEYS_PER_TXN: usize = 50;

/// The factor by which the work may outgrow the store, because what exceeds a cache is read more than once. Quadratic
/// work outgrows it by the ratio of the [`KEY_COUNTS`].
const EXCESS_MAX: u64 = 5;

/// A member whose `keys` keys under `k` have each been written twice, in different orders.
struct Store {
    node: Node,
    client: usize,
    keys: usize,
    /// The revision between the two rounds of writes.
    old: i64,
}

fn configure(is_in_memory: bool) -> impl FnOnce(&mut engine::replica::Config) {
    move |config| {
        config.history.chunk_bytes = 16 << 10;
        config.history.cache_bytes = 64 << 10;
        config.history.mapped_bytes = if is_in_memory { 1 << 30 } else { 0 };
    }
}

impl Store {
    /// Empties all caches.
    fn restart(self, is_in_memory: bool) -> Store {
        let mut node = self.node.restart(configure(is_in_memory));
        let client = node.connect(1 << 20);
        node.open_connection_window(client);
        Store { node, client, ..self }
    }

    fn new(keys: usize, is_in_memory: bool) -> Store {
        let mut node = Node::with(configure(is_in_memory));
        let client = node.connect(1 << 20);
        node.open_connection_window(client);
        let mut store = Store { node, client, keys, old: 0 };
        let value = "v".repeat(VALUE_BYTES);
        store.old = store.write((0..keys).map(|n| put_op(&format!("k{n:06}"), &value)), KEYS_PER_TXN);
        store.write((0..keys).map(|n| put_op(&format!("k{:06}", n * 7 % keys), "new")), KEYS_PER_TXN);
        store.write((0..keys / 20).map(|_| put_op("one", &value)), 1);
        // Only the last key of this queue remains.
        store.write((0..keys / 4).map(|n| put_op(&format!("q{n:06}"), "")), KEYS_PER_TXN);
        let range_end = format!("q{:06}", keys / 4 - 1).into();
        let delete = pb::DeleteRangeRequest { key: "q".into(), range_end, prev_kv: false };
        store.node.call::<pb::DeleteRangeResponse>(client, DELETE, &delete).unwrap();
        store
    }

    /// Returns the revision of the last transaction.
    fn write(&mut self, ops: impl Iterator<Item = pb::RequestOp>, per_txn: usize) -> i64 {
        let mut last = 0;
        for ops in Vec::from_iter(ops).chunks(per_txn) {
            let request = pb::TxnRequest { success: ops.to_vec(), ..Default::default() };
            last = revision(&self.node.call::<pb::TxnResponse>(self.client, TXN, &request).unwrap().header);
        }
        last
    }

    /// Lists all keys under `k` in pages, and returns their number.
    fn list(&mut self, mut request: pb::RangeRequest) -> usize {
        let mut count = 0;
        loop {
            let page: pb::RangeResponse = self.node.call(self.client, RANGE, &request).unwrap();
            count += page.kvs.len();
            match page.kvs.last().filter(|_| page.more) {
                Some(last) => request.key = [&last.key[..], b"\0"].concat().into(),
                None => return count,
            }
        }
    }

    /// Returns the `count` of the response to `request`.
    fn count(&mut self, request: pb::RangeRequest) -> usize {
        self.node.call::<pb::RangeResponse>(self.client, RANGE, &request).unwrap().count as usize
    }

    /// Opens a stream for each watcher at once, and returns the number of events that they receive.
    fn watch(&mut self, watchers: impl IntoIterator<Item = pb::WatchCreateRequest>) -> usize {
        let (node, client) = (&mut self.node, self.client);
        let streams = Vec::from_iter(watchers.into_iter().map(|create| {
            let stream = node.open_stream(client, "/etcdserverpb.Watch/Watch", &[]);
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            node.send_message(client, stream, &pb::WatchRequest { request_union });
            stream
        }));
        node.run_until_idle();
        let events = streams.into_iter().map(|stream| {
            let responses = node.messages::<pb::WatchResponse>(client, stream);
            node.cancel(client, stream);
            responses.iter().map(|response| response.events.len()).sum::<usize>()
        });
        events.sum()
    }

    /// Returns the work since the last call.
    fn take_work(&mut self) -> u64 {
        let read_bytes: usize = self.node.history_reads.drain(..).sum();
        let scheduler = self.node.replica.scheduler();
        scheduler.take_work(Class::Foreground)
            + scheduler.take_work(Class::Bulk)
            + (read_bytes / BYTES_PER_UNIT) as u64
    }
}

fn all() -> pb::RangeRequest {
    range("k", "l")
}

fn sorted(target: SortTarget, request: pb::RangeRequest) -> pb::RangeRequest {
    pb::RangeRequest {
        sort_order: SortOrder::Descend as i32,
        sort_target: target as i32,
        limit: 10,
        ..request
    }
}

fn watcher(key: &str, end: &str, start_revision: i64) -> pb::WatchCreateRequest {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() }
}

/// Returns a watcher for each hundred keys. They start at different revisions, and receive at least the updates.
fn resuming(store: &Store) -> Vec<pb::WatchCreateRequest> {
    let start = |n: usize| 2 + n as i64 * 37 % (store.old - 1);
    Vec::from_iter(
        (0..store.keys / 100).map(|n| watcher(&format!("k{n:04}"), &format!("k{n:04}~"), start(n))),
    )
}

/// A name, and a function that makes requests and returns whether the results are right.
type Shape = (&'static str, fn(&mut Store) -> bool);

/// The shapes whose work may grow with the store.
const LINEAR: [Shape; 15] = [
    ("list", |s| s.list(all()) == s.keys),
    ("pages", |s| s.list(pb::RangeRequest { limit: 100, ..all() }) == s.keys),
    ("keys", |s| s.list(pb::RangeRequest { keys_only: true, ..all() }) == s.keys),
    ("filter", |s| s.list(pb::RangeRequest { max_mod_revision: s.old, ..all() }) == 0),
    ("sort by revision", |s| s.count(sorted(SortTarget::Mod, all())) == s.keys),
    ("sort by value", |s| s.count(sorted(SortTarget::Value, all())) == s.keys),
    ("old list", |s| s.list(pb::RangeRequest { revision: s.old, ..all() }) == s.keys),
    // As in etcd, each of these pages counts the keys that remain, so their number is the same at both sizes.
    ("old pages", |s| {
        s.list(pb::RangeRequest { revision: s.old, limit: s.keys as i64 / 20, ..all() }) == s.keys
    }),
    ("old count", |s| s.count(pb::RangeRequest { revision: s.old, count_only: true, ..all() }) == s.keys),
    ("range watch", |s| s.watch([watcher("k", "l", 2)]) == 2 * s.keys),
    ("previous values", |s| {
        s.watch([pb::WatchCreateRequest { prev_kv: true, ..watcher("k", "l", s.old + 1) }]) == s.keys
    }),
    ("filtered watch", |s| {
        s.watch([pb::WatchCreateRequest { filters: vec![0], ..watcher("a", "z", 2) }]) == s.keys / 4 - 1
    }),
    ("key watch", |s| s.watch([watcher("one", "", 2)]) == s.keys / 20),
    ("resuming watches", |s| s.watch(resuming(s)) >= s.keys),
    ("resuming watches without events", |s| {
        let prefixed = |create: pb::WatchCreateRequest| {
            let [key, range_end] =
                [&create.key, &create.range_end].map(|key| [b"x", &key[..]].concat().into());
            pb::WatchCreateRequest { key, range_end, ..create }
        };
        let watchers = resuming(s).into_iter().map(prefixed);
        s.watch(watchers) == 0
    }),
];

/// The shapes whose work must not depend on the size of the store.
const CONSTANT: [Shape; 6] = [
    ("get", |s| s.count(get("k000100")) == 1),
    ("old get", |s| s.count(pb::RangeRequest { revision: s.old, ..get("k000100") }) == 1),
    ("count", |s| s.count(pb::RangeRequest { count_only: true, ..all() }) == s.keys),
    ("first keys", |s| s.count(pb::RangeRequest { limit: 100, keys_only: true, ..all() }) == s.keys),
    ("head of a queue", |s| s.count(pb::RangeRequest { limit: 1, ..range("q", "r") }) == 1),
    ("quiet key watch", |s| s.watch([watcher("k000100", "", 2)]) == 2),
];

fn check_growth(is_in_memory: bool) {
    let mut stores = KEY_COUNTS.map(|keys| Store::new(keys, is_in_memory));
    let mut failures = Vec::new();
    for (shapes, growth) in [(&CONSTANT[..], 1), (&LINEAR[..], (KEY_COUNTS[1] / KEY_COUNTS[0]) as u64)] {
        for (name, shape) in shapes {
            stores = stores.map(|store| store.restart(is_in_memory));
            let [small, large] = stores.each_mut().map(|store| {
                store.take_work();
                assert!(shape(store), "{name}: wrong result with {} keys", store.keys);
                store.take_work()
            });
            println!("{name}: {small} and {large} units");
            if large > EXCESS_MAX * growth * small {
                failures.push(name);
            }
        }
    }
    assert!(failures.is_empty(), "the work of {failures:?} grows faster than it may");
}

#[test]
fn work_of_reads_and_watches_follows_the_size_of_a_store_that_fits_in_memory() {
    check_growth(true);
}

#[test]
fn work_of_reads_and_watches_follows_the_size_of_a_store_beyond_every_cache() {
    check_growth(false);
}
