//! Tests of individual watch scenarios, each with its own small history.

use super::*;
use crate::mvcc::reclaim::ReclaimBudget;

/// Compacts at `watermark` and runs reclaim until it has nothing left to do.
pub(super) fn compact(world: &mut World, watermark: Revision) {
    world.run(&Write::Compact(Compact { revision: watermark.0, physical: false })).unwrap();
    world.publish();
    let mut reclaim =
        || match world.store.reclaim(watermark, &mut ReclaimBudget { steps: 100, bytes: 1 << 20 }) {
            Ok(more) => more,
            Err(miss) => {
                world.load(miss);
                true
            }
        };
    while reclaim() {}
    world.publish();
}

#[allow(clippy::disallowed_methods, reason = "only a reference point; results do not depend on real time")]
pub(super) fn origin() -> Instant {
    Instant::now()
}

/// Creates a stream with one watcher.
fn watching(world: &World, keys: KeyRange<'_>, start: i64, options: Options) -> (Watchers, StreamId) {
    let mut watchers = Watchers::new(config(1000, 1000));
    let now = origin();
    let id = watchers.open(now, 0);
    watchers.on_published(now, &world.store.view(), &mut Budget(u32::MAX)).unwrap();
    watchers.create(id, &CreateRequest { keys, start, id: 0, options }, &world.store.view());
    (watchers, id)
}

/// Polls a stream until it returns events.
fn next_batch(watchers: &mut Watchers, id: StreamId, world: &World) -> Batch {
    loop {
        match watchers.poll(id, &world.store.view(), &mut Budget(u32::MAX)).unwrap() {
            Poll::Message(Message::Events(batch)) => return batch,
            Poll::Idle => panic!("the stream has no events"),
            _ => {}
        }
    }
}

/// Polls a stream until it is idle, and returns all responses.
fn drain_messages(watchers: &mut Watchers, id: StreamId, world: &World) -> Vec<Message> {
    let mut received = Vec::new();
    loop {
        match watchers.poll(id, &world.store.view(), &mut Budget(u32::MAX)).unwrap() {
            Poll::Message(message) => received.push(message),
            Poll::More => {}
            Poll::Idle => return received,
        }
    }
}

/// Returns the responses of one event-loop iteration with a catch-up budget of `records`.
fn poll_iteration(watchers: &mut Watchers, id: StreamId, world: &World, records: u32) -> Vec<Message> {
    let (mut received, mut budget) = (Vec::new(), Budget(records));
    while let Poll::Message(message) = watchers.poll(id, &world.store.view(), &mut budget).unwrap() {
        received.push(message);
    }
    received
}

/// Returns the revision of each event that a new watcher of `key` receives from revision `start` on.
fn event_revisions(world: &World, key: &[u8], start: i64) -> Vec<i64> {
    let (mut watchers, id) = watching(world, KeyRange::new(key, b""), start, Options::default());
    let mut received = Vec::new();
    loop {
        match watchers.poll(id, &world.store.view(), &mut Budget(u32::MAX)).unwrap() {
            Poll::Message(Message::Events(batch)) => {
                let mut events = batch.events;
                while let Next::Event(event) =
                    events.next(&world.store.view(), &mut Budget(u32::MAX)).unwrap()
                {
                    received.push(event.record.main().0);
                }
            }
            Poll::Idle => break received,
            _ => {}
        }
    }
}

