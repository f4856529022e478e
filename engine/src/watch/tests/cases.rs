//! Single cases, each with a small history of its own.

use super::*;
use crate::mvcc::reclaim::Spend;

/// Compacts, and gives back all that is dead then.
fn compact(world: &mut World, floor: Revision) {
    world.run(&Write::Compact(Compact { revision: floor.0, physical: false })).unwrap();
    world.publish();
    let mut reclaim = || match world.store.reclaim(floor, &mut Spend { steps: 100, bytes: 1 << 20 }) {
        Ok(more) => more,
        Err(cold) => {
            world.warm(cold);
            true
        }
    };
    while reclaim() {}
    world.publish();
}

#[allow(clippy::disallowed_methods, reason = "an origin; only differences count")]
fn origin() -> Instant {
    Instant::now()
}

/// A stream with one watcher.
fn watching(world: &World, keys: KeyRange<'_>, start: i64, options: Options) -> (Watchers, StreamId) {
    let mut watchers = Watchers::new(config(1000, 1000));
    let now = origin();
    let id = watchers.open(now, 0);
    watchers.on_published(now, &world.store.view(), &mut Budget(u32::MAX)).unwrap();
    watchers.create(id, &Create { keys, start, id: 0, options }, &world.store.view());
    (watchers, id)
}

/// The next events of a stream.
fn next_batch(watchers: &mut Watchers, id: StreamId, world: &World) -> Batch {
    loop {
        match watchers.poll(id, &world.store.view(), &mut Budget(u32::MAX)).unwrap() {
            Poll::Message(Message::Events(batch)) => return batch,
            Poll::Idle => panic!("events are there"),
            _ => {}
        }
    }
}

/// All that a stream is told now.
fn told(watchers: &mut Watchers, id: StreamId, world: &World) -> Vec<Message> {
    let mut told = Vec::new();
    loop {
        match watchers.poll(id, &world.store.view(), &mut Budget(u32::MAX)).unwrap() {
            Poll::Message(message) => told.push(message),
            Poll::More => {}
            Poll::Idle => return told,
        }
    }
}

/// What a stream is told in a turn that may pass so many records of the past.
fn turn(watchers: &mut Watchers, id: StreamId, world: &World, records: u32) -> Vec<Message> {
    let (mut told, mut budget) = (Vec::new(), Budget(records));
    while let Poll::Message(message) = watchers.poll(id, &world.store.view(), &mut budget).unwrap() {
        told.push(message);
    }
    told
}

/// The revisions that a watcher of one key is told of, from `start` on.
fn told_of_key(world: &World, key: &[u8], start: i64) -> Vec<i64> {
    let (mut watchers, id) = watching(world, KeyRange::new(key, b""), start, Options::default());
    let mut told = Vec::new();
    loop {
        match watchers.poll(id, &world.store.view(), &mut Budget(u32::MAX)).unwrap() {
            Poll::Message(Message::Events(batch)) => {
                let mut events = batch.events;
                while let Next::Event(event) =
                    events.next(&world.store.view(), &mut Budget(u32::MAX)).unwrap()
                {
                    told.push(event.record.main().0);
                }
            }
            Poll::Idle => break told,
            _ => {}
        }
    }
}

