//! Tests the watchers against a model that keeps every change.
//!
//! A run mixes random writes, compactions, creations, cancellations and progress requests, with clients that
//! stop reading, small budgets and cache misses. `cases` has tests of individual scenarios.

mod backlog;
mod cases;
mod passes;
mod withhold;

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use proptest::prelude::*;

use super::*;
use crate::apply::tests::world::World;
use crate::request::{Compact, DeleteRange, Op, Put, Txn, Write};

/// One change to a key in the model.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Change {
    main: i64,
    key: Vec<u8>,
    /// The new value, or `None` for a deletion.
    value: Option<Vec<u8>>,
    /// The key's value before this revision.
    before: Option<Vec<u8>>,
}

/// A watcher as its client sees it.
#[derive(Debug)]
struct ClientWatcher {
    keys: (Vec<u8>, Vec<u8>),
    start: i64,
    options: Options,
    /// The position in the model's log after the last event received.
    at: usize,
    /// Whether the start revision was already compacted, so that the watcher will be canceled.
    starts_compacted: bool,
}

/// The client of one stream.
struct Client {
    id: StreamId,
    reads: bool,
    /// Watchers whose create response has not been received yet, in request order.
    pending_creates: VecDeque<ClientWatcher>,
    watchers: BTreeMap<i64, ClientWatcher>,
    cancelled: Vec<i64>,
}

struct Model {
    world: World,
    watchers: Watchers,
    log: Vec<Change>,
    alive: BTreeMap<Vec<u8>, Vec<u8>>,
    revision: i64,
    compacted: i64,
    clients: Vec<Client>,
    now: Instant,
    events_received: usize,
}