/// Builds a store that is compacted at a revision that both puts and deletes the key `k`, which makes that
/// put obsolete.
///
/// The key is put `before` times first. Then one transaction runs `leading_ops`, puts the key and deletes it.
/// Then the key is put 20 more times.
fn compacted_at_a_deletion(before: i64, leading_ops: &[Op<'static>]) -> World {
    let put = |value: &'static [u8]| Put { key: b"k", value, ..Put::default() };
    let mut world = World::with_chunks(1, 20, usize::MAX, 1 << 20, 4096);
    for _ in 0..before {
        world.run(&Write::Put(put(b"before"))).unwrap();
    }
    let delete = DeleteRange { keys: KeyRange::new(b"k", b""), prev_kv: false };
    let success = [leading_ops, &[Op::Put(put(&[b'd'; 3500])), Op::DeleteRange(delete)]].concat();
    world.run(&Write::Txn(Txn { compare: Vec::new(), success, failure: Vec::new() })).unwrap();
    for _ in 0..20 {
        world.run(&Write::Put(put(&[b'v'; 300]))).unwrap();
    }
    world.publish();
    compact(&mut world, Revision(2 + before));
    world
}

#[test]
fn jump_pointer_to_a_reclaimed_record_skips_no_events() {
    // A jump pointer may lead to the transaction's reclaimed put. The simulator found this with cluster seed
    // 206.
    let mut reclaimed = 0;
    for before in 0..12 {
        let (world, watermark) = (compacted_at_a_deletion(before, &[]), 2 + before);
        let expected: Vec<i64> = (watermark..=watermark + 20).collect();
        let mut received = event_revisions(&world, b"k", watermark);
        reclaimed += usize::from(received.len() == expected.len());
        received.dedup();
        assert_eq!(received, expected, "{before} puts before");
    }
    assert!(reclaimed > 0, "the put at the compaction revision was not reclaimed in any run");
}

/// If this counted as a gap, the stream would be closed, and so would every retry from that revision until
/// the next compaction.
#[test]
fn record_replaced_within_the_compaction_revision_is_not_a_gap() {
    for before in 0..12 {
        let first = Op::Put(Put { key: b"a", ..Put::default() });
        let (world, watermark) = (compacted_at_a_deletion(before, &[first]), 2 + before);
        let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b"z"), watermark, Options::default());
        let (mut events, mut received) = (next_batch(&mut watchers, id, &world).events, Vec::new());
        loop {
            match events.next(&world.store.view(), &mut Budget(u32::MAX)).unwrap() {
                Next::Event(event) => received.push(event.record.main().0),
                Next::More => {}
                Next::End => break,
                Next::Lost => panic!("{before} puts before: events were lost after {received:?}"),
            }
        }
        received.dedup();
        assert_eq!(received, (watermark..=watermark + 20).collect::<Vec<i64>>());
    }
}

#[test]
fn batch_with_reclaimed_records_reports_loss_instead_of_skipping_events() {
    // The client stalls during a response for longer than the lag limit. The simulator found this with
    // cluster seed 12.
    for keys in [KeyRange::new(b"a", b"z"), KeyRange::new(b"k", b"")] {
        let mut world = World::with_chunks(1, 20, usize::MAX, 1 << 20, 4096);
        let value = [b'v'; 200];
        for _ in 0..100 {
            world.run(&Write::Put(Put { key: b"k", value: &value, ..Put::default() })).unwrap();
        }
        let (mut watchers, id) = watching(&world, keys, 2, Options::default());
        let batch = next_batch(&mut watchers, id, &world);
        let received = |world: &World| {
            let (mut events, mut received) = (batch.events.clone(), 0);
            loop {
                match events.next(&world.store.view(), &mut Budget(u32::MAX)).unwrap() {
                    Next::Event(event) => {
                        received += 1;
                        assert_eq!(event.record.main(), Revision(1 + received), "revisions are consecutive");
                    }
                    Next::More => {}
                    Next::End => break Ok(received),
                    Next::Lost => break Err(received),
                }
            }
        };
        assert_eq!(received(&world), Ok(100));
        compact(&mut world, Revision(101));
        assert!(received(&world).is_err(), "the batch's records were reclaimed");
    }
}