/// A key that is put `before` times, then by a transaction that `begins` somehow and deletes it again, then 20 times; compacted at
/// the transaction, and what that put is dead.
fn compacted_at_a_deletion(before: i64, begins: &[Op<'static>]) -> World {
    let put = |value: &'static [u8]| Put { key: b"k", value, ..Put::default() };
    let mut world = World::with_chunks(1, 20, usize::MAX, 1 << 20, 4096);
    for _ in 0..before {
        world.run(&Write::Put(put(b"before"))).unwrap();
    }
    let delete = DeleteRange { keys: KeyRange::new(b"k", b""), prev_kv: false };
    let success = [begins, &[Op::Put(put(&[b'd'; 3500])), Op::DeleteRange(delete)]].concat();
    world.run(&Write::Txn(Txn { compare: Vec::new(), success, failure: Vec::new() })).unwrap();
    for _ in 0..20 {
        world.run(&Write::Put(put(&[b'v'; 300]))).unwrap();
    }
    world.publish();
    compact(&mut world, Revision(2 + before));
    world
}

#[test]
fn a_jump_to_what_was_reclaimed_passes_nothing_over() {
    // What the transaction put may be where a jump leads. The simulator found it: cluster 206.
    let mut reclaimed = 0;
    for before in 0..12 {
        let (world, floor) = (compacted_at_a_deletion(before, &[]), 2 + before);
        let right: Vec<i64> = (floor..=floor + 20).collect();
        let mut told = told_of_key(&world, b"k", floor);
        reclaimed += usize::from(told.len() == right.len());
        told.dedup();
        assert_eq!(told, right, "{before} puts before");
    }
    assert!(reclaimed > 0, "what the compaction's revision put is never reclaimed");
}

/// Found by review: the stream ended, and so did the next one from there, until there was another compaction.
#[test]
fn what_a_compacted_revision_replaced_itself_is_no_gap() {
    for before in 0..12 {
        let first = Op::Put(Put { key: b"a", ..Put::default() });
        let (world, floor) = (compacted_at_a_deletion(before, &[first]), 2 + before);
        let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b"z"), floor, Options::default());
        let (mut events, mut told) = (next_batch(&mut watchers, id, &world).events, Vec::new());
        loop {
            match events.next(&world.store.view(), &mut Budget(u32::MAX)).unwrap() {
                Next::Event(event) => told.push(event.record.main().0),
                Next::More => {}
                Next::End => break,
                Next::Lost => panic!("{before} puts before: lost behind {told:?}"),
            }
        }
        told.dedup();
        assert_eq!(told, (floor..=floor + 20).collect::<Vec<i64>>());
    }
}

#[test]
fn a_batch_whose_records_were_reclaimed_is_lost_and_none_of_its_events_passed_over() {
    // A client that took a batch and stalls for longer than the history waits. The simulator found it: cluster 12.
    for keys in [KeyRange::new(b"a", b"z"), KeyRange::new(b"k", b"")] {
        let mut world = World::with_chunks(1, 20, usize::MAX, 1 << 20, 4096);
        let value = [b'v'; 200];
        for _ in 0..100 {
            world.run(&Write::Put(Put { key: b"k", value: &value, ..Put::default() })).unwrap();
        }
        let (mut watchers, id) = watching(&world, keys, 2, Options::default());
        let batch = next_batch(&mut watchers, id, &world);
        let told = |world: &World| {
            let (mut events, mut told) = (batch.events.clone(), 0);
            loop {
                match events.next(&world.store.view(), &mut Budget(u32::MAX)).unwrap() {
                    Next::Event(event) => {
                        told += 1;
                        assert_eq!(event.record.main(), Revision(1 + told), "one after the other");
                    }
                    Next::More => {}
                    Next::End => break Ok(told),
                    Next::Lost => break Err(told),
                }
            }
        };
        assert_eq!(told(&world), Ok(100));
        compact(&mut world, Revision(101));
        assert!(told(&world).is_err(), "records of the batch are gone");
    }
}

#[test]
fn an_event_whose_previous_value_was_reclaimed_is_lost_and_not_told_without_it() {
    // A long response is counted first and read again when it is sent: it must not be shorter by then.
    let mut world = World::with_chunks(1, 20, usize::MAX, 1 << 20, 4096);
    let value = [b'v'; 200];
    // The value before is in another chunk than the change, and nothing there is alive.
    for (key, count) in [(b"k", 20), (b"z", 40), (b"k", 1), (b"z", 40)] {
        for _ in 0..count {
            world.run(&Write::Put(Put { key, value: &value, ..Put::default() })).unwrap();
        }
    }
    let options = Options { prev_kv: true, ..Options::default() };
    let (mut watchers, id) = watching(&world, KeyRange::new(b"k", b""), 62, options);
    let Batch { events, .. } = next_batch(&mut watchers, id, &world);
    let told = events.clone().next(&world.store.view(), &mut Budget(u32::MAX)).unwrap();
    assert!(matches!(told, Next::Event(Event { prev: Some(_), .. })), "{told:?}");
    compact(&mut world, Revision(62));
    assert_eq!(events.clone().next(&world.store.view(), &mut Budget(u32::MAX)), Ok(Next::Lost));
}