impl Model {
    fn new(seed: u64, config: WatchConfig) -> Model {
        let mut watchers = Watchers::new(config);
        #[allow(
            clippy::disallowed_methods,
            reason = "only a reference point; results do not depend on real time"
        )]
        let now = Instant::now();
        let clients = (0..3)
            .map(|n| Client {
                id: watchers.open(now, n),
                reads: true,
                pending_creates: VecDeque::new(),
                watchers: BTreeMap::new(),
                cancelled: Vec::new(),
            })
            .collect();
        let world = World::new(seed, 20, 5, 300_000);
        let (log, alive) = (Vec::new(), BTreeMap::new());
        Model { world, watchers, log, alive, revision: 1, compacted: -1, clients, now, events_received: 0 }
    }

    fn below(&mut self, n: usize) -> usize {
        self.world.random.below(n)
    }

    fn key(&mut self) -> Vec<u8> {
        vec![b'a' + self.below(6) as u8]
    }

    fn write(&mut self) {
        let mut ops: Vec<(Vec<u8>, Option<Vec<u8>>)> = Vec::new();
        for _ in 0..1 + self.below(3) {
            let key = self.key();
            if ops.iter().any(|(other, _)| *other == key) {
                continue;
            }
            let len = [3, 3, 3, 900][self.below(4)];
            let value = vec![b'0' + self.revision as u8 % 64; len];
            let value = (self.below(3) > 0).then_some(value);
            ops.push((key, value));
        }
        let success = ops
            .iter()
            .map(|(key, value)| match value {
                Some(value) => Op::Put(Put { key, value, ..Put::default() }),
                None => Op::DeleteRange(DeleteRange { keys: KeyRange::new(key, b""), prev_kv: false }),
            })
            .collect();
        self.world.run(&Write::Txn(Txn { success, ..Txn::default() })).unwrap();
        let main = self.revision + 1;
        for (key, value) in ops {
            let before = self.alive.get(&key).cloned();
            match &value {
                Some(value) => drop(self.alive.insert(key.clone(), value.clone())),
                None if before.is_none() => continue,
                None => drop(self.alive.remove(&key)),
            }
            self.log.push(Change { main, key, value, before });
            self.revision = main;
        }
    }

    fn compact(&mut self) {
        let revision = self.revision - self.below(20) as i64;
        if revision > self.compacted && revision > 0 {
            self.world.run(&Write::Compact(Compact { revision, physical: false })).unwrap();
            self.compacted = revision;
        }
    }

    /// Retries `work`, loading the data that it misses, until it succeeds.
    fn retry_with_loads<T>(
        &mut self,
        mut work: impl FnMut(
            &mut Watchers,
            &View<'_, crate::mvcc::index::tests::pages::TestPages>,
        ) -> Result<T, CacheMiss>,
    ) -> T {
        loop {
            match work(&mut self.watchers, &self.world.store.view()) {
                Ok(done) => return done,
                Err(miss) => self.world.load(miss),
            }
        }
    }

    fn publish(&mut self) {
        let (now, mut budget) = (self.now, self.world.budget());
        self.retry_with_loads(|watchers, view| watchers.on_published(now, view, &mut budget));
    }

    fn create(&mut self, client: usize) {
        let key = self.key();
        let end = match self.below(4) {
            0 | 1 => Vec::new(),
            2 => vec![key[0] + 1 + self.below(3) as u8],
            _ => vec![0],
        };
        let start = match self.below(4) {
            0 => 0,
            1 => self.revision + self.below(5) as i64,
            _ => (self.revision - self.below(60) as i64).max(1),
        };
        let filter = Filter { no_put: self.below(6) == 0, no_delete: self.below(6) == 0 };
        let options = Options {
            filter,
            prev_kv: self.below(2) == 0,
            fragment: false,
            progress_notify: self.below(2) == 0,
        };
        let create = CreateRequest { keys: KeyRange::new(&key, &end), start, id: 0, options };
        let id = self.clients[client].id;
        self.watchers.create(id, &create, &self.world.store.view());
        let start = if start == 0 { self.revision + 1 } else { start };
        let starts_compacted = start < self.compacted;
        let watcher = ClientWatcher { keys: (key, end), start, options, at: 0, starts_compacted };
        self.clients[client].pending_creates.push_back(watcher);
    }

    fn cancel(&mut self, client: usize) {
        let ids: Vec<i64> = self.clients[client].watchers.keys().copied().collect();
        if ids.is_empty() {
            return;
        }
        let id = ids[self.below(ids.len())];
        self.watchers.cancel(self.clients[client].id, id, Revision(self.revision));
        self.clients[client].cancelled.push(id);
    }

    /// Polls a client's stream up to `max` times and checks the responses. Returns `false` if it was idle at
    /// the first poll.
    fn read(&mut self, client: usize, max: usize) -> bool {
        let id = self.clients[client].id;
        for n in 0..max {
            let mut budget = self.world.budget();
            match self.retry_with_loads(|watchers, view| watchers.poll(id, view, &mut budget)) {
                Poll::Idle => return n > 0,
                Poll::More => {}
                Poll::Message(message) => self.check(client, message),
            }
        }
        true
    }

    fn check(&mut self, client: usize, message: Message) {
        match message {
            Message::Created { id, revision } => {
                let watcher =
                    self.clients[client].pending_creates.pop_front().expect("a create request is pending");
                assert!(revision.0 >= 1);
                self.clients[client].watchers.insert(id, watcher);
            }
            Message::Canceled { id, .. } => {
                // The watcher may be gone already, if a compaction canceled it before the client's request
                // arrived.
                self.clients[client].watchers.remove(&id);
                assert!(self.clients[client].cancelled.contains(&id));
            }
            Message::Compacted { id, compacted } => {
                let watcher =
                    self.clients[client].watchers.remove(&id).expect("the compacted watcher exists");
                let received = self.log[..watcher.at].last().map_or(0, |change| change.main);
                let next = watcher.start.max(received + 1);
                assert!(watcher.starts_compacted || next < compacted.0, "{watcher:?} at {compacted}");
            }
            Message::Progress { id, revision } => {
                let ids: Vec<i64> = match id {
                    ALL_WATCHERS_ID => self.clients[client].watchers.keys().copied().collect(),
                    id => vec![id],
                };
                for id in ids.iter().filter(|id| !self.clients[client].cancelled.contains(id)) {
                    let watcher = &self.clients[client].watchers[id];
                    let missing = self.log[watcher.at..].iter().find(|change| wants(watcher, change));
                    assert!(
                        missing.is_none_or(|change| change.main > revision.0),
                        "{missing:?} at {revision}"
                    );
                }
            }
            Message::Rejected { reason, .. } => panic!("{reason:?}"),
            Message::Events(batch) => self.check_events(client, batch),
        }
    }

    fn check_events(&mut self, client: usize, mut batch: Batch) {
        let mut watcher =
            self.clients[client].watchers.remove(&batch.id).expect("the create response precedes events");
        let compacted = batch.events.compacted.0;
        let mut last = 0;
        let mut revisions = 0;
        loop {
            let (mut budget, mut events) = (self.world.budget(), batch.events.clone());
            let received = self.retry_with_loads(|_, view| {
                let mut copy = batch.events.clone();
                let next = copy.next(view, &mut budget)?;
                events = copy;
                Ok(match next {
                    Next::Event(event) => Some(Some((
                        event.record.main().0,
                        event.record.key().to_vec(),
                        (!event.record.is_tombstone()).then(|| event.record.fields().value.to_vec()),
                        event.prev.map(|prev| prev.fields().value.to_vec()),
                    ))),
                    Next::More => Some(None),
                    Next::End => None,
                    Next::Lost => panic!("events were lost"),
                })
            });
            batch.events = events;
            let Some(received) = received else { break };
            let Some((main, key, value, prev)) = received else { continue };
            while !wants(&watcher, &self.log[watcher.at]) {
                watcher.at += 1;
            }
            let change = &self.log[watcher.at];
            watcher.at += 1;
            assert_eq!((main, &key, &value), (change.main, &change.key, &change.value), "{watcher:?}");
            let prev_known = watcher.options.prev_kv && main != compacted;
            assert_eq!(prev, change.before.clone().filter(|_| prev_known), "{change:?}");
            revisions += u32::from(main > last);
            last = main;
            self.events_received += 1;
        }
        assert!(batch.revision.0 >= last && last > 0);
        if revisions < self.watchers.config.batch_revisions_max {
            let next = self.log[watcher.at..].iter().find(|change| wants(&watcher, change));
            assert!(next.is_none_or(|next| next.main > batch.revision.0), "the header has passed {next:?}");
        }
        let rest = self.log[watcher.at..].iter().take_while(|change| change.main == last);
        assert_eq!(rest.filter(|change| wants(&watcher, change)).count(), 0, "revision {last} was split");
        self.clients[client].watchers.insert(batch.id, watcher);
    }

    fn step(&mut self) {
        let client = self.below(self.clients.len());
        match self.below(20) {
            0..8 => self.write(),
            8..12 => self.publish(),
            12..16 if self.clients[client].reads => drop(self.read(client, 3)),
            16 => self.create(client),
            17 => self.clients[client].reads = self.below(3) > 0,
            18 => match self.below(4) {
                0 => self.cancel(client),
                1 => self.compact(),
                _ => {
                    let seconds = self.below(5) as u64;
                    self.now += Duration::from_secs(seconds);
                }
            },
            19 => {
                let revision = Revision(self.revision);
                self.watchers.request_progress(self.now, self.clients[client].id, revision);
                self.watchers.handle_timeout(self.now);
            }
            _ => {}
        }
        self.check_pin();
        let queued: usize = self.watchers.streams.iter().flatten().map(|stream| stream.events).sum();
        assert_eq!(self.watchers.counts().queued, queued);
        assert!(queued <= self.watchers.config.total_queued_max, "{queued} responses are queued");
    }

    /// Checks that `Watchers::oldest` protects every event that a watcher within the lag limits still needs.
    fn check_pin(&mut self) {
        let needed = self.clients.iter().flat_map(|client| {
            let active = client
                .watchers
                .iter()
                .filter(|(id, watcher)| !watcher.starts_compacted && !client.cancelled.contains(id));
            active.filter_map(|(_, watcher)| {
                let next = self.log[watcher.at..].iter().find(|change| wants(watcher, change))?;
                Some(next.main)
            })
        });
        let cutoff = self.watchers.lag.cutoff().revision.0;
        if let Some(needed) = needed.filter(|&main| main > cutoff).min() {
            let pin = self.watchers.oldest(self.now).expect("a watcher has pending events");
            assert!(pin.0 < needed, "revision {needed} is needed, but reclaim may advance to {pin}");
        }
    }

    fn finish(&mut self) {
        while self.watchers.matched != self.world.store.view().now().unwrap().last {
            self.publish();
        }
        for client in 0..self.clients.len() {
            while self.read(client, 1) {}
            let Client { watchers, pending_creates, .. } = &self.clients[client];
            assert!(pending_creates.is_empty());
            for watcher in watchers.values() {
                let missing = self.log[watcher.at..].iter().find(|change| wants(watcher, change));
                assert_eq!(missing, None, "{watcher:?}");
            }
        }
        let total: usize = self.clients.iter().map(|client| client.watchers.len()).sum();
        let counts = self.watchers.counts();
        assert_eq!((counts.watchers, counts.unsynced, counts.queued), (total, 0, 0));
        assert_eq!(self.watchers.table.len(), total);
        assert!(self.watchers.passes.is_empty(), "{:?}", self.watchers.passes);
        for client in &self.clients {
            self.watchers.close(client.id);
        }
        assert_eq!((self.watchers.counts(), self.watchers.table.len()), (WatchCounts::default(), 0));
    }
}