#[test]
fn event_with_reclaimed_previous_value_reports_loss_instead_of_omitting_it() {
    // A large response is measured first and read again when it is sent, so it must not become shorter in
    // between.
    let mut world = World::with_chunks(1, 20, usize::MAX, 1 << 20, 4096);
    let value = [b'v'; 200];
    // Put the previous value in a different chunk than the event, and make that whole chunk obsolete.
    for (key, count) in [(b"k", 20), (b"z", 40), (b"k", 1), (b"z", 40)] {
        for _ in 0..count {
            world.run(&Write::Put(Put { key, value: &value, ..Put::default() })).unwrap();
        }
    }
    let options = Options { prev_kv: true, ..Options::default() };
    let (mut watchers, id) = watching(&world, KeyRange::new(b"k", b""), 62, options);
    let Batch { events, .. } = next_batch(&mut watchers, id, &world);
    let received = events.clone().next(&world.store.view(), &mut Budget(u32::MAX)).unwrap();
    assert!(matches!(received, Next::Event(Event { prev: Some(_), .. })), "{received:?}");
    compact(&mut world, Revision(62));
    assert_eq!(events.clone().next(&world.store.view(), &mut Budget(u32::MAX)), Ok(Next::Lost));
}

#[test]
fn watcher_that_a_compaction_passes_gets_its_previous_values_or_is_canceled() {
    for (start, prev_kv, expected) in [
        (4, true, Some(vec![Some(3), Some(4), None, Some(6)])),
        (3, true, None),
        (3, false, Some(vec![None; 5])),
    ] {
        let mut world = World::with_chunks(1, 20, usize::MAX, 1 << 20, 4096);
        for _ in 2..=7 {
            world.run(&Write::Put(Put { key: b"k", value: &[b'v'; 3000], ..Put::default() })).unwrap();
        }
        compact(&mut world, Revision(3));
        let options = Options { prev_kv, ..Options::default() };
        let (mut watchers, id) = watching(&world, KeyRange::new(b"k", b"l"), start, options);
        world.run(&Write::Compact(Compact { revision: 6, physical: false })).unwrap();
        world.publish();
        let last = drain_messages(&mut watchers, id, &world).pop().unwrap();
        let Message::Events(Batch { mut events, .. }) = last else {
            assert_eq!((last, expected), (Message::Compacted { id: 0, compacted: Revision(6) }, None));
            continue;
        };
        let mut previous = Vec::new();
        while let Next::Event(event) = events.next(&world.store.view(), &mut Budget(u32::MAX)).unwrap() {
            previous.push(event.prev.map(|prev| prev.main().0));
        }
        assert_eq!(Some(previous), expected);
    }
}

#[test]
fn response_that_ends_before_that_of_etcd_names_its_last_revision() {
    let mut world = World::with_chunks(1, 20, usize::MAX, 1 << 30, 4096);
    for _ in 0..900 {
        let success =
            [b"a", b"b", b"c", b"d", b"e"].map(|key| Op::Put(Put { key, ..Put::default() })).to_vec();
        world.run(&Write::Txn(Txn { success, ..Txn::default() })).unwrap();
    }
    world.publish();
    let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b"b"), 1, Options::default());
    assert_eq!(next_batch(&mut watchers, id, &world).revision, Revision(514));
    assert_eq!(next_batch(&mut watchers, id, &world).revision, Revision(901));
}

#[test]
fn frontend_thread_loads_the_history_of_a_range_by_whole_chunks() {
    let mut world = World::new(1, 1 << 20, 0, 0);
    let value = [b'v'; 5000];
    for _ in 0..400 {
        world.run(&Write::Put(Put { key: b"k", value: &value, ..Put::default() })).unwrap();
    }
    let mut frontend = world.store.history().records().copy();
    let options = Options { prev_kv: true, ..Options::default() };
    let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b"z"), 2, options);
    let (mut batch, mut received, mut misses) = (None, 0, 0);
    while received < 400 {
        let (view, mut budget) = (View { history: &frontend, ..world.store.view() }, Budget(u32::MAX));
        let read = match &mut batch {
            None => watchers.poll(id, &view, &mut budget).map(|poll| match poll {
                Poll::Message(Message::Events(found)) => batch = Some(found.events),
                Poll::Idle => panic!("the stream has no events"),
                _ => {}
            }),
            Some(events) => events.next(&view, &mut budget).map(|next| {
                assert!(matches!(next, Next::Event(_)), "{next:?} after {received} events");
                received += 1;
            }),
        };
        if let Err(miss) = read {
            world.load(miss.clone());
            frontend.install_loaded(world.store.history().records().share_loaded(&miss));
            misses += 1;
        }
    }
    // The history is 2 MB, which is eight chunks of 256 KiB.
    assert!((1..=8).contains(&misses), "{misses} cache misses");
}