#[test]
fn another_core_asks_for_the_past_of_a_range_by_the_chunk() {
    let mut world = World::new(1, 1 << 20, 0, 0);
    let value = [b'v'; 5000];
    for _ in 0..400 {
        world.run(&Write::Put(Put { key: b"k", value: &value, ..Put::default() })).unwrap();
    }
    let mut elsewhere = world.store.history().records().copy();
    let options = Options { prev_kv: true, ..Options::default() };
    let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b"z"), 2, options);
    let (mut batch, mut told, mut asked) = (None, 0, 0);
    while told < 400 {
        let (view, mut budget) = (View { history: &elsewhere, ..world.store.view() }, Budget(u32::MAX));
        let read = match &mut batch {
            None => watchers.poll(id, &view, &mut budget).map(|poll| match poll {
                Poll::Message(Message::Events(found)) => batch = Some(found.events),
                Poll::Idle => panic!("events are there"),
                _ => {}
            }),
            Some(events) => events.next(&view, &mut budget).map(|next| {
                assert!(matches!(next, Next::Event(_)), "{next:?} after {told} events");
                told += 1;
            }),
        };
        if let Err(cold) = read {
            world.warm(cold.clone());
            elsewhere.keep_lent(world.store.history().records().lend(&cold));
            asked += 1;
        }
    }
    // Two megabytes in chunks of a quarter of one.
    assert!((1..=8).contains(&asked), "{asked} questions");
}

#[test]
fn whoever_asks_for_progress_before_all_is_matched_hears_it_after_the_events() {
    let mut world = World::calm();
    let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b"z"), 0, Options::default());
    world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
    for _ in 0..2 {
        watchers.request_progress(id, world.store.view().revision);
    }
    let early = told(&mut watchers, id, &world);
    assert!(matches!(early[..], [Message::Created { .. }]), "{early:?}");
    watchers.on_published(origin(), &world.store.view(), &mut Budget(u32::MAX)).unwrap();
    let late = told(&mut watchers, id, &world);
    let progress = Message::Progress { id: PROGRESS_OF_ALL, revision: Revision(2) };
    assert!(matches!(late[0], Message::Events(_)) && late[1..] == [progress], "{late:?}");
}

#[test]
fn whoever_asks_for_progress_again_hears_of_the_newer_revision() {
    let mut world = World::calm();
    let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b"z"), 0, Options::default());
    for key in [b"k", b"q"] {
        world.run(&Write::Put(Put { key, ..Put::default() })).unwrap();
        watchers.request_progress(id, world.store.view().revision);
    }
    watchers.on_published(origin(), &world.store.view(), &mut Budget(u32::MAX)).unwrap();
    let last = told(&mut watchers, id, &world).pop();
    assert_eq!(last, Some(Message::Progress { id: PROGRESS_OF_ALL, revision: Revision(3) }));
}

#[test]
fn a_client_that_does_not_read_has_news_of_progress_once() {
    let mut world = World::calm();
    world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
    let options = Options { progress_notify: true, ..Options::default() };
    let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b""), 0, options);
    let second = Create { keys: KeyRange::new(b"b", b""), start: 0, id: 0, options };
    watchers.create(id, &second, &world.store.view());
    assert_eq!(told(&mut watchers, id, &world).len(), 2);
    let start = origin();
    for n in 1..100 {
        watchers.handle_timeout(start + Duration::from_secs(4 * n));
    }
    assert_eq!(told(&mut watchers, id, &world).len(), 2, "one for each watcher");
    watchers.handle_timeout(start + Duration::from_secs(400));
    assert_eq!(told(&mut watchers, id, &world).len(), 2, "who reads has more");
}