fn wants(watcher: &ClientWatcher, change: &Change) -> bool {
    let kept = match change.value {
        Some(_) => !watcher.options.filter.no_put,
        None => !watcher.options.filter.no_delete,
    };
    kept && change.main >= watcher.start
        && KeyRange::new(&watcher.keys.0, &watcher.keys.1).contains(&change.key)
}

fn run(seed: u64, steps: usize, config: WatchConfig) -> usize {
    let mut model = Model::new(seed, config);
    for _ in 0..steps {
        model.step();
    }
    model.finish();
    model.events_received
}

fn config(queue_max: usize, batch_revisions_max: u32) -> WatchConfig {
    let lag = LagLimits { time_max: Duration::from_secs(20), bytes_max: 100_000 };
    WatchConfig {
        progress_interval: Duration::from_secs(3),
        queue_max,
        batch_revisions_max,
        lag,
        ..WatchConfig::default()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    #[test]
    fn every_watcher_receives_exactly_its_events(seed: u64, queue_max in 1..20usize, batch in 1..5u32) {
        run(seed, 1500, config(queue_max, batch));
    }

    #[test]
    fn long_responses_skip_only_the_records_between_their_events(seed: u64, queue_max in 1..5usize) {
        run(seed, 1500, WatchConfig { total_queued_max: 2, ..config(queue_max, 1000) });
    }

    #[test]
    fn discarded_queues_lose_no_event(seed: u64, queue_max in 1..40usize, total_queued_max in 0..30usize) {
        run(seed, 1000, WatchConfig { total_queued_max, ..config(queue_max, 3) });
    }
}

#[test]
fn watcher_that_starts_after_the_matched_revision_receives_no_earlier_events() {
    run(17212255334279664872, 1500, config(4, 1));
}

#[test]
fn no_progress_notification_follows_a_compaction_response() {
    run(12770906400098778630, 1500, config(4, 1));
}

#[test]
fn rebased_watchers_neither_miss_nor_repeat_an_event() {
    for seed in 0..8 {
        let mut model = Model::new(seed, config(4, 2));
        for _ in 0..800 {
            model.step();
            if model.below(25) == 0 {
                let watchers_before = model.watchers.counts().watchers;
                model.retry_with_loads(|watchers, view| watchers.rebase(view));
                assert_eq!(model.watchers.counts().queued, 0, "a queued event refers to the old store");
                if model.watchers.counts().watchers < watchers_before {
                    // The model expects a watcher to be protected until it has read the cancellation.
                    (0..model.clients.len()).for_each(|client| while model.read(client, 1) {});
                }
            }
        }
        model.finish();
        assert!(model.events_received > 0);
    }
}

#[test]
fn model_run_delivers_a_meaningful_number_of_events() {
    assert!(run(1, 4000, config(5, 3)) > 1000);
}