#[test]
fn progress_response_waits_for_unmatched_events() {
    let mut world = World::in_memory();
    let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b"z"), 0, Options::default());
    world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
    for _ in 0..2 {
        watchers.request_progress(origin(), id, world.store.view().revision);
    }
    let early = drain_messages(&mut watchers, id, &world);
    assert!(matches!(early[..], [Message::Created { .. }]), "{early:?}");
    watchers.on_published(origin(), &world.store.view(), &mut Budget(u32::MAX)).unwrap();
    let late = drain_messages(&mut watchers, id, &world);
    let progress = Message::Progress { id: ALL_WATCHERS_ID, revision: Revision(2) };
    assert!(matches!(late[0], Message::Events(_)) && late[1..] == [progress], "{late:?}");
}

#[test]
fn repeated_progress_request_reports_the_newer_revision() {
    let mut world = World::in_memory();
    let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b"z"), 0, Options::default());
    for key in [b"k", b"q"] {
        world.run(&Write::Put(Put { key, ..Put::default() })).unwrap();
        watchers.request_progress(origin(), id, world.store.view().revision);
    }
    watchers.on_published(origin(), &world.store.view(), &mut Budget(u32::MAX)).unwrap();
    let last = drain_messages(&mut watchers, id, &world).pop();
    assert_eq!(last, Some(Message::Progress { id: ALL_WATCHERS_ID, revision: Revision(3) }));
}

/// Has a client request progress at 0 ms, and puts a key at each of the `writes`, which are times in milliseconds.
/// Returns the time and the revision of each notification that was not asked for.
fn unasked_notifications(
    watched: &[(&[u8], bool)],
    writes: &[(u64, &[u8])],
    reads_from: u64,
) -> Vec<(u64, i64)> {
    let (mut world, start) = (World::in_memory(), origin());
    let mut watchers = Watchers::new(WatchConfig::default());
    let id = watchers.open(start, 0);
    for &(key, progress_notify) in watched {
        let options = Options { progress_notify, ..Options::default() };
        let create = CreateRequest { keys: KeyRange::new(key, b""), start: 0, id: 0, options };
        watchers.create(id, &create, &world.store.view());
    }
    watchers.request_progress(start, id, Revision(1));
    drain_messages(&mut watchers, id, &world);
    let mut notifications = Vec::new();
    for ms in 1..400 {
        let (now, write) = (start + Duration::from_millis(ms), writes.iter().find(|(at, _)| *at == ms));
        if let Some(&(_, key)) = write {
            world.run(&Write::Put(Put { key, ..Put::default() })).unwrap();
            watchers.on_published(now, &world.store.view(), &mut Budget(u32::MAX)).unwrap();
        }
        if write.is_some() || watchers.next_tracking_timeout().is_some_and(|at| at <= now) {
            watchers.handle_timeout(now);
        }
        let messages = if ms < reads_from { Vec::new() } else { drain_messages(&mut watchers, id, &world) };
        for message in messages {
            if let Message::Progress { id: 0, revision } = message {
                notifications.push((ms, revision.0));
            }
        }
    }
    assert_eq!(watchers.next_tracking_timeout(), None);
    notifications
}

#[test]
fn progress_request_makes_a_sole_watcher_track_the_revision_for_a_while() {
    let notified = |times: &[u64], reads_from| {
        let writes = Vec::from_iter(times.iter().map(|ms| (*ms, &b"other"[..])));
        unasked_notifications(&[(b"k", true)], &writes, reads_from)
    };
    assert_eq!(notified(&[10, 11, 12, 40, 150], 0), [(10, 2), (15, 4), (40, 5)]);
    assert_eq!(notified(&[148, 149, 160], 0), [(148, 2), (153, 3)], "a delayed notification is not dropped");
    assert_eq!(notified(&[10, 20, 30], 47), [(47, 2), (50, 4)], "notifications do not pile up");
}