#[test]
fn who_is_far_back_holds_up_nobody_else_of_its_stream() {
    let mut world = World::calm();
    let put = |world: &mut World, key: &[u8], count: u32| {
        for _ in 0..count {
            world.run(&Write::Put(Put { key, ..Put::default() })).unwrap();
        }
    };
    put(&mut world, b"z", 100);
    put(&mut world, b"k", 1);
    // A hundred records to pass, and no event among them.
    let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b"b"), 2, Options::default());
    for start in [2, 0] {
        let create = Create { keys: KeyRange::new(b"k", b""), start, id: 0, options: Options::default() };
        watchers.create(id, &create, &world.store.view());
    }
    let created = turn(&mut watchers, id, &world, 10);
    assert!(created.iter().all(|told| matches!(told, Message::Created { .. })), "{created:?}");
    let past = turn(&mut watchers, id, &world, 10);
    assert!(matches!(past[..], [Message::Events(_)]), "{past:?}");
    put(&mut world, b"k", 6);
    watchers.on_published(origin(), &world.store.view(), &mut Budget(u32::MAX)).unwrap();
    let live = turn(&mut watchers, id, &world, 10);
    assert_eq!(live.len(), 12, "two watchers, six changes: {live:?}");
    assert_eq!(watchers.counts().behind, 1, "it is on its way still");
}

#[test]
fn a_change_that_many_watch_takes_more_of_a_turn() {
    let mut world = World::calm();
    let keys = KeyRange::new(b"a", b"z");
    let (mut watchers, id) = watching(&world, keys, 0, Options::default());
    for _ in 1..10 * WATCHERS_A_STEP {
        let create = Create { keys, start: 0, id: 0, options: Options::default() };
        watchers.create(id, &create, &world.store.view());
    }
    for _ in 0..5 {
        world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
    }
    assert_eq!(watchers.on_published(origin(), &world.store.view(), &mut Budget(22)), Ok(true));
    assert_eq!(watchers.matched, Seq(2), "each costs eleven");
    assert_eq!(watchers.on_published(origin(), &world.store.view(), &mut Budget(u32::MAX)), Ok(false));
}

/// Found by review: the limit in bytes did not hold where nobody else watched.
#[test]
fn one_slow_watcher_alone_holds_back_no_more_than_its_bytes() {
    let mut world = World::calm();
    let lag = Limits { time_max: Duration::from_secs(3600), bytes_max: 10_000 };
    let (mut watchers, now) = (Watchers::new(Config { lag, ..config(1, 10) }), origin());
    let id = watchers.open(now, 0);
    let create = Create { keys: KeyRange::new(b"k", b""), start: 0, id: 0, options: Options::default() };
    watchers.create(id, &create, &world.store.view());
    for _ in 0..1000 {
        world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
        watchers.on_published(now, &world.store.view(), &mut Budget(u32::MAX)).unwrap();
    }
    let oldest = watchers.oldest(now + Duration::from_secs(1));
    assert!(oldest > Some(Revision(500)), "{oldest:?} is kept for it");
}

#[test]
fn watchers_that_are_behind_together_search_once() {
    let mut world = World::new(1, 20, usize::MAX, 1 << 20);
    for key in 0..100_u8 {
        world.run(&Write::Put(Put { key: &[b'k', key], ..Put::default() })).unwrap();
    }
    world.publish();
    let (keys, options) = (KeyRange::new(b"k", b"l"), Options::default());
    let (mut watchers, id) = watching(&world, keys, 2, options);
    let mut create =
        |keys, options| watchers.create(id, &Create { keys, start: 2, id: 0, options }, &world.store.view());
    (1..50).for_each(|_| create(keys, options));
    // These two must look for themselves, and find nothing.
    create(keys, Options { filter: Filter { no_put: true, no_delete: false }, ..options });
    create(KeyRange::new(b"l", b"m"), options);
    let batches = turn(&mut watchers, id, &world, 600).into_iter().filter_map(|message| match message {
        Message::Events(batch) => Some((batch.events.at, batch.events.last)),
        _ => None,
    });
    assert_eq!(batches.collect::<Vec<_>>(), [(Seq(1), Seq(100)); 50]);
    assert_eq!(watchers.counts().behind, 0);
}