#[test]
fn event_replaces_a_notification_and_other_streams_are_not_tracked() {
    let writes: [(u64, &[u8]); 3] = [(10, b"k"), (11, b"other"), (12, b"k")];
    assert_eq!(unasked_notifications(&[(b"k", true)], &writes, 0), [(11, 3)]);
    assert_eq!(unasked_notifications(&[(b"k", false)], &writes, 0), []);
    assert_eq!(unasked_notifications(&[(b"k", true), (b"q", true)], &writes, 0), []);
}

#[test]
fn no_notification_is_older_than_the_creation_of_its_watcher() {
    let mut world = World::in_memory();
    let (mut watchers, _) = watching(&world, KeyRange::new(b"a", b""), 0, Options::default());
    for _ in 0..3 {
        world.run(&Write::Put(Put { key: b"other", ..Put::default() })).unwrap();
    }
    let (now, options) = (origin(), Options { progress_notify: true, ..Options::default() });
    let (id, view) = (watchers.open(now, 0), world.store.view());
    watchers.create(id, &CreateRequest { keys: KeyRange::new(b"k", b""), start: 0, id: 0, options }, &view);
    watchers.request_progress(now, id, view.revision);
    watchers.on_published(now, &view, &mut Budget(1)).unwrap();
    for seconds in [0, 1000] {
        watchers.handle_timeout(now + Duration::from_secs(seconds));
    }
    assert_eq!(
        drain_messages(&mut watchers, id, &world),
        [Message::Created { id: 0, revision: Revision(4) }]
    );
}

#[test]
fn periodic_progress_notifications_do_not_pile_up_for_a_stalled_client() {
    let mut world = World::in_memory();
    world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
    let options = Options { progress_notify: true, ..Options::default() };
    let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b""), 0, options);
    let second = CreateRequest { keys: KeyRange::new(b"b", b""), start: 0, id: 0, options };
    watchers.create(id, &second, &world.store.view());
    assert_eq!(drain_messages(&mut watchers, id, &world).len(), 2);
    let start = origin();
    for n in 1..100 {
        watchers.handle_timeout(start + Duration::from_secs(4 * n));
    }
    assert_eq!(drain_messages(&mut watchers, id, &world).len(), 2, "one for each watcher");
    watchers.handle_timeout(start + Duration::from_secs(400));
    assert_eq!(
        drain_messages(&mut watchers, id, &world).len(),
        2,
        "notifications resume once the client reads"
    );
}

#[test]
fn lagging_watcher_does_not_delay_other_watchers_on_its_stream() {
    let mut world = World::in_memory();
    let put = |world: &mut World, key: &[u8], count: u32| {
        for _ in 0..count {
            world.run(&Write::Put(Put { key, ..Put::default() })).unwrap();
        }
    };
    put(&mut world, b"z", 100);
    put(&mut world, b"k", 1);
    // This watcher must examine a hundred records, none of which it covers.
    let (mut watchers, id) = watching(&world, KeyRange::new(b"a", b"b"), 2, Options::default());
    for start in [2, 0] {
        let create =
            CreateRequest { keys: KeyRange::new(b"k", b""), start, id: 0, options: Options::default() };
        watchers.create(id, &create, &world.store.view());
    }
    let past = Vec::from_iter((0..2).flat_map(|_| poll_iteration(&mut watchers, id, &world, 10)));
    let events = past.iter().filter(|received| matches!(received, Message::Events(_))).count();
    assert_eq!((past.len(), events), (4, 1), "three creations and one past event: {past:?}");
    put(&mut world, b"k", 6);
    watchers.on_published(origin(), &world.store.view(), &mut Budget(u32::MAX)).unwrap();
    let synced = poll_iteration(&mut watchers, id, &world, 10);
    assert_eq!(synced.len(), 12, "two watchers, six changes: {synced:?}");
    assert_eq!(watchers.counts().unsynced, 1, "the lagging watcher is still unsynced");
}

#[test]
fn matching_a_record_with_many_watchers_uses_more_budget() {
    let mut world = World::in_memory();
    let keys = KeyRange::new(b"a", b"z");
    let (mut watchers, id) = watching(&world, keys, 0, Options::default());
    for _ in 1..10 * WATCHERS_PER_BUDGET_UNIT {
        let create = CreateRequest { keys, start: 0, id: 0, options: Options::default() };
        watchers.create(id, &create, &world.store.view());
    }
    for _ in 0..5 {
        world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
    }
    assert_eq!(watchers.on_published(origin(), &world.store.view(), &mut Budget(22)), Ok(true));
    assert_eq!(watchers.matched, Seq(2), "each record costs eleven units");
    assert_eq!(watchers.on_published(origin(), &world.store.view(), &mut Budget(u32::MAX)), Ok(false));
}

/// The byte limit must apply even when there is no synced watcher to match records against.
#[test]
fn lag_byte_limit_applies_when_the_only_watcher_is_unsynced() {
    let mut world = World::in_memory();
    let lag = LagLimits { time_max: Duration::from_secs(3600), bytes_max: 10_000 };
    let (mut watchers, now) = (Watchers::new(WatchConfig { lag, ..config(1, 10) }), origin());
    let id = watchers.open(now, 0);
    let create =
        CreateRequest { keys: KeyRange::new(b"k", b""), start: 0, id: 0, options: Options::default() };
    watchers.create(id, &create, &world.store.view());
    for _ in 0..1000 {
        world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
        watchers.on_published(now, &world.store.view(), &mut Budget(u32::MAX)).unwrap();
    }
    let oldest = watchers.oldest(now + Duration::from_secs(1));
    assert!(oldest > Some(Revision(500)), "reclaim is held back at {oldest:?}");
}

#[test]
fn identical_unsynced_watchers_share_one_search() {
    for (keys, other_keys) in [((b"k", &b"l"[..]), (b"l", &b"m"[..])), ((b"k", b""), (b"l", b""))] {
        let mut world = World::new(1, 20, usize::MAX, 1 << 20);
        for _ in 0..100 {
            world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
        }
        world.publish();
        let (keys, options) = (KeyRange::new(keys.0, keys.1), Options::default());
        let (mut watchers, id) = watching(&world, keys, 2, options);
        let mut create = |keys, options| {
            watchers.create(id, &CreateRequest { keys, start: 2, id: 0, options }, &world.store.view());
        };
        (1..50).for_each(|_| create(keys, options));
        // These two differ in filter or keys, and must find nothing.
        create(keys, Options { filter: Filter { no_put: true, no_delete: false }, ..options });
        create(KeyRange::new(other_keys.0, other_keys.1), options);
        let (mut batches, mut budget) = (Vec::new(), Budget(1000));
        loop {
            match watchers.poll(id, &world.store.view(), &mut budget).unwrap() {
                Poll::Message(Message::Events(batch)) => batches.push((batch.events.at, batch.events.last)),
                Poll::Idle => break,
                _ => assert!(budget.0 > 0, "the budget was enough for {} watchers", batches.len()),
            }
        }
        assert_eq!(batches, [(Seq(1), Seq(100)); 50]);
        assert_eq!(watchers.counts().unsynced, 0);
    }
}

/// The cache holds a single load here.
#[test]
fn search_for_the_next_event_of_a_key_finishes_when_the_chain_is_larger_than_the_cache() {
    let mut world = World::with_chunks(0, 100, 0, 0, 64 << 10);
    for _ in 0..100 {
        world.run(&Write::Put(Put { key: b"k", value: &[7; 8 << 10], ..Put::default() })).unwrap();
    }
    let keys = Keys::new(KeyRange::new(b"k", b""));
    for (at, gaps) in [(Seq(1), search::GapPolicy::Skip), (Seq(20), search::GapPolicy::Fail)] {
        let mut loads = 0;
        let found = loop {
            let (view, budget) = (world.store.view(), &mut Budget(100));
            let miss = match search::next(&view, &keys, Filter::default(), (at, Seq(100)), gaps, budget) {
                Ok(search::SearchResult::Found(record)) => break record.seq(),
                Ok(other) => panic!("{other:?}"),
                Err(miss) => miss,
            };
            loads += 1;
            assert!(loads <= 100, "the search from {at} makes no progress");
            world.store.history_mut().evict_cold_records();
            world.load(miss);
        };
        assert_eq!(found, at);
        assert!(loads > 2, "the search from {at} needed only {loads} loads");
    }
}

/// The cache holds a single load here.
#[test]
fn search_finishes_when_the_events_that_it_filters_out_are_larger_than_the_cache() {
    let mut world = World::with_chunks(0, 100, 0, 0, 64 << 10);
    for _ in 0..100 {
        world.run(&Write::Put(Put { key: b"k", value: &[7; 8 << 10], ..Put::default() })).unwrap();
    }
    let keys = Keys::new(KeyRange::new(b"k", b"l"));
    let filter = Filter { no_put: true, ..Filter::default() };
    let (mut at, mut loads) = (Seq(1), 0);
    loop {
        let (view, budget) = (world.store.view(), &mut Budget(1000));
        match search::next(&view, &keys, filter, (at, Seq(100)), search::GapPolicy::Skip, budget) {
            Ok(search::SearchResult::End) => break,
            Ok(search::SearchResult::Stopped(stopped)) => at = stopped,
            Ok(other) => panic!("{other:?}"),
            Err(miss) => {
                loads += 1;
                assert!(loads <= 100, "the search makes no progress at {at}");
                world.store.history_mut().evict_cold_records();
                world.load(miss);
            }
        }
    }
    assert!(loads > 2, "the search needed only {loads} loads");
}

#[test]
fn progress_and_cancel_requests_do_not_visit_the_other_watchers_of_the_stream() {
    let mut world = World::in_memory();
    world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
    let (keys, options, view) = (KeyRange::new(b"k", b""), Options::default(), world.store.view());
    let (mut watchers, id) = watching(&world, keys, 0, options);
    // The first half is synced, and the last watcher starts in the future.
    for (watch_id, start) in (1..).zip([0; 50].into_iter().chain([1; 50]).chain([9])) {
        watchers.create(id, &CreateRequest { keys, start, id: watch_id, options }, &view);
    }
    let steps = steps::measure(|| {
        for watch_id in 51..=101 {
            watchers.request_progress(origin(), id, view.revision);
            watchers.cancel(id, watch_id, view.revision);
        }
        watchers.request_progress(origin(), id, view.revision);
    });
    assert_eq!(steps, 50);
    let messages = drain_messages(&mut watchers, id, &world);
    let progress = messages.iter().position(|message| matches!(message, Message::Progress { .. }));
    assert_eq!(progress, Some(messages.len() - 1));
}

/// The larger sizes exceed the number of versions that a thread remembers.
#[test]
fn work_for_each_replayed_version_of_a_key_does_not_grow_with_their_number() {
    for versions in [100, 1_000, 10_000] {
        let mut world = World::in_memory();
        for _ in 0..versions {
            world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
        }
        let (mut watchers, id) = watching(&world, KeyRange::new(b"k", b""), 1, Options::default());
        let (view, mut budget, mut received) = (world.store.view(), Budget(u32::MAX), 0);
        while let Poll::Message(message) = watchers.poll(id, &view, &mut budget).unwrap() {
            let Message::Events(mut batch) = message else { continue };
            while let Next::Event(_) = batch.events.next(&view, &mut budget).unwrap() {
                received += 1;
            }
        }
        let records_read = u32::MAX - budget.0;
        assert!(
            received == versions && records_read <= 5 * versions,
            "{records_read} reads for {received} events"
        );
    }
}

#[test]
fn closed_stream_is_not_reported_as_ready_even_if_its_id_is_reused() {
    let world = World::in_memory();
    let (mut watchers, id) = watching(&world, KeyRange::new(b"k", b""), 0, Options::default());
    watchers.request_progress(origin(), id, Revision(5));
    watchers.close(id);
    assert!(watchers.progress_requests.is_empty());
    assert_eq!(watchers.open(origin(), 0), id);
    assert_eq!(watchers.poll_ready(), None);
}
